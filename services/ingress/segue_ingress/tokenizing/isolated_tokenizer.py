"""Start the child processes of one bundle (`tokenizer_process`), and send them steps."""

from __future__ import annotations

import asyncio
import os
import pickle
import signal
import socket
from asyncio.subprocess import DEVNULL, Process
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from segue.silence import SilenceTimer, silence_timeout
from segue.supervision import shield, spawn
from segue_ingress.child_process import start_module
from segue_ingress.limits import CURRENT_TENANT, PIPELINED_STEPS, offload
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
_PIPELINED_SMALL_STEPS = 16  # One at a time would cost several turns of a busy event loop for each step.
_RUNNER_BYTES = 16 << 20  # An estimate of the pages that a runner does not share with the loader.
_INLINE_REPLY_BYTES = 1 << 16
_STEP_END_TIMEOUT_S = (PIPELINED_STEPS + 1) * LARGE_STEP_CPU_S


class ProcessLostError(Exception):
    """A process froze, or ended before it began the step, which can therefore be sent again."""


class IsolatedTokenizer:
    """The processes of one bundle. Small and large steps have a runner each, so a short prompt never waits long.

    Attributes:
        facts: The fields of the bundle's `ModelTokenizer`.
        memory_bytes: The memory that the processes and the facts take while no step runs.
        is_lost: Whether the loader has ended or a process has frozen, so that the bundle must be loaded again.
    """

    def __init__(self, process: Process, control: socket.socket) -> None:
        self.facts: dict[str, Any] = {}
        self.memory_bytes = 0
        self.is_lost = False
        self._process = process
        self._control = control
        self._small = _Runner(self._fork_runner, self._kill, _PIPELINED_SMALL_STEPS, SMALL_STEP_CPU_S)
        self._large = _Runner(self._fork_runner, self._kill, PIPELINED_STEPS, LARGE_STEP_CPU_S)

    @classmethod
    async def start(cls, bundle: bytes | bytearray) -> IsolatedTokenizer:
        """Load a bundle in a new process. The caller sets the deadline.

        Raises:
            BundleError: If the files are unusable or exceed a limit.
            OSError: If no process can be started.
        """
        control, theirs = socket.socketpair()
        control.setblocking(False)
        try:
            with theirs:
                module = tokenizer_process.__name__
                process = await start_module(module, str(LOAD_CPU_S), stdin=theirs.fileno(), stdout=DEVNULL)
        except BaseException:
            control.close()
            raise
        self = cls(process, control)
        try:
            await self._load(bundle)
        except BaseException:
            await self.aclose(kill=True)
            raise
        return self

    async def run(self, step: Callable[..., Any], arguments: tuple[object, ...], small: bool) -> Any:
        """Return `step(tokenizer, *arguments)`, or raise its error. The caller sets the deadline.

        Raises:
            BundleError: If the step exceeded a limit, or the tokenizer failed.
            ProcessLostError: If the step has not run, or its process has frozen.
        """
        return await (self._small if small else self._large).run(step, arguments, small)

    async def aclose(self, *, kill: bool = False) -> None:
        """Close the sockets, and wait until the processes have ended."""
        self._close()
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._process.wait(), 0 if kill else _STEP_END_TIMEOUT_S)
        finally:
            self._kill()
        await self._process.wait()

    def _close(self) -> None:
        self.is_lost = True
        self._control.close()
        self._small.close()
        self._large.close()

    def _kill(self) -> None:
        self._close()
        if self._process.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)

    async def _load(self, bundle: bytes | bytearray) -> None:
        reader, writer = await asyncio.open_unix_connection(sock=self._control.dup())
        try:
            writer.writelines((LENGTH.pack(len(bundle)), bundle))
            reply = await _receive(reader)
        except (EOFError, OSError):
            raise BundleError(
                f"loading them crashed, or needs over {LOAD_CPU_S:g} s or {LOAD_MEMORY_BYTES >> 20} MiB"
            ) from None
        finally:
            writer.transport.abort()
        self.facts, resident_bytes = await _unpickle(reply)
        self.memory_bytes = resident_bytes + 2 * (_RUNNER_BYTES + len(reply))

    async def _fork_runner(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        ours, theirs = socket.socketpair()
        with theirs, suppress(OSError):  # If the loader has ended, the greeting below is missing.
            socket.send_fds(self._control, [b"+"], [theirs.fileno()])
        reader, writer = await asyncio.open_unix_connection(sock=ours)
        try:
            async with silence_timeout(_FROZEN_S):
                await _receive(reader)
        except BaseException as error:
            writer.close()
            if not isinstance(error, EOFError | OSError):
                raise
            if isinstance(error, TimeoutError):
                self._kill()
            self.is_lost = True
            raise ProcessLostError from None
        return reader, writer


class _Runner:
    """The connection to a runner, which is forked on first use and again after it has ended. Tenants share its time."""

    def __init__(self, fork: Callable[[], Any], on_frozen: Callable[[], None], max_pending: int, cpu_s: float) -> None:
        self._fork = fork
        self._on_frozen = on_frozen
        self._timer: SilenceTimer | None = None  # Times the oldest pending step.
        self._is_closed = False
        self._cpu_s = cpu_s
        self._writer: asyncio.StreamWriter | None = None
        self._connecting = asyncio.Lock()
        self._pending: deque[asyncio.Future[bytes]] = deque()
        self._turns = FairSemaphore(max_pending)

    async def run(self, step: Callable[..., Any], arguments: tuple[object, ...], small: bool) -> Any:
        async with self._turns.turn(CURRENT_TENANT.get()):
            request = await offload(partial(pickle.dumps, (self._cpu_s, step, arguments)), inline=small)
            writer = self._writer or await self._connect()
            self._pending.append(pending := asyncio.get_running_loop().create_future())
            if len(self._pending) == 1:
                self._restart_timer()
            if not writer.is_closing():  # Otherwise `_read_replies` is about to fail the step.
                writer.write(LENGTH.pack(len(request)) + request)
            del request
            try:
                reply = await shield(pending)
            except asyncio.CancelledError:
                # The step runs anyway, so a client that disconnects keeps its turn and cannot queue more steps.
                await asyncio.wait([pending], timeout=_STEP_END_TIMEOUT_S)
                raise
        return await _unpickle(reply)

    def close(self) -> None:
        """Close the connection for good. The pending steps raise `ProcessLostError`."""
        self._is_closed = True
        if self._writer is not None:
            self._writer.transport.abort()

    def _restart_timer(self) -> None:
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
        with suppress(EOFError, OSError):
            while True:
                reply = await _receive(reader)
                self._pending.popleft().set_result(reply)
                self._restart_timer()
                del reply
        assert self._writer is not None
        self._writer.transport.abort()
        self._writer = None
        if self._pending and not self._is_closed:
            limits = f"{self._cpu_s:g} s or {STEP_MEMORY_BYTES >> 20} MiB"
            self._pending.popleft().set_result(pickle.dumps(BundleError(f"it crashed, or needs over {limits}")))
        while self._pending:
            self._pending.popleft().set_result(pickle.dumps(ProcessLostError()))
        self._restart_timer()


async def _receive(reader: asyncio.StreamReader) -> bytes:
    (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
    return await reader.readexactly(length)


async def _unpickle(reply: bytes) -> Any:
    value = await offload(partial(pickle.loads, reply), inline=len(reply) <= _INLINE_REPLY_BYTES)
    try:
        if isinstance(value, Exception):
            raise value
        return value
    finally:
        del value  # A cycle through the traceback would keep the request alive.
