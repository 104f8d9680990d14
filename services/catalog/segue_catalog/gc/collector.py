"""Run garbage collection, purge and repair phase by phase, and stream their progress."""

from __future__ import annotations

import asyncio
import os
import random
import socket
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, nullcontext

from segue.contracts.v1 import maintenance_pb2
from segue.s3.async_client import AsyncS3Client
from segue.s3.errors import StoreError
from segue.service.errors import ServiceError
from segue.service.logs import get_logger
from segue_catalog.errors import BucketNotOwnedError, CollectionRunningError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError
from segue_catalog.facts.cleanup import Cleanup
from segue_catalog.facts.retention import Retentions, new_cleanup_version
from segue_catalog.facts.schema import Keys
from segue_catalog.facts.validation import check_at_most, check_filters, check_owner
from segue_catalog.gc.chunks import ChunkRemover, list_fingerprints, snapshot_chunks
from segue_catalog.gc.confirmations import remove_old_confirmations
from segue_catalog.gc.decisions import remove_expired_decisions, remove_unindexed_decisions
from segue_catalog.gc.epochs import remove_old_epochs
from segue_catalog.gc.lock import collection_lock
from segue_catalog.gc.marking import (
    ChunkInfo,
    ExpiryRule,
    MarkedChunk,
    expire_by_retention,
    expire_lost,
    expire_owner,
    mark,
)
from segue_catalog.gc.objects import CHUNK_OBJECTS_PREFIX, abort_stale_uploads, delete_due_objects, record_orphans
from segue_catalog.gc.ownership import OWNER_MISMATCH_WARNING, BucketOwnership
from segue_catalog.gc.repair import MissingObjectSearch
from segue_catalog.gc.responses import remove_responses, remove_unused_journals
from segue_catalog.gc.run import GcPolicy, Phase, Run, Step
from segue_catalog.gc.tails import find_superseded_tails
from segue_catalog.metrics import CatalogMetrics

log = get_logger(__name__)

# Workers can publish more of the owner's chunks during a purge, so it repeats until a pass finds none.
_MAX_PURGE_PASSES = 10
_MAX_PURGE_WAIT_MS = 600_000
_PENDING_POLL_S = 0.2


class Collector:
    """Implements CollectGarbage, Purge and Repair.

    Each job yields progress messages, the last of which has `done` set. Except in a dry run, a job raises
    `CollectionRunningError` if another job holds the lock and `CollectionInterruptedError` if it loses the lock.

    Args:
        now_ms: Returns the Unix time in milliseconds.
    """

    def __init__(
        self,
        etcd: EtcdClient,
        keys: Keys,
        store: AsyncS3Client,
        metrics: CatalogMetrics,
        retentions: Retentions,
        cleanup: Cleanup,
        policy: GcPolicy,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        self._etcd = etcd
        self._keys = keys
        self._store = store
        self._metrics = metrics
        self._retentions = retentions
        self._cleanup = cleanup
        self._policy = policy
        self._now_ms = now_ms
        self._ownership = BucketOwnership(etcd, keys, store)

    async def collect(
        self, request: maintenance_pb2.CollectGarbageRequest
    ) -> AsyncGenerator[maintenance_pb2.CollectGarbageResponse]:
        """Remove everything that has expired."""
        async with self._start_run(request.dry_run) as run:
            owns_bucket = await self._ownership.claim(dry_run=request.dry_run)
            for name, phase in self._phases(run, owns_bucket):
                async for _ in phase:
                    yield maintenance_pb2.CollectGarbageResponse(
                        phase=name, collected=run.take_reported(), totals=run.totals
                    )
        # The lock is released first, so that a client can start another job as soon as it sees `done`.
        yield maintenance_pb2.CollectGarbageResponse(
            collected=run.take_reported(),
            totals=run.totals,
            done=True,
            bucket_owner_mismatch=not owns_bucket,
        )

    def _phases(self, run: Run, owns_bucket: bool) -> Iterator[tuple[str, Phase]]:
        """List the phases in order. Those that delete objects unknown to etcd require ownership of the bucket."""
        yield "chunks", self._remove_expired_chunks(run)
        if owns_bucket:
            yield "orphans", record_orphans(run)
        yield "objects", delete_due_objects(run)
        yield "decisions", remove_expired_decisions(run)
        if owns_bucket:
            yield "decisions", remove_unindexed_decisions(run)
            yield "responses", remove_responses(run)
            yield "responses", remove_unused_journals(run)
            yield "uploads", abort_stale_uploads(run)
        yield "confirmations", remove_old_confirmations(run)
        yield "epochs", remove_old_epochs(run)

    async def _remove_expired_chunks(self, run: Run) -> Phase:
        overrides = await self._retentions.read_overrides()
        for fingerprint in await list_fingerprints(run):
            chunks = await snapshot_chunks(run, fingerprint)
            yield
            superseded = await find_superseded_tails(run, fingerprint, chunks)
            rule = expire_by_retention(run.today, self._retentions.default, overrides, superseded)
            marked = await _mark_in_thread(run, chunks, rule, keep_pinned=True)
            async for _ in ChunkRemover(run, fingerprint).remove(marked):
                yield
        await _notify_workers(run)

    async def purge(self, request: maintenance_pb2.PurgeRequest) -> AsyncGenerator[maintenance_pb2.PurgeResponse]:
        """Remove one owner's data regardless of its age and without a grace period, and have the workers do so too."""
        check_owner(request.owner)
        check_at_most("wait_ms", request.wait_ms, _MAX_PURGE_WAIT_MS)
        result = maintenance_pb2.PurgeResponse(done=True)
        async with self._start_run(request.dry_run) as run:
            if not run.dry_run:
                # This comes first, so that an outage of the object store does not keep the purge from the workers.
                await run.write([], await self._cleanup.purge_writes(request.owner, request.include_pinned))
            for name, phase in self._purge_phases(run, request, result):
                async for _ in phase:
                    yield maintenance_pb2.PurgeResponse(phase=name, collected=run.take_reported(), totals=run.totals)
        result.totals.CopyFrom(run.totals)
        yield result

    def _purge_phases(
        self, run: Run, request: maintenance_pb2.PurgeRequest, result: maintenance_pb2.PurgeResponse
    ) -> Iterator[tuple[str, Phase]]:
        """List the phases in order, each after the previous one has run. They fill in `result`."""
        yield "chunks", _purge_chunks(run, request, result)
        yield "objects", _purge_objects(run, request.owner)
        # This stops the background responses, which the workers would otherwise wait for.
        yield "responses", remove_responses(run, request.owner)
        yield "workers", self._wait_for_workers(run, request, result)
        # A worker that has confirmed has no upload in flight, so the following phases find all that it wrote.
        yield "uploads", abort_stale_uploads(run, request.owner)
        for _pass in range(0 if run.dry_run else _MAX_PURGE_PASSES):
            removed_before = run.totals.chunks_removed
            yield "chunks", _purge_chunks(run, request, result)
            yield "objects", _purge_objects(run, request.owner)
            if run.totals.chunks_removed == removed_before:
                break
        if not run.dry_run:  # Foreground requests have stored their responses meanwhile.
            yield "responses", remove_responses(run, request.owner)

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
        """Remove chunks whose objects are missing or corrupt, together with their descendants and pins.

        Raises:
            BucketNotOwnedError: If the bucket's ownership marker is missing or does not match.
        """
        check_filters(request.fingerprint, request.owner)
        pinned = 0
        async with self._start_run(request.dry_run) as run:
            await self._require_ownership()
            fingerprints = [request.fingerprint] if request.fingerprint else await list_fingerprints(run)
            for fingerprint in fingerprints:
                search = MissingObjectSearch(run, fingerprint, request.owner, request.corrupt_keys)
                async for missing in search.scan():
                    yield maintenance_pb2.RepairResponse(phase="objects", missing=missing, totals=run.totals)
                lost = await search.confirm()
                # A bucket that disappeared during the search would have answered "not found" for every object.
                await self._require_ownership()
                chunks = await snapshot_chunks(run, fingerprint, request.owner) if lost else []
                marked = await _mark_in_thread(run, chunks, expire_lost(lost), keep_pinned=False)
                pinned += sum(chunk.info.pinned for chunk in marked)
                async for _ in ChunkRemover(run, fingerprint, keep_pinned=False).remove(marked):
                    yield maintenance_pb2.RepairResponse(
                        phase="chunks", collected=run.take_reported(), totals=run.totals
                    )
            await _notify_workers(run)
        yield maintenance_pb2.RepairResponse(totals=run.totals, done=True, pinned=pinned)

    async def _require_ownership(self) -> None:
        if not await self._ownership.is_verified():
            raise BucketNotOwnedError(self._store.config.bucket)

    @asynccontextmanager
    async def _start_run(self, dry_run: bool) -> AsyncIterator[Run]:
        holder = f"{socket.gethostname()} (pid {os.getpid()})"
        async with nullcontext() if dry_run else collection_lock(self._etcd, self._keys, holder) as lock:
            run = Run(self._etcd, self._keys, self._store, self._metrics, self._policy, lock, self._now_ms())
            run.reached(Step.LOCKED)
            yield run


async def _mark_in_thread(
    run: Run, chunks: list[ChunkInfo], rule: ExpiryRule, *, keep_pinned: bool
) -> list[MarkedChunk]:
    # Marking a million chunks takes seconds, during which the event loop must keep serving lookups.
    marked = await asyncio.to_thread(mark, chunks, rule, keep_pinned=keep_pinned)
    run.reached(Step.MARKED)
    return marked


async def _notify_workers(run: Run) -> None:
    """Make the workers check again which of their chunks are durable, collected or expired."""
    if not run.dry_run:
        await run.write([], [new_cleanup_version(run.keys)])


async def _purge_chunks(
    run: Run, request: maintenance_pb2.PurgeRequest, result: maintenance_pb2.PurgeResponse
) -> Phase:
    keep_pinned = not request.include_pinned
    result.pinned = 0
    for fingerprint in await list_fingerprints(run):
        chunks = await snapshot_chunks(run, fingerprint, request.owner)
        marked = await _mark_in_thread(run, chunks, expire_owner(request.owner), keep_pinned=keep_pinned)
        result.pinned += len(chunks) - len(marked)
        async for _ in ChunkRemover(run, fingerprint, keep_pinned=keep_pinned, skip_grace=True).remove(marked):
            yield


async def _purge_objects(run: Run, owner: str) -> Phase:
    # The bucket is asked for the models, because etcd may have lost some.
    for model_prefix in await run.store.folders(CHUNK_OBJECTS_PREFIX):
        async for _ in record_orphans(run, f"{model_prefix}{owner}/", purge=True):
            yield
    async for _ in delete_due_objects(run, purged_owner=owner):
        yield


async def collect_periodically(collector: Collector, interval_s: float) -> None:
    """Collect garbage about every `interval_s` seconds until cancelled.

    Every catalog process runs this loop. Jitter spreads their attempts, and the lock prevents overlaps.
    """
    while True:
        await asyncio.sleep(interval_s * random.uniform(0.5, 1.5))  # noqa: S311 - jitter
        started = time.monotonic()
        try:
            async with aclosing(collector.collect(maintenance_pb2.CollectGarbageRequest())) as messages:
                async for message in messages:
                    if message.done:
                        _log_result(message, time.monotonic() - started)
        except CollectionRunningError:
            pass
        except (ServiceError, EtcdError, StoreError) as error:
            log.warning("garbage collection failed", error=str(error), retry_within_s=interval_s * 1.5)


def _log_result(result: maintenance_pb2.CollectGarbageResponse, seconds: float) -> None:
    if result.bucket_owner_mismatch:
        log.warning(OWNER_MISMATCH_WARNING)
    log.info(
        "garbage collection finished",
        seconds=round(seconds, 1),
        chunks_examined=result.totals.chunks_examined,
        chunks_removed=result.totals.chunks_removed,
        objects_removed=result.totals.objects_removed,
        bytes_removed=result.totals.bytes_removed,
        objects_waiting=result.totals.objects_waiting,
    )
