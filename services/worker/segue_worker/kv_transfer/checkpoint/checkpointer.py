"""Saves computed KV cache chunks in the background. Each chunk passes through four steps:

1. **Look up** the chunk in the catalog, and skip the layer groups that are already stored.
2. **Capture** it from the engine into *staging*, a bounded amount of host memory, and write it to RAM and SSD.
3. **Upload** it to S3, within the limits on concurrency and bandwidth and in the order of `queue`'s write policy.
4. **Publish** it in the catalog. This comes last, so that a crash never leaves a record without its bytes.

Catalog and S3 failures are retried until the chunk times out. Checkpoints never block admission, so a chunk can also be
evicted before its capture. A dropped chunk has three more chances:

- *Reuse:* when a new prompt contains it, it is queued again, ahead of the chunks that were used only once.
- *Backfill:* when a gap in a stored prefix is found, the engine enqueues the sequence again from its start.
- *Drain:* before shutdown, recently dropped chunks are retried, since no other worker may have them.

A range `with_state` becomes two checkpoints, one for the chunk and one for its recurrent state. If the chunk is pending
or durable already, only the state is added.

The event loop only does bookkeeping. Copying, hashing and writing run on low-priority threads.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Coroutine, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import TypeVar

from segue.chunks.errors import TierError
from segue.continuation.chain import plan, root
from segue.continuation.hashing import tokens_sha256
from segue.continuation.keys import ObjectKey
from segue.continuation.layout import Layout
from segue.contracts.v1 import chunks_pb2
from segue.controller.catalog_facts import Chunk, Receipt
from segue.service.logs import get_logger
from segue.supervision import run_to_completion, spawn
from segue_worker.engines.base import CheckpointRange, KVConnector
from segue_worker.kv_transfer.base import CheckpointStatus, Outcome
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogRefusedError, CatalogUnavailableError
from segue_worker.kv_transfer.checkpoint.capture import (
    Capturer,
    StagedObject,
    max_checkpoint_bytes,
    max_encoded_bytes,
    total_bytes,
)
from segue_worker.kv_transfer.checkpoint.limits import Staging, UploadPacer
from segue_worker.kv_transfer.checkpoint.queue import (
    Checkpoint,
    CheckpointQueue,
    Settlement,
    SettlementJoin,
    Stage,
    checkpoint_key,
)
from segue_worker.kv_transfer.checkpoint.tracing import CheckpointTracer
from segue_worker.kv_transfer.metrics import CheckpointCounts
from segue_worker.kv_transfer.retry import RetryDelay
from segue_worker.kv_transfer.settings import CACHE_THREADS, CheckpointSettings
from segue_worker.kv_transfer.threads import background_executor
from segue_worker.kv_transfer.tiers.tier_set import TierSet

log = get_logger(__name__)

T = TypeVar("T")

# Chunks per catalog call. Requests are built on the event loop, so they must stay small.
_BATCH_SIZE = 16
_EXPIRY_INTERVAL_S = 0.5
_MAX_CACHE_ONLY_RANGES = 256
_PUT_TIMEOUT_BYTES = 16 << 20
_MAX_RETRYABLE = 4_096
_RETRYABLE = frozenset({Outcome.TIMED_OUT, Outcome.ORPHAN, Outcome.QUEUE_FULL, Outcome.FAILED})
# An immediate second attempt can fix these, unlike a stalled object store or a full queue.
_BACKFILL_AFTER = frozenset(
    {Outcome.ORPHAN, Outcome.MISSING_PARENT, Outcome.EVICTED, Outcome.NOT_RESIDENT, Outcome.FAILED}
)


class ChunkCheckpointer:
    """The `Checkpointer` for real tiers. Creating it starts its tasks on the running event loop."""

    def __init__(
        self,
        engine: KVConnector,
        layout: Layout,
        tiers: TierSet,
        catalog: CatalogClient,
        settings: CheckpointSettings,
        counts: CheckpointCounts,
    ) -> None:
        self._engine = engine
        self._layout = layout
        self._cache = tiers.local
        self._store = tiers.store
        self._catalog = catalog
        self._settings = settings
        self._counts = counts
        self._queue = CheckpointQueue(
            settings.max_pending, [group.name for group in layout.groups], layout.state_groups
        )
        self._join = SettlementJoin()
        self._capturer = Capturer(engine, layout, tiers.local)
        self._tracer = CheckpointTracer()
        self._capture_executor = background_executor(1, "capture")
        self._cache_executor = background_executor(CACHE_THREADS, "cache-write")
        # The chunk being captured exists twice until it is encoded, so one chunk is set aside for the engine's copy.
        staging_bytes = settings.staging_bytes - max_checkpoint_bytes(layout)
        self._max_uploads = _max_uploads(settings.upload_concurrency, staging_bytes, layout)
        self._uploads = 0
        self._upload_awaits_memory = False
        self._upload_executor = background_executor(self._max_uploads, "upload")
        self._staging = Staging(staging_bytes, counts, can_spill=bool(tiers.local.tiers))
        self._pacer = UploadPacer(settings.upload_bytes_per_s)
        # Chunks that were already in S3. They are copied to RAM and SSD when nothing else awaits capture.
        # Their settlements wait for the copy, because an engine need not capture a settled range.
        self._cache_only: deque[Settlement] = deque()
        self._retryable: OrderedDict[str, CheckpointRange] = OrderedDict()  # By checkpoint key.
        self._dropped_during_drain: set[str] | None = None
        self._changed = asyncio.Event()
        self._closed = False
        self._uploads_failing = False  # Only the first of a series of failures is logged.
        self._tasks = {
            spawn(self._lookup_loop(), name="checkpoint lookup"),
            spawn(self._capture_loop(), name="checkpoint capture"),
            spawn(self._upload_loop(), name="checkpoint upload"),
            spawn(self._publish_loop(), name="checkpoint publish"),
            spawn(self._expiry_loop(), name="checkpoint expiry"),
        }

    def enqueue(self, token_range: CheckpointRange) -> None:
        """Queue a chunk without blocking. The engine learns the result through `settle_checkpoint`."""
        settlements: list[Settlement] = []
        for is_state in (False, True) if token_range.with_state else (False,):
            self._counts.enqueued += 1
            self._tracer.start(token_range, is_state=is_state)
            if self._closed:
                settlements.append(Settlement(token_range, Outcome.CLOSED, is_state))
            else:
                settlements += self._queue.enqueue(token_range, time.monotonic(), is_state=is_state)
        self._apply(settlements)

    def note_prompt(self, fingerprint: str, tenant_salt: str, tokens: Sequence[int]) -> None:
        """Prefer the unsaved chunks that an admitted request reuses, and queue dropped ones again."""
        if self._queue.all_durable:
            return
        chunking = self._layout.chunking
        hashes = [node.hash for node in plan(root(fingerprint, tenant_salt, chunking), tokens, chunking).nodes]
        for key in self._queue.mark_reused(hashes):
            self._retry(key, "reuse")

    def _retry(self, key: str, reason: str) -> None:
        """Queue a dropped checkpoint again, if it is worth retrying."""
        if (token_range := self._retryable.pop(key, None)) is not None:
            self._enqueue_again(token_range, reason)

    def _enqueue_again(self, token_range: CheckpointRange, reason: str) -> None:
        self._counts.retries[reason] += 1
        if token_range.with_state:
            self._retryable.pop(checkpoint_key(token_range.hash, is_state=True), None)
        self.enqueue(token_range)

    def begin_drain(self) -> None:
        """Lift the bandwidth limit for good, and give the backlog a new timeout."""
        self._pacer = UploadPacer(0)
        for checkpoint in self._queue.pending():
            checkpoint.waiting_since = time.monotonic()
        self._changed.set()

    def status(self) -> CheckpointStatus:
        """Return the current backlog."""
        pending = sum(len(checkpoint.ranges) for checkpoint in self._queue.pending())
        return CheckpointStatus(pending + len(self._cache_only), self._counts.deferred)

    async def drain(self, timeout_s: float) -> int:
        """Finish the pending checkpoints, retry dropped ones, and return how many are still not durable."""
        self.begin_drain()
        # A full queue drops children before their parents, but parents must be enqueued first.
        retries = deque(sorted(dict.fromkeys(self._retryable.values()), key=lambda token_range: token_range.start))
        self._retryable.clear()
        unsaved = self._dropped_during_drain = set[str]()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wait_until_empty()
                while retries:
                    for _ in range(min(len(retries), self._settings.max_pending)):
                        self._enqueue_again(retries.popleft(), "drain")
                    await self._wait_until_empty()
        self._dropped_during_drain = None
        unsaved.update(checkpoint.key for checkpoint in self._queue.pending())
        unsaved.update(token_range.hash for token_range in retries)
        return len(unsaved)

    async def aclose(self) -> None:
        """Wait for the writes that have been started, then drop all pending checkpoints. Idempotent."""
        if self._closed:
            return
        self._closed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for executor in (self._capture_executor, self._cache_executor, self._upload_executor):
            await asyncio.to_thread(executor.shutdown)
        for checkpoint in self._queue.pending():
            self._settle(checkpoint, Outcome.CLOSED)
        while self._cache_only:
            self._apply([self._cache_only.popleft()])

    # --- Step 1: look up ---

    async def _lookup_loop(self) -> None:
        retry = RetryDelay()
        while True:
            chain = self._queue.start_lookup(_BATCH_SIZE)
            if not chain:
                await self._wait_for_change()
                continue
            ranges = {checkpoint.range.hash: checkpoint.range for checkpoint in chain}  # A state repeats its chunk.
            try:
                stored = await self._catalog.stored_groups(list(ranges.values()))
            except CatalogUnavailableError as error:
                self._counts.errors["catalog"] += 1
                self._queue.retry(chain)
                await retry.wait(error.retry_after_s)
                continue
            except CatalogRefusedError:
                # The lookup only saves work. Publishing will reveal a real problem.
                stored = {}
            retry.reset()
            for checkpoint in chain:
                already_durable = self._queue.finish_lookup(checkpoint, stored.get(checkpoint.range.hash, ()))
                if already_durable and self._needs_local_copy(checkpoint):
                    self._cache_only.append(already_durable.pop(0))
                self._apply(already_durable)

    def _needs_local_copy(self, checkpoint: Checkpoint) -> bool:
        if not self._cache.tiers or len(self._cache_only) >= _MAX_CACHE_ONLY_RANGES:
            return False
        # A chunk that is announced again for the sake of its state is usually cached already.
        token_range = checkpoint.range
        return not token_range.with_state or not all(
            self._cache.holds(token_range.fingerprint, token_range.owner, token_range.hash, group)
            for group in checkpoint.stored_groups
        )

    # --- Step 2: capture ---

    async def _capture_loop(self) -> None:
        while True:
            self._drop_evicted()
            self._start_uploads()  # Otherwise a steady flow of captures could take all the memory that becomes free.
            checkpoint = self._queue.next_to_capture()
            if checkpoint is not None:
                if reserved := self._reserve_staging(checkpoint.range, self._queue.groups_to_skip(checkpoint)):
                    await self._stage(checkpoint, reserved)
                    continue
                if not checkpoint.deferred:
                    checkpoint.deferred = True
                    self._counts.deferred += 1
            elif self._cache_only:
                durable = self._cache_only[0]
                skip_groups = self._queue.other_groups(durable.is_state)
                if reserved := self._reserve_staging(durable.range, skip_groups):
                    await self._cache_durable_chunk(durable.range, skip_groups, reserved)
                    self._apply([self._cache_only.popleft()])
                    continue
            await self._wait_for_change()

    async def _stage(self, checkpoint: Checkpoint, reserved_bytes: int) -> None:
        """Capture a chunk, and hand it and the staging memory it really uses to a task that caches it."""
        checkpoint.stage = Stage.CAPTURING
        used_bytes = 0
        try:
            objects = await self._capture(checkpoint.range, self._queue.groups_to_skip(checkpoint))
        except Exception as error:
            # For example, the device ran out of memory during the copy. Other chunks may still succeed.
            self._fail(checkpoint, error)
        else:
            if not objects:
                # An empty list means that only sliding windows or a state are missing, and the engine has freed them.
                nothing_to_add = objects is not None and checkpoint.stored_groups
                self._settle(checkpoint, Outcome.ALREADY_DURABLE if nothing_to_add else Outcome.NOT_RESIDENT)
            elif not checkpoint.settled:  # An ancestor may have been dropped during the capture.
                used_bytes = checkpoint.size = total_bytes(objects)
                self._counts.captured_bytes += used_bytes
                self._tracer.record_capture(checkpoint)
                checkpoint.stage = Stage.CACHING
                self._spawn(self._cache_chunk(checkpoint, objects), f"cache {checkpoint.range.hash[:12]}")
        finally:
            self._release_staging(reserved_bytes - used_bytes)

    async def _cache_chunk(self, checkpoint: Checkpoint, objects: list[StagedObject]) -> None:
        try:
            await _run_on(self._cache_executor, partial(self._store_locally, objects))
        except Exception as error:
            self._fail(checkpoint, error)
        finally:
            if checkpoint.settled:
                self._staging.release(checkpoint.size)
            else:
                checkpoint.stage = Stage.AWAITING_UPLOAD
                self._staging.hold(checkpoint, objects)
            self._changed.set()

    async def _cache_durable_chunk(
        self, token_range: CheckpointRange, skip_groups: Collection[str], reserved_bytes: int
    ) -> None:
        """Copy a chunk that needs no upload to RAM and SSD, so that its next restore is local."""
        try:
            objects = await self._capture(token_range, skip_groups) or []
            for key in await _run_on(self._cache_executor, partial(self._store_locally, objects)):
                self._cache.report_replica(key, chunks_pb2.REPLICA_STATE_READY)
        except Exception as error:
            self._cache.counts.fills_dropped += 1
            log.error("local copy of a durable chunk failed", chunk=token_range.hash, exc_info=error)
        finally:
            self._release_staging(reserved_bytes)

    async def _capture(self, token_range: CheckpointRange, skip_groups: Collection[str]) -> list[StagedObject] | None:
        return await _run_on(self._capture_executor, partial(self._capturer.capture, token_range, skip_groups))

    def _store_locally(self, objects: Sequence[StagedObject]) -> tuple[ObjectKey, ...]:
        """Write objects to RAM and SSD, and return the keys that reached the SSD."""
        return tuple(staged.key for staged in objects if self._cache.store(staged.key, staged.data))

    def _reserve_staging(self, token_range: CheckpointRange, skip_groups: Collection[str]) -> int:
        """Reserve memory for a chunk. Return the bytes reserved, or 0 if it does not fit now."""
        if self._upload_awaits_memory:  # Small chunks would keep a large state, and all uploads behind it, waiting.
            return 0
        size = max_encoded_bytes(self._layout, token_range.end - token_range.start, skip_groups)
        return size if self._staging.reserve(size) else 0

    def _release_staging(self, size: int) -> None:
        self._staging.release(size)
        self._changed.set()

    # --- Step 3: upload ---

    async def _upload_loop(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._start_uploads()):
                    await self._wait_for_change()

    def _start_uploads(self) -> float | None:
        """Start the uploads that the limits allow. If bandwidth is the limit, return the seconds until the next."""
        self._upload_awaits_memory = False
        while self._uploads < self._max_uploads:
            now = time.monotonic()
            if delay_s := self._pacer.delay_s(now):
                return delay_s
            if (checkpoint := self._queue.next_to_upload()) is None:
                break
            objects = self._staging.take(checkpoint)
            if objects is None and not self._staging.reserve(checkpoint.size):
                self._upload_awaits_memory = True
                break
            self._pacer.charge(checkpoint.size, now)
            # The oldest chunk of a backlog is about to time out. Without a new timeout, every upload would be wasted.
            checkpoint.stage, checkpoint.waiting_since = Stage.UPLOADING, now
            self._add_uploads(1)
            self._spawn(self._upload(checkpoint, objects), f"upload {checkpoint.range.hash[:12]}")
        return None

    def _add_uploads(self, change: int) -> None:
        self._uploads += change
        self._counts.uploading = self._uploads

    async def _upload(self, checkpoint: Checkpoint, objects: list[StagedObject] | None) -> None:
        retry = RetryDelay()
        try:
            objects = objects or await self._read_spilled(checkpoint)
            if not objects:
                self._pacer.refund(checkpoint.size)
                self._settle(checkpoint, Outcome.NOT_RESIDENT)
                return
            while checkpoint.record is None and not checkpoint.settled:
                try:
                    checkpoint.record = await _run_on(
                        self._upload_executor, partial(self._put, checkpoint.range, objects)
                    )
                    self._uploads_failing = False
                except TierError as error:
                    if not self._uploads_failing:
                        log.warning("checkpoint upload failed; retrying", error=str(error))
                    self._uploads_failing = True
                    self._counts.errors["store"] += 1
                    await retry.wait()
            if not checkpoint.settled:
                checkpoint.on_ssd = tuple(staged.key for staged in objects if self._cache.is_on_ssd(staged.key))
                checkpoint.stage = Stage.UPLOADED
        except Exception as error:
            self._fail(checkpoint, error)
        finally:
            self._add_uploads(-1)
            self._release_staging(checkpoint.size)

    async def _read_spilled(self, checkpoint: Checkpoint) -> list[StagedObject] | None:
        """Read a chunk back from RAM or SSD, or capture it again if they have evicted any of it."""
        skip_groups = self._queue.groups_to_skip(checkpoint)
        read = partial(self._capturer.read_from_cache, checkpoint.range, skip_groups)
        objects = await _run_on(self._upload_executor, read)
        if objects and total_bytes(objects) >= checkpoint.size:
            return objects
        return await self._capture(checkpoint.range, skip_groups)

    def _put(self, token_range: CheckpointRange, objects: Sequence[StagedObject]) -> Chunk:
        """Upload objects to S3 and return the chunk's catalog record. It is safe to repeat after a `TierError`."""
        receipts: list[Receipt] = []
        for staged in objects:
            key, size = staged.key, staged.data.nbytes
            timeout_s = self._settings.put_timeout_s * max(1.0, size / _PUT_TIMEOUT_BYTES)
            stored = self._store.put(key, [staged.data], timeout_s=timeout_s)
            receipts.append(Receipt(key.group, self._store.bucket, key.text, stored.etag, size, key.content_id))
        return Chunk(
            hash=token_range.hash,
            parent=token_range.parent,
            start=token_range.start,
            end=token_range.end,
            tokens_sha256=tokens_sha256(token_range.tokens),
            owner=token_range.owner,
            receipts=tuple(receipts),
            tail=token_range.tail,
        )

    # --- Step 4: publish ---

    async def _publish_loop(self) -> None:
        retry = RetryDelay()
        while True:
            batch = self._queue.start_publish(_BATCH_SIZE)
            if not batch:
                await self._wait_for_change()
                continue
            try:
                await self._publish(batch)
            except CatalogUnavailableError as error:
                self._counts.errors["catalog"] += 1
                self._queue.retry(batch)
                await retry.wait(error.retry_after_s)
            else:
                retry.reset()

    async def _publish(self, batch: Sequence[Checkpoint]) -> None:
        records = [checkpoint.record for checkpoint in batch if checkpoint.record is not None]
        on_ssd = [key for checkpoint in batch for key in checkpoint.on_ssd]
        # The call can record SSD replicas too, but only for all of its objects or none.
        all_on_ssd = len(on_ssd) == sum(len(record.receipts) for record in records)
        try:
            await self._catalog.publish(
                batch[0].range.fingerprint, records, self._cache.volume_id if all_on_ssd else ""
            )
        except CatalogRefusedError as error:
            await self._handle_refusal(batch, error)
            return
        if not all_on_ssd:
            for key in on_ssd:
                self._cache.report_replica(key, chunks_pb2.REPLICA_STATE_READY)
        for checkpoint in batch:
            self._settle(checkpoint, Outcome.PUBLISHED)

    async def _handle_refusal(self, batch: Sequence[Checkpoint], error: CatalogRefusedError) -> None:
        if len(batch) == 1:
            log.warning(
                "the catalog refused a checkpoint", chunk=batch[0].range.hash, reason=error.reason, error=str(error)
            )
            self._settle(batch[0], Outcome.MISSING_PARENT if error.reason == "MISSING_PARENT" else Outcome.REFUSED)
            return
        # One bad chunk fails the whole call, so publish them separately to save the others.
        for checkpoint in batch:
            if not checkpoint.settled:
                await self._publish([checkpoint])

    # --- Settling: a checkpoint ends as durable or dropped ---

    async def _expiry_loop(self) -> None:
        while True:
            await asyncio.sleep(_EXPIRY_INTERVAL_S)
            self.expire(time.monotonic())

    def expire(self, now: float) -> None:
        """Drop the checkpoints that were evicted, or that have timed out by `now` on the monotonic clock."""
        self._drop_evicted()
        for checkpoint in self._queue.overdue(now, self._settings.timeout_s):
            self._settle(checkpoint, Outcome.TIMED_OUT)

    def _drop_evicted(self) -> None:
        settlements: list[Settlement] = []
        # Children go first, so that each chunk is counted as evicted rather than as an orphan.
        for token_range in reversed(self._engine.take_evicted()):
            settlements += self._queue.drop_evicted(token_range)
        # They are applied together, because a backfill must not join a checkpoint that is about to be dropped.
        if settlements:
            self._apply(settlements)

    def _fail(self, checkpoint: Checkpoint, error: Exception) -> None:
        log.error("checkpoint failed", chunk=checkpoint.range.hash, stage=checkpoint.stage.value, exc_info=error)
        self._settle(checkpoint, Outcome.FAILED)

    def _settle(self, checkpoint: Checkpoint, outcome: Outcome) -> None:
        self._apply(self._queue.settle(checkpoint, outcome))

    def _apply(self, settlements: Sequence[Settlement]) -> None:
        """Act on the result of a queue operation, and wake the loops."""
        for settlement in settlements:
            self._tracer.finish(settlement)
            self._count(settlement.outcome)
            self._track_for_retry(settlement)
            if (durable := self._join.add(settlement)) is not None:
                self._engine.settle_checkpoint(settlement.range, durable=durable)
        # The first settlement is the cause; any others are its duplicates and descendants.
        if settlements and not settlements[0].outcome.durable:
            self._staging.discard_dropped()
        chunks = [settlement for settlement in settlements if not settlement.is_state]  # A lost state leaves no gap.
        if chunks and chunks[0].outcome in _BACKFILL_AFTER:
            for settlement in chunks:
                for token_range in self._engine.backfill(settlement.range):
                    self._enqueue_again(token_range, "backfill")
                    if not token_range.with_state:
                        self._retry(checkpoint_key(token_range.hash, is_state=True), "backfill")
        self._counts.pending = len(self._queue) + len(self._cache_only)
        self._changed.set()

    def _count(self, outcome: Outcome) -> None:
        counts = self._counts.durable if outcome.durable else self._counts.dropped
        counts[outcome.name.lower()] += 1

    def _track_for_retry(self, settlement: Settlement) -> None:
        key, outcome = settlement.key, settlement.outcome
        if outcome.durable:
            self._retryable.pop(key, None)
        elif outcome in _RETRYABLE:
            self._retryable[key] = settlement.range
            if len(self._retryable) > _MAX_RETRYABLE:
                self._retryable.popitem(last=False)
        if self._dropped_during_drain is not None:
            if outcome.durable:
                self._dropped_during_drain.discard(key)
            else:
                self._dropped_during_drain.add(key)

    def _spawn(self, work: Coroutine[object, object, None], name: str) -> None:
        task = spawn(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _wait_for_change(self) -> None:
        """Sleep until the queue or the staging memory changes. Do not await between checking them and this call."""
        self._changed.clear()
        await self._changed.wait()

    async def _wait_until_empty(self) -> None:
        while self._queue or self._cache_only:
            await self._wait_for_change()


def _max_uploads(concurrency: int, staging_bytes: int, layout: Layout) -> int:
    """Limit the concurrency so that stalled uploads leave staging memory for one capture."""
    fitting = max(1, staging_bytes // max_checkpoint_bytes(layout) - 1)
    if fitting < concurrency:
        log.warning("staging_bytes is too small for upload_concurrency; raise or unset it", concurrent_uploads=fitting)
    return min(fitting, concurrency)


async def _run_on(executor: Executor, work: Callable[[], T]) -> T:
    return await run_to_completion(asyncio.get_running_loop().run_in_executor(executor, work))
