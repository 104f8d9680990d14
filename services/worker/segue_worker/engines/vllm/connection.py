"""Exchange messages with a started host, and detect that it has died or hangs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from segue.supervision import spawn
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.process import HostProcess

_CHECKS_PER_TIMEOUT = 20
_PING = "answer a ping"
_STEP = "run a step"


class EngineFailedError(RuntimeError):
    """vLLM has died or hangs. The worker exits, and routers resume its streams elsewhere."""


class HostConnection:
    """The worker's end of the host protocol. Everything here runs on the event loop.

    Args:
        process: A started host.
        timeout_s: How long the host may take to answer a ping, finish a copy, or run a step while it has jobs.
        on_update: Receives the host's updates.
        on_failure: Called at most once, when the host has died or timed out. No update follows.

    Attributes:
        closed: Whether the connection has failed or was closed. Commands are then dropped.
    """

    def __init__(
        self,
        process: HostProcess,
        timeout_s: float,
        on_update: Callable[[protocol.Update], None],
        on_failure: Callable[[EngineFailedError], None],
    ) -> None:
        self.closed = False
        self._process = process
        self._timeout_s = timeout_s
        self._on_update = on_update
        self._on_failure = on_failure
        # Admission bounds this queue: a job sends a few commands, and holds its blocks until they are answered.
        self._outbox: asyncio.Queue[bytes] = asyncio.Queue()
        self._copies: dict[int, asyncio.Future[tuple[str, ...]]] = {}
        self._running_jobs = 0
        # What the host has yet to do, and for how many checks. A clock would blame it for a pause of the worker.
        self._awaited: dict[str, int] = {}
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [
            spawn(self._read(), name="vLLM updates"),
            spawn(self._write(), name="vLLM commands"),
            spawn(self._watch(), name="vLLM watchdog"),
        ]

    def send(self, command: protocol.Command) -> None:
        """Queue a command without blocking."""
        if not self.closed:
            self._running_jobs += isinstance(command, protocol.Submit)
            self._outbox.put_nowait(protocol.encode(command))

    async def copy(self, command: protocol.Load | protocol.Capture) -> tuple[str, ...]:
        """Have the host copy from or to a staging slot, and return the layer groups that it copied."""
        if self.closed:
            return ()
        copied = self._copies[command.slot] = asyncio.get_running_loop().create_future()
        self._awaited[_copy_of(command.slot)] = 0
        self.send(command)
        return await asyncio.shield(copied)

    async def aclose(self) -> None:
        """Close the connection and stop the host. Idempotent."""
        self._close()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._process.stop()

    async def _read(self) -> None:
        while True:
            try:
                update = await self._process.receive()
            except (EOFError, ConnectionError):
                self._fail(f"vLLM {await self._process.describe_exit()}; see its output above")
                return
            for event in update.events:
                self._note_answer(event)
            self._on_update(update)
            await asyncio.sleep(0)  # `receive` does not yield while updates are waiting.

    def _note_answer(self, event: protocol.Event) -> None:
        match event:
            case protocol.Copied():
                del self._awaited[_copy_of(event.slot)]
                self._copies.pop(event.slot).set_result(event.groups)
            case protocol.Pong():
                self._awaited.pop(_PING, None)
            case protocol.Stepped():
                self._awaited.pop(_STEP, None)
            case protocol.Ended():
                self._running_jobs -= 1
                # This counts as progress, or a series of requests with invalid grammars could stop an idle worker.
                self._awaited.pop(_STEP, None)

    async def _write(self) -> None:
        while True:
            try:
                await self._process.write(await self._outbox.get())
            except ConnectionError:
                return  # The reader reports the host's end.

    async def _watch(self) -> None:
        while not self.closed:
            await asyncio.sleep(self._timeout_s / _CHECKS_PER_TIMEOUT)
            if _PING not in self._awaited:
                self._awaited[_PING] = 0
                self.send(protocol.Ping())
            if self._running_jobs:
                self._awaited.setdefault(_STEP, 0)
            self._awaited = {task: checks + 1 for task, checks in self._awaited.items()}
            if overdue := [task for task, checks in self._awaited.items() if checks > _CHECKS_PER_TIMEOUT]:
                self._fail(
                    f"vLLM did not {overdue[0]} within {self._timeout_s:g} s; check the device, or raise vllm_timeout_s"
                )

    def _fail(self, message: str) -> None:
        self._close()
        self._on_failure(EngineFailedError(message))

    def _close(self) -> None:
        self.closed = True
        for task in self._tasks:
            task.cancel()
        while self._copies:
            self._copies.popitem()[1].set_result(())


def _copy_of(slot: int) -> str:
    return f"copy staging slot {slot}"
