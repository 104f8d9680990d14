"""Saves computed KV cache chunks in the background. Each chunk passes through four steps:

1. **Capture** it from the engine into the RAM tier, from which it is written to the SSD. No other service is involved.
2. **Look up** the chunk in the catalog, and skip the layer groups that are already stored.
3. **Upload** it to S3, within the limits on concurrency and bandwidth and in the order of `queue`'s write policy.
4. **Publish** it in the catalog. This comes last, so that a crash never leaves a record without its bytes.

A chunk holds no memory between the steps. Its upload takes it from RAM, or else from the device or the SSD.

Catalog and S3 failures are retried until the chunk times out. Checkpoints never block admission, so a chunk can also be
evicted before its capture. A chunk that is not durable has four more chances:

- *Reuse:* when a new prompt contains it, it is queued again, ahead of the chunks that were used only once.
- *Restore:* the same happens when it is restored from a cache, even if another process has computed it.
- *Backfill:* when a gap in a stored prefix is found, the engine announces the prefix again from its start. That
  happens to a chunk once between the requests that use it, so that a lasting failure cannot loop.
- *Drain:* before shutdown, recently dropped chunks are retried, since no other worker may have them.

No upload starts while publications keep failing, and the catalog deletes the objects that were uploaded in vain.

A range `with_window` becomes two checkpoints, one for the chunk and one for its sparse layer groups. If the chunk is
pending or durable already, only those are added.

The event loop only does bookkeeping. Copying, hashing and writing run on low-priority threads.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import TypeVar

from cachetools import LRUCache

from segue.continuation.chain import Chain, root
from segue.continuation.keys import ObjectKey, parse_key
from segue.continuation.layout import Group, Layout
from segue.continuation.tenancy import owner
from segue.protocol.catalog_facts import Chunk, Receipt
from segue.protocol.messages import AssignmentId, GenerationRequest, PrefillCost, prefill_ms_per_token
from segue.service.logs import get_logger
from segue.supervision import run_to_completion, spawn
from segue.token_ids import TokenIds
from segue_worker.engines.base import CheckpointRange, ChunkLoad, KVConnector
from segue_worker.kv_transfer.base import Outcome, RestorePlan
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogError, CatalogRefusedError
from segue_worker.kv_transfer.catalog.usage import UsageReporter
from segue_worker.kv_transfer.checkpoint.capture import capture, object_metadata
from segue_worker.kv_transfer.checkpoint.pacer import UploadPacer
from segue_worker.kv_transfer.checkpoint.queue import (
    Checkpoint,
    CheckpointQueue,
    Settlement,
    Stage,
    checkpoint_key,
)
from segue_worker.kv_transfer.checkpoint.recent import RecentChunks
from segue_worker.kv_transfer.metrics import CheckpointCounts
from segue_worker.kv_transfer.retry import RetryDelay
from segue_worker.kv_transfer.settings import CheckpointSettings
from segue_worker.kv_transfer.threads import background_executor
from segue_worker.kv_transfer.tiers.errors import TierError
from segue_worker.kv_transfer.tiers.hedged_read import FetchedObject, HedgedRead, SharedReads
from segue_worker.kv_transfer.tiers.local.ram import BorrowedObject
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet

log = get_logger(__name__)

T = TypeVar("T")

# Chunks per catalog call. Requests are built on the event loop, so they must stay small.
_BATCH_SIZE = 16
_EXPIRY_INTERVAL_S = 0.5
_PUT_TIMEOUT_BYTES = 16 << 20
_MAX_RETRYABLE = 4_096
_MAX_REMEMBERED_HASHES = 32_768
_MAX_UNPUBLISHED = 10_000  # Any others are left to the catalog's search for orphans.
_ABANDON_INTERVAL_S = 1.0
_ABANDON_BATCH_SIZE = 500
_MAX_LOST_UPLOADS = 6
_CACHE_FULL = "CACHE_FULL"
_CACHE_FULL_WAIT_S = 10.0  # A drain waits this long for eviction. The other causes need an operator.
_NO_SEQUENCE = -1
"""The sequence id of a range that the engine has not announced, and therefore ignores."""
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
        self._usage = usage
        self._prefill = prefill
        self._settings = settings
        self._counts = counts
        self._queue = CheckpointQueue(
            settings.max_pending, [group.name for group in layout.groups], layout.sparse_groups
        )
        self._capture_executor = background_executor(settings.capture_threads, "capture")
        self._upload_executor = background_executor(settings.upload_concurrency, "upload")
        self._window_uploads = asyncio.Semaphore(settings.window_uploads)
        self._pacer = UploadPacer(settings.upload_bytes_per_s)
        self._copying: list[Checkpoint] = []  # Captures and uploads in progress.
        self._retryable: OrderedDict[str, CheckpointRange] = OrderedDict()  # By checkpoint key.
        self._backfilled: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)  # Chunk hashes.
        self._prompt_ends: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)  # Where prompts leave windows.
        # Half of the queue is for requests during the drain.
        self._recent = RecentChunks(settings.max_pending // 2, max(layout.sparse_groups.values(), default=1))
        self._unpublished: OrderedDict[ObjectKey, str] = OrderedDict()  # Each uploaded object's checkpoint key.
        self._can_publish = asyncio.Event()  # Cleared while publications keep failing.
        self._publish_retry = RetryDelay()
        self._catalog_failure: tuple[str, float] | None = None  # The reason of a series of failures, and its start.
        self._dropped_during_drain: set[str] | None = None
        self._changed = asyncio.Event()
        self._closed = False
        self._uploads_failing = False  # Only the first of a series of failures is logged.
        self._tasks = {
            spawn(self._lookup_loop(), name="checkpoint lookup"),
            *(spawn(self._capture_loop(), name="checkpoint capture") for _ in range(settings.capture_threads)),
            *(spawn(self._upload_loop(), name="checkpoint upload") for _ in range(settings.upload_concurrency)),
            spawn(self._publish_loop(), name="checkpoint publish"),
            spawn(self._expiry_loop(), name="checkpoint expiry"),
            spawn(self._abandon_loop(), name="abandoned uploads"),
        }

    def enqueue(self, token_range: CheckpointRange) -> None:
        """Queue a chunk without blocking. The engine learns the result through `settle_checkpoint`."""
        settlements: list[Settlement] = []
        if self._waits_for_drain:
            self._recent.add(token_range)
        for is_window in (False, True) if token_range.with_window else (False,):
            self._counts.enqueued += 1
            if self._closed:
                settlements.append(Settlement(token_range, Outcome.CLOSED, is_window))
            else:
                settlements += self._queue.enqueue(token_range, time.monotonic(), is_window=is_window)
        self._apply(settlements)

    @property
    def _waits_for_drain(self) -> bool:
        return self._settings.upload_only_in_drain and not self._queue.draining

    def note_prompt(self, fingerprint: str, request: GenerationRequest, chunk_hashes: Sequence[str]) -> None:
        """Record the use of a request's chunks. For a new request, prefer unsaved ones and queue dropped ones again."""
        # If a continuation were a reuse, every long answer would compete with the reused prefixes in a drain.
        is_reuse = not (request.resumed or request.interrupted)
        tokens = request.tokens
        tenant_salt = request.tenant_salt
        chunking = self._layout.chunking
        size = self._layout.chunking.chunk_tokens
        hashes = [root(fingerprint, tenant_salt, chunking), *chunk_hashes]
        full_end = len(chunk_hashes) * size
        tail = Chain(hashes[-1], full_end, chunking=chunking).extend(tokens[full_end:]).tail
        if tail:
            hashes.append(tail.hash)
        prompt_chunks = max(0, request.output_start - 1) // size if self._layout.sparse_groups else 0
        self._usage.record(owner(tenant_salt), hashes[1:], prompt_chunks)
        for tier in self._tiers.local.tiers:
            tier.touch(hashes)
        for key in hashes if self._backfilled else ():
            self._backfilled.pop(key, None)
        for key in filter(self._recent.__contains__, hashes):
            self._recent.move_to_end(key)
            if is_reuse:
                self._queue.note_reuse(key)
        if prompt_chunks:
            self._prompt_ends[hashes[prompt_chunks]] = None
        dropped = self._queue.mark_reused(hashes[1:]) if is_reuse and not self._queue.all_durable else []
        indices = {digest: index for index, digest in enumerate(hashes[1:])} if dropped else {}
        for key in dropped:
            if key in self._retryable:
                self._retry(key, "reuse")
            elif (index := indices.get(key)) is not None:
                # The engine has forgotten it, but RAM or the SSD may have it.
                start = index * size
                end = tail.end if tail and key == tail.hash else start + size
                chunk = Chunk(key, hashes[index], start, end, tail=end - start < size)
                self._enqueue_again(_unannounced(fingerprint, owner(tenant_salt), chunk, tokens[start:end]), "reuse")

    def enqueue_restored(self, restore: RestorePlan, load: ChunkLoad) -> None:
        """Queue, as reused, a restored chunk that has no receipt, unless it is pending or known to be durable."""
        chunk = load.entry.chunk
        with_window = any(part.group in self._layout.sparse_groups for part in load.ranges)
        keys = [checkpoint_key(chunk.hash, is_window) for is_window in {False, with_window}]
        if [key for key in keys if self._queue.needs_saving(key)]:
            token_range = _unannounced(restore.fingerprint, restore.owner, chunk, load.tokens)
            self._enqueue_again(replace(token_range, with_window=with_window), "restore")

    def forget_durable(self, chunk_hash: str) -> None:
        """Note that S3 has lost an object of a chunk, so that `enqueue_restored` does not skip it."""
        self._queue.forget_durable(chunk_hash)

    def forget_all_durable(self) -> None:
        """Note that the catalog may have removed any chunk, so that `enqueue_restored` skips none."""
        self._queue.forget_history()

    def _retry(self, key: str, reason: str) -> None:
        """Queue a dropped checkpoint again, if it is worth retrying."""
        token_range = self._retryable.pop(key, None)
        if token_range is not None:
            self._enqueue_again(token_range, reason)

    def _enqueue_again(self, token_range: CheckpointRange, reason: str) -> None:
        self._counts.retries[reason] += 1
        if token_range.with_window:
            self._retryable.pop(checkpoint_key(token_range.hash, is_window=True), None)
        self.enqueue(token_range)

    def begin_drain(self) -> None:
        """Lift the bandwidth limit for good, put reused chunks first, and give the backlog a new timeout."""
        self._pacer = UploadPacer(0)
        self._queue.draining = True
        self._catalog_failure = None
        for checkpoint in self._queue.pending():
            checkpoint.waiting_since = time.monotonic()
        for key in sorted(filter(self._queue.was_reused, self._retryable), key=lambda key: self._retryable[key].start):
            self._retry(key, "drain")
        for token_range in self._recent.take_prefixes(self._prompt_ends):
            if self._queue.was_reused(token_range.parent):  # The last turn goes with the rest of its conversation.
                for is_window in (False, True):
                    self._queue.note_reuse(checkpoint_key(token_range.hash, is_window))
            self._enqueue_again(token_range, "drain")
        self._changed.set()

    @property
    def pending(self) -> int:
        """The number of ranges that are neither durable nor dropped yet, plus that of objects waiting for the SSD."""
        return sum(len(checkpoint.ranges) for checkpoint in self._queue.pending()) + self._tiers.local.pending_writes

    async def drop_owner(self, owner_id: str) -> None:
        """Drop a tenant's checkpoints, and wait for their captures and uploads, but not for those of later ones."""
        # Children go first, so that none is kept for a retry as an orphan.
        for checkpoint in sorted(self._queue.pending(), key=lambda other: (-other.range.start, not other.is_window)):
            if checkpoint.range.owner == owner_id:
                self._settle(checkpoint, Outcome.PURGED)
        for ranges in (self._retryable, self._recent):
            for key in [key for key, token_range in ranges.items() if token_range.owner == owner_id]:
                del ranges[key]
        self._queue.forget_history()
        dropped = {checkpoint for checkpoint in self._copying if checkpoint.range.owner == owner_id}
        while not dropped.isdisjoint(self._copying):
            await self._wait_for_change()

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
        for executor in (self._capture_executor, self._upload_executor):
            await asyncio.to_thread(executor.shutdown)
        for checkpoint in self._queue.pending():
            self._settle(checkpoint, Outcome.CLOSED)

    # --- Step 1: capture ---

    async def _capture_loop(self) -> None:
        while True:
            checkpoint = self._queue.start_capture()
            if checkpoint is None:
                await self._wait_for_change()
                continue
            # If RAM has no room now, the upload tries again.
            with self._copy_of(checkpoint) as held, suppress(TierError):
                await self._capture(checkpoint, held)
            if self._waits_for_drain:
                self._settle(checkpoint, Outcome.LOCAL_ONLY)
            self._apply(self._queue.finish_capture(checkpoint))
            await asyncio.sleep(0)  # Chunks that are in RAM already involve no wait, and there may be hundreds.

    async def _capture(self, checkpoint: Checkpoint, held: ExitStack) -> None:
        """Bring a checkpoint into the local tiers, or drop it if the engine has evicted its only copy."""
        groups = self._groups_of(checkpoint)
        tried_ranges = len(checkpoint.ranges)
        objects = await self._gather(checkpoint, groups, self._capture_executor, held)
        for cached in objects:
            self._tiers.local.write_behind(cached)
        is_first = checkpoint.stage is Stage.CAPTURING and checkpoint.range.sequence_id != _NO_SEQUENCE
        if is_first and len(checkpoint.ranges) == tried_ranges:  # Otherwise the upload looks for another copy.
            needed = (_request(checkpoint, group) for group in _missing(groups, objects) if not group.window)
            if not all(map(self._tiers.candidates, needed)):
                self._settle(checkpoint, Outcome.EVICTED)

    @contextmanager
    def _copy_of(self, checkpoint: Checkpoint) -> Iterator[ExitStack]:
        """Track a capture or an upload, release the objects that it has borrowed, and drop the chunk after an error."""
        self._copying.append(checkpoint)
        try:
            with ExitStack() as held:
                yield held
        except Exception as error:  # For example, a copy from the device failed. Other chunks may still succeed.
            log.error("checkpoint failed", chunk=checkpoint.range.hash, stage=checkpoint.stage.value, exc_info=error)
            self._settle(checkpoint, Outcome.FAILED)
        finally:
            self._copying.remove(checkpoint)
            self._changed.set()

    async def _gather(
        self, checkpoint: Checkpoint, groups: Sequence[Group], executor: Executor, held: ExitStack
    ) -> list[BorrowedObject]:
        """Borrow a checkpoint's objects from RAM, after capturing those that are only on the device."""
        ids = (_request(checkpoint, group).id for group in groups)
        in_ram = (self._tiers.local.borrow(object_id, is_use=False) for object_id in ids)
        objects = [held.enter_context(cached) for cached in in_ram if cached is not None]
        for token_range in list(checkpoint.ranges):
            can_capture = token_range.sequence_id != _NO_SEQUENCE and not checkpoint.settled
            if can_capture and (missing := _missing(groups, objects)):
                work = partial(capture, self._engine, self._tiers.local.ram, token_range, missing, held)
                captured = await _run_on(executor, work)
                size = sum(cached.size for cached in captured)
                checkpoint.size += size
                self._counts.captured_bytes += size
                objects += captured
        return objects

    def _groups_of(self, checkpoint: Checkpoint) -> list[Group]:
        return [group for group in self._layout.groups if group.name in self._queue.groups_of(checkpoint)]

    # --- Step 2: look up ---

    async def _lookup_loop(self) -> None:
        retry = RetryDelay()
        while True:
            chain = self._queue.start_lookup(_BATCH_SIZE)
            if not chain:
                await self._wait_for_change()
                continue
            ranges = {checkpoint.range.hash: checkpoint.range for checkpoint in chain}  # A window repeats its chunk.
            parent_was_pending = chain[0].parent_key in self._queue
            try:
                stored = await self._catalog.stored_groups(list(ranges.values()))
            except CatalogRefusedError:
                # The lookup only saves work. Publishing will reveal a real problem.
                stored = {}
            except CatalogError as error:
                await self._retry_later(chain, error, retry)
                continue
            retry.reset()
            if self._can_publish.is_set():
                self._catalog_failure = None
            if stored is None and not parent_was_pending and chain[0].parent_key not in self._queue:
                self._queue.forget_durable(chain[0].range.hash)
                self._settle(chain[0], Outcome.MISSING_PARENT)
            for checkpoint in chain:
                self._apply(self._queue.finish_lookup(checkpoint, (stored or {}).get(checkpoint.range.hash, ())))
                # A cheap tail is looked up all the same, so that a short turn also finds an evicted prefix.
                if not self._queue.draining and self._is_cheap_tail(checkpoint.range):
                    self._settle(checkpoint, Outcome.LOCAL_ONLY)

    def _is_cheap_tail(self, token_range: CheckpointRange) -> bool:
        if not token_range.tail or not (costs := self._prefill()):
            return False
        prefill_ms = len(token_range.tokens) * prefill_ms_per_token(costs, token_range.end)
        return prefill_ms < self._settings.min_tail_prefill_ms

    async def _retry_later(self, batch: Sequence[Checkpoint], error: CatalogError, retry: RetryDelay) -> None:
        if self._catalog_failure is None or self._catalog_failure[0] != error.reason:
            log.warning("the catalog takes no checkpoints; retrying", reason=error.reason, error=str(error))
            self._catalog_failure = (error.reason, time.monotonic())
        self._counts.errors["catalog"] += 1
        self._queue.retry(batch)
        self._changed.set()
        await retry.wait(error.retry_after_s)

    # --- Step 3: upload ---

    async def _upload_loop(self) -> None:
        retry = RetryDelay()
        while True:
            if not self._can_publish.is_set():
                await self._can_publish.wait()
            elif delay_s := self._pacer.delay_s(time.monotonic()):
                await asyncio.sleep(min(delay_s, _EXPIRY_INTERVAL_S))  # A drain may lift the limit meanwhile.
            elif (checkpoint := self._queue.start_upload()) is None:
                await self._wait_for_change()
            elif await self._try_upload(checkpoint):
                retry.reset()
            else:
                self._queue.retry([checkpoint])
                await retry.wait()

    async def _try_upload(self, checkpoint: Checkpoint) -> bool:
        """Upload or drop a chunk. Return False if it must be tried again."""
        self._counts.uploading += 1
        with self._copy_of(checkpoint) as held:
            try:
                async with self._window_uploads if checkpoint.is_window else nullcontext():
                    await self._upload(checkpoint, held)
            except TierError as error:
                if not self._uploads_failing:
                    log.warning("checkpoint upload failed; retrying", error=str(error))
                self._uploads_failing = True
                self._counts.errors["store"] += 1
                return False
            finally:
                self._counts.uploading -= 1
        return True

    async def _upload(self, checkpoint: Checkpoint, held: ExitStack) -> None:
        groups = [group for group in self._groups_of(checkpoint) if group.name not in checkpoint.stored_groups]
        sizes = {group: _request(checkpoint, group).size for group in groups}
        self._pacer.charge(sum(sizes.values()), time.monotonic())
        tried_ranges = len(checkpoint.ranges)
        objects = await self._gather(checkpoint, groups, self._upload_executor, held)
        for group in _missing(groups, objects):
            request = _request(checkpoint, group)
            result = await HedgedRead(self._reads, request, self._tiers.candidates(request)).run()
            if isinstance(result, FetchedObject):
                objects.append(held.enter_context(result.cached))
        missing = _missing(groups, objects)
        # The engine frees sliding windows and states early, but a chunk is useless without its full-attention layers.
        is_useless = any(not group.window for group in missing)
        if is_useless or not objects or checkpoint.settled:
            self._pacer.refund(sum(sizes.values()))
            if len(checkpoint.ranges) > tried_ranges:  # A backfill or another request has offered a copy meanwhile.
                self._queue.retry([checkpoint])
                return
            nothing_to_add = checkpoint.stored_groups and not is_useless
            self._settle(checkpoint, Outcome.ALREADY_DURABLE if nothing_to_add else Outcome.NOT_RESIDENT)
            return
        self._pacer.refund(sum(sizes[group] for group in missing))
        # Even a PUT that fails may have stored its object.
        self._unpublished.update((cached.key, checkpoint.key) for cached in objects)
        while len(self._unpublished) > _MAX_UNPUBLISHED:
            self._unpublished.popitem(last=False)
        record = await _run_on(self._upload_executor, partial(self._put, checkpoint.range, objects))
        self._uploads_failing = False
        self._queue.finish_upload(checkpoint, record, time.monotonic())

    def _put(self, token_range: CheckpointRange, objects: Sequence[BorrowedObject]) -> Chunk:
        """Upload objects to S3 and return the chunk's catalog record. It is safe to repeat after a `TierError`."""
        store = self._tiers.store
        receipts = []
        for cached in objects:
            key = cached.key
            size = cached.size
            timeout_s = self._settings.put_timeout_s * max(1.0, size / _PUT_TIMEOUT_BYTES)
            store.put(key, [cached.view.data], timeout_s=timeout_s)
            receipts.append(Receipt(key.group, store.bucket, key.text, size, key.content_id))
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

    async def _publish_loop(self) -> None:
        while True:
            batch = self._queue.start_publish(_BATCH_SIZE)
            if not batch:
                self._can_publish.set()  # If the failing batch has been dropped, only another upload can probe.
                await self._wait_for_change()
                continue
            try:
                await self._publish(batch)
            except CatalogError as error:
                if self._publish_retry.failures or error.reason == _CACHE_FULL:  # Single failures are routine.
                    self._can_publish.clear()
                await self._retry_later(batch, error, self._publish_retry)

    async def _publish(self, batch: Sequence[Checkpoint]) -> None:
        records = [checkpoint.record for checkpoint in batch if checkpoint.record is not None]
        try:
            await self._catalog.publish(batch[0].range.fingerprint, records)
        except CatalogRefusedError as error:
            await self._handle_refusal(batch, error)
            return
        self._catalog_failure = None
        self._publish_retry.reset()
        self._can_publish.set()
        for record in records:
            for receipt in record.receipts:
                self._unpublished.pop(parse_key(receipt.key), None)
            if record.hash in self._prompt_ends:  # The report at the prompt's admission may have found no chunk yet.
                self._usage.record(record.owner, [record.hash], prompt_chunks=1)
        for checkpoint in batch:
            self._settle(checkpoint, Outcome.PUBLISHED)

    async def _handle_refusal(self, batch: Sequence[Checkpoint], error: CatalogRefusedError) -> None:
        """Drop or repeat the refused chunk. Raise the error, for a backoff, unless a backfill will help."""
        if len(batch) > 1:  # One bad chunk fails the whole call, so publish them separately to save the others.
            for checkpoint in batch:
                if not checkpoint.settled:
                    await self._publish([checkpoint])
        elif error.reason == "MISSING_PARENT":
            self._settle(batch[0], Outcome.MISSING_PARENT)
        elif error.reason in ("NOT_DURABLE", "BEING_COLLECTED") and batch[0].lost_uploads < _MAX_LOST_UPLOADS:
            self._queue.upload_again(batch[0])  # The same bytes have just been evicted or abandoned.
            raise error
        else:
            self._settle(batch[0], Outcome.REFUSED)
            raise error

    async def _abandon_loop(self) -> None:
        while True:
            await asyncio.sleep(_ABANDON_INTERVAL_S)
            await self.report_abandoned()

    async def report_abandoned(self) -> None:
        """Have the catalog delete uploads that no checkpoint will publish. After a failure, the next call does it."""
        copying = {checkpoint.key for checkpoint in self._copying}
        unwanted = [key for key, user in self._unpublished.items() if user not in self._queue and user not in copying]
        keys = unwanted[:_ABANDON_BATCH_SIZE]
        if keys:
            with suppress(CatalogError):
                await self._catalog.abandon(keys[0].fingerprint, [key.text for key in keys])
                for key in keys:
                    self._unpublished.pop(key, None)

    # --- Settling: a checkpoint ends as durable or dropped ---

    async def _expiry_loop(self) -> None:
        while True:
            await asyncio.sleep(_EXPIRY_INTERVAL_S)
            self.expire(time.monotonic())

    def expire(self, now: float) -> None:
        """Drop the checkpoints that have timed out by `now` on the monotonic clock."""
        for checkpoint in self._queue.overdue(now, self._settings.timeout_s):
            self._settle(checkpoint, Outcome.TIMED_OUT)

    def _settle(self, checkpoint: Checkpoint, outcome: Outcome) -> None:
        self._apply(self._queue.settle(checkpoint, outcome))

    def _apply(self, settlements: Sequence[Settlement]) -> None:
        """Act on the result of a queue operation, and wake the loops."""
        for settlement in settlements:
            self._count(settlement.outcome)
            self._track_for_retry(settlement)
            if settlement.is_window == settlement.range.with_window:  # A window is durable only after its chunk.
                self._engine.settle_checkpoint(settlement.range, durable=settlement.outcome.durable)
        # The first settlement is the cause; any others are its duplicates and descendants.
        chunks = [settlement for settlement in settlements if not settlement.is_window]  # A window leaves no gap.
        if chunks and chunks[0].outcome in _BACKFILL_AFTER:
            for settlement in sorted(chunks, key=lambda other: -other.range.end):  # The first covers its ancestors.
                self._backfill(settlement.range)
        self._counts.pending = len(self._queue)
        self._changed.set()

    def _backfill(self, failed: CheckpointRange) -> None:
        if failed.hash in self._backfilled:
            return
        # A tail ends a request, and is the last chance for a prefix whose earlier backfill has failed too.
        ranges = self._engine.backfill(failed, () if failed.tail else self._backfilled)
        self._backfilled.update((token_range.hash, None) for token_range in ranges)
        for token_range in ranges:
            self._enqueue_again(token_range, "backfill")
            if not token_range.with_window:
                self._retry(checkpoint_key(token_range.hash, is_window=True), "backfill")

    def _count(self, outcome: Outcome) -> None:
        if outcome is Outcome.LOCAL_ONLY:
            self._counts.local_only += 1
        else:
            (self._counts.durable if outcome.durable else self._counts.dropped)[outcome.name.lower()] += 1

    def _track_for_retry(self, settlement: Settlement) -> None:
        key = settlement.key
        outcome = settlement.outcome
        if outcome.durable or outcome is Outcome.LOCAL_ONLY:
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

    async def _wait_for_change(self) -> None:
        """Sleep until the queue changes. Do not await between checking it and this call."""
        self._changed.clear()
        await self._changed.wait()

    async def _wait_until_empty(self) -> None:
        while self._queue:
            reason, since = self._catalog_failure or ("", 0.0)
            if reason == _CACHE_FULL and time.monotonic() - since >= _CACHE_FULL_WAIT_S:
                raise TimeoutError
            await self._wait_for_change()


def _unannounced(fingerprint: str, owner_id: str, chunk: Chunk, tokens: TokenIds) -> CheckpointRange:
    assignment = AssignmentId("", 0)
    return CheckpointRange(
        _NO_SEQUENCE,
        assignment,
        fingerprint,
        owner_id,
        chunk.parent,
        chunk.hash,
        chunk.start,
        chunk.end,
        chunk.tail,
        tokens,
    )


def _missing(groups: Sequence[Group], objects: Sequence[BorrowedObject]) -> list[Group]:
    return [group for group in groups if all(cached.key.group != group.name for cached in objects)]


def _request(checkpoint: Checkpoint, group: Group) -> ObjectRequest:
    """Describe a checkpoint's object, with no source outside this worker."""
    return ObjectRequest(object_metadata(checkpoint.range, group), group, checkpoint.range.tokens)


async def _run_on(executor: Executor, work: Callable[[], T]) -> T:
    return await run_to_completion(asyncio.get_running_loop().run_in_executor(executor, work))
