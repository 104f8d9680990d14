"""Runs the restore of each admitted request in a task, and reports the result to the worker's state machine.

The worker calls `RestoreManager.start` once it has reserved pages for the offer's stored chunks. A failed restore costs
time but never fails the request, because the engine computes whatever is missing.

A restore can take several `RestorePlan`s, because sliding-window layers are loaded only for the end of the prefix. If a
plan stops early, the shorter prefix still lacks its own window. With a window of two chunks, and chunk 4 unavailable:

    chunk                      1   2   3   4   5
    plan 1   full attention    ■   ■   ■   ✗   ·     It stops after chunk 3.
             sliding window                ✗   ·
    plan 2   sliding window        ■   ■             Prefill can now resume after chunk 3.

The manager thus plans again for the position that it has reached, until a plan succeeds or no chunk is left. With
sparse layer groups, it goes back to the last chunk whose windows are stored.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from segue.continuation.layout import restorable_chunks
from segue.continuation.tenancy import owner
from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.common import AssignmentId, Tier, TierTokens
from segue.protocol.restore_costs import prefill_cost_factor
from segue.protocol.worker_messages import Offer
from segue.service import telemetry
from segue.service.logs import get_logger
from segue.supervision import spawn
from segue_worker.controller.events import Quiesced, RestoreDone, RestoreFailed
from segue_worker.engines.base import KVConnector, Reservation
from segue_worker.kv_transfer.base import LoadedChunk, RestoreEnd, RestoreOutcome, RestorePlan, Restorer

log = get_logger(__name__)

RestoreResult = RestoreDone | RestoreFailed | Quiesced
"""The event for the worker's state machine.

- `RestoreDone`: the whole prefix that the offer lists is on the device.
- `RestoreFailed`: only a shorter prefix is usable, and the engine prefills the rest.
- `Quiesced`: the restore was stopped and no longer writes to its pages, so they can be released.
"""


@dataclass(slots=True)
class _Restore:
    """The state of one request's restore, across all its plans. Times are in seconds on the monotonic clock.

    Attributes:
        offer: The router's offer. Its `chain` lists the prompt's stored chunks.
        reservation: The request's pages. Its `cached_tokens` are on the device already, and its `chunks_to_restore`
            are the offered chunks that follow them.
        stop: Ends the restore after its current chunk.
        started: When the restore began.
        last_progress: When it last loaded an object, or else when it began.
        tier_by_chunk_end: The tier from which each chunk first came, by the token position at its end.
        bytes_by_tier: The bytes loaded by all plans.
    """

    offer: Offer
    reservation: Reservation
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    started: float = field(default_factory=time.monotonic)
    last_progress: float = field(default_factory=time.monotonic)
    tier_by_chunk_end: dict[int, Tier] = field(default_factory=dict)
    bytes_by_tier: Counter[Tier] = field(default_factory=Counter)

    def record(self, chunk: LoadedChunk) -> None:
        """Note that a plan has loaded a chunk."""
        if chunk.tier is Tier.UNSPECIFIED:
            # The plan needed no object of this chunk, as when it lies before a sliding window. If no other plan has
            # loaded it either, `usage` counts its tokens for the tier of the next chunk.
            return
        self.last_progress = time.monotonic()
        self.tier_by_chunk_end.setdefault(chunk.end, chunk.tier)
        self.bytes_by_tier[chunk.tier] += chunk.bytes

    def usage(self, cached_tokens: int) -> tuple[TierTokens, ...]:
        """Attribute the restored tokens below position `cached_tokens` to the tiers they came from."""
        tokens: Counter[Tier] = Counter()
        start = self.reservation.cached_tokens
        for end, tier in sorted(self.tier_by_chunk_end.items()):
            if end <= cached_tokens:
                tokens[tier] += end - start
                start = end
        return tuple(TierTokens(tier, count, self.bytes_by_tier[tier]) for tier, count in sorted(tokens.items()))


class RestoreManager:
    """Runs one task per restore. Use it on the event loop only.

    Args:
        engine: Selects the objects that a plan must load, and makes the loaded prefix usable.
        restorer: Fetches and loads one plan.
        sparse_groups: The names of the sparse layer groups, each with the number of chunks that its window spans.
        requests: Returns the number of requests on the worker, including the one that is being restored.
    """

    def __init__(
        self, engine: KVConnector, restorer: Restorer, sparse_groups: Mapping[str, int], requests: Callable[[], int]
    ) -> None:
        self._requests = requests
        self._sparse_groups = sparse_groups
        self._engine = engine
        self._restorer = restorer
        self._running: dict[AssignmentId, _Restore] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, offer: Offer, reservation: Reservation, on_done: Callable[[RestoreResult], None]) -> None:
        """Start a restore. `on_done` is called exactly once, when nothing writes to the reservation any more."""
        restore = _Restore(offer, reservation)
        self._running[offer.assignment] = restore
        task = spawn(self._run(restore, on_done), name=f"restore-{offer.assignment.request_id}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def stop(self, assignment: AssignmentId) -> bool:
        """Stop a restore after its current chunk, and return whether one was running."""
        restore = self._running.get(assignment)
        if restore is not None:
            restore.stop.set()
        return restore is not None

    async def aclose(self) -> None:
        """Stop all restores and wait for their current chunks."""
        for restore in self._running.values():
            restore.stop.set()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _run(self, restore: _Restore, on_done: Callable[[RestoreResult], None]) -> None:
        offer = restore.offer
        assignment = restore.offer.assignment
        parent = telemetry.extract(offer.request.trace.traceparent, offer.request.trace.tracestate)
        resident = restore.reservation.cached_tokens  # The prefix that was on the device before the restore.
        cached = resident  # The prefix that is usable after it.
        outcome = RestoreOutcome(RestoreEnd.GONE, resident, "the offered chunks do not extend the cached prefix")

        try:
            with telemetry.span("restore", parent=parent) as span:
                if restore.reservation.chunks_to_restore:
                    outcome = await self._load_longest_prefix(restore)
                    # This gives the boundary if every layer group is complete there, and `resident` otherwise.
                    cached = self._engine.finish_load(assignment, outcome.boundary)
                span.set_attribute("segue.outcome", outcome.end.value)
                for part in restore.usage(cached):
                    span.set_attribute(f"segue.restored_tokens.{part.tier.name.lower()}", part.tokens)
        except Exception as error:
            log.error("restore planning failed; recomputing", request=assignment.request_id, exc_info=error)
            outcome = RestoreOutcome(RestoreEnd.UNAVAILABLE, resident, str(error))

        del self._running[assignment]
        if restore.stop.is_set():
            on_done(Quiesced(assignment))
        elif cached >= offer.chain[-1].chunk.end:
            on_done(RestoreDone(assignment, cached, restore.usage(cached)))
        else:
            on_done(RestoreFailed(assignment, cached, restore.usage(cached), f"{outcome.end.value}: {outcome.detail}"))

    async def _load_longest_prefix(self, restore: _Restore) -> RestoreOutcome:
        chunks = restore.reservation.chunks_to_restore
        while True:
            outcome = await self._run_plan(restore, chunks)
            if outcome.end in (RestoreEnd.DONE, RestoreEnd.STOPPED):
                return outcome

            # Plan again for the chunks that were loaded. The last chunk is left out in any case, so the loop ends.
            loaded = tuple(entry for entry in chunks[:-1] if entry.chunk.end <= outcome.boundary)
            chunks = self._up_to_last_stored_window(loaded)
            if not chunks:
                return outcome

    def _up_to_last_stored_window(self, chunks: tuple[ChunkEntry, ...]) -> tuple[ChunkEntry, ...]:
        """Shorten a prefix until the offer lists the objects of all sparse layer groups at its end."""

        def is_stored(index: int, group: str) -> bool:
            return group in _listed_groups(chunks[index])

        return chunks[: restorable_chunks(self._sparse_groups, len(chunks), is_stored)]

    async def _run_plan(self, restore: _Restore, chunks: tuple[ChunkEntry, ...]) -> RestoreOutcome:
        offer = restore.offer
        now = time.monotonic()
        other_requests = self._requests() - 1
        plan = RestorePlan(
            assignment=offer.assignment,
            fingerprint=offer.fingerprint,
            owner=owner(offer.request.tenant_salt),
            boundary=chunks[-1].chunk.end,
            chunks=self._engine.plan_load(offer.assignment, chunks),
            spent_ms=(now - restore.last_progress) * 1e3,
            queue_ms=max(0.0, offer.candidate.queue_ms - (now - restore.started) * 1e3),
            prefill_factor=prefill_cost_factor(other_requests, prefetch=offer.request.prefetch),
            prefetch=offer.request.prefetch,
            memory_only=offer.request.memory_only,
        )
        try:
            return await self._restorer.restore(plan, restore.record, restore.stop)
        except Exception as error:
            log.error("restore failed; recomputing", request=offer.assignment.request_id, exc_info=error)
            return RestoreOutcome(RestoreEnd.UNAVAILABLE, chunks[0].chunk.start, str(error))


def _listed_groups(entry: ChunkEntry) -> set[str]:
    """Return the layer groups of which the offer lists a copy: in S3 (a receipt) or on a worker (a replica)."""
    return {receipt.group for receipt in entry.chunk.receipts} | {replica.group for replica in entry.replicas}
