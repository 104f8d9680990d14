"""Supervise child processes: forward their output, probe their readiness, restart them, and never orphan them.

Each child leads its own session and process group. A terminal's Ctrl-C therefore reaches only the supervisor, which
stops the children in order, and a signal sent to a child also reaches its descendants.

If the parent is killed with SIGKILL, Linux kills the children through PR_SET_PDEATHSIG. That signal is tied to the
thread that forked, so a supervisor must run in a thread that outlives its children.
"""

from __future__ import annotations

import asyncio
import enum
import os
import signal
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Self

from segue import portability
from segue.backoff import Backoff

Sink = Callable[[str, str], None]
"""Receives a child's name and one line of its output, without the newline."""
Probe = Callable[[], Awaitable[bool]]
"""Returns True once the child is ready. False or any exception means that it is not ready yet."""

_KEPT_LINES = 40
_READ_BYTES = 65_536
_MAX_LINE_BYTES = 16_384
_REAP_TIMEOUT_S = 30.0  # Time allowed for a process to exit after SIGKILL.
_LAST_OUTPUT_TIMEOUT_S = 1.0  # Time allowed for reading the rest of a process's output after its exit.
_BACKOFF_RESET_S = 30.0  # A process that has run this long is restarted with the shortest delay.
_EXIT_CANNOT_START = 127  # The code that a shell gives a missing command.


@dataclass(frozen=True)
class ChildSpec:
    """How to run one child process.

    Attributes:
        name: Label in logs and error messages.
        argv: The command.
        env: Variables to add to the parent's environment.
        drop_env_prefixes: Inherited variables with these prefixes are removed.
        cwd: The working directory.
        probe: The readiness check. Without one, the child is ready as soon as it is spawned.
        ready_timeout_s: Time allowed to become ready.
        probe_interval_s: Interval between probes.
        stop_timeout_s: Time between SIGTERM and SIGKILL.
        restart: Whether to restart the process when it exits unexpectedly.
        restart_delay_s: Delay before the first restart. It doubles with each crash, and resets after a stable run.
        max_restart_delay_s: Upper limit of that delay.
    """

    name: str
    argv: tuple[str, ...]
    env: Mapping[str, str] = field(default_factory=dict)
    drop_env_prefixes: tuple[str, ...] = ()
    cwd: Path | None = None
    probe: Probe | None = None
    ready_timeout_s: float = 60.0
    probe_interval_s: float = 0.05
    stop_timeout_s: float = 10.0
    restart: bool = True
    restart_delay_s: float = 0.5
    max_restart_delay_s: float = 10.0

    def environment(self) -> dict[str, str]:
        """Return all variables of the child, including the inherited ones."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(self.drop_env_prefixes)}
        return inherited | dict(self.env)


class State(enum.Enum):
    """The lifecycle of a child.

    STARTING  -- the probe succeeds -->  READY
    STARTING or READY  -- a crash -->  WAITING  -- the restart delay -->  STARTING
    any state  -- `stop`, or a crash after which no restart is allowed -->  ENDED
    """

    STARTING = "starting"
    READY = "ready"
    WAITING = "waiting to restart"
    ENDED = "ended"


class ChildFailedError(RuntimeError):
    """A child exited or did not become ready in time. `last_lines` is the end of its output."""

    def __init__(self, name: str, reason: str, last_lines: list[str]) -> None:
        self.name = name
        self.reason = reason
        self.last_lines = last_lines
        output = "".join(f"\n  {name} | {line}" for line in last_lines) or " (it printed nothing)"
        super().__init__(f"{name} {reason}; its last output:{output}")


class Child:
    """One supervised program, across all its restarts. A `Supervisor` creates it.

    Each of the `wait_` methods raises `ChildFailedError` at its timeout. Use them as follows:

        wait_started     after spawning the child; a crash is an error
        wait_ready       while crashes are expected; it waits through them
        wait_crashed     after `kill`, to know that the process is gone
        wait_restarted   after `kill`, to know that a new process is ready, since `state` is still READY at first
        wait_ended       for an exit after which there is no restart

    Attributes:
        pid: Id of the current process, or None while there is none.
        exit_code: Exit code of the previous process. A negative value is the signal that killed it.
        last_lines: The most recent output lines, for error messages.
    """

    def __init__(self, spec: ChildSpec, sink: Sink) -> None:
        self.spec = spec
        self.state = State.STARTING
        self.pid: int | None = None
        self.restarts = 0
        self.exit_code: int | None = None
        self.last_lines: deque[str] = deque(maxlen=_KEPT_LINES)
        self._sink = sink
        self._state_changed = asyncio.Condition()
        self._stop_requested = asyncio.Event()

    async def wait_started(self) -> None:
        """Wait for the first process to become ready. An exit is an error, even if a restart follows.

        Raises:
            ChildFailedError: If the process exits or is not ready in time.
        """
        await self._wait_until(lambda: self.state is not State.STARTING, "ready", self.spec.ready_timeout_s)
        self._require_ready()

    async def wait_ready(self, timeout_s: float | None = None) -> None:
        """Wait until the child is ready, across restarts.

        Raises:
            ChildFailedError: If the child has ended for good or is not ready in time.
        """
        timeout_s = timeout_s or self.spec.ready_timeout_s
        await self._wait_until(lambda: self.state in (State.READY, State.ENDED), "ready", timeout_s)
        self._require_ready()

    async def wait_restarted(self, restarts: int, timeout_s: float = 120.0) -> None:
        """Wait until the child has restarted at least `restarts` times in total and is ready again."""
        await self._wait_until(lambda: self.restarts >= restarts and self.state is State.READY, "restarted", timeout_s)

    async def wait_crashed(self, timeout_s: float = 120.0) -> None:
        """Wait until the current process has exited."""
        await self._wait_until(lambda: self.state in (State.WAITING, State.ENDED), "down", timeout_s)

    async def wait_ended(self, timeout_s: float) -> None:
        """Wait until the process has exited and will not be restarted."""
        await self._wait_until(lambda: self.state is State.ENDED, "stopped", timeout_s)

    def kill(self, signum: int = signal.SIGKILL) -> None:
        """Signal the child's process group. Unless `stop` has been called, a resulting exit counts as a crash."""
        if self.pid is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signum)

    def request_stop(self) -> None:
        """Send SIGTERM once, without waiting. The process is not restarted."""
        if not self._stop_requested.is_set():
            self._stop_requested.set()
            self.kill(signal.SIGTERM)

    async def stop(self) -> None:
        """Send SIGTERM, then SIGKILL after `stop_timeout_s`, and wait for the exit."""
        self.request_stop()
        try:
            await self.wait_ended(self.spec.stop_timeout_s)
        except ChildFailedError:
            self._emit(f"supervisor: still running {self.spec.stop_timeout_s:g} s after SIGTERM; killing it")
            self.kill()
            await self.wait_ended(_REAP_TIMEOUT_S)

    async def run(self, on_crash: Callable[[ChildFailedError], bool]) -> None:
        """Run and restart the program until it is stopped. Cancelling this kills the process.

        Args:
            on_crash: Receives each unexpected exit, and returns whether a restart is allowed.
        """
        backoff = Backoff(self.spec.restart_delay_s, self.spec.max_restart_delay_s, jitter=0)
        crashes = 0  # Since a process last ran for `_BACKOFF_RESET_S`.
        try:
            while not self._stop_requested.is_set():
                start = time.monotonic()
                await self._run_process()
                if self._stop_requested.is_set():
                    return

                restart_allowed = on_crash(self._exit_error())
                if not (restart_allowed and self.spec.restart):
                    return

                if time.monotonic() - start >= _BACKOFF_RESET_S:
                    crashes = 0
                crashes += 1
                delay_s = backoff.delay_s(crashes)
                self._emit(f"supervisor: {_describe_exit(self.exit_code)}; starting it again in {delay_s:g} s")
                await self._set_state(State.WAITING)
                with suppress(TimeoutError):  # Sleep for the delay, unless `stop` is called.
                    await asyncio.wait_for(self._stop_requested.wait(), delay_s)
                self.restarts += 1
        finally:
            self.pid = None
            await self._set_state(State.ENDED)

    async def _run_process(self) -> None:
        """Run one process until it exits, and record its exit code."""
        await self._set_state(State.STARTING)
        try:
            process = await _start_process(self.spec)
        except OSError as error:
            self.exit_code = _EXIT_CANNOT_START
            self._emit(f"supervisor: cannot be started: {error}")
            return
        self.pid = process.pid
        if self._stop_requested.is_set():  # `stop` was called before there was a process to signal.
            self.kill(signal.SIGTERM)

        assert process.stdout is not None
        async with asyncio.TaskGroup() as tasks:
            forwarding = tasks.create_task(self._forward_output(process.stdout))
            probing = tasks.create_task(self._probe_until_ready())
            try:
                await process.wait()
            finally:
                # After a cancellation, this kills the process. After an exit, it kills any descendants that are left,
                # which could otherwise keep the pipe open.
                self.kill()
                self.exit_code = await process.wait()
            probing.cancel()
            await asyncio.wait({forwarding}, timeout=_LAST_OUTPUT_TIMEOUT_S)
            forwarding.cancel()
        self.pid = None

    async def _probe_until_ready(self) -> None:
        while not await self._passes_probe():  # noqa: ASYNC110 - another process cannot set an event
            await asyncio.sleep(self.spec.probe_interval_s)
        if self.restarts:
            self._emit("supervisor: is ready again")
        await self._set_state(State.READY)

    async def _passes_probe(self) -> bool:
        if self.spec.probe is None:
            return True
        try:
            return await self.spec.probe()
        except Exception:  # A server that is still starting refuses connections, for example.
            return False

    async def _forward_output(self, stream: asyncio.StreamReader) -> None:
        unfinished = b""
        while data := await stream.read(_READ_BYTES):
            *lines, unfinished = (unfinished + data).split(b"\n")
            for line in lines:
                self._emit(line.decode(errors="replace").rstrip("\r"))
            if len(unfinished) > _MAX_LINE_BYTES:
                self._emit(unfinished.decode(errors="replace"))
                unfinished = b""
        if unfinished:
            self._emit(unfinished.decode(errors="replace"))

    def _emit(self, line: str) -> None:
        self.last_lines.append(line)
        self._sink(self.spec.name, line)

    async def _set_state(self, state: State) -> None:
        self.state = state
        async with self._state_changed:
            self._state_changed.notify_all()

    async def _wait_until(self, condition: Callable[[], bool], expected: str, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s), self._state_changed:
                await self._state_changed.wait_for(condition)
        except TimeoutError:
            reason = f"was not {expected} within {timeout_s:g} s"
            raise ChildFailedError(self.spec.name, reason, list(self.last_lines)) from None

    def _require_ready(self) -> None:
        if self.state is not State.READY:
            raise self._exit_error()

    def _exit_error(self) -> ChildFailedError:
        return ChildFailedError(self.spec.name, _describe_exit(self.exit_code), list(self.last_lines))


class Supervisor:
    """Own a set of children, as an async context manager.

    Leaving the context stops them all gracefully. If the task is cancelled during that, the rest are killed at once.
    """

    def __init__(self, sink: Sink | None = None) -> None:
        self._sink: Sink = sink or (lambda _name, _line: None)
        self._tasks: dict[Child, asyncio.Task[None]] = {}
        self._restarts_allowed = True  # False during `run_first_start`, and for good if that fails.
        self._first_crash: asyncio.Future[ChildFailedError] | None = None  # `run_first_start` waits for this.

    @property
    def children(self) -> tuple[Child, ...]:
        return tuple(self._tasks)

    async def start(self, spec: ChildSpec) -> Child:
        """Start a child and wait until it is ready.

        Raises:
            ChildFailedError: If it exits or times out. The child is then stopped and forgotten.
        """
        child = self.spawn(spec)
        try:
            await child.wait_started()
        except BaseException:
            await self.stop(child)
            raise
        return child

    def spawn(self, spec: ChildSpec) -> Child:
        """Start a child without waiting, so that several can start in parallel."""
        child = Child(spec, self._sink)
        self._tasks[child] = asyncio.create_task(child.run(self._on_crash), name=f"child {spec.name}")
        return child

    async def run_first_start(self, steps: Awaitable[None]) -> None:
        """Await `steps`, which start the children, and restart no child until they have succeeded.

        A crash at this stage usually has a lasting cause, such as an invalid setting, which the user needs to see.

        Raises:
            ChildFailedError: As soon as any child exits, even while the steps wait for another one.
        """
        crash = asyncio.get_running_loop().create_future()
        self._first_crash = crash
        self._restarts_allowed = False
        task = asyncio.ensure_future(steps)
        try:
            await asyncio.wait({task, crash}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

        if crash.done():
            for child in self.children:
                if child.state is State.STARTING:  # It has nothing to save, and may ignore SIGTERM while it loads.
                    child.kill()
            raise crash.result()

        task.result()  # Raise the steps' own error, if they had one.
        self._first_crash = None
        self._restarts_allowed = True

    def _on_crash(self, error: ChildFailedError) -> bool:
        """Report a crash to `run_first_start` if that is waiting, and return whether the child may be restarted."""
        if self._first_crash is not None and not self._first_crash.done():
            self._first_crash.set_result(error)
        return self._restarts_allowed

    async def stop(self, child: Child) -> None:
        """Stop a child gracefully and forget it."""
        task = self._tasks.pop(child)
        try:
            await child.stop()
        finally:
            task.cancel()
            await asyncio.wait({task}, timeout=_REAP_TIMEOUT_S)

    async def stop_all(self) -> None:
        """Stop the children in reverse start order, so that each can still use its dependencies while it drains."""
        for child in reversed(self.children):
            await self.stop(child)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        try:
            await self.stop_all()
        finally:
            if self._tasks:  # The graceful stop was interrupted.
                for task in self._tasks.values():
                    task.cancel()
                await asyncio.wait(self._tasks.values(), timeout=_REAP_TIMEOUT_S)


async def _start_process(spec: ChildSpec) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        *spec.argv,
        env=spec.environment(),
        cwd=spec.cwd,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,
        preexec_fn=partial(portability.die_with_parent, os.getpid()),
    )


def _describe_exit(code: int | None) -> str:
    if code is None:
        return "never ran"
    if code < 0:
        with suppress(ValueError):
            return f"was killed by {signal.Signals(-code).name}"
        return f"was killed by signal {-code}"
    return f"exited with code {code}"
