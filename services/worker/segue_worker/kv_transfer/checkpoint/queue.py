"""Tracks each pending KV cache checkpoint through its stages, and decides which goes next and which is dropped.

`checkpointer` performs a checkpoint's four steps, and calls a `start_` method of the queue to get the next checkpoint
for each. This module does no I/O and reads no clock.

    step                      waiting stage          running stage
    1  copy device to RAM     AWAITING_CAPTURE   →   CAPTURING
    2  ask the catalog        AWAITING_LOOKUP    →   LOOKING_UP
    3  write to S3            AWAITING_UPLOAD    →   UPLOADING
    4  record in the catalog  AWAITING_PUBLISH   →   PUBLISHING

From any stage, a checkpoint can go to SETTLED. Each of its ranges then gets its own `Settlement`.

**Waiting lists.** Each waiting stage has a list, and a checkpoint is in the list of its `stage`. There is one addition.
A range that joins a captured checkpoint causes a repeated capture, because RAM may have lost the chunk. The checkpoint
then also enters the list of AWAITING_CAPTURE, while its `stage` goes on describing its way to S3:

    event                          stage              in the lists of
    the lookup has ended           AWAITING_UPLOAD    AWAITING_UPLOAD
    another range joins            AWAITING_UPLOAD    AWAITING_UPLOAD and AWAITING_CAPTURE
    the repeated capture starts    AWAITING_UPLOAD    AWAITING_UPLOAD

**Dependencies.** In S3, a chunk is useless without its parent, the preceding chunk of its prefix. It is therefore
published after its parent, and dropped with its parent. A window's checkpoint is a child of the chunk and has no
children:

    chunk 0 ◀── chunk 1 ◀── chunk 2        Dropping chunk 1 also drops chunk 2 and the window.
                   ▲
                   └── window of chunk 1   Dropping the window affects nothing else.

A chunk whose parent has been dropped is still captured before it is dropped too, so that RAM and the SSD get it.

**Limits.** Up to `max_pending` checkpoints wait for step 1, and as many again for steps 2 to 4 together. The limits are
separate so that a backlog of uploads cannot keep new chunks out of RAM and the SSD.

**Order.** S3 often cannot keep up with a GPU, so the queue prefers the chunks that have proved useful.

- Tenants are served round robin.
- In a drain, tenants without reused chunks wait for those with some.
- Within a tenant, `Priority` decides, and then the order of arrival, so that parents precede their children.
- Reused chunks never time out, so they outlast an outage.
- A full queue drops a chunk of the tenant with the longest backlog.

The queue is always full when S3 is the bottleneck, so the operations for one chunk do not scan it.
"""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice

from segue.protocol.catalog_facts import Chunk
from segue_worker.engines.base import CheckpointRange
from segue_worker.kv_transfer.base import Outcome

_MAX_REMEMBERED_HASHES = 32_768
_MAX_RANGES = 64
"""Ranges that may share a checkpoint. During a long outage, any number of requests could recompute one chunk."""


class Stage(enum.Enum):
    """A checkpoint's position in the pipeline. The values appear only in the log of a failed checkpoint."""

    AWAITING_CAPTURE = "awaiting capture"
    CAPTURING = "capturing"
    AWAITING_LOOKUP = "awaiting lookup"
    LOOKING_UP = "looking up"
    AWAITING_UPLOAD = "awaiting upload"
    UPLOADING = "uploading"
    AWAITING_PUBLISH = "uploaded"
    PUBLISHING = "publishing"
    SETTLED = "settled"


WAITING_STAGES = (Stage.AWAITING_CAPTURE, Stage.AWAITING_LOOKUP, Stage.AWAITING_UPLOAD, Stage.AWAITING_PUBLISH)
_CAPTURED_STAGES = (Stage.AWAITING_UPLOAD, Stage.AWAITING_LOOKUP, Stage.AWAITING_PUBLISH)
"""The waiting stages of steps 2 to 4, which share one limit."""
_DROPPABLE_STAGES = (Stage.AWAITING_UPLOAD, Stage.AWAITING_LOOKUP)
"""The stages that lose a checkpoint when that limit is exceeded. An uploaded chunk is almost durable, and is kept."""
_REQUEUE_STAGE = {
    Stage.LOOKING_UP: Stage.AWAITING_LOOKUP,
    Stage.UPLOADING: Stage.AWAITING_UPLOAD,
    Stage.PUBLISHING: Stage.AWAITING_PUBLISH,
}


class Priority(enum.IntEnum):
    """The order in which one tenant's checkpoints leave a waiting stage. Lower values go first.

    The two window priorities apply only to the capture, because the engine evicts windows sooner than other layer
    groups. In steps 2 to 4, a window is REUSED or NORMAL like any chunk.
    """

    REUSED_WINDOW = 0
    WINDOW = 1
    REUSED = 2
    NORMAL = 3


_ALL_PRIORITIES = tuple(Priority)
_REUSED_PRIORITIES = (Priority.REUSED_WINDOW, Priority.REUSED)


def checkpoint_key(chunk_hash: str, is_window: bool) -> str:
    """Return the key that identifies the checkpoint of a chunk, which is its hash, or of the chunk's window."""
    return f"{chunk_hash}/window" if is_window else chunk_hash


@dataclass(frozen=True, slots=True)
class Settlement:
    """The final result of one enqueued range, for its chunk or for its window."""

    range: CheckpointRange
    outcome: Outcome
    is_window: bool = False

    @property
    def key(self) -> str:
        return checkpoint_key(self.range.hash, self.is_window)


@dataclass(eq=False, slots=True)
class Checkpoint:
    """One chunk, or its window, in the queue.

    Attributes:
        ranges: Every range that was enqueued for this chunk. Any of them can be captured.
        waiting_since: The start of its timeout, in seconds. It is reset when its upload ends and when a drain begins.
        reused: Whether a later request has used the chunk, which gives it priority.
        is_window: Whether it saves the sparse layer groups, rather than all others.
        stage: Its position in the pipeline.
        stored_groups: The layer groups that the lookup has found in S3 already.
        upload_failed: Whether an attempt to upload it has failed.
        lost_uploads: How often the catalog has deleted its uploaded objects before their publication.
        record: The catalog record to publish. Set after the upload.
        children: The captured checkpoints whose parent this is, as an ordered set.
    """

    ranges: list[CheckpointRange]
    waiting_since: float
    reused: bool = False
    is_window: bool = False
    stage: Stage = Stage.AWAITING_CAPTURE
    stored_groups: frozenset[str] = frozenset()
    upload_failed: bool = False
    lost_uploads: int = 0
    record: Chunk | None = None
    children: dict[Checkpoint, None] = field(default_factory=dict)

    @property
    def range(self) -> CheckpointRange:
        return self.ranges[0]

    @property
    def key(self) -> str:
        return checkpoint_key(self.range.hash, self.is_window)

    @property
    def parent_key(self) -> str:
        """The key of the checkpoint that must be durable first: the preceding chunk, or a window's own chunk."""
        return self.range.hash if self.is_window else self.range.parent

    @property
    def settled(self) -> bool:
        return self.stage is Stage.SETTLED


class _RecentKeys(OrderedDict[str, None]):
    """A set that forgets its oldest keys. Prompts add and test hundreds at once, for which `LRUCache` is too slow."""

    def add(self, *keys: str) -> None:
        for key in keys:
            self[key] = None
            self.move_to_end(key)
        while len(self) > _MAX_REMEMBERED_HASHES:
            self.popitem(last=False)


class _WaitingList:
    """The checkpoints that wait in one stage. Tenants are served round robin, and each tenant's by `Priority`.

    Attributes:
        lengths: The number of waiting checkpoints, by owner.
    """

    def __init__(self, *, windows_first: bool) -> None:
        self._windows_first = windows_first
        # By owner, in round-robin order. Each has a list indexed by `Priority`, of ordered sets with the oldest first.
        self._tenants: dict[str, list[dict[Checkpoint, None]]] = {}
        self.lengths: Counter[str] = Counter()

    def __iter__(self) -> Iterator[Checkpoint]:
        ordered_sets = chain.from_iterable(self._tenants.values())
        return chain.from_iterable(ordered_sets)

    def __contains__(self, checkpoint: Checkpoint) -> bool:
        by_priority = self._tenants.get(checkpoint.range.owner)
        return by_priority is not None and checkpoint in by_priority[self._priority(checkpoint)]

    def add(self, checkpoint: Checkpoint) -> None:
        owner = checkpoint.range.owner
        if owner not in self._tenants:
            self._tenants[owner] = [{} for _ in _ALL_PRIORITIES]
        self._tenants[owner][self._priority(checkpoint)][checkpoint] = None
        self.lengths[owner] += 1

    def remove(self, checkpoint: Checkpoint) -> None:
        owner = checkpoint.range.owner
        del self._tenants[owner][self._priority(checkpoint)][checkpoint]
        self.lengths[owner] -= 1
        if not self.lengths[owner]:
            del self._tenants[owner]
            del self.lengths[owner]

    def with_priority(self, owner: str, priority: Priority) -> dict[Checkpoint, None]:
        """Return a tenant's checkpoints of one priority, oldest first. The caller must not change the result."""
        return self._tenants[owner][priority] if owner in self._tenants else {}

    def last_of(self, owner: str) -> Checkpoint:
        """Return the checkpoint that would be served last among those of a tenant, which must have one."""
        lowest_priority = next(waiting for waiting in reversed(self._tenants[owner]) if waiting)
        return next(reversed(lowest_priority))

    def select_next(self, priorities: Sequence[Priority]) -> Checkpoint | None:
        """Return the next checkpoint that has one of `priorities`, without removing it, and advance the round robin."""
        for owner, by_priority in self._tenants.items():
            for priority in priorities:
                waiting = by_priority[priority]
                if waiting:
                    self._tenants[owner] = self._tenants.pop(owner)  # This moves the tenant to the back.
                    return next(iter(waiting))
        return None

    def _priority(self, checkpoint: Checkpoint) -> Priority:
        if self._windows_first and checkpoint.is_window:
            return Priority.REUSED_WINDOW if checkpoint.reused else Priority.WINDOW
        return Priority.REUSED if checkpoint.reused else Priority.NORMAL


class CheckpointQueue:
    """All checkpoints that are not settled, and a bounded memory of the chunks that were durable, dropped or reused.

    A method that can end checkpoints returns their settlements, on which the caller must act.

    Args:
        max_pending: The most checkpoints that wait for their capture. As many again may wait in `_CAPTURED_STAGES`.
        groups: The names of all the model's layer groups.
        sparse_spans: By the name of each sparse group, the number of chunks that its attention reaches over. Attention
            over the last 512 tokens has a span of 2 chunks of 256, so a restore needs the windows of 2 chunks.

    Attributes:
        draining: Whether reused chunks go before the other chunks of all tenants. The checkpointer sets it.
    """

    def __init__(
        self, max_pending: int, groups: Collection[str], sparse_spans: Mapping[str, int] | None = None
    ) -> None:
        self.draining = False
        self._max_pending = max_pending
        self._all_groups = frozenset(groups)
        self._sparse_groups = frozenset(sparse_spans or ())
        self._longest_span = max((sparse_spans or {}).values(), default=0)

        self._pending: dict[str, Checkpoint] = {}  # By checkpoint key.
        # A checkpoint in any stage can also be in the list of AWAITING_CAPTURE, to be captured again (see `enqueue`).
        self._waiting = {stage: _WaitingList(windows_first=stage is Stage.AWAITING_CAPTURE) for stage in WAITING_STAGES}
        self._uploading: set[Checkpoint] = set()

        # Bounded sets of checkpoint keys. A dropped key is forgotten when it is enqueued again.
        self._dropped_keys = _RecentKeys()
        self._durable_keys = _RecentKeys()
        self._reused_keys = _RecentKeys()

    def __len__(self) -> int:
        return len(self._pending)

    def __contains__(self, key: str) -> bool:
        return key in self._pending

    def pending(self) -> list[Checkpoint]:
        """Return all unsettled checkpoints."""
        return list(self._pending.values())

    def waiting(self, stage: Stage, limit: int) -> list[Checkpoint]:
        """Return up to `limit` checkpoints from the list of a waiting stage."""
        return list(islice(self._waiting[stage], limit))

    def has_waiting(self, stage: Stage) -> bool:
        return bool(self._waiting[stage].lengths)

    @property
    def has_uploads(self) -> bool:
        """Whether a chunk is being uploaded or waits for that."""
        return bool(self._uploading) or self.has_waiting(Stage.AWAITING_UPLOAD)

    def groups_of(self, checkpoint: Checkpoint) -> frozenset[str]:
        """Return the layer groups that a checkpoint saves."""
        return self._sparse_groups if checkpoint.is_window else self._all_groups - self._sparse_groups

    def enqueue(self, token_range: CheckpointRange, now: float, *, is_window: bool = False) -> list[Settlement]:
        """Queue a chunk or its window at the time `now`, in seconds. A full queue drops it, or another checkpoint."""
        key = checkpoint_key(token_range.hash, is_window)
        awaiting_capture = self._waiting[Stage.AWAITING_CAPTURE]

        existing = self._pending.get(key)
        if existing is not None:
            if len(existing.ranges) == _MAX_RANGES:
                return [Settlement(token_range, Outcome.QUEUE_FULL, is_window)]
            existing.ranges.append(token_range)
            # RAM may have lost the chunk since its capture, so it is captured again. It keeps its stage meanwhile.
            if existing not in awaiting_capture and awaiting_capture.lengths.total() < self._max_pending:
                awaiting_capture.add(existing)
            return []

        checkpoint = Checkpoint([token_range], waiting_since=now, reused=self.was_reused(key), is_window=is_window)
        self._dropped_keys.pop(key, None)
        self._pending[key] = checkpoint
        awaiting_capture.add(checkpoint)
        if awaiting_capture.lengths.total() <= self._max_pending:
            return []

        owner = _longest_backlog(awaiting_capture.lengths, newcomer=token_range.owner)
        victim = awaiting_capture.last_of(owner)
        awaiting_capture.remove(victim)
        is_repeated_capture = victim.stage is not Stage.AWAITING_CAPTURE
        if is_repeated_capture:
            return []  # It loses only that capture, and stays on its way to S3.
        return self.settle(victim, Outcome.QUEUE_FULL)

    # --- Reuse ---

    def is_pending_or_durable(self, key: str) -> bool:
        """Return whether a checkpoint is in the queue, or is remembered as durable."""
        return key in self._pending or key in self._durable_keys

    def mark_reused(self, *keys: str) -> None:
        """Mark checkpoints as reused, which gives them priority, whether they are pending or are enqueued later."""
        self._reused_keys.add(*keys)
        for key in keys:
            if key in self._pending:
                self._raise_priority(self._pending[key])

    def was_reused(self, key: str) -> bool:
        return key in self._reused_keys

    @property
    def all_durable(self) -> bool:
        """Whether no chunk is pending or remembered as dropped."""
        return not self._pending and not self._dropped_keys

    def mark_prompt_reused(self, prompt_hashes: Sequence[str]) -> list[str]:
        """Mark a new prompt's chunks as reused, up to the last one that is unsaved: pending or dropped.

        The last unsaved windows are marked too, as many as a restore needs. If chunks 1 to 5 are durable, dropped,
        pending, durable and unknown, then chunks 1 to 3 are marked, and the key of chunk 2 is returned.

        Returns:
            The keys of the marked checkpoints that have been dropped: the chunks in prompt order, then the windows.
        """
        keys = list(prompt_hashes)
        while keys and keys[-1] not in self._pending and keys[-1] not in self._dropped_keys:
            keys.pop()

        # A restore reads the windows of only the last `_longest_span` chunks of a prefix.
        if self._sparse_groups:
            last_to_first = (checkpoint_key(chunk_hash, is_window=True) for chunk_hash in reversed(prompt_hashes))
            unsaved_windows = filter(self._is_pending_or_dropped, last_to_first)
            keys += islice(unsaved_windows, self._longest_span)

        self.mark_reused(*keys)
        return [key for key in keys if key in self._dropped_keys]

    def _is_pending_or_dropped(self, key: str) -> bool:
        return key in self._pending or key in self._dropped_keys

    def _raise_priority(self, checkpoint: Checkpoint) -> None:
        if checkpoint.reused:
            return
        # A list finds a checkpoint by its priority, so the checkpoint must be out of the list while that changes.
        lists = [waiting for waiting in self._waiting.values() if checkpoint in waiting]
        for waiting in lists:
            waiting.remove(checkpoint)
        checkpoint.reused = True
        for waiting in lists:
            waiting.add(checkpoint)

    # --- The four steps ---

    def start_capture(self) -> Checkpoint | None:
        """Take the checkpoint to capture next. If this is a repeated capture, the checkpoint keeps its stage."""
        checkpoint = self._take(Stage.AWAITING_CAPTURE)
        if checkpoint is not None and checkpoint.stage is Stage.AWAITING_CAPTURE:
            self._move(checkpoint, Stage.CAPTURING)
        return checkpoint

    def finish_capture(self, checkpoint: Checkpoint) -> list[Settlement]:
        """Queue a checkpoint for its lookup. A full queue drops it, or another checkpoint."""
        if checkpoint.stage is not Stage.CAPTURING:
            return []  # It has been settled, or this was a repeated capture.

        parent = self._pending.get(checkpoint.parent_key)
        if parent is not None:
            parent.children[checkpoint] = None
        elif checkpoint.parent_key in self._dropped_keys:
            return self.settle(checkpoint, Outcome.PARENT_DROPPED)
        self._move(checkpoint, Stage.AWAITING_LOOKUP)

        captured_lists = [self._waiting[stage] for stage in _CAPTURED_STAGES]
        if sum(waiting.lengths.total() for waiting in captured_lists) <= self._max_pending:
            return []

        backlogs = sum((waiting.lengths for waiting in captured_lists), Counter[str]())
        owner = _longest_backlog(backlogs, newcomer=checkpoint.range.owner)
        # Only the end of a prefix is dropped, since any other chunk would take its descendants with it.
        # If the tenant has no such chunk waiting, the checkpoint that has just been captured is dropped.
        prefix_ends = (other for other in self._drop_order(owner) if not other.children)
        return self.settle(next(prefix_ends, checkpoint), Outcome.QUEUE_FULL)

    def _drop_order(self, owner: str) -> Iterator[Checkpoint]:
        """Yield a tenant's checkpoints that are captured but not uploaded, the least valuable first."""
        lists = [self._waiting[stage] for stage in _DROPPABLE_STAGES]
        for waiting in lists:  # Oldest first: the longer a chunk has gone without a reuse, the less likely one becomes.
            yield from waiting.with_priority(owner, Priority.NORMAL)
        for waiting in lists:  # Among reused chunks, drop the one that would be served last.
            yield from reversed(waiting.with_priority(owner, Priority.REUSED))

    def start_lookup(self, max_chunks: int) -> list[Checkpoint]:
        """Take the next captured chunk and a chain of its descendants, which one catalog lookup can cover."""
        first = self._take(Stage.AWAITING_LOOKUP)
        if first is None:
            return []
        self._move(first, Stage.LOOKING_UP)

        batch = [first]
        while len(batch) < max_chunks:
            children = (child for child in batch[-1].children if child.stage is Stage.AWAITING_LOOKUP)
            child = min(children, key=_lookup_order, default=None)
            if child is None:
                break
            self._move(child, Stage.LOOKING_UP)
            batch.append(child)
        return batch

    def finish_lookup(self, checkpoint: Checkpoint, stored_groups: Collection[str]) -> list[Settlement]:
        """Record which layer groups are already stored, and settle the checkpoint if all of them are."""
        if checkpoint.settled:
            return []
        checkpoint.stored_groups = self.groups_of(checkpoint).intersection(stored_groups)
        if checkpoint.stored_groups == self.groups_of(checkpoint):
            return self.settle(checkpoint, Outcome.ALREADY_DURABLE)

        if not stored_groups:  # If the chunk was durable before, the catalog has evicted it.
            self._durable_keys.pop(checkpoint.key, None)
        self._move(checkpoint, Stage.AWAITING_UPLOAD)
        return []

    def start_upload(self) -> Checkpoint | None:
        """Take the checkpoint to upload next.

        In a drain, no other chunk starts while a reused one is uploading, since they would share the bandwidth. That
        holds only for its first attempt, so that a chunk that keeps failing does not block the others.
        """
        reused_only = self.draining and any(other.reused and not other.upload_failed for other in self._uploading)
        checkpoint = self._take(Stage.AWAITING_UPLOAD, reused_only=reused_only)
        if checkpoint is not None:
            self._move(checkpoint, Stage.UPLOADING)
            self._uploading.add(checkpoint)
        return checkpoint

    def finish_upload(self, checkpoint: Checkpoint, record: Chunk, now: float) -> None:
        """Queue an uploaded chunk for its publication."""
        if not checkpoint.settled:
            checkpoint.record = record
            checkpoint.waiting_since = now
            self._move(checkpoint, Stage.AWAITING_PUBLISH)

    def start_publish(self, max_chunks: int) -> list[Checkpoint]:
        """Take uploaded chunks of one model whose parents have left the queue or come earlier in the batch."""
        batch: dict[str, Checkpoint] = {}
        fingerprint = ""
        uploaded = sorted(self._waiting[Stage.AWAITING_PUBLISH], key=parents_first)
        for checkpoint in uploaded:
            waits_for_parent = checkpoint.parent_key in self._pending and checkpoint.parent_key not in batch
            is_of_other_model = bool(batch) and checkpoint.range.fingerprint != fingerprint
            if waits_for_parent or is_of_other_model:
                continue
            fingerprint = checkpoint.range.fingerprint
            self._move(checkpoint, Stage.PUBLISHING)
            batch[checkpoint.key] = checkpoint
            if len(batch) == max_chunks:
                break
        return list(batch.values())

    # --- Failures and the end ---

    def requeue(self, checkpoints: Iterable[Checkpoint]) -> None:
        """Return checkpoints to their waiting stage, after a lookup, an upload or a publication has failed."""
        for checkpoint in checkpoints:
            if checkpoint.stage is Stage.UPLOADING:
                checkpoint.upload_failed = True
            if checkpoint.stage in _REQUEUE_STAGE:
                self._move(checkpoint, _REQUEUE_STAGE[checkpoint.stage])

    def upload_again(self, checkpoint: Checkpoint) -> None:
        """Start over with a checkpoint whose uploaded objects are gone. Its descendants wait for it."""
        checkpoint.lost_uploads += 1
        if not checkpoint.settled:
            self._move(checkpoint, Stage.AWAITING_LOOKUP)

    def overdue(self, now: float, timeout_s: float) -> list[Checkpoint]:
        """Return the checkpoints that have timed out, except those that a thread is copying."""
        return [
            checkpoint
            for checkpoint in self._pending.values()
            if not checkpoint.reused
            and now - checkpoint.waiting_since > timeout_s
            and checkpoint.stage not in (Stage.CAPTURING, Stage.UPLOADING)
        ]

    def settle(self, checkpoint: Checkpoint, outcome: Outcome) -> list[Settlement]:
        """End a checkpoint, unless it has ended already.

        Returns:
            Its settlements, followed by those of the descendants that were dropped with it.
        """
        settlements: list[Settlement] = []
        to_settle = [(checkpoint, outcome)]
        while to_settle:
            checkpoint, outcome = to_settle.pop()
            if checkpoint.settled:
                continue

            self._move(checkpoint, Stage.SETTLED)
            del self._pending[checkpoint.key]
            parent = self._pending.get(checkpoint.parent_key)
            if parent is not None:
                parent.children.pop(checkpoint, None)
            settlements += (Settlement(token_range, outcome, checkpoint.is_window) for token_range in checkpoint.ranges)

            if outcome.durable:
                self._durable_keys.add(checkpoint.key)
            elif self._counts_as_dropped(checkpoint, outcome):
                self._dropped_keys.add(checkpoint.key)
                to_settle += ((child, Outcome.PARENT_DROPPED) for child in checkpoint.children)
            checkpoint.children = {}
        return settlements

    def _counts_as_dropped(self, checkpoint: Checkpoint, outcome: Outcome) -> bool:
        """Return whether a checkpoint that has ended without becoming durable takes its descendants with it."""
        if outcome is Outcome.LOCAL_ONLY:
            return False  # It was kept out of S3 on purpose.
        # A chunk can be enqueued again after an earlier checkpoint has made it durable. If the new checkpoint fails,
        # S3 still has the earlier copy, so the descendants have their parent.
        return checkpoint.key not in self._durable_keys

    def forget_all_durable(self) -> None:
        """Forget which chunks are durable, after some have been deleted from S3."""
        self._durable_keys.clear()

    def forget_durable(self, chunk_hash: str) -> None:
        """Forget that one chunk and its window are durable."""
        for is_window in (False, True):
            self._durable_keys.pop(checkpoint_key(chunk_hash, is_window), None)

    def _take(self, stage: Stage, *, reused_only: bool = False) -> Checkpoint | None:
        """Remove and return the next checkpoint in a stage's waiting list, without changing its stage.

        Pass `reused_only` only in a drain.
        """
        waiting = self._waiting[stage]
        checkpoint = None
        if self.draining:
            checkpoint = waiting.select_next(_REUSED_PRIORITIES)
        if checkpoint is None and not reused_only:
            checkpoint = waiting.select_next(_ALL_PRIORITIES)

        if checkpoint is not None:
            waiting.remove(checkpoint)
        return checkpoint

    def _move(self, checkpoint: Checkpoint, stage: Stage) -> None:
        """Change a checkpoint's stage, and take it from the old stage's waiting list to the new one's, if any.

        A repeated capture that it is waiting for is cancelled only if it is settled.
        """
        for waiting_stage, waiting in self._waiting.items():
            must_leave = waiting_stage is checkpoint.stage or stage is Stage.SETTLED
            if must_leave and checkpoint in waiting:
                waiting.remove(checkpoint)
        self._uploading.discard(checkpoint)

        checkpoint.stage = stage
        if stage in self._waiting:
            self._waiting[stage].add(checkpoint)


def parents_first(checkpoint: Checkpoint) -> tuple[int, int]:
    """Return a sort key that orders checkpoints by position, and puts each chunk before its own window."""
    return checkpoint.range.start, 1 if checkpoint.is_window else 0


def _lookup_order(child: Checkpoint) -> int:
    """Rank the children with which a lookup could continue its chain. The lowest is chosen.

    A window would end the chain, so chunks go first. Where a prefix branches, the reused branch is followed.
    """
    if not child.is_window:
        return 0 if child.reused else 1
    return 2 if child.reused else 3


def _longest_backlog(backlogs: Counter[str], *, newcomer: str) -> str:
    """Return the tenant with the longest backlog. A tie goes against the tenant whose chunk has just been added."""
    longest = max(backlogs, key=lambda owner: backlogs[owner])
    if newcomer in backlogs and backlogs[newcomer] == backlogs[longest]:
        return newcomer
    return longest
