"""Tracks each pending KV cache checkpoint through its stages. This module does no I/O and reads no clock.

    ENQUEUED → LOOKING_UP → AWAITING_CAPTURE → CAPTURING → CACHING
            → AWAITING_UPLOAD → UPLOADING → UPLOADED → PUBLISHING → SETTLED

A checkpoint is *settled* when its chunk is durable or dropped, which can happen at any stage. The rules are:

- Every enqueued range gets exactly one `Settlement`. Ranges of the same chunk share one checkpoint.
- A chunk is published only after its parent, the preceding chunk of its prefix.
- A chunk is useless without its parent, so dropping one also drops its descendants as *orphans*. That includes
  descendants enqueued later, until the dropped chunk itself is enqueued again.

The *write policy* matters when the object store cannot keep up. A chunk is *reused* if it appears in the prompt of a
request that arrives after the chunk was first enqueued.

- Tenants take turns to capture and to upload a chunk.
- A tenant's reused chunks go first. Otherwise its oldest goes first, so parents precede their children.
- Reused chunks may wait several times as long before they time out.
- A full queue makes room at the expense of the tenant with the longest backlog, by dropping the end of its oldest
  prefix that was not reused. To admit another tenant's chunk, it drops a reused one if it must.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from operator import attrgetter

from cachetools import LRUCache

from segue.continuation.keys import ObjectKey
from segue.controller.catalog_facts import Chunk
from segue_worker.engines.base import CheckpointRange
from segue_worker.kv_transfer.base import Outcome

_MAX_REMEMBERED_HASHES = 32_768
_REUSED_TIMEOUT_FACTOR = 5


class Stage(enum.Enum):
    """A checkpoint's position in the pipeline."""

    ENQUEUED = "enqueued"
    LOOKING_UP = "looking up"
    AWAITING_CAPTURE = "awaiting capture"
    CAPTURING = "capturing"
    CACHING = "caching"
    AWAITING_UPLOAD = "awaiting upload"
    UPLOADING = "uploading"
    UPLOADED = "uploaded"
    PUBLISHING = "publishing"
    SETTLED = "settled"


_BEFORE_CAPTURE = (Stage.ENQUEUED, Stage.LOOKING_UP, Stage.AWAITING_CAPTURE)
_RETRY_STAGE = {Stage.LOOKING_UP: Stage.ENQUEUED, Stage.PUBLISHING: Stage.UPLOADED}


@dataclass(frozen=True, slots=True)
class Settlement:
    """The final result of one enqueued range."""

    range: CheckpointRange
    outcome: Outcome


@dataclass(eq=False, slots=True)
class Checkpoint:
    """One chunk in the queue.

    Attributes:
        ranges: Every range that was enqueued for this chunk. The first one is captured.
        waiting_since: When its timeout began, in seconds: with its first range, and again with its upload or a drain.
        reused: Whether the write policy prefers this chunk.
        stored_groups: Layer groups that the lookup found in S3 already.
        deferred: Whether the chunk has had to wait for staging memory.
        size: Total bytes of the captured objects.
        record: The catalog record to publish. Set after the upload.
        on_ssd: The uploaded objects that were also written to SSD.
        children: Queued chunks that directly follow this one.
    """

    ranges: list[CheckpointRange]
    waiting_since: float
    reused: bool = False
    stage: Stage = Stage.ENQUEUED
    stored_groups: frozenset[str] = frozenset()
    deferred: bool = False
    size: int = 0
    record: Chunk | None = None
    on_ssd: tuple[ObjectKey, ...] = ()
    children: list[Checkpoint] = field(default_factory=list)

    @property
    def range(self) -> CheckpointRange:
        return self.ranges[0]

    @property
    def settled(self) -> bool:
        return self.stage is Stage.SETTLED


@dataclass(slots=True)
class _Backlog:
    """One tenant's checkpoints by hash, oldest first, and its place in the line for capture and for upload."""

    turns: dict[Stage, int]
    checkpoints: dict[str, Checkpoint] = field(default_factory=dict)


class CheckpointQueue:
    """Up to `max_pending` checkpoints in order of arrival. `groups` names all layer groups of the model."""

    def __init__(self, max_pending: int, groups: Collection[str]) -> None:
        self._max_pending = max_pending
        self._groups = frozenset(groups)
        self._pending: dict[str, Checkpoint] = {}
        self._backlogs: dict[str, _Backlog] = {}
        self._turns = count()
        self._offered: dict[Stage, Checkpoint] = {}
        self._dropped_hashes: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)
        self._durable_hashes: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)
        self._reused_hashes: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)

    def __len__(self) -> int:
        return len(self._pending)

    def pending(self) -> list[Checkpoint]:
        """Return all unsettled checkpoints."""
        return list(self._pending.values())

    def enqueue(self, token_range: CheckpointRange, now: float) -> list[Settlement]:
        """Queue a chunk, and return what was dropped: this chunk if it cannot be queued, or one that made room."""
        if (existing := self._pending.get(token_range.hash)) is not None:
            existing.ranges.append(token_range)
            return []
        parent = self._pending.get(token_range.parent)
        is_orphan = parent is None and token_range.parent in self._dropped_hashes
        reused = token_range.hash in self._reused_hashes
        displaced = [] if is_orphan else self._make_room(token_range.owner, parent, for_reused=reused)
        if is_orphan or len(self._pending) >= self._max_pending:
            self._mark_dropped(token_range.hash)
            return [Settlement(token_range, Outcome.ORPHAN if is_orphan else Outcome.QUEUE_FULL)]
        self._dropped_hashes.pop(token_range.hash, None)
        checkpoint = self._pending[token_range.hash] = Checkpoint([token_range], now, reused)
        if token_range.owner not in self._backlogs:
            turns = dict.fromkeys((Stage.AWAITING_CAPTURE, Stage.AWAITING_UPLOAD), next(self._turns))
            self._backlogs[token_range.owner] = _Backlog(turns)
        self._backlogs[token_range.owner].checkpoints[token_range.hash] = checkpoint
        if parent is not None:
            parent.children.append(checkpoint)
        return displaced

    def _make_room(self, owner: str, parent: Checkpoint | None, *, for_reused: bool) -> list[Settlement]:
        """If the queue is full, drop one chunk of the tenant with the longest backlog, or else one of `owner`."""
        if len(self._pending) < self._max_pending:
            return []
        own = self._backlogs[owner].checkpoints if owner in self._backlogs else {}
        longest = max((backlog.checkpoints for backlog in self._backlogs.values()), key=len)
        if len(longest) > len(own) + 1:
            ends = _prefix_ends(longest.values(), (Stage.AWAITING_UPLOAD, *_BEFORE_CAPTURE))
            victim = min(ends, key=attrgetter("reused"), default=None)
        else:
            # Within a tenant, only a reused chunk displaces one that is not yet in RAM and on SSD.
            ends = _prefix_ends(own.values(), (Stage.AWAITING_UPLOAD, *(_BEFORE_CAPTURE if for_reused else ())))
            victim = next((end for end in ends if not end.reused and end is not parent), None)
        return [] if victim is None else self.settle(victim, Outcome.QUEUE_FULL)

    @property
    def all_durable(self) -> bool:
        """Whether no chunk is pending or remembered as dropped."""
        return not self._pending and not self._dropped_hashes

    def mark_reused(self, prompt_hashes: Sequence[str]) -> list[str]:
        """Mark a new prompt's chunks as reused, up to the last pending or dropped one. Return the dropped ones."""
        prefix = list(prompt_hashes)
        while prefix and prefix[-1] not in self._pending and prefix[-1] not in self._dropped_hashes:
            prefix.pop()
        for chunk_hash in prefix:
            self._reused_hashes[chunk_hash] = None
            if (checkpoint := self._pending.get(chunk_hash)) is not None:
                checkpoint.reused = True
        return [chunk_hash for chunk_hash in prefix if chunk_hash in self._dropped_hashes]

    def start_lookup(self, max_chunks: int) -> list[Checkpoint]:
        """Take the oldest enqueued chunk and a chain of its descendants, which one catalog lookup can cover."""
        chain: list[Checkpoint] = []
        for checkpoint in self._in_stage(Stage.ENQUEUED):
            if not chain or (checkpoint.range.parent == chain[-1].range.hash and not chain[-1].range.tail):
                checkpoint.stage = Stage.LOOKING_UP
                chain.append(checkpoint)
                if len(chain) == max_chunks:
                    break
        return chain

    def finish_lookup(self, checkpoint: Checkpoint, stored_groups: Collection[str]) -> list[Settlement]:
        """Record which layer groups are already stored, and settle the checkpoint if all of them are."""
        if checkpoint.settled:
            return []
        checkpoint.stored_groups = frozenset(stored_groups)
        if checkpoint.stored_groups >= self._groups:
            return self.settle(checkpoint, Outcome.ALREADY_DURABLE)
        checkpoint.stage = Stage.AWAITING_CAPTURE
        return []

    def next_to_capture(self) -> Checkpoint | None:
        """Return the checkpoint to capture next. The caller advances its stage up to AWAITING_UPLOAD."""
        return self._most_urgent(Stage.AWAITING_CAPTURE)

    def next_to_upload(self) -> Checkpoint | None:
        """Return the checkpoint to upload next. The caller advances its stage up to UPLOADED."""
        return self._most_urgent(Stage.AWAITING_UPLOAD)

    def _most_urgent(self, stage: Stage) -> Checkpoint | None:
        # The caller may lack the memory to start what it was offered. A turn ends only once the chunk has moved on.
        offered = self._offered.pop(stage, None)
        if offered and offered.stage is not stage and (served := self._backlogs.get(offered.range.owner)):
            served.turns[stage] = next(self._turns)
        for backlog in sorted(self._backlogs.values(), key=lambda backlog: backlog.turns[stage]):
            waiting = (checkpoint for checkpoint in backlog.checkpoints.values() if checkpoint.stage is stage)
            if urgent := max(waiting, key=attrgetter("reused"), default=None):  # Ties go to the oldest.
                self._offered[stage] = urgent
                return urgent
        return None

    def start_publish(self, max_chunks: int) -> list[Checkpoint]:
        """Take uploaded chunks of one model whose parents have left the queue or come earlier in the batch."""
        batch: dict[str, Checkpoint] = {}
        fingerprint = ""
        for checkpoint in self._in_stage(Stage.UPLOADED):
            token_range = checkpoint.range
            waits_for_parent = token_range.parent in self._pending and token_range.parent not in batch
            if waits_for_parent or (batch and token_range.fingerprint != fingerprint):
                continue
            fingerprint = token_range.fingerprint
            checkpoint.stage = Stage.PUBLISHING
            batch[token_range.hash] = checkpoint
            if len(batch) == max_chunks:
                break
        return list(batch.values())

    def retry(self, checkpoints: Iterable[Checkpoint]) -> None:
        """Undo `start_lookup` or `start_publish` after the catalog call failed."""
        for checkpoint in checkpoints:
            if not checkpoint.settled:
                checkpoint.stage = _RETRY_STAGE[checkpoint.stage]

    def overdue(self, now: float, timeout_s: float) -> list[Checkpoint]:
        """Return the checkpoints that have timed out, except one that the capture thread is reading."""
        return [
            checkpoint
            for checkpoint in self._pending.values()
            if now - checkpoint.waiting_since > timeout_s * (_REUSED_TIMEOUT_FACTOR if checkpoint.reused else 1)
            and checkpoint.stage is not Stage.CAPTURING
        ]

    def drop_evicted(self, token_range: CheckpointRange) -> list[Settlement]:
        """Drop an evicted chunk, unless its capture has begun or will read another request's copy."""
        checkpoint = self._pending.get(token_range.hash)
        if checkpoint is None or checkpoint.range != token_range or checkpoint.stage not in _BEFORE_CAPTURE:
            return []
        return self.settle(checkpoint, Outcome.EVICTED)

    def settle(self, checkpoint: Checkpoint, outcome: Outcome) -> list[Settlement]:
        """End a checkpoint. Return its settlements, then those of its orphans; none if it had already ended."""
        settlements: list[Settlement] = []
        stack = [(checkpoint, outcome)]
        while stack:
            checkpoint, outcome = stack.pop()
            if checkpoint.settled:
                continue
            checkpoint.stage = Stage.SETTLED
            del self._pending[checkpoint.range.hash]
            backlog = self._backlogs[checkpoint.range.owner]
            del backlog.checkpoints[checkpoint.range.hash]
            if not backlog.checkpoints:
                del self._backlogs[checkpoint.range.owner]
            settlements += (Settlement(token_range, outcome) for token_range in checkpoint.ranges)
            if outcome.durable:
                self._durable_hashes[checkpoint.range.hash] = None
            else:
                self._mark_dropped(checkpoint.range.hash)
                stack += ((child, Outcome.ORPHAN) for child in checkpoint.children)
            checkpoint.children = []
        return settlements

    def _mark_dropped(self, chunk_hash: str) -> None:
        # Dropping a repeated range of a durable chunk must not orphan its later descendants.
        if chunk_hash not in self._durable_hashes:
            self._dropped_hashes[chunk_hash] = None

    def _in_stage(self, stage: Stage) -> Iterator[Checkpoint]:
        return (checkpoint for checkpoint in self._pending.values() if checkpoint.stage is stage)


def _prefix_ends(checkpoints: Iterable[Checkpoint], stages: Collection[Stage]) -> Iterator[Checkpoint]:
    """Yield the checkpoints in one of `stages` that can be dropped without orphaning another."""
    for checkpoint in checkpoints:
        if checkpoint.stage in stages and all(child.settled for child in checkpoint.children):
            yield checkpoint
