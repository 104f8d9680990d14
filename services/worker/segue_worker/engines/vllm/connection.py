"""Exchange messages with a started host, and detect that it has died."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from segue.supervision import spawn
from segue_worker.engines.base import PendingCall
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.process import HostProcess

_PING_INTERVAL_S = 1.0  # Pings reveal a frozen host before a request depends on it.


class EngineFailedError(RuntimeError):
    """vLLM has died. The worker exits, and routers resume its streams elsewhere."""


class HostConnection:
    """The worker's end of the host protocol. Everything here runs on the event loop.

    Args:
        process: A started host.
        on_update: Receives the host's updates.
        on_failure: Called at most once, when the host has died. No update follows.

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
        self._copies: dict[int, asyncio.Future[tuple[str, ...]]] = {}
        self._pending_copies: dict[int, PendingCall] = {}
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

    async def copy(self, command: protocol.Load | protocol.Capture) -> tuple[str, ...]:
        """Have the host copy from or to a staging slot, and return the layer groups that it copied."""
        if self.closed:
            return ()
        copied = self._copies[command.slot] = asyncio.get_running_loop().create_future()
        self._pending_copies[command.slot] = PendingCall("copy KV cache")
        self.send(command)
        return await asyncio.shield(copied)

    def pending_calls(self) -> list[PendingCall]:
        """Return the copies and the ping that the host has yet to answer."""
        calls = (*self._pending_copies.values(), self._pending_ping)
        return [] if self.closed else [call for call in calls if call is not None]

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
                del self._pending_copies[event.slot]
                self._copies.pop(event.slot).set_result(event.groups)
            case protocol.Pong():
                self._pending_ping = None

    async def _write(self) -> None:
        while True:
            try:
                await self._process.write(await self._outbox.get())
            except ConnectionError:
                return  # The reader reports the host's end.

    async def _ping(self) -> None:
        while True:
            await asyncio.sleep(_PING_INTERVAL_S)
            if self._pending_ping is None:
                self._pending_ping = PendingCall("answer a ping")
                self.send(protocol.Ping())

    def _fail(self, message: str) -> None:
        self._close()
        self._on_failure(EngineFailedError(message))

    def _close(self) -> None:
        self.closed = True
        for task in self._tasks:
            task.cancel()
        while self._copies:
            self._copies.popitem()[1].set_result(())
