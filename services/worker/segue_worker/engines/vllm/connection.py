"""The worker's connection to a host that has loaded its model.

The connection fails if the host exits or its copies keep failing. A host that hangs is left to the worker's watchdog,
which times the `pending_calls`.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from segue.service.logs import get_logger
from segue.supervision import run_to_completion, shield, spawn
from segue_worker.engines.base import PendingCall
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.process import HostProcess

log = get_logger(__name__)

_PING_INTERVAL_S = 1.0  # Pings reveal a frozen host before a request depends on it.
MAX_FAILED_COPIES = 5  # This many loads in a row, or captures in a row, mean that the device is broken.


class EngineFailedError(RuntimeError):
    """vLLM has died or cannot copy. The worker exits, and routers resume its streams elsewhere."""


class CopyError(RuntimeError):
    """A load or capture did not take place. No rank touches its memory any more."""


class _PendingCopy(NamedTuple):
    kind: str  # "load" or "capture".
    call: PendingCall  # For the watchdog.
    answer: asyncio.Future[protocol.Copied]


class HostConnection:
    """The worker's end of the host protocol. Everything here runs on the event loop.

    Args:
        process: A started host.
        on_update: Receives the host's updates.
        on_failure: Called at most once, when the host has died or its copies keep failing. No update follows.

    Attributes:
        closed: Whether the connection has failed or was closed. Commands are then dropped.
    """

    def __init__(
        self,
        process: HostProcess,
        on_update: Callable[[protocol.Update], None],
        on_failure: Callable[[EngineFailedError], None],
    ) -> None:
        self.closed = False
        self._process = process
        self._on_update = on_update
        self._on_failure = on_failure
        # Admission bounds this queue: a job sends a few commands, and holds its blocks until they are answered.
        self._outbox: asyncio.Queue[bytes] = asyncio.Queue()
        self._copies: dict[int, _PendingCopy] = {}  # By the command's id.
        self._failed_in_a_row: Counter[str] = Counter()  # By kind of copy.
        self._pending_ping: PendingCall | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [
            spawn(self._read(), name="vLLM updates"),
            spawn(self._write(), name="vLLM commands"),
            spawn(self._ping(), name="vLLM pings"),
        ]

    def send(self, command: protocol.Command) -> None:
        """Queue a command without blocking."""
        if not self.closed:
            self._outbox.put_nowait(protocol.encode(command))

    async def wait_until_idle(self) -> None:
        """Return when no command waits to be written. The caller must be cancelled when the connection closes."""
        while not self._outbox.empty():
            await self._outbox.join()

    async def copy(self, command: protocol.Load | protocol.Capture) -> tuple[str, ...]:
        """Have the host copy from or to the shared memory, and return the layer groups that it copied.

        Raises:
            CopyError: If a rank has failed to copy, or vLLM has stopped.
        """
        if self.closed:
            raise CopyError("vLLM has stopped")
        kind = type(command).__name__.lower()
        answer = asyncio.get_running_loop().create_future()
        self._copies[command.id] = _PendingCopy(kind, PendingCall("copy KV cache"), answer)
        self.send(command)
        copied: protocol.Copied = await shield(answer)
        if copied.error:
            raise CopyError(f"vLLM could not {kind} KV cache: {copied.error}")
        return copied.groups

    def pending_calls(self) -> list[PendingCall]:
        """Return the copies and the ping that the host has yet to answer."""
        calls = (*(copy.call for copy in self._copies.values()), self._pending_ping)
        return [] if self.closed else [call for call in calls if call is not None]

    async def aclose(self) -> None:
        """Close the connection and stop the host. Idempotent."""
        self.closed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._stop_host()

    async def _read(self) -> None:
        problem = await self._read_until_failure()
        self.closed = True
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()
        self._on_failure(EngineFailedError(problem))
        await run_to_completion(self._stop_host())

    async def _read_until_failure(self) -> str:
        """Pass on the host's updates, and finally return a description of the failure."""
        while True:
            try:
                update = await self._process.receive()
            except EOFError, ConnectionError:
                return f"vLLM {await self._process.describe_exit()}; see its output above"
            for event in update.events:
                self._resolve_pending_call(event)
            self._on_update(update)
            for kind, failures in self._failed_in_a_row.items():
                if failures >= MAX_FAILED_COPIES:
                    return f"{failures} {kind}s of KV cache failed in a row; see the errors above, and check the device"
            await asyncio.sleep(0)  # `receive` does not yield while updates are waiting.

    def _resolve_pending_call(self, event: protocol.Event) -> None:
        match event:
            case protocol.Copied():
                copy = self._copies.pop(event.id)
                copy.answer.set_result(event)
                if event.error:
                    log.error("a copy of KV cache failed", kind=copy.kind, error=event.error)
                    self._failed_in_a_row[copy.kind] += 1
                elif event.groups:  # A copy that had nothing to do says nothing about the device.
                    self._failed_in_a_row[copy.kind] = 0
            case protocol.Pong():
                self._pending_ping = None

    async def _write(self) -> None:
        while True:
            # One write for all waiting commands wakes the host only once.
            commands = [await self._outbox.get()]
            commands += [self._outbox.get_nowait() for _ in range(self._outbox.qsize())]
            try:
                await self._process.write(b"".join(commands))
            except ConnectionError:
                return  # `_read` reports that the host has gone.
            for _ in commands:
                self._outbox.task_done()

    async def _ping(self) -> None:
        while True:
            await asyncio.sleep(_PING_INTERVAL_S)
            if self._pending_ping is None:
                self._pending_ping = PendingCall("answer a ping")
                self.send(protocol.Ping())

    async def _stop_host(self) -> None:
        """Stop the host before failing its copies, because their callers then reuse the memory."""
        try:
            await self._process.stop()
        finally:
            while self._copies:
                copy_id, copy = self._copies.popitem()
                copy.answer.set_result(protocol.Copied(copy_id, groups=(), error="it has stopped"))
