"""Owns every restore from start to finish: its task, its retries and its result.

The router's offer lists the stored chunks to restore. A failed restore costs time but never fails the request, because
the engine computes whatever is missing.

Sliding-window groups load only the chunks near the end of the prefix. When a restore stops early, the window of the
shorter prefix is therefore still missing. The manager plans again for the position it reached, until a plan succeeds
or no chunk is left. With sparse layer groups, it goes back to the last chunk whose windows are stored.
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
from segue.protocol.messages import AssignmentId, Offer, Tier, TierTokens
from segue.protocol.restore_costs import prefill_weight
from segue.service import telemetry
from segue.service.logs import get_logger
from segue.supervision import spawn
from segue_worker.controller.events import Quiesced, RestoreDone, RestoreFailed
from segue_worker.engines.base import KVConnector, Reservation
from segue_worker.kv_transfer.base import LoadedChunk, RestoreEnd, RestoreOutcome, RestorePlan, Restorer

log = get_logger(__name__)

RestoreResult = RestoreDone | RestoreFailed | Quiesced
"""The event for the worker's state machine. A restore that was stopped ends with `Quiesced`."""


@dataclass(slots=True)
class _Restore:
    offer: Offer
    reservation: Reservation
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    started: float = field(default_factory=time.monotonic)
    last_progress: float = field(default_factory=time.monotonic)
    tier_by_chunk_end: dict[int, Tier] = field(default_factory=dict)
    bytes_by_tier: Counter[Tier] = field(default_factory=Counter)

    def record(self, chunk: LoadedChunk) -> None:
        if chunk.tier is Tier.UNSPECIFIED:
            return  # It lies before every window and was not read, so its tokens count for the next chunk's tier.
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
    """Runs one task per restore. `engine` selects the chunks, and `restorer` fetches and loads one plan.

    `sparse_groups` is that of the model's `Layout`. `requests` returns the number of requests on the worker.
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
        restore = self._running[offer.assignment] = _Restore(offer, reservation)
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
        cached = resident = restore.reservation.cached_tokens
        outcome = RestoreOutcome(RestoreEnd.GONE, resident, "the offered chunks do not extend the cached prefix")
        try:
            with telemetry.span("restore", parent=parent) as span:
                if restore.reservation.chunks_to_restore:
                    outcome = await self._load_longest_prefix(restore)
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
            outcome = await self._attempt(restore, chunks)
            # Always dropping the last chunk guarantees that the loop ends.
            chunks = self._restorable(tuple(entry for entry in chunks[:-1] if entry.chunk.end <= outcome.boundary))
            if outcome.end in (RestoreEnd.DONE, RestoreEnd.STOPPED) or not chunks:
                return outcome

    def _restorable(self, chunks: tuple[ChunkEntry, ...]) -> tuple[ChunkEntry, ...]:
        count = restorable_chunks(self._sparse_groups, len(chunks), lambda at, name: name in _listed_groups(chunks[at]))
        return chunks[:count]

    async def _attempt(self, restore: _Restore, chunks: tuple[ChunkEntry, ...]) -> RestoreOutcome:
        offer = restore.offer
        now = time.monotonic()
        plan = RestorePlan(
            offer.assignment,
            offer.fingerprint,
            owner(offer.request.tenant_salt),
            chunks[-1].chunk.end,
            self._engine.plan_load(offer.assignment, chunks),
            spent_ms=(now - restore.last_progress) * 1e3,
            queue_ms=max(0.0, offer.candidate.queue_ms - (now - restore.started) * 1e3),
            prefill_weight=prefill_weight(self._requests() - 1, prefetch=offer.request.prefetch),
            prefetch=offer.request.prefetch,
        )
        try:
            return await self._restorer.restore(plan, restore.record, restore.stop)
        except Exception as error:
            log.error("restore failed; recomputing", request=offer.assignment.request_id, exc_info=error)
            return RestoreOutcome(RestoreEnd.UNAVAILABLE, chunks[0].chunk.start, str(error))


def _listed_groups(entry: ChunkEntry) -> set[str]:
    """Return the layer groups of which the offer lists a copy."""
    return {receipt.group for receipt in entry.chunk.receipts} | {replica.group for replica in entry.replicas}
