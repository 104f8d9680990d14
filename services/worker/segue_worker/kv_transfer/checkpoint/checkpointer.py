"""Saves computed KV cache chunks in the background, from the device to S3.

The worker calls `enqueue` for each chunk that the engine completes. Unless its sequence is too short to store (see
`short_sequences`), the chunk then passes through four steps:

    device ──1 capture──▶ RAM ──2 look up──▶ not in S3 ──3 upload──▶ S3 ──4 publish──▶ durable
                           │          │                                                   ▲
                           ▼          └───────────────── in S3 already ───────────────────┘
                          SSD

1. **Capture** copies it into the RAM tier, from which it is written to the SSD. No other service is involved.
2. **Look up** asks the catalog which of its layer groups are stored already, after a short wait (see `linger`).
3. **Upload** writes the others to S3, within the limits on concurrency and bandwidth.
4. **Publish** records it in the catalog. This comes last, so that a crash never leaves a record without its bytes.

Each step is a loop (`_capture_loop` and the three after it) that takes its next chunk from the `CheckpointQueue`. The
event loop only does bookkeeping. Copying, hashing and writing run on low-priority threads.

A chunk holds no memory between the steps, so that checkpoints never block admission. Its upload takes it from RAM, or
else from the device or the SSD. Failed calls to S3 and the catalog are repeated until the chunk times out.

During any `await`, another range can join a checkpoint, or the checkpoint can be settled. The queue ignores all later
results of a settled checkpoint.

With the setting `upload=drain`, chunks stop after step 1, and are enqueued again when a drain begins.
A `memory_only` chunk always stops there, and is not written to the SSD.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from typing import NamedTuple

import cachetools

from segue.continuation.layout import Group, Layout
from segue.protocol.catalog_facts import Chunk, Receipt
from segue.protocol.common import GenerationRequest
from segue.protocol.worker_messages import PrefillCost
from segue.service.logs import get_logger
from segue.supervision import run_to_completion, spawn, wait_until_set
from segue_worker.engines.base import CheckpointRange, ChunkLoad, KVConnector
from segue_worker.kv_transfer.base import Outcome, RestorePlan
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogError, CatalogRefusedError
from segue_worker.kv_transfer.catalog.usage import UsageReporter
from segue_worker.kv_transfer.checkpoint.capture import capture, object_metadata
from segue_worker.kv_transfer.checkpoint.linger import lookups_due_at, prefill_ms
from segue_worker.kv_transfer.checkpoint.pacer import UploadPacer
from segue_worker.kv_transfer.checkpoint.prompts import PromptTracker
from segue_worker.kv_transfer.checkpoint.queue import (
    WAITING_STAGES,
    Checkpoint,
    CheckpointQueue,
    Settlement,
    Stage,
    parents_first,
)
from segue_worker.kv_transfer.checkpoint.retries import NO_SEQUENCE, CheckpointRetrier
from segue_worker.kv_transfer.checkpoint.short_sequences import ShortSequenceFilter
from segue_worker.kv_transfer.checkpoint.unpublished import UnpublishedObjects
from segue_worker.kv_transfer.metrics import CheckpointCounts
from segue_worker.kv_transfer.retry import RetryDelay
from segue_worker.kv_transfer.settings import CheckpointSettings
from segue_worker.kv_transfer.threads import background_executor
from segue_worker.kv_transfer.tiers.errors import TierError
from segue_worker.kv_transfer.tiers.hedged_read import FetchedObject, HedgedRead
from segue_worker.kv_transfer.tiers.local.ram import BorrowedObject
from segue_worker.kv_transfer.tiers.shared_reads import SharedReads
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet

log = get_logger(__name__)


_BATCH_SIZE = 16
"""Chunks per catalog call. Requests are built on the event loop, so they must stay small."""
_PUBLISH_LINGER_S = 0.05
"""Uploads that began together end at about the same time, so a publication waits this long for the others."""
_COSTS_TTL_S = 1.0
"""Building an engine's cost table is too slow to repeat for every chunk."""
_EXPIRY_INTERVAL_S = 0.5
_ABANDON_INTERVAL_S = 1.0
_MAX_PACING_SLEEP_S = 0.5
"""A throttled upload loop wakes at least this often, because a drain may have lifted the bandwidth limit."""
_PUT_TIMEOUT_BYTES = 16 << 20
"""The timeout of an upload grows in proportion for objects larger than this."""
_MAX_LOST_UPLOADS = 6
"""How often a chunk is uploaded again because the catalog deleted its objects before they were published."""
_CACHE_FULL = "CACHE_FULL"
"""The catalog publishes nothing for now: the bucket is over its budget or not owned, or etcd is nearly full."""
_CACHE_FULL_WAIT_S = 10.0
"""A drain waits this long for the catalog to evict chunks. The other causes of CACHE_FULL need an operator."""


class _CatalogFailure(NamedTuple):
    """A series of failed catalog calls with the same error code, and its start on the monotonic clock."""

    reason: str
    since: float


class ChunkCheckpointer:
    """The `Checkpointer` for real tiers. Creating it starts its tasks, and all calls must come from their event loop.

    Args:
        engine: The source of the KV cache.
        layout: The model's layer groups.
        tiers: RAM, the SSD and S3.
        reads: Reads an object from the SSD if RAM has lost it before its upload.
        catalog: Looks up and publishes chunks.
        usage: Reports the chunks that prompts use to the catalog.
        prefill: Returns the engine's current prefill costs.
        settings: Limits and timeouts.
        counts: The metrics to update.
    """

    def __init__(
        self,
        engine: KVConnector,
        layout: Layout,
        tiers: TierSet,
        reads: SharedReads,
        catalog: CatalogClient,
        usage: UsageReporter,
        prefill: Callable[[], Sequence[PrefillCost]],
        settings: CheckpointSettings,
        counts: CheckpointCounts,
    ) -> None:
        self._engine = engine
        self._layout = layout
        self._tiers = tiers
        self._reads = reads
        self._catalog = catalog
        self._prefill = cachetools.cached(cachetools.TTLCache(maxsize=1, ttl=_COSTS_TTL_S))(prefill)
        self._settings = settings
        self._counts = counts

        group_names = [group.name for group in layout.groups]
        self._queue = CheckpointQueue(settings.max_pending, group_names, layout.sparse_groups)
        self._changed = asyncio.Event()  # Set after every change to the queue.
        self._has_work = {stage: asyncio.Event() for stage in WAITING_STAGES}  # Each wakes only the loops of one step.
        # With `upload=drain`, the chunks deferred until the drain may fill half of the queue when it begins. The other
        # half is for the requests that are still running then.
        max_deferred = settings.max_pending // 2
        self._retrier = CheckpointRetrier(engine, layout, self._queue, self._enqueue_range, max_deferred, counts)
        self._prompts = PromptTracker(layout, tiers, usage, self._retrier)
        self._short_sequences = ShortSequenceFilter(layout, self._prefill, settings.min_tail_prefill_ms)

        # Captures and uploads.
        self._capture_executor = background_executor(settings.capture_threads, "capture")
        self._upload_executor = background_executor(settings.upload_concurrency, "upload")
        self._window_uploads = asyncio.Semaphore(settings.window_uploads)
        self._pacer = UploadPacer(settings.upload_bytes_per_s)
        self._copying: list[Checkpoint] = []  # The checkpoints that are being captured or uploaded.
        self._unpublished = UnpublishedObjects(catalog)
        self._uploads_failing = False  # Only the first of a series of failures is logged.

        # The catalog's health.
        # Set when the publish loop starts. It is cleared while publications keep failing, which holds back uploads.
        self._can_publish = asyncio.Event()
        self._publish_backoff = RetryDelay()
        self._catalog_failure: _CatalogFailure | None = None

        self._dropped_during_drain: set[str] | None = None  # Checkpoint keys. None unless `drain` is running.
        self._closed = False
        self._tasks = {
            spawn(self._lookup_loop(), name="checkpoint lookup"),
            *(spawn(self._capture_loop(), name="checkpoint capture") for _ in range(settings.capture_threads)),
            *(spawn(self._upload_loop(), name="checkpoint upload") for _ in range(settings.upload_concurrency)),
            spawn(self._publish_loop(), name="checkpoint publish"),
            spawn(self._expiry_loop(), name="checkpoint expiry"),
            spawn(self._abandon_loop(), name="abandoned uploads"),
        }

    # --- The main loops, one for each step ---

    async def _capture_loop(self) -> None:
        while True:
            checkpoint = self._queue.start_capture()
            if checkpoint is None:
                await self._wait_for_work(Stage.AWAITING_CAPTURE)
                continue
            await self._run_capture(checkpoint)
            await asyncio.sleep(0)  # Chunks that are in RAM already involve no wait, and there may be hundreds.

    async def _lookup_loop(self) -> None:
        backoff = RetryDelay()
        while True:
            await self._wait_until_lookups_are_due()
            while chain := self._queue.start_lookup(_BATCH_SIZE):
                try:
                    await self._look_up(chain)
                    backoff.reset()
                except CatalogError as error:
                    await self._requeue_and_back_off(chain, error, backoff)
            await self._wait_for_work(Stage.AWAITING_LOOKUP)

    async def _upload_loop(self) -> None:
        backoff = RetryDelay()
        while True:
            await self._wait_until_upload_is_allowed()
            checkpoint = self._queue.start_upload()
            if checkpoint is None:
                await self._wait_for_work(Stage.AWAITING_UPLOAD)
                continue
            tiers_worked = await self._try_upload(checkpoint)
            if tiers_worked:
                backoff.reset()
            else:
                self._queue.requeue([checkpoint])
                self._wake_loops()
                await backoff.wait()

    async def _publish_loop(self) -> None:
        while True:
            await self._wait_for_other_uploads()
            batch = self._queue.start_publish(_BATCH_SIZE)
            if not batch:
                self._can_publish.set()  # If a failing batch has been dropped, only a new upload can test the catalog.
                await self._wait_for_work(Stage.AWAITING_PUBLISH)
                continue
            try:
                await self._publish(batch)
            except CatalogError as error:
                failed_before = self._publish_backoff.failures > 0  # A single failure is routine.
                if failed_before or error.reason == _CACHE_FULL:
                    self._can_publish.clear()
                await self._requeue_and_back_off(batch, error, self._publish_backoff)

    async def _wait_for_change(self) -> None:
        """Sleep until the queue changes. Do not await between checking the queue and this call."""
        self._changed.clear()
        await self._changed.wait()

    async def _wait_for_work(self, stage: Stage, timeout_s: float | None = None) -> None:
        """Like `_wait_for_change`, but sleep through the changes after which no checkpoint waits in `stage`."""
        self._has_work[stage].clear()
        await wait_until_set(self._has_work[stage], timeout_s)

    def _wake_loops(self) -> None:
        self._changed.set()
        for stage, has_work in self._has_work.items():
            if self._queue.has_waiting(stage):
                has_work.set()

    async def _requeue_and_back_off(
        self, batch: Sequence[Checkpoint], error: CatalogError, backoff: RetryDelay
    ) -> None:
        """Put back the checkpoints of a failed catalog call, and sleep before the loop's next call."""
        if self._catalog_failure is None or self._catalog_failure.reason != error.reason:
            log.warning("the catalog takes no checkpoints; retrying", reason=error.reason, error=str(error))
            self._catalog_failure = _CatalogFailure(error.reason, since=time.monotonic())
        self._counts.errors["catalog"] += 1
        self._queue.requeue(batch)
        self._wake_loops()
        await backoff.wait(error.retry_after_s)

    # --- Calls from admission, the engine, restores and purges ---

    @property
    def min_stored_tokens(self) -> int:
        """The length below which a sequence is not stored."""
        return self._short_sequences.min_stored_tokens

    def enqueue(self, token_range: CheckpointRange) -> None:
        """Queue a chunk without blocking. The engine learns the result through `settle_checkpoint`."""
        if self._short_sequences.skip_if_short(token_range):
            self._counts.local_only += 1
            self._engine.settle_checkpoint(token_range, durable=False)
            return

        if self._short_sequences.was_skipped(token_range.parent):
            for ancestor in self._engine.backfill(token_range, skip={token_range.hash}):
                self._enqueue_range(ancestor)
        self._enqueue_range(token_range)

    def _enqueue_range(self, token_range: CheckpointRange) -> None:
        self._short_sequences.note_enqueued(token_range.hash)
        if self._defers_uploads and not token_range.memory_only:
            self._retrier.defer_until_drain(token_range)
        settlements = self._enqueue_checkpoint(token_range, is_window=False)
        if token_range.with_window:
            settlements += self._enqueue_checkpoint(token_range, is_window=True)
        self._after_queue_change(settlements)

    def _enqueue_checkpoint(self, token_range: CheckpointRange, *, is_window: bool) -> list[Settlement]:
        self._counts.enqueued += 1
        if self._closed:
            return [Settlement(token_range, Outcome.CLOSED, is_window)]
        return self._queue.enqueue(token_range, time.monotonic(), is_window=is_window)

    @property
    def _defers_uploads(self) -> bool:
        """Whether chunks go no further than RAM and the SSD for now, because of the setting `upload=drain`."""
        return self._settings.upload_only_in_drain and not self._queue.draining

    def note_prompt(self, fingerprint: str, request: GenerationRequest, chunk_hashes: Sequence[str]) -> None:
        """Record the use of an admitted request's chunks. For a new request, also retry those that were dropped."""
        if len(request.tokens) < self.min_stored_tokens:
            return
        prompt = self._prompts.note_prompt(fingerprint, request, chunk_hashes)
        for checkpoint in self._lingering():
            if checkpoint.range.tail and prompt.extends(checkpoint.range):
                self._settle(checkpoint, Outcome.LOCAL_ONLY)

    def enqueue_restored(self, restore: RestorePlan, load: ChunkLoad) -> None:
        """Save a restored chunk that S3 seems to lack, unless it is pending or known to be durable."""
        self._retrier.retry_restored(restore, load)

    def forget_durable(self, chunk_hash: str) -> None:
        """Note that S3 has lost an object of a chunk, so that `enqueue_restored` does not skip the chunk."""
        self._queue.forget_durable(chunk_hash)

    def forget_all_durable(self) -> None:
        """Note that the catalog may have removed any chunk, so that `enqueue_restored` skips none."""
        self._queue.forget_all_durable()

    @property
    def pending(self) -> int:
        """The number of ranges that are neither durable nor dropped yet, plus the objects waiting for the SSD."""
        ranges = sum(len(checkpoint.ranges) for checkpoint in self._queue.pending())
        return ranges + self._tiers.local.pending_writes

    async def drop_owner(self, owner_id: str) -> None:
        """Drop a purged tenant's checkpoints, and wait for the captures and uploads that they have begun."""
        # Dropping a parent first would end its children as PARENT_DROPPED, and so keep them for a retry.
        children_first = sorted(self._queue.pending(), key=parents_first, reverse=True)
        for checkpoint in children_first:
            if checkpoint.range.owner == owner_id:
                self._settle(checkpoint, Outcome.PURGED)
        self._retrier.forget_owner(owner_id)
        self._queue.forget_all_durable()

        # Copies that start from now on belong to later requests, which the purge does not cover.
        running = {checkpoint for checkpoint in self._copying if checkpoint.range.owner == owner_id}
        while not running.isdisjoint(self._copying):
            await self._wait_for_change()

    # --- Drain and close ---

    def begin_drain(self) -> None:
        """Lift the bandwidth limit for good, put reused chunks first, and give the backlog a new timeout."""
        self._pacer = UploadPacer(bytes_per_s=0)
        self._queue.draining = True
        self._catalog_failure = None
        for checkpoint in self._queue.pending():
            checkpoint.waiting_since = time.monotonic()
        self._retrier.retry_at_drain_start(self._prompts.prompt_ends)
        self._wake_loops()

    async def drain(self, timeout_s: float) -> int:
        """Finish the pending checkpoints, retry dropped ones once, and return how many are still not durable."""
        self.begin_drain()
        to_retry = deque(self._retrier.take_all_dropped())
        unsaved: set[str] = set()
        self._dropped_during_drain = unsaved  # `_count` keeps this set up to date as checkpoints are settled.

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wait_until_empty()
                while to_retry:
                    # More than `max_pending` at once would only be dropped again.
                    for _ in range(min(len(to_retry), self._settings.max_pending)):
                        self._retrier.retry_at_drain_end(to_retry.popleft())
                    await self._wait_until_empty()

        self._dropped_during_drain = None
        unsaved.update(checkpoint.key for checkpoint in self._queue.pending())
        unsaved.update(token_range.hash for token_range in to_retry)
        return len(unsaved)

    async def _wait_until_empty(self) -> None:
        """Wait until no checkpoint is pending. Raise `TimeoutError` if the catalog stays full."""
        while self._queue:
            failure = self._catalog_failure
            if failure is not None and failure.reason == _CACHE_FULL:
                full_for_s = time.monotonic() - failure.since
                if full_for_s >= _CACHE_FULL_WAIT_S:
                    raise TimeoutError
            await self._wait_for_change()

    async def aclose(self) -> None:
        """Wait for the writes that have been started, then drop all pending checkpoints. Idempotent."""
        if self._closed:
            return
        self._closed = True

        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for executor in (self._capture_executor, self._upload_executor):
            await asyncio.to_thread(executor.shutdown)

        for checkpoint in self._queue.pending():
            self._settle(checkpoint, Outcome.CLOSED)

    # --- Step 1: capture ---

    async def _run_capture(self, checkpoint: Checkpoint) -> None:
        # A `TierError` means that RAM has no space now. The upload will try the copy again.
        with self._copying_of(checkpoint) as borrowed, suppress(TierError):
            await self._capture(checkpoint, borrowed)
        if self._defers_uploads or checkpoint.range.memory_only:
            self._settle(checkpoint, Outcome.LOCAL_ONLY)  # `finish_capture` then ignores it.
        self._after_queue_change(self._queue.finish_capture(checkpoint))

    async def _capture(self, checkpoint: Checkpoint, borrowed: ExitStack) -> None:
        """Bring a checkpoint into the local tiers, or drop it if the engine has evicted its only copy."""
        groups = self._groups_of(checkpoint)
        ranges_before = len(checkpoint.ranges)
        objects = await self._bring_into_ram(checkpoint, groups, self._capture_executor, borrowed)
        if not checkpoint.range.memory_only:
            for cached in objects:
                self._tiers.local.write_behind(cached)

        # Drop the chunk now if it is clearly lost. In these three cases, the upload decides that instead.
        is_repeated_or_settled = checkpoint.stage is not Stage.CAPTURING  # A repeated capture keeps its later stage.
        has_untried_range = len(checkpoint.ranges) != ranges_before
        if is_repeated_or_settled or _is_off_device(checkpoint.range) or has_untried_range:
            return
        missing_full_attention = [group for group in _missing_groups(groups, objects) if not group.window]
        if not all(self._is_on_ssd(checkpoint, group) for group in missing_full_attention):
            self._settle(checkpoint, Outcome.EVICTED)

    def _is_on_ssd(self, checkpoint: Checkpoint, group: Group) -> bool:
        return bool(self._tiers.read_candidates(_local_request(checkpoint, group)))

    @contextmanager
    def _copying_of(self, checkpoint: Checkpoint) -> Iterator[ExitStack]:
        """Track a capture or an upload, and drop its checkpoint after an unexpected error.

        Yields:
            A stack for the objects that are borrowed from RAM. They cannot be evicted until the block ends.
        """
        self._copying.append(checkpoint)
        try:
            with ExitStack() as borrowed:
                yield borrowed
        except Exception as error:  # For example, a copy from the device failed. Other chunks may still succeed.
            log.error("checkpoint failed", chunk=checkpoint.range.hash, stage=checkpoint.stage.value, exc_info=error)
            self._settle(checkpoint, Outcome.FAILED)
        finally:
            self._copying.remove(checkpoint)
            self._wake_loops()

    async def _bring_into_ram(
        self, checkpoint: Checkpoint, groups: Sequence[Group], executor: Executor, borrowed: ExitStack
    ) -> list[BorrowedObject]:
        """Borrow the objects of `groups` that RAM has, and capture the others if the device still has them."""
        objects = []
        for group in groups:
            # This read is not a use, so it neither counts as a cache hit nor keeps the object in RAM for longer.
            cached = self._tiers.local.borrow(_local_request(checkpoint, group).id, is_use=False)
            if cached is not None:
                objects.append(borrowed.enter_context(cached))

        # Each range belongs to another sequence, and any of those may still be resident.
        for token_range in list(checkpoint.ranges):
            if _is_off_device(token_range) or checkpoint.settled:
                continue
            missing = _missing_groups(groups, objects)
            if not missing:
                break
            work = partial(capture, self._engine, self._tiers.local.ram, token_range, missing, borrowed)
            captured = await _run_on(executor, work)
            self._counts.captured_bytes += sum(cached.size for cached in captured)
            objects += captured
        return objects

    def _groups_of(self, checkpoint: Checkpoint) -> list[Group]:
        return [group for group in self._layout.groups if group.name in self._queue.groups_of(checkpoint)]

    # --- Step 2: look up ---

    def _lingering(self) -> list[Checkpoint]:
        """Return the checkpoints that wait for their lookup, unless they fill a batch or nothing may linger."""
        waiting = self._queue.waiting(Stage.AWAITING_LOOKUP, limit=_BATCH_SIZE)
        may_linger = self._settings.min_tail_prefill_ms > 0 and not self._queue.draining
        return waiting if may_linger and len(waiting) < _BATCH_SIZE else []

    async def _wait_until_lookups_are_due(self) -> None:
        while lingering := self._lingering():
            due_at = lookups_due_at(lingering, self._prefill(), self._settings.min_tail_prefill_ms)
            if due_at <= time.monotonic():
                return
            await self._wait_for_work(Stage.AWAITING_LOOKUP, timeout_s=due_at - time.monotonic())

    async def _look_up(self, chain: Sequence[Checkpoint]) -> None:
        """Find out which layer groups of consecutive chunks are in S3. Raises `CatalogError` for a backoff."""
        first = chain[0]
        # A chunk and its window have the same hash, and need only one lookup.
        ranges = {checkpoint.range.hash: checkpoint.range for checkpoint in chain}
        parent_was_pending = first.parent_key in self._queue
        try:
            stored = await self._catalog.stored_groups(list(ranges.values()))
        except CatalogRefusedError:
            stored = {}  # The lookup only saves work. Publishing will reveal a real problem.
        if self._can_publish.is_set():  # A successful lookup does not end a series of failed publications.
            self._catalog_failure = None

        # None means that the catalog lacks the first chunk's parent. That is expected if the parent was in the queue
        # before the call, or is now. Otherwise the stored prefix has a gap, and this chunk cannot be published.
        if stored is None:
            stored = {}
            if not parent_was_pending and first.parent_key not in self._queue:
                self._queue.forget_durable(first.range.hash)
                self._settle(first, Outcome.MISSING_PARENT)

        for checkpoint in chain:
            self._after_queue_change(self._queue.finish_lookup(checkpoint, stored.get(checkpoint.range.hash, ())))
            # A cheap tail is not uploaded. It was looked up all the same, because a short turn may compute no other
            # chunk, and only a lookup reveals that the catalog has evicted the prefix before it.
            if not self._queue.draining and self._is_cheap_tail(checkpoint.range):
                self._settle(checkpoint, Outcome.LOCAL_ONLY)

    def _is_cheap_tail(self, token_range: CheckpointRange) -> bool:
        """Return whether a range is a tail whose prefill takes less than `min_tail_prefill_ms`."""
        return token_range.tail and prefill_ms(token_range, self._prefill()) < self._settings.min_tail_prefill_ms

    # --- Step 3: upload ---

    async def _wait_until_upload_is_allowed(self) -> None:
        """Wait while publications keep failing, since an upload would be in vain, and for the bandwidth limit."""
        while True:
            if not self._can_publish.is_set():
                await self._can_publish.wait()
                continue
            delay_s = self._pacer.delay_s(time.monotonic())
            if not delay_s:
                return
            await asyncio.sleep(min(delay_s, _MAX_PACING_SLEEP_S))

    async def _try_upload(self, checkpoint: Checkpoint) -> bool:
        """Upload or drop a checkpoint. Return False if a tier has failed, so that it must be tried again."""
        self._counts.uploading += 1
        upload_slot = self._window_uploads if checkpoint.is_window else nullcontext()
        with self._copying_of(checkpoint) as borrowed:
            try:
                async with upload_slot:
                    await self._upload(checkpoint, borrowed)
            except TierError as error:
                if not self._uploads_failing:
                    log.warning("checkpoint upload failed; retrying", error=str(error))
                self._uploads_failing = True
                self._counts.errors["store"] += 1
                return False
            finally:
                self._counts.uploading -= 1
        return True

    async def _upload(self, checkpoint: Checkpoint, borrowed: ExitStack) -> None:
        """Write the layer groups that S3 lacks. If their objects are gone, settle or requeue the checkpoint."""
        # Charge the bandwidth before the first wait, so that the other upload loops see it.
        groups = [group for group in self._groups_of(checkpoint) if group.name not in checkpoint.stored_groups]
        sizes = {group: _local_request(checkpoint, group).size for group in groups}
        self._pacer.charge(sum(sizes.values()), time.monotonic())

        ranges_before = len(checkpoint.ranges)
        objects = await self._collect_objects(checkpoint, groups, borrowed)

        # The engine frees sliding windows and states early, so a chunk is saved without them if necessary. Without
        # its full-attention layers, it would be useless.
        missing = _missing_groups(groups, objects)
        lacks_full_attention = any(not group.window for group in missing)
        if lacks_full_attention or not objects or checkpoint.settled:  # Nothing will be uploaded.
            self._pacer.refund(sum(sizes.values()))
            if len(checkpoint.ranges) > ranges_before:  # A range has joined meanwhile, and may still be on the device.
                self._queue.requeue([checkpoint])
            elif checkpoint.stored_groups and not lacks_full_attention:  # S3 has all that can still be saved.
                self._settle(checkpoint, Outcome.ALREADY_DURABLE)
            else:
                self._settle(checkpoint, Outcome.NOT_RESIDENT)
            return
        self._pacer.refund(sum(sizes[group] for group in missing))

        self._unpublished.add((cached.key for cached in objects), checkpoint.key)
        record = await _run_on(self._upload_executor, partial(self._put, checkpoint.range, objects))
        self._uploads_failing = False
        self._queue.finish_upload(checkpoint, record, time.monotonic())

    async def _collect_objects(
        self, checkpoint: Checkpoint, groups: Sequence[Group], borrowed: ExitStack
    ) -> list[BorrowedObject]:
        """Borrow the objects to upload from RAM. Bring missing ones there from the device, or else from the SSD."""
        objects = await self._bring_into_ram(checkpoint, groups, self._upload_executor, borrowed)
        for group in _missing_groups(groups, objects):
            request = _local_request(checkpoint, group)
            ssd_read = HedgedRead(self._reads, request, self._tiers.read_candidates(request))
            result = await ssd_read.run()
            if isinstance(result, FetchedObject):
                objects.append(borrowed.enter_context(result.cached))
        return objects

    def _put(self, token_range: CheckpointRange, objects: Sequence[BorrowedObject]) -> Chunk:
        """Write objects to S3, and return the chunk's catalog record. This blocks, and is safe to repeat."""
        store = self._tiers.store
        receipts = []
        for cached in objects:
            key = cached.key
            timeout_s = self._settings.put_timeout_s * max(1.0, cached.size / _PUT_TIMEOUT_BYTES)
            store.put(key, [cached.view.data], timeout_s=timeout_s)
            receipts.append(Receipt(key.group, store.bucket, key.text, cached.size, key.content_id))
        return Chunk(
            hash=token_range.hash,
            parent=token_range.parent,
            start=token_range.start,
            end=token_range.end,
            owner=token_range.owner,
            receipts=tuple(receipts),
            tail=token_range.tail,
        )

    # --- Step 4: publish ---

    async def _wait_for_other_uploads(self) -> None:
        """Let the uploads that are under way join a batch that is not full."""
        deadline = time.monotonic() + _PUBLISH_LINGER_S
        while self._queue.has_uploads and not self._queue.draining and time.monotonic() < deadline:
            uploaded = self._queue.waiting(Stage.AWAITING_PUBLISH, limit=_BATCH_SIZE)
            if len(uploaded) in (0, _BATCH_SIZE):
                return
            await self._wait_for_work(Stage.AWAITING_PUBLISH, timeout_s=deadline - time.monotonic())

    async def _publish(self, batch: Sequence[Checkpoint]) -> None:
        """Record uploaded chunks in the catalog. Raises `CatalogError` for a backoff."""
        records = [checkpoint.record for checkpoint in batch if checkpoint.record is not None]
        try:
            await self._catalog.publish(batch[0].range.fingerprint, records)
        except CatalogRefusedError as error:
            await self._handle_refusal(batch, error)
            return

        self._catalog_failure = None
        self._publish_backoff.reset()
        self._can_publish.set()

        for record in records:
            self._unpublished.note_published(record)
            self._prompts.note_published(record)
        for checkpoint in batch:
            self._settle(checkpoint, Outcome.PUBLISHED)

    async def _handle_refusal(self, batch: Sequence[Checkpoint], error: CatalogRefusedError) -> None:
        """Drop the chunk that the catalog has refused to publish, or upload it again.

        Raises:
            CatalogError: So that the publish loop backs off. A missing parent raises nothing, since dropping the chunk
                makes the retrier enqueue its whole prefix again.
        """
        if len(batch) > 1:  # One bad chunk fails the whole call, so publish them separately to save the others.
            for checkpoint in batch:
                if not checkpoint.settled:
                    await self._publish([checkpoint])
            return

        checkpoint = batch[0]
        if error.reason == "MISSING_PARENT":
            self._settle(checkpoint, Outcome.MISSING_PARENT)
            return

        # An earlier upload of the same bytes had the same keys. The catalog may have just deleted the objects under
        # those keys, as evicted or abandoned, and this upload with them.
        objects_were_deleted = error.reason in ("NOT_DURABLE", "BEING_COLLECTED")
        if objects_were_deleted and checkpoint.lost_uploads < _MAX_LOST_UPLOADS:
            self._queue.upload_again(checkpoint)
        else:
            self._settle(checkpoint, Outcome.REFUSED)
        raise error

    async def _abandon_loop(self) -> None:
        while True:
            while not self._unpublished:
                await self._wait_for_change()
            await asyncio.sleep(_ABANDON_INTERVAL_S)
            await self.report_abandoned()

    async def report_abandoned(self) -> None:
        """Have the catalog delete uploads that no checkpoint will publish. After a failure, the next call does it."""
        copying = {checkpoint.key for checkpoint in self._copying}
        await self._unpublished.report_abandoned(is_active=lambda key: key in self._queue or key in copying)

    # --- The end of a checkpoint: durable or dropped ---

    async def _expiry_loop(self) -> None:
        while True:
            while not self._queue:
                await self._wait_for_change()
            await asyncio.sleep(_EXPIRY_INTERVAL_S)
            self.expire(time.monotonic())

    def expire(self, now: float) -> None:
        """Drop the checkpoints that have timed out by `now`, in seconds on the monotonic clock."""
        for checkpoint in self._queue.overdue(now, self._settings.timeout_s):
            self._settle(checkpoint, Outcome.TIMED_OUT)

    def _settle(self, checkpoint: Checkpoint, outcome: Outcome) -> None:
        self._after_queue_change(self._queue.settle(checkpoint, outcome))

    def _after_queue_change(self, settlements: Sequence[Settlement]) -> None:
        """Report the checkpoints that one queue operation has ended, and wake the loops."""
        for settlement in settlements:
            self._count(settlement)
            self._retrier.note_settlement(settlement)
            # The engine expects one result for each range. Of a range's two checkpoints, the window's is reported,
            # because a window becomes durable only after its chunk.
            has_window_checkpoint = settlement.range.with_window
            is_final_for_range = settlement.is_window if has_window_checkpoint else not settlement.is_window
            if is_final_for_range:
                self._engine.settle_checkpoint(settlement.range, durable=settlement.outcome.durable)

        self._retrier.backfill_gaps(settlements)  # If a drop has left a gap in a stored prefix, enqueue it again.
        self._counts.pending = len(self._queue)
        self._wake_loops()

    def _count(self, settlement: Settlement) -> None:
        """Update the metrics, and the tally of a running `drain`."""
        outcome = settlement.outcome
        if outcome is Outcome.LOCAL_ONLY:
            self._counts.local_only += 1
        elif outcome.durable:
            self._counts.durable[outcome.name.lower()] += 1
        else:
            self._counts.dropped[outcome.name.lower()] += 1

        if self._dropped_during_drain is not None:
            if outcome.durable or settlement.range.memory_only:
                self._dropped_during_drain.discard(settlement.key)
            else:
                self._dropped_during_drain.add(settlement.key)


def _is_off_device(token_range: CheckpointRange) -> bool:
    """Return whether a range is a retry without a sequence, whose bytes can come only from RAM or the SSD."""
    return token_range.sequence_id == NO_SEQUENCE


def _missing_groups(groups: Sequence[Group], objects: Sequence[BorrowedObject]) -> list[Group]:
    """Return the layer groups that have no object among `objects`."""
    present = {cached.key.group for cached in objects}
    return [group for group in groups if group.name not in present]


def _local_request(checkpoint: Checkpoint, group: Group) -> ObjectRequest:
    """Describe one of a checkpoint's objects. It names no peer and no S3 key, so only the SSD can be its source."""
    return ObjectRequest(object_metadata(checkpoint.range, group), group, checkpoint.range.tokens)


async def _run_on[T](executor: Executor, work: Callable[[], T]) -> T:
    """Run blocking work on a thread. Cancellation waits for the work, which uses borrowed memory."""
    return await run_to_completion(asyncio.get_running_loop().run_in_executor(executor, work))
