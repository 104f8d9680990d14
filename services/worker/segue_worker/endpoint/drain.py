"""Graceful drain: everything that a worker does between a request to stop and the end of its grace period.

SIGTERM and the `Drain` RPC both call `Drainer.drain`. It takes these steps:

    time left   step
    all         Keep streaming while routers hand each stream over, and upload checkpoints at full speed, reused
                prefixes first. Accept only interrupted streams, and next turns of conversations cached here.
    5 s         Cancel the remaining requests, which routers resume as soon as they can.
    2.5 s       Stop uploading and leave the catalog, so that the process can close its resources.

If the grace period is shorter than 25 s, these times shrink in proportion.

The drain ends early when no request or upload is left, no next turn is expected, and peers have stopped fetching KV
cache or have had `_MAX_PEER_WAIT_S` for it. The engine, heartbeats and the peer port work until the drain ends.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from segue.service.logs import get_logger
from segue.supervision import shield, spawn
from segue_worker.endpoint.interpreter import Interpreter
from segue_worker.endpoint.registration import Registration
from segue_worker.kv_transfer.base import Checkpointer, ChunkServer

log = get_logger(__name__)

_LINGER_S = 2.0
_NEXT_TURN_S = 15.0
"""An agent typically runs its tools for about 10 s between two turns."""
_MAX_PEER_WAIT_S = 20.0
"""The longest wait for peers after the uploads. In a busy fleet, they may never stop fetching from a large cache."""
_MIN_DEREGISTER_S = 1.0
_POLL_S = 0.01
_MAX_SHUTDOWN_S = 2.5
"""The last tenth of the grace period is kept for closing the process, but no more than this."""


@dataclass(frozen=True, slots=True)
class _Schedule:
    """When each step of a drain must end, in monotonic seconds."""

    cancel_requests_at: float
    stop_uploads_at: float
    abort_uploads_at: float  # The uploads are cancelled if they have not stopped by themselves.
    deregister_by: float
    deadline: float

    @classmethod
    def starting_now(cls, grace_s: float) -> _Schedule:
        deadline = time.monotonic() + grace_s
        shutdown_s = min(_MAX_SHUTDOWN_S, grace_s / 10)
        return cls(
            cancel_requests_at=deadline - 2 * shutdown_s,
            stop_uploads_at=deadline - shutdown_s,
            abort_uploads_at=deadline - 0.8 * shutdown_s,
            deregister_by=deadline - 0.5 * shutdown_s,
            deadline=deadline,
        )


@dataclass(frozen=True, slots=True)
class DrainResult:
    """Counts the assignments that had to be cancelled and the chunks that could not be stored in time."""

    cancelled: int
    unpublished: int

    @property
    def clean(self) -> bool:
        return not self.cancelled and not self.unpublished


class Drainer:
    """Drains the worker at most once.

    Args:
        interpreter: Runs the assignments, and stops accepting new work when the drain starts.
        checkpointer: Uploads the KV cache.
        peer_server: Sends KV cache to the workers that take over.
        registration: The worker's entry in the catalog, which is removed last.
        default_grace_s: The grace period if the first caller gives none.
        on_start: Awaited as soon as the worker has stopped accepting new work.

    Attributes:
        linger_s: How long the worker stays after its last request or fetch. A stream that has been handed over may
            return or fetch its KV cache from here.
        next_turn_s: How long the worker stays after a long conversation's turn. The next turn then starts here at
            once, and is handed over while it streams.
    """

    def __init__(
        self,
        interpreter: Interpreter,
        checkpointer: Checkpointer,
        peer_server: ChunkServer,
        registration: Registration,
        default_grace_s: float,
        on_start: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.linger_s = _LINGER_S
        self.next_turn_s = _NEXT_TURN_S
        self._interpreter = interpreter
        self._checkpointer = checkpointer
        self._peer_server = peer_server
        self._registration = registration
        self._default_grace_s = default_grace_s
        self._on_start = on_start
        self._task: asyncio.Task[DrainResult] | None = None
        self._schedule = _Schedule.starting_now(grace_s=math.inf)
        self._last_request = -math.inf  # In monotonic seconds.

    async def drain(self, grace_s: float | None = None) -> DrainResult:
        """Start the drain, or wait for the one already started. The earliest deadline of all callers applies.

        Without `grace_s`, the first caller gets the default grace period, and a later one keeps the current deadline.
        """
        if grace_s is None:
            grace_s = self._default_grace_s if self._task is None else math.inf
        schedule = _Schedule.starting_now(grace_s)
        if schedule.deadline < self._schedule.deadline:
            self._schedule = schedule
            log.info("draining", grace_s=round(grace_s, 1), assignments=len(self._interpreter.machine))

        if self._task is None:
            self._task = spawn(self._run(), name="drain")
        return await shield(self._task)

    async def aclose(self) -> None:
        """Abort a running drain."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _run(self) -> DrainResult:
        started_at = time.monotonic()
        self._interpreter.drain()
        self._checkpointer.begin_drain()
        if self._on_start is not None:
            await self._on_start()

        # Let the requests finish or move, and cancel the rest.
        await self._wait(self._requests_have_left, until=lambda: self._schedule.cancel_requests_at)
        cancelled = self._interpreter.expire_drain()

        # Releasing an assignment queues its last checkpoints, so the flush comes after the last release.
        await self._wait(lambda: len(self._interpreter.machine) == 0, until=lambda: self._schedule.stop_uploads_at)
        unpublished = await self._flush()

        leave_at = time.monotonic() + _MAX_PEER_WAIT_S
        await self._wait(
            lambda: self._peers_have_left(started_at), until=lambda: min(leave_at, self._schedule.stop_uploads_at)
        )
        await self._registration.deregister(max(_MIN_DEREGISTER_S, _seconds_until(self._schedule.deregister_by)))
        log.info("drained", cancelled=cancelled, unpublished=unpublished)
        return DrainResult(cancelled, unpublished)

    def _requests_have_left(self) -> bool:
        """Return whether no request has been here for `linger_s`, and none is expected.

        This method itself records when it last saw a request, so it must be polled.
        """
        if not self._interpreter.idle:
            self._last_request = time.monotonic()
            return False
        if self._interpreter.expects_next_turn(self.next_turn_s):
            return False
        return time.monotonic() >= self._last_request + self.linger_s

    def _peers_have_left(self, drain_started_at: float) -> bool:
        """Return whether no peer has fetched during the drain, or none for `linger_s`."""
        idle_since = self._peer_server.idle_since
        return idle_since < drain_started_at or time.monotonic() >= idle_since + self.linger_s

    async def _flush(self) -> int:
        """Upload for as long as the deadline allows, and return the number of chunks that are not durable."""
        async with asyncio.TaskGroup() as tasks:
            timeout_s = _seconds_until(self._schedule.stop_uploads_at)
            flush = tasks.create_task(self._checkpointer.drain(timeout_s), name="flush")
            if await self._wait(flush.done, until=lambda: self._schedule.abort_uploads_at):
                return flush.result()
            flush.cancel()  # A later caller has brought the deadline forward.
        return self._checkpointer.pending

    async def _wait(self, condition: Callable[[], bool], until: Callable[[], float]) -> bool:
        """Return True once `condition` holds, or False at the time `until`, which a later caller can bring forward."""
        while not condition():
            if time.monotonic() >= until():
                return False
            await asyncio.sleep(_POLL_S)
        return True


def _seconds_until(moment: float) -> float:
    return max(0.0, moment - time.monotonic())
