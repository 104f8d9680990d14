"""Tracks each pending KV cache checkpoint through its stages. This module does no I/O and reads no clock.

    ENQUEUED → LOOKING_UP → AWAITING_CAPTURE → CAPTURING → CACHING
            → AWAITING_UPLOAD → UPLOADING → UPLOADED → PUBLISHING → SETTLED

A checkpoint is *settled* when its chunk is durable or dropped, which can happen at any stage. The rules are:

- Every enqueued range gets exactly one `Settlement`. Ranges of the same chunk share one checkpoint.
- A chunk is published only after its parent, the preceding chunk of its prefix.
- A chunk is useless without its parent, so dropping one also drops its descendants as *orphans*. That includes
  descendants enqueued later, until the dropped chunk itself is enqueued again.
- A chunk's recurrent state is a checkpoint of its own, whose parent is the chunk and which has no children. It can
  therefore be added at any time, and dropping it affects nothing else.

The *write policy* matters when the object store cannot keep up. A chunk is *reused* if it appears in the prompt of a
request that arrives after the chunk was first enqueued.

- Tenants take turns to capture and to upload a chunk.
- A tenant's reused chunks go first. Otherwise its oldest goes first, so parents precede their children.
- A tenant's states are captured before all its chunks, because the engine evicts them sooner.
- Reused chunks may wait several times as long before they time out.
- A full queue makes room at the expense of the tenant with the longest backlog, by dropping the end of its oldest
  prefix that was not reused. To admit another tenant's chunk, it drops a reused one if it must.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count, islice
from operator import attrgetter
from typing import Any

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


def checkpoint_key(chunk_hash: str, is_state: bool) -> str:
    """Return the identity of a chunk's checkpoint, or that of its recurrent state's."""
    return f"{chunk_hash}/state" if is_state else chunk_hash


@dataclass(frozen=True, slots=True)
class Settlement:
    """The final result of one enqueued range, for its chunk or for its recurrent state."""

    range: CheckpointRange
    outcome: Outcome
    is_state: bool = False

    @property
    def key(self) -> str:
        return checkpoint_key(self.range.hash, self.is_state)


@dataclass(eq=False, slots=True)
class Checkpoint:
    """One chunk, or the recurrent state at its end, in the queue.

    Attributes:
        ranges: Every range that was enqueued for this chunk. The first one is captured.
        waiting_since: When its timeout began, in seconds: with its first range, and again with its upload or a drain.
        reused: Whether the write policy prefers this chunk.
        is_state: Whether it saves the recurrent state, rather than all other layer groups.
        stored_groups: Those of its layer groups that the lookup found in S3 already.
        deferred: Whether the chunk has had to wait for staging memory.
        size: Total bytes of the captured objects.
        record: The catalog record to publish. Set after the upload.
        on_ssd: The uploaded objects that were also written to SSD.
        children: Queued chunks that directly follow this one, and its state.
    """

    ranges: list[CheckpointRange]
    waiting_since: float
    reused: bool = False
    is_state: bool = False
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
    def key(self) -> str:
        return checkpoint_key(self.range.hash, self.is_state)

    @property
    def parent_key(self) -> str:
        return self.range.hash if self.is_state else self.range.parent

    @property
    def settled(self) -> bool:
        return self.stage is Stage.SETTLED


@dataclass(slots=True)
class _Backlog:
    """One tenant's checkpoints by key, oldest first, and its place in the line for capture and for upload."""

    turns: dict[Stage, int]
    checkpoints: dict[str, Checkpoint] = field(default_factory=dict)


class CheckpointQueue:
    """Up to `max_pending` checkpoints in order of arrival.

    `groups` names all layer groups of the model, and `state_groups` those among them that hold recurrent state.
    """

    def __init__(self, max_pending: int, groups: Collection[str], state_groups: Collection[str] = ()) -> None:
        self._max_pending = max_pending
        self._groups = frozenset(groups)
        self._state_groups = frozenset(state_groups)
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

    def other_groups(self, is_state: bool) -> frozenset[str]:
        """Return the layer groups that a checkpoint of this kind leaves to the other kind."""
        return self._groups - self._state_groups if is_state else self._state_groups

    def groups_to_skip(self, checkpoint: Checkpoint) -> frozenset[str]:
        """Return the layer groups that a checkpoint does not capture."""
        return self.other_groups(checkpoint.is_state) | checkpoint.stored_groups

    def enqueue(self, token_range: CheckpointRange, now: float, *, is_state: bool = False) -> list[Settlement]:
        """Queue a chunk or its state, and return what was dropped: itself, or a checkpoint that made room for it."""
        checkpoint = Checkpoint([token_range], now, is_state=is_state)
        key = checkpoint.key
        if (existing := self._pending.get(key)) is not None:
            existing.ranges.append(token_range)
            return []
        parent = self._pending.get(checkpoint.parent_key)
        is_orphan = parent is None and checkpoint.parent_key in self._dropped_hashes
        checkpoint.reused = key in self._reused_hashes
        displaced = [] if is_orphan else self._make_room(token_range.owner, parent, for_reused=checkpoint.reused)
        if is_orphan or len(self._pending) >= self._max_pending:
            self._mark_dropped(key)
            return [Settlement(token_range, Outcome.ORPHAN if is_orphan else Outcome.QUEUE_FULL, is_state)]
        self._dropped_hashes.pop(key, None)
        self._pending[key] = checkpoint
        if token_range.owner not in self._backlogs:
            turns = dict.fromkeys((Stage.AWAITING_CAPTURE, Stage.AWAITING_UPLOAD), next(self._turns))
            self._backlogs[token_range.owner] = _Backlog(turns)
        self._backlogs[token_range.owner].checkpoints[key] = checkpoint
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
        """Mark a new prompt's chunks as reused, up to the last pending or dropped one. Return the dropped ones' keys.

        Of the prompt's unsaved states, only the last counts, because a restore reads no other.
        """
        prefix = list(prompt_hashes)
        while prefix and not self._is_unsaved(prefix[-1]):
            prefix.pop()
        if self._state_groups:
            states = (checkpoint_key(chunk_hash, is_state=True) for chunk_hash in reversed(prompt_hashes))
            prefix += islice(filter(self._is_unsaved, states), 1)
        for key in prefix:
            self._reused_hashes[key] = None
            if (checkpoint := self._pending.get(key)) is not None:
                checkpoint.reused = True
        return [key for key in prefix if key in self._dropped_hashes]

    def _is_unsaved(self, key: str) -> bool:
        return key in self._pending or key in self._dropped_hashes

    def start_lookup(self, max_chunks: int) -> list[Checkpoint]:
        """Take the oldest enqueued chunk and a chain of its descendants, which one catalog lookup can cover."""
        chain: list[Checkpoint] = []
        for checkpoint in self._in_stage(Stage.ENQUEUED):
            if not chain or (checkpoint.parent_key == chain[-1].range.hash and not chain[-1].range.tail):
                checkpoint.stage = Stage.LOOKING_UP
                chain.append(checkpoint)
                if len(chain) == max_chunks:
                    break
        return chain

    def finish_lookup(self, checkpoint: Checkpoint, stored_groups: Collection[str]) -> list[Settlement]:
        """Record which layer groups are already stored, and settle the checkpoint if all of them are."""
        if checkpoint.settled:
            return []
        checkpoint.stored_groups = frozenset(stored_groups) - self.other_groups(checkpoint.is_state)
        if self.groups_to_skip(checkpoint) >= self._groups:
            return self.settle(checkpoint, Outcome.ALREADY_DURABLE)
        checkpoint.stage = Stage.AWAITING_CAPTURE
        return []

    def next_to_capture(self) -> Checkpoint | None:
        """Return the checkpoint to capture next. The caller advances its stage up to AWAITING_UPLOAD."""
        return self._most_urgent(Stage.AWAITING_CAPTURE, attrgetter("is_state", "reused"))

    def next_to_upload(self) -> Checkpoint | None:
        """Return the checkpoint to upload next. The caller advances its stage up to UPLOADED."""
        return self._most_urgent(Stage.AWAITING_UPLOAD, attrgetter("reused"))

    def _most_urgent(self, stage: Stage, urgency: Callable[[Checkpoint], Any]) -> Checkpoint | None:
        # The caller may lack the memory to start what it was offered. A turn ends only once the chunk has moved on.
        offered = self._offered.pop(stage, None)
        if offered and offered.stage is not stage and (served := self._backlogs.get(offered.range.owner)):
            served.turns[stage] = next(self._turns)
        for backlog in sorted(self._backlogs.values(), key=lambda backlog: backlog.turns[stage]):
            waiting = (checkpoint for checkpoint in backlog.checkpoints.values() if checkpoint.stage is stage)
            if urgent := max(waiting, key=urgency, default=None):  # Ties go to the oldest.
                self._offered[stage] = urgent
                return urgent
        return None

    def start_publish(self, max_chunks: int) -> list[Checkpoint]:
        """Take uploaded chunks of one model whose parents have left the queue or come earlier in the batch."""
        batch: dict[str, Checkpoint] = {}
        fingerprint = ""
        for checkpoint in self._in_stage(Stage.UPLOADED):
            token_range = checkpoint.range
            waits_for_parent = checkpoint.parent_key in self._pending and checkpoint.parent_key not in batch
            if waits_for_parent or (batch and token_range.fingerprint != fingerprint):
                continue
            fingerprint = token_range.fingerprint
            checkpoint.stage = Stage.PUBLISHING
            batch[checkpoint.key] = checkpoint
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
        """Drop an evicted chunk, unless its capture has begun or will read another request's copy.

        Of a range `with_state`, only the state is dropped. If the chunk is gone too, its capture finds that out.
        """
        checkpoint = self._pending.get(checkpoint_key(token_range.hash, token_range.with_state))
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
            del self._pending[checkpoint.key]
            backlog = self._backlogs[checkpoint.range.owner]
            del backlog.checkpoints[checkpoint.key]
            if not backlog.checkpoints:
                del self._backlogs[checkpoint.range.owner]
            settlements += (Settlement(token_range, outcome, checkpoint.is_state) for token_range in checkpoint.ranges)
            if outcome.durable:
                self._durable_hashes[checkpoint.key] = None
            else:
                self._mark_dropped(checkpoint.key)
                stack += ((child, Outcome.ORPHAN) for child in checkpoint.children)
            checkpoint.children = []
        return settlements

    def _mark_dropped(self, key: str) -> None:
        # Dropping a repeated range of a durable chunk must not orphan its later descendants.
        if key not in self._durable_hashes:
            self._dropped_hashes[key] = None

    def _in_stage(self, stage: Stage) -> Iterator[Checkpoint]:
        return (checkpoint for checkpoint in self._pending.values() if checkpoint.stage is stage)


class SettlementJoin:
    """Combines the two settlements of a range `with_state`, because the engine expects one for each range."""

    def __init__(self) -> None:
        self._first_halves: dict[CheckpointRange, list[Settlement]] = {}

    def add(self, settlement: Settlement) -> bool | None:
        """Return whether all of the range is durable, or None while its other checkpoint is pending."""
        token_range = settlement.range
        if not token_range.with_state:
            return settlement.outcome.durable
        waiting = self._first_halves.setdefault(token_range, [])
        if not waiting or waiting[0].is_state == settlement.is_state:  # A range may be enqueued several times.
            waiting.append(settlement)
            return None
        other = waiting.pop(0)
        if not waiting:
            del self._first_halves[token_range]
        return other.outcome.durable and settlement.outcome.durable


def _prefix_ends(checkpoints: Iterable[Checkpoint], stages: Collection[Stage]) -> Iterator[Checkpoint]:
    """Yield the checkpoints in one of `stages` that can be dropped without orphaning another."""
    for checkpoint in checkpoints:
        if checkpoint.stage in stages and all(child.settled for child in checkpoint.children):
            yield checkpoint
