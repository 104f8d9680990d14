"""Enqueues a KV cache chunk again if it is not durable. This module does no I/O.

The checkpointer drops a chunk if its queue is full, if S3 is too slow, or if the engine evicts the chunk first.
Dropping is normal beside a GPU, since most chunks are never used again.

A chunk is enqueued again only when there is new evidence that saving it is worthwhile. These are all the cases:

    cause     when                              which chunks are enqueued
    --------  --------------------------------  -------------------------------------------------------------
    REUSE     A new request is admitted.        The chunks of its prompt that this process has dropped.
    RESTORE   A restore loads a chunk that is   That chunk. Another process may have computed it, so this one
              in a cache but not in S3.         would not know it as dropped.
    BACKFILL  A checkpoint fails in a way that  The prefix up to that chunk, which is captured again
              leaves a gap in a stored prefix.  from the device. It cannot wait for a request: none may come.
    DRAIN     The worker is about to leave.     The recently dropped chunks, and those that the setting
                                                `upload=drain` has deferred. No other worker may have them.

Every case ends in `CheckpointRetrier._enqueue_again`, and the chunk then takes the same way as a new one. Failed calls
to S3 or the catalog are a different matter: the checkpointer repeats those while the chunk stays in its queue.

The queue remembers the keys of many dropped checkpoints, but a retry needs a range. This module keeps the ranges of the
latest `_MAX_RETRYABLE` drops. For an older drop, REUSE rebuilds the range from the request's prompt.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, replace

from cachetools import LRUCache

from segue.continuation.layout import Layout
from segue.protocol.catalog_facts import Chunk
from segue.protocol.common import AssignmentId
from segue.token_ids import TokenIds
from segue_worker.engines.base import CheckpointRange, ChunkLoad, KVConnector
from segue_worker.kv_transfer.base import Outcome, RestorePlan
from segue_worker.kv_transfer.checkpoint.queue import CheckpointQueue, Settlement, checkpoint_key
from segue_worker.kv_transfer.checkpoint.recent import RecentChunks
from segue_worker.kv_transfer.metrics import CheckpointCounts

NO_SEQUENCE = -1
"""The sequence id of a range that does not come from the engine. Its bytes can only come from RAM or the SSD."""

_MAX_RETRYABLE = 4_096
_MAX_REMEMBERED_HASHES = 32_768
"""The most chunks that are remembered as backfilled."""

_RETRYABLE_OUTCOMES = frozenset({Outcome.TIMED_OUT, Outcome.PARENT_DROPPED, Outcome.QUEUE_FULL, Outcome.FAILED})
"""After these drops, the chunk's bytes probably still exist, so its range is kept for a later retry."""
_BACKFILL_OUTCOMES = frozenset(
    {Outcome.PARENT_DROPPED, Outcome.MISSING_PARENT, Outcome.EVICTED, Outcome.NOT_RESIDENT, Outcome.FAILED}
)
"""An immediate second attempt can fix these drops, unlike those due to a stalled object store or a full queue."""


class RetryCause(enum.Enum):
    """Why a chunk is enqueued again. The values are the labels of `segue_worker_checkpoint_retries_total`."""

    REUSE = "reuse"
    RESTORE = "restore"
    BACKFILL = "backfill"
    DRAIN = "drain"


@dataclass(frozen=True, slots=True)
class PromptChunks:
    """The chunks of an admitted request's input.

    Attributes:
        fingerprint: The model variant.
        owner: The tenant's id in object keys.
        tokens: The input's token ids.
        chunk_tokens: The length of a full chunk.
        root: The hash from which the chain starts, which is the parent of the first chunk.
        hashes: The hashes of the full chunks in order, and then that of the tail, if there is one.
        tail_end: The position after the tail's last token, or None without a tail.
        memory_only: Whether the chunks may be stored only in RAM.
    """

    fingerprint: str
    owner: str
    tokens: TokenIds
    chunk_tokens: int
    root: str
    hashes: list[str]
    tail_end: int | None
    memory_only: bool

    def extends(self, tail: CheckpointRange) -> bool:
        """Return whether the prompt contains a tail, and is long enough to get a longer range in its place."""
        index = tail.start // self.chunk_tokens
        if index >= len(self.hashes):
            return False
        own = self.range_at(index)
        return own.parent == tail.parent and own.end > tail.end and own.tokens[: len(tail.tokens)] == tail.tokens

    def range_at(self, index: int) -> CheckpointRange:
        """Return a range for the chunk `hashes[index]`."""
        parent = self.hashes[index - 1] if index else self.root
        start = index * self.chunk_tokens
        end = start + self.chunk_tokens
        if self.tail_end is not None and index == len(self.hashes) - 1:
            end = self.tail_end
        chunk = Chunk(self.hashes[index], parent, start, end, tail=end - start < self.chunk_tokens)
        return _cached_range(self.fingerprint, self.owner, chunk, self.tokens[start:end], memory_only=self.memory_only)


class CheckpointRetrier:
    """Remembers the chunks that are not durable, and enqueues them again. Use it on the event loop only.

    Args:
        engine: Supplies new ranges of a prefix for a backfill.
        layout: The model's layer groups.
        queue: The checkpointer's queue, which knows the chunks that are pending, durable, dropped or reused.
        enqueue: Puts a range into that queue. If it drops a chunk, it calls back into this object before it returns.
        max_deferred: The most chunks to remember for a worker that uploads only in a drain.
        counts: The metrics to update.
    """

    def __init__(
        self,
        engine: KVConnector,
        layout: Layout,
        queue: CheckpointQueue,
        enqueue: Callable[[CheckpointRange], None],
        max_deferred: int,
        counts: CheckpointCounts,
    ) -> None:
        self._engine = engine
        self._layout = layout
        self._queue = queue
        self._enqueue = enqueue
        self._counts = counts
        # The ranges of recently dropped checkpoints, by checkpoint key and oldest first.
        self._retryable: OrderedDict[str, CheckpointRange] = OrderedDict()
        longest_window_chunks = max(layout.sparse_groups.values(), default=1)
        # The chunks that `upload=drain` has kept out of S3 so far.
        self._deferred = RecentChunks(max_deferred, window_chunks=longest_window_chunks)
        # The hashes of the chunks that have been backfilled since a request last used them.
        self._backfilled: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)

    # --- Bookkeeping ---

    def note_settlement(self, settlement: Settlement) -> None:
        """Keep the range of a dropped checkpoint for a retry, or forget it once it needs none."""
        if settlement.outcome.durable or settlement.outcome is Outcome.LOCAL_ONLY:
            self._retryable.pop(settlement.key, None)
        elif settlement.outcome in _RETRYABLE_OUTCOMES:
            self._retryable[settlement.key] = settlement.range
            if len(self._retryable) > _MAX_RETRYABLE:
                self._retryable.popitem(last=False)

    def defer_until_drain(self, token_range: CheckpointRange) -> None:
        """Remember a chunk that is not uploaded now, so that `retry_at_drain_start` enqueues it."""
        self._deferred.add(token_range)

    def note_use(self, prompt: PromptChunks, *, is_reuse: bool) -> None:
        """Note that a request uses some chunks. Each may be backfilled again, and deferred ones count as recent.

        Args:
            prompt: The request's chunks.
            is_reuse: Whether the request is new, rather than a resumed one. Deferred chunks then get priority.
        """
        if self._backfilled:
            for chunk_hash in prompt.hashes:
                self._backfilled.pop(chunk_hash, None)

        for chunk_hash in filter(self._deferred.__contains__, prompt.hashes):
            self._deferred.move_to_end(chunk_hash)
            if is_reuse:
                self._queue.mark_reused(chunk_hash)

    def forget_owner(self, owner_id: str) -> None:
        """Forget a purged tenant's chunks, so that a drain does not save them."""
        for ranges in (self._retryable, self._deferred):
            purged = [key for key, token_range in ranges.items() if token_range.owner == owner_id]
            for key in purged:
                del ranges[key]

    # --- The four causes ---

    def retry_reused(self, prompt: PromptChunks) -> None:
        """REUSE: give priority to the unsaved chunks of a new request's prompt, and enqueue the dropped ones."""
        if self._queue.all_durable:  # A shortcut: nothing is pending or dropped.
            return
        # This raises the priority of the prompt's unsaved checkpoints, and returns the keys of the dropped ones.
        dropped_keys = self._queue.mark_prompt_reused(prompt.hashes)
        if not dropped_keys:
            return

        index_by_hash = {chunk_hash: index for index, chunk_hash in enumerate(prompt.hashes)}
        for key in dropped_keys:
            if key in self._retryable:
                self._retry_dropped(key, RetryCause.REUSE)
            elif key in index_by_hash:  # The key is a chunk's hash, and not that of a window.
                # The engine's range is no longer known, but RAM or the SSD may still have the chunk.
                self._enqueue_again(prompt.range_at(index_by_hash[key]), RetryCause.REUSE)

    def retry_restored(self, restore: RestorePlan, load: ChunkLoad) -> None:
        """RESTORE: mark a chunk that was loaded from a cache as reused, and enqueue it unless it is being saved."""
        chunk = load.entry.chunk
        with_window = any(loaded.group in self._layout.sparse_groups for loaded in load.ranges)
        keys = [chunk.hash]
        if with_window:
            keys.append(checkpoint_key(chunk.hash, is_window=True))

        for key in keys:
            self._queue.mark_reused(key)
        if not all(map(self._queue.is_pending_or_durable, keys)):
            token_range = _cached_range(
                restore.fingerprint, restore.owner, chunk, load.tokens, memory_only=restore.memory_only
            )
            self._enqueue_again(replace(token_range, with_window=with_window), RetryCause.RESTORE)

    def backfill_gaps(self, settlements: Sequence[Settlement]) -> None:
        """BACKFILL: if the result of one queue operation leaves a gap in a prefix, enqueue that prefix again."""
        # No chunk depends on sparse layer groups, so dropping those leaves no gap.
        of_chunks = [settlement for settlement in settlements if not settlement.is_window]
        # The first settlement gives the cause. Any others are further ranges of the same chunk, and its descendants.
        if not of_chunks or of_chunks[0].outcome not in _BACKFILL_OUTCOMES:
            return

        # The longest prefix goes first, because its backfill covers all its ancestors.
        failed_ranges = [settlement.range for settlement in of_chunks]
        for failed in sorted(failed_ranges, key=lambda token_range: token_range.end, reverse=True):
            self._backfill(failed)

    def _backfill(self, failed: CheckpointRange) -> None:
        # A chunk is backfilled only once between the requests that use it, so that a lasting failure cannot loop.
        if failed.hash in self._backfilled:
            return

        # The engine returns new ranges for the prefix that ends with `failed`, except for the chunks in `skip`.
        # Normally, those are the chunks that have been backfilled before. A tail is a request's last chunk, so no
        # later failure will start another backfill. Its backfill is the last chance, and skips nothing.
        skip = () if failed.tail else self._backfilled
        ranges = self._engine.backfill(failed, skip)
        self._backfilled.update((token_range.hash, None) for token_range in ranges)
        for token_range in ranges:
            self._enqueue_again(token_range, RetryCause.BACKFILL)
            if not token_range.with_window:  # The chunk may have had a window, which was dropped with it.
                self._retry_dropped(checkpoint_key(token_range.hash, is_window=True), RetryCause.BACKFILL)

    def retry_at_drain_start(self, prompt_ends: Container[str]) -> None:
        """DRAIN, while requests are still running: enqueue the dropped chunks that were reused, and all deferred ones.

        Args:
            prompt_ends: The hash of the last full chunk of each recent prompt. A deferred window that ends there can
                be worth saving, because the next turn continues from it if the client rewrites the answer.
        """
        reused_keys = filter(self._queue.was_reused, self._retryable)
        for key in sorted(reused_keys, key=lambda key: self._retryable[key].start):  # Parents first.
            self._retry_dropped(key, RetryCause.DRAIN)

        # This empties `_deferred`. It gives whole prefixes, parents first, without the windows that are not needed.
        for token_range in self._deferred.take_prefixes(prompt_ends):
            # No request has reused a conversation's last turn yet, but it is as valuable as the turns before it.
            if self._queue.was_reused(token_range.parent):
                self._queue.mark_reused(token_range.hash)
                self._queue.mark_reused(checkpoint_key(token_range.hash, is_window=True))
            self._enqueue_again(token_range, RetryCause.DRAIN)

    def take_all_dropped(self) -> list[CheckpointRange]:
        """Remove and return the ranges of all dropped chunks, parents first.

        At the end of a drain, the checkpointer passes them to `retry_at_drain_end` in batches that fit into its queue.
        """
        distinct = dict.fromkeys(self._retryable.values())  # A chunk and its sparse groups can share a range.
        self._retryable.clear()
        return sorted(distinct, key=lambda token_range: token_range.start)

    def retry_at_drain_end(self, token_range: CheckpointRange) -> None:
        """DRAIN, once the queue has emptied: enqueue a range from `take_all_dropped`."""
        self._enqueue_again(token_range, RetryCause.DRAIN)

    # --- The common path ---

    def _retry_dropped(self, key: str, cause: RetryCause) -> None:
        """Enqueue a dropped checkpoint again, if its range has been kept."""
        token_range = self._retryable.pop(key, None)
        if token_range is not None:
            self._enqueue_again(token_range, cause)

    def _enqueue_again(self, token_range: CheckpointRange, cause: RetryCause) -> None:
        self._counts.retries[cause.value] += 1
        if token_range.with_window:  # This range also retries the chunk's sparse layer groups.
            self._retryable.pop(checkpoint_key(token_range.hash, is_window=True), None)
        self._enqueue(token_range)


def _cached_range(
    fingerprint: str, owner_id: str, chunk: Chunk, tokens: TokenIds, *, memory_only: bool
) -> CheckpointRange:
    """Make a range for a chunk that is to be saved from RAM or the SSD, and not from the device."""
    return CheckpointRange(
        sequence_id=NO_SEQUENCE,
        assignment=AssignmentId("", 0),  # A placeholder, since no attempt is computing the chunk.
        fingerprint=fingerprint,
        owner=owner_id,
        parent=chunk.parent,
        hash=chunk.hash,
        start=chunk.start,
        end=chunk.end,
        tail=chunk.tail,
        tokens=tokens,
        memory_only=memory_only,
    )
