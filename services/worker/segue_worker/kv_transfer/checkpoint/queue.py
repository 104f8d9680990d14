"""Tracks each pending KV cache checkpoint through its stages. This module does no I/O and reads no clock.

    AWAITING_CAPTURE → CAPTURING → AWAITING_LOOKUP → LOOKING_UP
                     → AWAITING_UPLOAD → UPLOADING → UPLOADED → PUBLISHING → SETTLED

A checkpoint is *settled* when its chunk is durable or dropped, which can happen at any stage. The rules are:

- Every enqueued range gets exactly one `Settlement`. Ranges of the same chunk share one checkpoint. Each puts it in
  line for a capture again, whatever its stage, because RAM may have lost the chunk by then.
- Nothing that happens after a capture keeps another chunk from its capture, so the local tiers never wait for S3.
- A chunk is published only after its parent, the preceding chunk of its prefix.
- In S3, a chunk is useless without its parent, so dropping one also drops its descendants as *orphans*, each once it is
  captured. That includes descendants enqueued later, until the dropped chunk itself is enqueued again.
- A chunk's *window*, the objects of its sparse layer groups, is a checkpoint of its own, whose parent is the chunk and
  which has no children. It can therefore be added at any time, and dropping it affects no other checkpoint.

The *write policy* matters when the object store cannot keep up, which is normal beside a GPU. A chunk is *reused* if it
appears in the prompt of a request that arrives after the chunk was first enqueued.

- Tenants take turns to capture, to look up and to upload a chunk. In a drain, only those with reused chunks do, if any.
- A tenant's reused chunks go first. Otherwise its oldest goes first, so parents precede their children.
- A tenant's windows are captured before all its chunks, because the engine evicts them sooner.
- Reused chunks never time out, so they outlast an outage.
- A full queue makes room at the expense of the tenant with the longest backlog. Before the capture, it drops that
  tenant's newest chunk. After it, it drops the end of the oldest prefix that was not reused, or else a reused one.

The queue is always full when S3 is the bottleneck, so the operations for one chunk do not scan it.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice

from cachetools import LRUCache

from segue.protocol.catalog_facts import Chunk
from segue_worker.engines.base import CheckpointRange
from segue_worker.kv_transfer.base import Outcome

_MAX_REMEMBERED_HASHES = 32_768
_MAX_RANGES = 64
"""Ranges that may share a checkpoint. During a long outage, any number of requests could recompute one chunk."""


class Stage(enum.Enum):
    """A checkpoint's position in the pipeline."""

    AWAITING_CAPTURE = "awaiting capture"
    CAPTURING = "capturing"
    AWAITING_LOOKUP = "awaiting lookup"
    LOOKING_UP = "looking up"
    AWAITING_UPLOAD = "awaiting upload"
    UPLOADING = "uploading"
    UPLOADED = "uploaded"
    PUBLISHING = "publishing"
    SETTLED = "settled"


_WAITING_STAGES = (Stage.AWAITING_CAPTURE, Stage.AWAITING_LOOKUP, Stage.AWAITING_UPLOAD, Stage.UPLOADED)
_RETRY_STAGE = {
    Stage.LOOKING_UP: Stage.AWAITING_LOOKUP,
    Stage.UPLOADING: Stage.AWAITING_UPLOAD,
    Stage.PUBLISHING: Stage.UPLOADED,
}


def checkpoint_key(chunk_hash: str, is_window: bool) -> str:
    """Return the identity of a chunk's checkpoint, or that of its window's."""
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
        waiting_since: When its timeout began, in seconds: with its first range, its upload's end or a drain.
        reused: Whether the write policy prefers this chunk.
        is_window: Whether it saves the sparse layer groups, rather than all others.
        stored_groups: Those of its layer groups that the lookup found in S3 already.
        size: Total bytes of the objects that were copied from the device.
        upload_failed: Whether an attempt to upload it has failed.
        lost_uploads: How often garbage collection has taken its objects before their publication.
        record: The catalog record to publish. Set after the upload.
        children: Captured chunks that directly follow this one, and its window.
    """

    ranges: list[CheckpointRange]
    waiting_since: float
    reused: bool = False
    is_window: bool = False
    stage: Stage = Stage.AWAITING_CAPTURE
    stored_groups: frozenset[str] = frozenset()
    size: int = 0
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
        return self.range.hash if self.is_window else self.range.parent

    @property
    def settled(self) -> bool:
        return self.stage is Stage.SETTLED


class _Line:
    """The checkpoints that wait in one stage. Tenants take turns, and a tenant's most urgent checkpoint goes first."""

    def __init__(self, *, windows_first: bool) -> None:
        self._windows_first = windows_first
        self._tenants: dict[str, list[dict[Checkpoint, None]]] = {}  # In turn, each by rank and then by arrival.
        self.lengths: Counter[str] = Counter()

    def __iter__(self) -> Iterator[Checkpoint]:
        return chain.from_iterable(chain.from_iterable(self._tenants.values()))

    def __contains__(self, checkpoint: Checkpoint) -> bool:
        ranks = self._tenants.get(checkpoint.range.owner)
        return ranks is not None and checkpoint in ranks[self._rank(checkpoint)]

    def add(self, checkpoint: Checkpoint) -> None:
        owner = checkpoint.range.owner
        if owner not in self._tenants:
            self._tenants[owner] = [{}, {}, {}, {}]
        self._tenants[owner][self._rank(checkpoint)][checkpoint] = None
        self.lengths[owner] += 1

    def remove(self, checkpoint: Checkpoint) -> None:
        owner = checkpoint.range.owner
        del self._tenants[owner][self._rank(checkpoint)][checkpoint]
        self.lengths[owner] -= 1
        if not self.lengths[owner]:
            del self._tenants[owner], self.lengths[owner]

    def of(self, owner: str, *, reused: bool) -> Iterator[Checkpoint]:
        """Yield a tenant's checkpoints of one kind, least urgent first. Oldest first, unless they were reused."""
        for rank in (2, 0) if reused else (3, 1):
            waiting = self._tenants[owner][rank] if owner in self._tenants else {}
            yield from reversed(waiting) if reused else waiting

    def newest(self, owner: str) -> Checkpoint:
        """Return the last checkpoint that a tenant would be served."""
        return next(chain.from_iterable(map(reversed, reversed(self._tenants[owner]))))

    def take_turn(self, *, reused_only: bool = False) -> Checkpoint | None:
        """Return the next checkpoint without removing it, and send its tenant to the back."""
        for owner, ranks in self._tenants.items():
            for waiting in ranks[::2] if reused_only else ranks:
                if waiting:
                    self._tenants[owner] = self._tenants.pop(owner)
                    return next(iter(waiting))
        return None

    def _rank(self, checkpoint: Checkpoint) -> int:
        return 2 * (self._windows_first and not checkpoint.is_window) + (not checkpoint.reused)


class CheckpointQueue:
    """Up to `max_pending` checkpoints that wait for their capture, and as many that wait for S3 or the catalog.

    `groups` names all layer groups of the model, and `sparse_groups` is that of its `Layout`.

    Attributes:
        draining: Whether reused chunks go before those of all tenants.
    """

    def __init__(
        self, max_pending: int, groups: Collection[str], sparse_groups: Mapping[str, int] | None = None
    ) -> None:
        self.draining = False
        self._max_pending = max_pending
        self._groups = frozenset(groups)
        self._sparse_groups = frozenset(sparse_groups or ())
        self._window_chunks = max((sparse_groups or {}).values(), default=0)
        self._pending: dict[str, Checkpoint] = {}
        self._lines = {stage: _Line(windows_first=stage is Stage.AWAITING_CAPTURE) for stage in _WAITING_STAGES}
        self._uploading: set[Checkpoint] = set()
        self._dropped_hashes: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)
        self._durable_hashes: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)
        self._reused_hashes: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)

    def __len__(self) -> int:
        return len(self._pending)

    def __contains__(self, key: str) -> bool:
        return key in self._pending

    def pending(self) -> list[Checkpoint]:
        """Return all unsettled checkpoints."""
        return list(self._pending.values())

    def groups_of(self, checkpoint: Checkpoint) -> frozenset[str]:
        """Return the layer groups that a checkpoint saves."""
        return self._sparse_groups if checkpoint.is_window else self._groups - self._sparse_groups

    def enqueue(self, token_range: CheckpointRange, now: float, *, is_window: bool = False) -> list[Settlement]:
        """Queue a chunk or its window, and return what was dropped: itself, or a checkpoint that made room for it."""
        checkpoint = Checkpoint([token_range], now, is_window=is_window)
        key = checkpoint.key
        line = self._lines[Stage.AWAITING_CAPTURE]
        existing = self._pending.get(key)
        if existing is not None:
            if len(existing.ranges) == _MAX_RANGES:
                return [Settlement(token_range, Outcome.QUEUE_FULL, is_window)]
            existing.ranges.append(token_range)
            if existing not in line and line.lengths.total() < self._max_pending:
                line.add(existing)
            return []
        checkpoint.reused = key in self._reused_hashes
        self._dropped_hashes.pop(key, None)
        self._pending[key] = checkpoint
        line.add(checkpoint)
        if line.lengths.total() <= self._max_pending:
            return []
        victim = line.newest(_longest(line.lengths, token_range.owner))
        line.remove(victim)
        return self.settle(victim, Outcome.QUEUE_FULL) if victim.stage is Stage.AWAITING_CAPTURE else []

    def needs_saving(self, key: str) -> bool:
        """Note that a restore has used a chunk, and return whether it is neither pending nor known to be durable."""
        self.note_reuse(key)
        return key not in self._pending and key not in self._durable_hashes

    def note_reuse(self, key: str) -> None:
        """Have the write policy prefer a checkpoint, whether it is pending or is enqueued later."""
        self._reused_hashes[key] = None
        checkpoint = self._pending.get(key)
        if checkpoint is not None:
            self._prefer(checkpoint)

    def was_reused(self, key: str) -> bool:
        return key in self._reused_hashes

    @property
    def all_durable(self) -> bool:
        """Whether no chunk is pending or remembered as dropped."""
        return not self._pending and not self._dropped_hashes

    def mark_reused(self, prompt_hashes: Sequence[str]) -> list[str]:
        """Mark a new prompt's chunks as reused, up to the last pending or dropped one. Return the dropped ones' keys.

        Of the prompt's unsaved windows, only the last counts, because a restore reads no other.
        """
        prefix = list(prompt_hashes)
        while prefix and not self._is_unsaved(prefix[-1]):
            prefix.pop()
        if self._sparse_groups:
            windows = (checkpoint_key(chunk_hash, is_window=True) for chunk_hash in reversed(prompt_hashes))
            prefix += islice(filter(self._is_unsaved, windows), self._window_chunks)
        for key in prefix:
            self.note_reuse(key)
        return [key for key in prefix if key in self._dropped_hashes]

    def _is_unsaved(self, key: str) -> bool:
        return key in self._pending or key in self._dropped_hashes

    def _prefer(self, checkpoint: Checkpoint) -> None:
        if not checkpoint.reused:
            lines = [line for line in self._lines.values() if checkpoint in line]
            for line in lines:
                line.remove(checkpoint)
            checkpoint.reused = True
            for line in lines:
                line.add(checkpoint)

    def start_capture(self) -> Checkpoint | None:
        """Take the checkpoint to capture next."""
        checkpoint = self._take(Stage.AWAITING_CAPTURE)
        if checkpoint is not None and checkpoint.stage is Stage.AWAITING_CAPTURE:
            self._move(checkpoint, Stage.CAPTURING)
        return checkpoint

    def finish_capture(self, checkpoint: Checkpoint) -> list[Settlement]:
        """Queue a checkpoint for its lookup, and return what was dropped, as `enqueue` does."""
        if checkpoint.stage is not Stage.CAPTURING:
            return []
        parent = self._pending.get(checkpoint.parent_key)
        if parent is not None:
            parent.children[checkpoint] = None
        elif checkpoint.parent_key in self._dropped_hashes:
            return self.settle(checkpoint, Outcome.ORPHAN)
        self._move(checkpoint, Stage.AWAITING_LOOKUP)
        lines = [self._lines[stage] for stage in (Stage.AWAITING_UPLOAD, Stage.AWAITING_LOOKUP, Stage.UPLOADED)]
        if sum(line.lengths.total() for line in lines) <= self._max_pending:
            return []
        owner = _longest(sum((line.lengths for line in lines), Counter[str]()), checkpoint.range.owner)
        waiting = (other for reused in (False, True) for line in lines[:2] for other in line.of(owner, reused=reused))
        return self.settle(next((other for other in waiting if not other.children), checkpoint), Outcome.QUEUE_FULL)

    def start_lookup(self, max_chunks: int) -> list[Checkpoint]:
        """Take the next captured chunk and a chain of its descendants, which one catalog lookup can cover."""
        batch = []
        first = self._take(Stage.AWAITING_LOOKUP)
        if first is not None:
            self._move(first, Stage.LOOKING_UP)
            batch.append(first)
        while 0 < len(batch) < max_chunks:
            waiting = (child for child in batch[-1].children if child.stage is Stage.AWAITING_LOOKUP)
            child = min(waiting, key=lambda child: (child.is_window, not child.reused), default=None)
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
        if not stored_groups:  # The catalog may have evicted it.
            self._durable_hashes.pop(checkpoint.key, None)
        self._move(checkpoint, Stage.AWAITING_UPLOAD)
        return []

    def start_upload(self) -> Checkpoint | None:
        """Take the checkpoint to upload next.

        In a drain, no other chunk starts while a reused one is uploading, since they would share the bandwidth. That
        holds only for its first attempt, so that a chunk that keeps failing does not block the others.
        """
        exclusive = self.draining and any(other.reused and not other.upload_failed for other in self._uploading)
        checkpoint = self._take(Stage.AWAITING_UPLOAD, reused_only=exclusive)
        if checkpoint is not None:
            self._move(checkpoint, Stage.UPLOADING)
            self._uploading.add(checkpoint)
        return checkpoint

    def finish_upload(self, checkpoint: Checkpoint, record: Chunk, now: float) -> None:
        """Queue an uploaded chunk for its publication."""
        if not checkpoint.settled:
            checkpoint.record = record
            checkpoint.waiting_since = now
            self._move(checkpoint, Stage.UPLOADED)

    def start_publish(self, max_chunks: int) -> list[Checkpoint]:
        """Take uploaded chunks of one model whose parents have left the queue or come earlier in the batch."""
        batch: dict[str, Checkpoint] = {}
        fingerprint = ""
        for checkpoint in sorted(self._lines[Stage.UPLOADED], key=lambda other: (other.range.start, other.is_window)):
            token_range = checkpoint.range
            waits_for_parent = checkpoint.parent_key in self._pending and checkpoint.parent_key not in batch
            if waits_for_parent or (batch and token_range.fingerprint != fingerprint):
                continue
            fingerprint = token_range.fingerprint
            self._move(checkpoint, Stage.PUBLISHING)
            batch[checkpoint.key] = checkpoint
            if len(batch) == max_chunks:
                break
        return list(batch.values())

    def retry(self, checkpoints: Iterable[Checkpoint]) -> None:
        """Undo the start of a lookup, an upload or a publication that failed."""
        for checkpoint in checkpoints:
            if checkpoint.stage in _RETRY_STAGE:
                checkpoint.upload_failed |= checkpoint.stage is Stage.UPLOADING
                self._move(checkpoint, _RETRY_STAGE[checkpoint.stage])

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
        """End a checkpoint. Return its settlements, then those of its orphans; none if it had already ended."""
        settlements: list[Settlement] = []
        stack = [(checkpoint, outcome)]
        while stack:
            checkpoint, outcome = stack.pop()
            if checkpoint.settled:
                continue
            self._move(checkpoint, Stage.SETTLED)
            del self._pending[checkpoint.key]
            parent = self._pending.get(checkpoint.parent_key)
            if parent is not None:
                parent.children.pop(checkpoint, None)
            settlements += (Settlement(token_range, outcome, checkpoint.is_window) for token_range in checkpoint.ranges)
            if outcome.durable:
                self._durable_hashes[checkpoint.key] = None
            # Dropping a repeated range of a durable chunk must not orphan its descendants.
            elif checkpoint.key not in self._durable_hashes and outcome is not Outcome.LOCAL_ONLY:
                self._dropped_hashes[checkpoint.key] = None
                stack += ((child, Outcome.ORPHAN) for child in checkpoint.children)
            checkpoint.children = {}
        return settlements

    def forget_history(self) -> None:
        """Forget which chunks are durable, after some have been deleted from S3."""
        self._durable_hashes.clear()

    def forget_durable(self, chunk_hash: str) -> None:
        """Forget that one chunk and its window are durable."""
        for is_window in (False, True):
            self._durable_hashes.pop(checkpoint_key(chunk_hash, is_window), None)

    def _take(self, stage: Stage, *, reused_only: bool = False) -> Checkpoint | None:
        line = self._lines[stage]
        checkpoint = line.take_turn(reused_only=self.draining)
        if checkpoint is None and not reused_only:
            checkpoint = line.take_turn()
        if checkpoint is not None:
            line.remove(checkpoint)
        return checkpoint

    def _move(self, checkpoint: Checkpoint, stage: Stage) -> None:
        for waiting, line in self._lines.items():
            if (waiting is checkpoint.stage or stage is Stage.SETTLED) and checkpoint in line:
                line.remove(checkpoint)
        self._uploading.discard(checkpoint)
        checkpoint.stage = stage
        if stage in self._lines:
            self._lines[stage].add(checkpoint)


def _longest(backlogs: Counter[str], newcomer: str) -> str:
    """Return the tenant with the longest backlog. A tie goes against the tenant whose chunk has just been added."""
    return max(backlogs, key=lambda owner: (backlogs[owner], owner == newcomer))
