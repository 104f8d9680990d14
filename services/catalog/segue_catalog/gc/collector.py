"""Run eviction, garbage collection, purge, repair and rebuild phase by phase, and stream their progress."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Collection, Iterator
from functools import partial

import numpy as np

from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import maintenance_pb2
from segue.s3.async_client import AsyncS3Client
from segue.s3.errors import StoreError
from segue_catalog.chunks.records import ChunkRecords
from segue_catalog.errors import ContendedError
from segue_catalog.facts.cleanup import Cleanup
from segue_catalog.facts.leaseholders import Leaseholders
from segue_catalog.facts.models import RegisteredModels
from segue_catalog.facts.retention import RetentionLimits, Retentions, new_cleanup_version
from segue_catalog.facts.schema import MS_PER_HOUR
from segue_catalog.facts.validation import check_at_most, check_filters, check_owner
from segue_catalog.gc.decisions import remove_expired_decisions
from segue_catalog.gc.eviction import Evictor
from segue_catalog.gc.images import evict_images, remove_images
from segue_catalog.gc.models import remove_unused_bundles, remove_unused_models
from segue_catalog.gc.orphans import OrphanSearch, abort_stale_uploads, purge_orphans, purge_uploads
from segue_catalog.gc.ownership import BucketOwnership
from segue_catalog.gc.ranking import ChunkForest, ShortHashes
from segue_catalog.gc.rebuild import Rebuild
from segue_catalog.gc.removal import RemovalQueue, Remover
from segue_catalog.gc.repair import repair_tenant
from segue_catalog.gc.responses import (
    purge_journals,
    remove_deleted_responses,
    remove_responses,
    remove_unused_journals,
)
from segue_catalog.gc.run import GcPolicy, Phase, Run
from segue_catalog.gc.workers import remove_old_confirmations, remove_old_epochs
from segue_catalog.metrics import CatalogMetrics

# Workers can publish more of the owner's chunks during a purge, so it repeats until a pass finds none.
_MAX_PURGE_PASSES = 10
_MAX_PURGE_WAIT_MS = 600_000
_PENDING_POLL_S = 0.2
# A month can leave millions of stored responses, so periodic collections list them at this rate, but at least daily.
_LISTED_RESPONSES_PER_HOUR = 100_000


class Collector:
    """Implements CollectGarbage, Purge, Repair and Rebuild, and their periodic forms.

    Each job yields progress messages, the last of which has `done` set. All but a purge can raise
    `BucketNotOwnedError`. If the store refuses to delete some objects, a job does the rest of its work and then fails.

    Attributes:
        evictor: Has the plans of the periodic eviction.
    """

    def __init__(
        self,
        records: ChunkRecords,
        store: AsyncS3Client,
        metrics: CatalogMetrics,
        policy: GcPolicy,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        etcd = records.etcd
        keys = records.keys
        self._records = records
        self._store = store
        self._metrics = metrics
        self._policy = policy
        self._now_ms = now_ms
        self._retentions = Retentions(etcd, keys, policy.retention)
        self._cleanup = Cleanup(etcd, keys, self._retentions, now_ms=now_ms)
        self._ownership = BucketOwnership(etcd, keys, store)
        self.evictor = Evictor()
        self._scan_lock = asyncio.Lock()
        self._listing_pause_ms = range(0)  # The Unix times at which a periodic collection lists no responses.

    async def evict(self) -> bool:
        """Evict what is over the budget, and return whether there was anything."""
        run = await self._start_run()
        async for _ in self.evictor.evict(run):
            run.take_reported()
        if not run.has_deleted:
            run.raise_failure()
        return run.has_deleted

    async def evict_images(self) -> None:
        """Evict the oldest temporary images of the tenants that are near their limit."""
        run = await self._start_run()
        async for _ in evict_images(run):
            run.take_reported()
        run.raise_failure()

    async def discard(self, keys: Collection[ObjectKey]) -> None:
        """Delete those of some objects that no chunk refers to."""
        remover = Remover(await self._start_run())
        await remover.discard(dict.fromkeys(keys, 0), maintenance_pb2.COLLECT_REASON_ORPHANED)
        await remover.flush()

    async def collect(
        self, request: maintenance_pb2.CollectGarbageRequest
    ) -> AsyncGenerator[maintenance_pb2.CollectGarbageResponse]:
        """Remove everything that has expired or is over the budget."""
        run = await self._start_run(request.dry_run)
        for name, phase in self._phases(run, OrphanSearch(), by_hand=True):
            async for _ in phase:
                yield maintenance_pb2.CollectGarbageResponse(
                    phase=name, collected=run.take_reported(), totals=run.totals
                )
        run.raise_failure()
        yield maintenance_pb2.CollectGarbageResponse(collected=run.take_reported(), totals=run.totals, done=True)

    async def collect_periodically(self, search: OrphanSearch) -> maintenance_pb2.CollectTotals:
        """Remove everything that has expired, and the orphans that `search` finds. Eviction runs separately."""
        run = await self._start_run()
        for _name, phase in self._phases(run, search, by_hand=False):
            try:
                async for _ in phase:
                    run.take_reported()
            except (StoreError, ContendedError) as error:  # A fault that lasts must not suspend the later phases.
                run.failure = error
        run.raise_failure()
        return run.totals

    def _phases(self, run: Run, search: OrphanSearch, *, by_hand: bool) -> Iterator[tuple[str, Phase]]:
        yield "chunks", self._remove_expired_chunks(run)
        if by_hand:  # The periodic eviction has its own plans, which a dry run must not use up.
            yield "eviction", Evictor().evict(run)
        yield "decisions", remove_expired_decisions(run)
        yield "models", remove_unused_bundles(run)
        yield "models", remove_unused_models(run)
        if by_hand or run.now_ms not in self._listing_pause_ms:
            yield "responses", self._list_responses(run)
        else:
            yield "responses", remove_images(run, None, Counter())
        yield "responses", remove_deleted_responses(run)
        yield "responses", remove_unused_journals(run)
        yield "confirmations", remove_old_confirmations(run)
        yield "epochs", remove_old_epochs(run)
        yield "orphans", search.remove(run)
        yield "uploads", abort_stale_uploads(run)

    async def _list_responses(self, run: Run) -> Phase:
        """Remove the expired responses. If that succeeds, pause their listing according to their number."""
        earlier_failure = run.failure
        async for _ in remove_responses(run):
            yield
        if not run.dry_run and run.failure is earlier_failure:
            hours = min(run.responses_listed // _LISTED_RESPONSES_PER_HOUR, 24)
            self._listing_pause_ms = range(run.now_ms, run.now_ms + hours * MS_PER_HOUR)

    async def _remove_expired_chunks(self, run: Run) -> Phase:
        overrides = await self._retentions.read_overrides()
        remover = Remover(run)
        for owner in await run.records.usage_counter.read():
            limits = overrides.get(owner, self._retentions.default)
            revision, expired = await remover.scan(owner, partial(_find_expired, limits, run.now_ms))
            for reason, ids in expired.items():
                async for _ in remover.carry_out(RemovalQueue(owner, revision, reason, ids)):
                    yield
            yield
        await remover.flush()
        await _notify_workers(run)

    async def purge(self, request: maintenance_pb2.PurgeRequest) -> AsyncGenerator[maintenance_pb2.PurgeResponse]:
        """Remove one owner's data regardless of its age, and have the workers do so too."""
        check_owner(request.owner)
        check_at_most("wait_ms", request.wait_ms, _MAX_PURGE_WAIT_MS)
        result = maintenance_pb2.PurgeResponse(done=True)
        run = await self._start_run(request.dry_run, needs_ownership=False)
        if not run.dry_run:
            # Background responses stop first, because one that another ingress takes over counts as a new request.
            await Leaseholders(run.etcd, run.keys).mark_all_deleted(request.owner)
            # This precedes the bucket, so that an outage of the object store does not keep the purge from the workers.
            await self._cleanup.order_purge(request.owner)
        for name, phase in self._purge_phases(run, request, result):
            async for _ in phase:
                yield maintenance_pb2.PurgeResponse(phase=name, collected=run.take_reported(), totals=run.totals)
        result.collected.extend(run.take_reported())
        result.totals.CopyFrom(run.totals)
        yield result

    def _purge_phases(
        self, run: Run, request: maintenance_pb2.PurgeRequest, result: maintenance_pb2.PurgeResponse
    ) -> Iterator[tuple[str, Phase]]:
        """List the phases in order, each after the previous one has run. They fill in `result`."""
        yield from _purge_bucket(run, request.owner)
        yield "workers", self._wait_for_workers(run, request, result)
        # A worker that has confirmed has no upload in flight, so the following phases find all that it wrote.
        yield "uploads", purge_uploads(run, request.owner, result)
        if run.dry_run:
            return
        for _pass in range(_MAX_PURGE_PASSES):
            examined = run.totals.chunks_examined, run.totals.objects_examined
            run.failure = None  # This pass tries the same objects again.
            yield from _purge_bucket(run, request.owner)
            run.raise_failure()
            if examined == (run.totals.chunks_examined, run.totals.objects_examined):
                return
        result.data_left = True

    async def _wait_for_workers(
        self, run: Run, request: maintenance_pb2.PurgeRequest, result: maintenance_pb2.PurgeResponse
    ) -> Phase:
        deadline = time.monotonic() + (0 if run.dry_run else request.wait_ms / 1e3)
        while True:
            pending = await self._cleanup.pending(request.owner)
            only_down = all(item.reason == maintenance_pb2.PENDING_REASON_WORKER_DOWN for item in pending)
            if only_down or time.monotonic() >= deadline:
                result.pending.extend(pending)
                return
            yield
            await asyncio.sleep(_PENDING_POLL_S)

    async def repair(self, request: maintenance_pb2.RepairRequest) -> AsyncGenerator[maintenance_pb2.RepairResponse]:
        """Remove chunks whose objects are missing or corrupt, together with their descendants."""
        check_filters(request.fingerprint, request.owner)
        run = await self._start_run(request.dry_run)
        corrupt_keys = frozenset(request.corrupt_keys)
        for owner in await run.records.usage_counter.read(request.owner):
            async for phase, missing in repair_tenant(run, owner, request.fingerprint, corrupt_keys):
                yield maintenance_pb2.RepairResponse(
                    phase=phase, missing=missing, collected=run.take_reported(), totals=run.totals
                )
        await _notify_workers(run)
        run.raise_failure()
        yield maintenance_pb2.RepairResponse(collected=run.take_reported(), totals=run.totals, done=True)

    async def rebuild(self, request: maintenance_pb2.RebuildRequest) -> AsyncGenerator[maintenance_pb2.RebuildResponse]:
        """Recreate the records from the bucket."""
        run = await self._start_run(request.dry_run, needs_ownership=False)
        async for message in Rebuild(run, self._ownership, RegisteredModels(run.etcd, run.keys)).run(
            adopt=request.adopt
        ):
            yield message

    async def _start_run(self, dry_run: bool = False, *, needs_ownership: bool = True) -> Run:
        ownership = self._ownership if needs_ownership else None
        run = Run(
            self._records, self._store, self._metrics, self._policy, ownership, self._scan_lock, dry_run, self._now_ms()
        )
        await run.require_ownership()
        return run


def _find_expired(
    limits: RetentionLimits, now_ms: int, forest: ChunkForest
) -> dict[maintenance_pb2.CollectReason, ShortHashes]:
    # A limit of 0 becomes the beginning of time.
    max_age_ms, idle_ms = (hours * MS_PER_HOUR or now_ms + 1 for hours in (limits.max_age_hours, limits.idle_hours))
    aged = forest.aged(now_ms - max_age_ms)
    idle = np.setdiff1d(forest.idle(now_ms - idle_ms), aged, assume_unique=True)  # This keeps the order.
    return {maintenance_pb2.COLLECT_REASON_AGE: aged, maintenance_pb2.COLLECT_REASON_IDLE: idle}


async def _notify_workers(run: Run) -> None:
    """Make the workers check again which of their chunks are durable or expired."""
    if not run.dry_run:
        await run.write([], [new_cleanup_version(run.keys)])


def _purge_bucket(run: Run, owner: str) -> Iterator[tuple[str, Phase]]:
    yield "chunks", Remover(run).purge(owner)
    yield "objects", purge_orphans(run, owner)
    yield "responses", remove_responses(run, owner)
    yield "responses", purge_journals(run, owner)
