"""Run the catalog's maintenance jobs phase by phase, and stream their progress.

    Job                  What it does
    eviction             Deletes chunks while the cache is over its budget, which limits its bytes and its chunks.
    garbage collection   Deletes everything that has expired, and the leftovers of crashes.
    purge                Deletes all data of one tenant.
    repair               Removes the records of chunks whose objects are lost.
    rebuild              Recreates the records of chunks from the objects in the bucket.

Operators start these jobs through the gRPC API, and `upkeep.py` starts eviction and garbage collection periodically.

`_collection_phases` and `_purge_phases` give the order of the phases.
"""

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
from segue_catalog.gc.journals import purge_journals, remove_unused_journals
from segue_catalog.gc.models import remove_unused_bundles, remove_unused_models
from segue_catalog.gc.orphans import OrphanSearch, abort_stale_uploads, purge_orphans, purge_uploads
from segue_catalog.gc.ownership import BucketOwnership
from segue_catalog.gc.ranking import ChunkForest, ShortHashes
from segue_catalog.gc.rebuild import Rebuild
from segue_catalog.gc.removal import RemovalQueue, Remover
from segue_catalog.gc.repair import repair_tenant
from segue_catalog.gc.responses import remove_deleted_responses, remove_responses
from segue_catalog.gc.run import GcPolicy, Phase, Run
from segue_catalog.gc.workers import remove_old_confirmations, remove_old_epochs
from segue_catalog.metrics import CatalogMetrics

# Workers can publish more of the owner's chunks during a purge, so it repeats until a pass finds none.
_MAX_PURGE_PASSES = 10
_MAX_PURGE_WAIT_MS = 600_000
_PENDING_POLL_S = 0.2
_LISTED_RESPONSES_PER_HOUR = 100_000
_MAX_LISTING_INTERVAL_HOURS = 24


class _ResponseListingSchedule:
    """Decides when a periodic collection lists the stored responses in the bucket.

    A month can leave millions of responses, and listing them is costly. The next listing therefore waits one hour for
    each full `_LISTED_RESPONSES_PER_HOUR` objects in the last one. At 100,000, a listing of 350,000 gives three hours.
    """

    def __init__(self) -> None:
        self._last_ms = 0
        self._next_ms = 0

    def is_due(self, now_ms: int) -> bool:
        has_clock_gone_back = now_ms < self._last_ms
        return has_clock_gone_back or now_ms >= self._next_ms

    def record_listing(self, now_ms: int, num_objects: int) -> None:
        hours = min(num_objects // _LISTED_RESPONSES_PER_HOUR, _MAX_LISTING_INTERVAL_HOURS)
        self._last_ms = now_ms
        self._next_ms = now_ms + hours * MS_PER_HOUR


class Collector:
    """Implements CollectGarbage, Purge, Repair and Rebuild, and their periodic forms.

    Each job yields progress messages, the last of which has `done` set. If the store refuses to delete some objects, a
    job does the rest of its work and then fails.

    Every job except a purge can raise `BucketNotOwnedError`, which means that etcd may not describe this bucket.

    Attributes:
        evictor: Runs the periodic eviction, and keeps its ranked chunks from one pass to the next.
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
        # A scan holds all of a tenant's chunks in memory, so the jobs of this process scan one at a time.
        self._scan_lock = asyncio.Lock()
        self._response_listing = _ResponseListingSchedule()

    async def evict(self) -> bool:
        """Evict the chunks that are over the budget, and return whether any object was deleted."""
        run = await self._start_run()
        await _run_silently(run, self.evictor.evict(run))
        # The caller backs off after an error. One undeletable object must not delay an eviction that makes progress.
        if not run.has_deleted:
            run.raise_failure()
        return run.has_deleted

    async def evict_images(self) -> None:
        """Evict the oldest images that no stored response needs, from the tenants that are near their limit."""
        run = self._new_run(self._ownership)  # Most calls find nothing to evict, and then need not read the bucket.
        await _run_silently(run, evict_images(run))
        run.raise_failure()

    async def discard_unpublished(self, keys: Collection[ObjectKey]) -> None:
        """Delete the objects with these keys, unless a chunk refers to them."""
        remover = Remover(await self._start_run())
        unknown_sizes = dict.fromkeys(keys, 0)
        await remover.mark_unreferenced(unknown_sizes, maintenance_pb2.COLLECT_REASON_ORPHANED)
        await remover.flush()

    async def collect(
        self, request: maintenance_pb2.CollectGarbageRequest
    ) -> AsyncGenerator[maintenance_pb2.CollectGarbageResponse]:
        """Remove everything that has expired or is over the budget."""
        run = await self._start_run(dry_run=request.dry_run)
        for name, phase in self._collection_phases(run, OrphanSearch(), manual=True):
            async for _ in phase:
                yield maintenance_pb2.CollectGarbageResponse(
                    phase=name, collected=run.take_reported(), totals=run.totals
                )
        run.raise_failure()
        yield maintenance_pb2.CollectGarbageResponse(collected=run.take_reported(), totals=run.totals, done=True)

    async def collect_periodically(self, search: OrphanSearch) -> maintenance_pb2.CollectTotals:
        """Remove everything that has expired, and the orphans that `search` finds. Eviction runs separately."""
        run = await self._start_run()
        for _name, phase in self._collection_phases(run, search, manual=False):
            try:
                await _run_silently(run, phase)
            except (StoreError, ContendedError) as error:  # A persistent fault must not block the later phases.
                run.failure = error
        run.raise_failure()
        return run.totals

    def _collection_phases(self, run: Run, search: OrphanSearch, *, manual: bool) -> Iterator[tuple[str, Phase]]:
        """Yield the phases of a collection in order, each with its name in progress messages.

        Args:
            run: The collection.
            search: The part of the bucket in which to look for orphans. A new `OrphanSearch()` covers all of it.
            manual: Whether an operator has started the collection.
        """
        # 1. Expired chunks go first. Retention is a promise of privacy, and the space that it frees saves evictions.
        yield "chunks", self._remove_expired_chunks(run)
        # 2. Eviction normally has its own task. A manual run uses a new evictor, so that a dry run does not consume
        #    the chunks that the periodic evictor has queued.
        if manual:
            yield "eviction", Evictor().evict(run)

        # 3. Old routing decisions, bundles and models depend on no other phase.
        yield "decisions", remove_expired_decisions(run)
        yield "models", remove_unused_bundles(run)
        yield "models", remove_unused_models(run)

        # 4. Responses go before images, because those that remain decide which pinned images stay. Without a listing of
        #    the responses, only temporary images can expire.
        if manual or self._response_listing.is_due(run.now_ms):
            yield "responses", self._remove_responses_and_images(run)
        else:
            # `response_periods=None` keeps all pinned images. Their sizes, an output, are not needed here.
            yield "responses", remove_images(run, response_periods=None, pinned_bytes=Counter())
        yield "responses", remove_deleted_responses(run)
        yield "responses", remove_unused_journals(run)

        # 5. Departed workers leave their purge confirmations and epochs behind in etcd.
        yield "confirmations", remove_old_confirmations(run)
        yield "epochs", remove_old_epochs(run)

        # 6. Leftovers of crashes go last. They are rare, and finding them takes a slow listing of the bucket.
        yield "orphans", search.remove(run)
        yield "uploads", abort_stale_uploads(run)

    async def _remove_responses_and_images(self, run: Run) -> Phase:
        """Remove the expired responses and images. If that succeeds, schedule the next listing by their number."""
        earlier_failure = run.failure  # The phase replaces this if the store refuses to delete an object.
        async for _ in remove_responses(run):
            yield

        has_failed = run.failure is not earlier_failure
        if not run.dry_run and not has_failed:
            self._response_listing.record_listing(run.now_ms, run.responses_listed)

    async def _remove_expired_chunks(self, run: Run) -> Phase:
        """Remove the chunks that are past their tenant's retention limits on idle time and age."""
        tenant_limits = await self._retentions.read_overrides()
        remover = Remover(run)
        for owner in await run.records.usage_counter.read():  # Every tenant that has chunks.
            limits = tenant_limits.get(owner, self._retentions.default)
            # The scan gives all of the tenant's chunks to `_find_expired`. Idle chunks that are written after its etcd
            # `revision` are kept.
            revision, expired = await remover.scan(owner, partial(_find_expired, limits, run.now_ms))
            for reason, short_hashes in expired.items():
                async for _ in remover.mark_all(RemovalQueue(owner, revision, reason, short_hashes)):
                    yield
            yield

        await remover.flush()
        await _notify_workers(run)

    async def purge(self, request: maintenance_pb2.PurgeRequest) -> AsyncGenerator[maintenance_pb2.PurgeResponse]:
        """Remove one owner's data regardless of its age, and have the workers do so too."""
        check_owner(request.owner)
        check_at_most("wait_ms", request.wait_ms, _MAX_PURGE_WAIT_MS)
        result = maintenance_pb2.PurgeResponse(done=True)  # The last message. The phases add their findings to it.
        run = await self._start_run(dry_run=request.dry_run, needs_ownership=False)
        result.never_purged = not await self._cleanup.was_purged(request.owner)
        if not run.dry_run:
            # Background responses stop first, because a takeover by another ingress would be a new request, which
            # stores the tenant's chunks again.
            await Leaseholders(run.etcd, run.keys).write_tombstones_of_running(request.owner)
            # The workers are notified before the bucket is touched, so that they purge even if the store is down.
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
        """Yield the phases of a purge, which fill in `result`. The caller must finish each before it takes the next."""
        # 1. Delete everything that is in the bucket now, without waiting for slow workers.
        yield from _purge_bucket(run, request.owner)

        # 2. A worker that has confirmed the purge has no upload in flight, so the later phases find all its writes.
        yield "workers", self._wait_for_workers(run, request, result)
        yield "uploads", purge_uploads(run, request.owner, result)
        if run.dry_run:
            return

        # 3. Delete the data that was stored meanwhile, until a pass finds nothing.
        for _pass in range(_MAX_PURGE_PASSES):
            examined_before = run.totals.chunks_examined + run.totals.objects_examined
            run.failure = None  # This pass retries the objects that the store has refused to delete.
            yield from _purge_bucket(run, request.owner)
            run.raise_failure()
            if run.totals.chunks_examined + run.totals.objects_examined == examined_before:
                return
        result.data_left = True

    async def _wait_for_workers(
        self, run: Run, request: maintenance_pb2.PurgeRequest, result: maintenance_pb2.PurgeResponse
    ) -> Phase:
        """Wait up to `wait_ms` for the running workers to confirm the purge. List the rest in `result.pending`."""
        deadline = time.monotonic() + (0 if run.dry_run else request.wait_ms / 1e3)
        while True:
            pending = await self._cleanup.pending(request.owner)
            # A stopped worker whose SSD still has the tenant's chunks is reported, but waiting for it would be useless.
            only_down = all(item.reason == maintenance_pb2.PENDING_REASON_WORKER_DOWN for item in pending)
            if only_down or time.monotonic() >= deadline:
                result.pending.extend(pending)
                return
            yield
            await asyncio.sleep(_PENDING_POLL_S)

    async def repair(self, request: maintenance_pb2.RepairRequest) -> AsyncGenerator[maintenance_pb2.RepairResponse]:
        """Remove chunks whose objects are missing or corrupt, together with their descendants."""
        check_filters(request.fingerprint, request.owner)
        run = await self._start_run(dry_run=request.dry_run)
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
        run = await self._start_run(dry_run=request.dry_run, needs_ownership=False)
        rebuild = Rebuild(run, self._ownership, RegisteredModels(run.etcd, run.keys))
        async for message in rebuild.execute(adopt=request.adopt):
            yield message

    async def _start_run(self, *, dry_run: bool = False, needs_ownership: bool = True) -> Run:
        """Create a job's `Run`. With `needs_ownership`, it checks first that etcd describes this bucket."""
        run = self._new_run(self._ownership if needs_ownership else None, dry_run=dry_run)
        await run.require_ownership()
        return run

    def _new_run(self, ownership: BucketOwnership | None, *, dry_run: bool = False) -> Run:
        return Run(
            records=self._records,
            store=self._store,
            metrics=self._metrics,
            policy=self._policy,
            ownership=ownership,
            scan_lock=self._scan_lock,
            dry_run=dry_run,
            now_ms=self._now_ms(),
        )


async def _run_silently(run: Run, phase: Phase) -> None:
    """Run a phase that has no client to report to. Its reported items are dropped, so that they do not pile up."""
    async for _ in phase:
        run.take_reported()


def _find_expired(
    limits: RetentionLimits, now_ms: int, forest: ChunkForest
) -> dict[maintenance_pb2.CollectReason, ShortHashes]:
    """Return a tenant's expired chunks by reason. A chunk that is both too old and idle counts as too old.

    `forest` has all of the tenant's chunks. The results have the first 8 bytes of each chunk's hash, children first.
    """
    aged = forest.aged(_cutoff_ms(now_ms, limits.max_age_hours))
    idle = forest.idle(_cutoff_ms(now_ms, limits.idle_hours))
    only_idle = np.setdiff1d(idle, aged, assume_unique=True)  # With `assume_unique`, children stay before parents.
    return {maintenance_pb2.COLLECT_REASON_AGE: aged, maintenance_pb2.COLLECT_REASON_IDLE: only_idle}


def _cutoff_ms(now_ms: int, limit_hours: int) -> int:
    """Return the Unix time up to which chunks have expired. A limit of 0 gives a time before any chunk."""
    return now_ms - limit_hours * MS_PER_HOUR if limit_hours else -1


async def _notify_workers(run: Run) -> None:
    """Rewrite an etcd key whose change makes workers check again which of their chunks are durable or expired."""
    if not run.dry_run:
        await run.write(compare=[], writes=[new_cleanup_version(run.keys)])


def _purge_bucket(run: Run, owner: str) -> Iterator[tuple[str, Phase]]:
    """Yield one pass over an owner's data. Chunks go first, so that all their remaining objects are orphans."""
    yield "chunks", Remover(run).purge(owner)
    yield "objects", purge_orphans(run, owner)
    yield "responses", remove_responses(run, purged_owner=owner)
    yield "responses", purge_journals(run, owner)
