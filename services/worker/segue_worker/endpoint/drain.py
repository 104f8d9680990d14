"""Graceful drain: everything that a worker does between a notice and the end of its grace period.

    time left   step
    all         Keep streaming while routers hand each stream over, and upload checkpoints at full speed, reused
                prefixes first. Accept only the next turns of conversations that have not moved yet.
    5 s         Cancel the remaining requests, which routers resume as soon as they can.
    2.5 s       Stop uploading and leave the catalog, so that the process can close its resources.

The last two times are a fifth and a tenth of a grace period below 25 s. The drain ends early when no request or upload
is left, no next turn is expected, and peers have stopped fetching. The engine, heartbeats and `FetchChunk` work until
then.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from segue.service.logs import get_logger
from segue.supervision import shield, spawn
from segue_worker.endpoint.interpreter import Interpreter
from segue_worker.endpoint.registration import Registration
from segue_worker.kv_transfer.base import Checkpointer

log = get_logger(__name__)

_LINGER_S = 2.0
_NEXT_TURN_S = 15.0
"""An agent typically runs its tools for about 10 s between two turns."""
_RESERVE_S = 2.5
_MIN_DEREGISTER_S = 1.0
_POLL_S = 0.01


@dataclass(frozen=True, slots=True)
class DrainResult:
    """Counts the assignments that had to be cancelled and the chunks that could not be stored in time."""

    cancelled: int
    unpublished: int

    @property
    def clean(self) -> bool:
        return not self.cancelled and not self.unpublished


class Drainer:
    """Drains the worker at most once. `on_start` is awaited as soon as the worker has stopped accepting new work.

    Attributes:
        linger_s: How long the worker stays after its last request or fetch. A stream that has been handed over may
            return or fetch its KV cache from here.
        next_turn_s: How long it stays after a long conversation's turn. The next turn then starts here at once, and
            moves while it streams.
    """

    def __init__(
        self,
        interpreter: Interpreter,
        checkpointer: Checkpointer,
        registration: Registration,
        default_grace_s: float,
        on_start: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.linger_s = _LINGER_S
        self.next_turn_s = _NEXT_TURN_S
        self._interpreter = interpreter
        self._checkpointer = checkpointer
        self._registration = registration
        self._default_grace_s = default_grace_s
        self._on_start = on_start
        self._task: asyncio.Task[DrainResult] | None = None
        self._deadline = math.inf
        self._reserve_s = _RESERVE_S
        self._fetches = 0
        self._last_fetch = self._last_request = -math.inf

    async def drain(self, grace_s: float | None = None) -> DrainResult:
        """Start the drain, or wait for the one already started. The earliest deadline of all callers applies."""
        if grace_s is None:
            grace_s = self._default_grace_s if self._task is None else math.inf
        deadline = time.monotonic() + grace_s
        if deadline < self._deadline:
            self._deadline = deadline
            self._reserve_s = min(_RESERVE_S, grace_s / 10)
            log.info("draining", grace_s=round(grace_s, 1), assignments=len(self._interpreter.machine))
        if self._task is None:
            self._task = spawn(self._run(), name="drain")
        return await shield(self._task)

    @contextmanager
    def serving_peer(self) -> Iterator[None]:
        """Keep a drain from ending early while a peer fetches an object."""
        self._fetches += 1
        try:
            yield
        finally:
            self._fetches -= 1
            if self._task is not None:
                self._last_fetch = time.monotonic()

    async def aclose(self) -> None:
        """Abort a running drain."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _run(self) -> DrainResult:
        self._interpreter.drain()
        self._checkpointer.begin_drain()
        if self._on_start is not None:
            await self._on_start()
        await self._wait(self._requests_have_left, reserves=2)
        cancelled = self._interpreter.expire_drain()
        await self._wait(lambda: not len(self._interpreter.machine))  # A release adds the last checkpoints.
        unpublished = await self._flush()
        await self._wait(lambda: not self._fetches and time.monotonic() >= self._last_fetch + self.linger_s)
        await self._registration.deregister(max(_MIN_DEREGISTER_S, self._left_s(reserves=0.5)))
        log.info("drained", cancelled=cancelled, unpublished=unpublished)
        return DrainResult(cancelled, unpublished)

    def _requests_have_left(self) -> bool:
        if not self._interpreter.idle:
            self._last_request = time.monotonic()
            return False
        if self._interpreter.expects_next_turn(self.next_turn_s):
            return False
        return time.monotonic() >= self._last_request + self.linger_s

    async def _flush(self) -> int:
        """Upload for as long as the deadline allows, and return the number of chunks that are not durable."""
        async with asyncio.TaskGroup() as tasks:
            flush = tasks.create_task(self._checkpointer.drain(self._left_s(reserves=1)), name="flush")
            if await self._wait(flush.done, reserves=0.8):
                return flush.result()
            flush.cancel()  # A later caller has brought the deadline forward.
        return self._checkpointer.pending

    def _left_s(self, reserves: float) -> float:
        return max(0.0, self._deadline - reserves * self._reserve_s - time.monotonic())

    async def _wait(self, condition: Callable[[], bool], reserves: float = 1) -> bool:
        """Return True once `condition` holds, or False when only this many reserves are left of the grace period."""
        while not condition():
            if not self._left_s(reserves):
                return False
            await asyncio.sleep(_POLL_S)
        return True
