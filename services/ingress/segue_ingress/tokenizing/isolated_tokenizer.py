"""Run a model's tokenizer and chat template in child processes, and call functions there. This is the ingress's side.

Both come from the model's bundle, which is untrusted: a crafted file can loop, crash or exhaust memory. Each bundle has
up to three processes. Their code is in `tokenizer_process`.

    ingress --- control socket ---> fork server      loads the bundle once, and forks the other two on demand
            --- socket -----------> step process     runs small steps, which take milliseconds
            --- socket -----------> step process     runs large steps, so that short prompts never wait for long ones

A step is one function call, such as rendering a conversation or encoding some text. The caller estimates from its input
whether it is small. The function and its arguments are pickled, and the process calls it with the loaded tokenizer.
Several steps may be in flight on one socket, and replies come in the same order.

A process is frozen if it gives no reply for `_FROZEN_S`. Time for which the ingress itself was stalled does not count.

    Failure                              Result
    A step exceeds its CPU or memory     Its process dies, and it raises `BundleError`. The steps queued behind it raise
                                         `ProcessLostError`, and can be sent again to a newly forked process.
    A process freezes                    All three are killed, and `is_lost` is set.
    The fork server dies                 `is_lost` is set at the next fork.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import signal
import socket
from asyncio.subprocess import DEVNULL, Process
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from segue.silence import SilenceTimer, silence_timeout
from segue.supervision import spawn
from segue_ingress.child_process import start_module
from segue_ingress.limits import CURRENT_TENANT, PIPELINED_STEPS
from segue_ingress.sharing import FairSemaphore
from segue_ingress.templates.model_files import BundleError
from segue_ingress.tokenizing import tokenizer_process
from segue_ingress.tokenizing.tokenizer_process import LENGTH, LOAD_MEMORY_BYTES, STEP_MEMORY_BYTES

LOAD_CPU_S = 30.0
SMALL_STEP_CPU_S = 2.0
LARGE_STEP_CPU_S = 10.0
_FROZEN_S = 6 * LARGE_STEP_CPU_S
"""A process that has not answered for this long is killed, because a stopped process never reaches its CPU limit.

A slow process reaches that limit first, as long as it gets more than a sixth of a core.
"""
# The steps in flight to each process. Sent one at a time, each would cost several iterations of a busy event loop.
_PIPELINED_SMALL_STEPS = 16
_PIPELINED_LARGE_STEPS = PIPELINED_STEPS
_STEP_PROCESS_BYTES = 16 << 20  # An estimate of the memory that it does not share with the fork server.
_STEP_END_TIMEOUT_S = (_PIPELINED_LARGE_STEPS + 1) * LARGE_STEP_CPU_S  # Enough for all steps in flight to end.

_Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class ProcessLostError(Exception):
    """The step can be sent again. Its process has frozen, was closed, or ended before it began the step."""


class IsolatedTokenizer:
    """The child processes of one bundle. Create it with `start`.

    Args:
        process: The fork server. It leads a process group, which includes the step processes.
        control: The ingress's end of the control socket.

    Attributes:
        metadata: The tokenizer's plain data, such as its stop ids, as keyword arguments for `ModelTokenizer`.
        memory_bytes: The memory that the processes and the metadata take while no step runs.
        is_lost: Whether the fork server has ended or a process has frozen, so that the bundle must be loaded again.
    """

    def __init__(self, process: Process, control: socket.socket) -> None:
        self.metadata: dict[str, Any] = {}
        self.memory_bytes = 0
        self.is_lost = False
        self._process = process
        self._control = control
        step_process = partial(_StepProcess, fork=self._fork_step_process, on_frozen=self._kill)
        self._small = step_process(max_pending=_PIPELINED_SMALL_STEPS, cpu_s=SMALL_STEP_CPU_S)
        self._large = step_process(max_pending=_PIPELINED_LARGE_STEPS, cpu_s=LARGE_STEP_CPU_S)

    @classmethod
    async def start(cls, bundle: bytes | bytearray) -> IsolatedTokenizer:
        """Load a bundle in a new process. The caller sets the deadline.

        Raises:
            BundleError: If the files are unusable or exceed a limit.
            OSError: If no process can be started.
        """
        control, child_end = socket.socketpair()
        control.setblocking(False)
        try:
            with child_end:
                module = tokenizer_process.__name__
                process = await start_module(module, str(LOAD_CPU_S), stdin=child_end.fileno(), stdout=DEVNULL)
        except BaseException:
            control.close()
            raise

        isolated = cls(process, control)
        try:
            await isolated._load(bundle)
        except BaseException:
            await isolated.aclose(kill=True)
            raise
        return isolated

    async def run(self, step: Callable[..., Any], arguments: tuple[object, ...], small: bool) -> Any:
        """Return `step(tokenizer, *arguments)`, or raise its error. The caller sets the deadline.

        Raises:
            BundleError: If the step exceeded a limit, or the tokenizer failed.
            ProcessLostError: If the step has not run, or its process has frozen.
        """
        process = self._small if small else self._large
        return await process.run(step, arguments)

    async def aclose(self, *, kill: bool = False) -> None:
        """Close the sockets, and wait until the processes have ended. Without `kill`, running steps may finish."""
        self._close_sockets()
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._process.wait(), 0 if kill else _STEP_END_TIMEOUT_S)
        finally:
            self._kill()
        await self._process.wait()

    def _close_sockets(self) -> None:
        """Ask the processes to exit, which each does when it finds its socket closed."""
        self.is_lost = True
        self._control.close()
        self._small.close()
        self._large.close()

    def _kill(self) -> None:
        """Close the sockets and kill all processes, without waiting for them."""
        self._close_sockets()
        if self._process.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)

    async def _load(self, bundle: bytes | bytearray) -> None:
        """Send the bundle to the fork server, and wait for the tokenizer's metadata."""
        reader, writer = await asyncio.open_unix_connection(sock=self._control.dup())
        try:
            writer.writelines((LENGTH.pack(len(bundle)), bundle))
            reply = await _receive(reader)
        except EOFError, OSError:
            # The message is about the bundle's files.
            raise BundleError(
                f"loading them crashed, or needs over {LOAD_CPU_S:g} s or {LOAD_MEMORY_BYTES >> 20} MiB"
            ) from None
        finally:
            writer.transport.abort()

        self.metadata, fork_server_bytes = _unpickle(reply)
        metadata_bytes = 2 * len(reply)  # An estimate from the size of its pickle.
        self.memory_bytes = fork_server_bytes + 2 * _STEP_PROCESS_BYTES + metadata_bytes

    async def _fork_step_process(self) -> _Connection:
        """Pass a new socket to the fork server, and wait for the empty message with which its child starts."""
        own_end, child_end = socket.socketpair()
        with child_end, suppress(OSError):  # If the fork server has ended, the read below fails too.
            socket.send_fds(self._control, [b"+"], [child_end.fileno()])  # A descriptor needs one byte to travel with.
        reader, writer = await asyncio.open_unix_connection(sock=own_end)
        try:
            async with silence_timeout(_FROZEN_S):
                await _receive(reader)
        except BaseException as error:
            writer.close()
            if not isinstance(error, EOFError | OSError):
                raise
            if isinstance(error, TimeoutError):  # This is an `OSError` too. The fork server is frozen.
                self._kill()
            self.is_lost = True
            raise ProcessLostError from None
        return reader, writer


@dataclass
class _PendingStep:
    """A step that has been sent. It outlives a cancelled caller, because its reply still arrives."""

    ended: asyncio.Event = field(default_factory=asyncio.Event)
    reply: bytes = b""

    def end(self, reply: bytes) -> None:
        self.reply = reply
        self.ended.set()


class _StepProcess:
    """The connection to one step process, which is forked on first use and again after it has ended.

    Args:
        fork: Starts a process, and connects to it.
        on_frozen: Called if the oldest pending step gets no reply for `_FROZEN_S`.
        max_pending: The number of steps in flight. Further steps wait in the ingress, where tenants are served fairly.
        cpu_s: The limit on the CPU time of each step.
    """

    def __init__(
        self, fork: Callable[[], Awaitable[_Connection]], on_frozen: Callable[[], None], max_pending: int, cpu_s: float
    ) -> None:
        self._fork = fork
        self._on_frozen = on_frozen
        self._cpu_s = cpu_s
        self._permits = FairSemaphore(max_pending)
        self._connecting = asyncio.Lock()
        self._writer: asyncio.StreamWriter | None = None  # None while there is no process.
        self._pending: deque[_PendingStep] = deque()  # Oldest first.
        self._timer: SilenceTimer | None = None  # Times the oldest pending step.
        self._is_closed = False

    async def run(self, step: Callable[..., Any], arguments: tuple[object, ...]) -> Any:
        """Wait for one of the `max_pending` permits, send the step, and return its result or raise its error."""
        async with self._permits.hold(CURRENT_TENANT.get()):
            writer = self._writer or await self._connect()
            # Pickling holds the GIL from start to end, so on a thread it would stall the event loop just as long.
            request = pickle.dumps((self._cpu_s, step, arguments))

            pending = _PendingStep()
            self._pending.append(pending)
            if len(self._pending) == 1:
                self._restart_timer()
            if not writer.is_closing():  # Otherwise `_read_replies` is about to fail the step.
                writer.write(LENGTH.pack(len(request)) + request)
            del request  # It may hold a whole prompt, and the reply may take seconds.

            try:
                await pending.ended.wait()
            except asyncio.CancelledError:
                # A step that was sent cannot be cancelled. Hold the permit until it ends, or a client could exceed
                # `max_pending` by sending requests and disconnecting.
                with suppress(TimeoutError):
                    await asyncio.wait_for(pending.ended.wait(), _STEP_END_TIMEOUT_S)
                raise
        return _unpickle(pending.reply)

    def close(self) -> None:
        """Close the connection for good. The pending steps raise `ProcessLostError`."""
        self._is_closed = True
        if self._writer is not None:
            self._writer.transport.abort()

    def _restart_timer(self) -> None:
        """Give the oldest pending step `_FROZEN_S` from now, or stop the timer if no step is pending."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = SilenceTimer(_FROZEN_S, self._on_frozen) if self._pending else None

    async def _connect(self) -> asyncio.StreamWriter:
        async with self._connecting:
            if self._writer is None:
                reader, self._writer = await self._fork()
                spawn(self._read_replies(reader), "tokenizer replies")
            assert self._writer is not None
            return self._writer

    async def _read_replies(self, reader: asyncio.StreamReader) -> None:
        """Pass each reply to the oldest pending step. When the process ends, fail the steps that are left."""
        with suppress(EOFError, OSError):
            while True:
                reply = await _receive(reader)
                self._pending.popleft().end(reply)
                self._restart_timer()
                del reply  # Otherwise it would stay in memory until the next reply.

        assert self._writer is not None
        self._writer.transport.abort()
        self._writer = None

        # The oldest step was running, so it is blamed for the crash. The others had not begun.
        if self._pending and not self._is_closed:
            limits = f"{self._cpu_s:g} s or {STEP_MEMORY_BYTES >> 20} MiB"
            self._pending.popleft().end(pickle.dumps(BundleError(f"it crashed, or needs over {limits}")))
        while self._pending:
            self._pending.popleft().end(pickle.dumps(ProcessLostError()))
        self._restart_timer()


async def _receive(reader: asyncio.StreamReader) -> bytes:
    (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
    return await reader.readexactly(length)


def _unpickle(reply: bytes) -> Any:
    """Return the result in a reply, or raise the exception in it."""
    value = pickle.loads(reply)  # noqa: S301  (written by `tokenizer_process`)
    try:
        if isinstance(value, Exception):
            raise value
        return value
    finally:
        del value  # A cycle through the traceback would keep the request alive.
