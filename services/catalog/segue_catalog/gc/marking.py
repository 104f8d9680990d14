"""Decide which of a model's chunks to remove. This module does no I/O.

Chunks form trees in which each chunk continues its parent's tokens and is useless without it. An `ExpiryRule` says
which chunks have expired, and `mark` selects those that are not pinned and have no descendant that is kept.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.facts.retention import RetentionLimits

# These reasons also expire all descendants, which would otherwise keep the chunk alive.
_INHERITED_REASONS = frozenset({maintenance_pb2.COLLECT_REASON_AGE, maintenance_pb2.COLLECT_REASON_OBJECT_MISSING})


@dataclass(slots=True)
class ChunkInfo:
    """A compact summary of a chunk, since all chunks of a model are in memory during marking.

    Attributes:
        hash: The chunk's hash as raw bytes.
        parent: The parent's hash as raw bytes.
        start: Position of the first token.
        owner: Hex id of the tenant.
        created_day: Day of publication, counted from 1970-01-01.
        revision: etcd revision of the chunk's record.
        tail: Whether this is a partial chunk at the end of a sequence.
        last_use_day: Day of the last use, or 0.
        use_revision: etcd revision of the usage record, or 0 if there is none.
        pinned: Whether the chunk itself has a pin.
    """

    hash: bytes
    parent: bytes
    start: int
    owner: str
    created_day: int
    revision: int
    tail: bool = False
    last_use_day: int = 0
    use_revision: int = 0
    pinned: bool = False


@dataclass(frozen=True, slots=True)
class MarkedChunk:
    """A chunk selected for removal."""

    info: ChunkInfo
    reason: maintenance_pb2.CollectReason


ExpiryRule = Callable[[ChunkInfo], "maintenance_pb2.CollectReason | None"]
"""Returns the reason why a chunk has expired, or `None` if it has not."""


def expire_by_retention(
    today: int, default: RetentionLimits, overrides: Mapping[str, RetentionLimits], superseded: Collection[bytes]
) -> ExpiryRule:
    """Expire superseded tails and chunks past their owner's limits. `overrides` is keyed by owner id."""

    def rule(chunk: ChunkInfo) -> maintenance_pb2.CollectReason | None:
        limits = overrides.get(chunk.owner, default)
        if limits.max_age_days and today - chunk.created_day >= limits.max_age_days:
            return maintenance_pb2.COLLECT_REASON_AGE
        if chunk.hash in superseded:
            return maintenance_pb2.COLLECT_REASON_SUPERSEDED
        if limits.idle_days and today - max(chunk.created_day, chunk.last_use_day) >= limits.idle_days:
            return maintenance_pb2.COLLECT_REASON_IDLE
        return None

    return rule


def expire_owner(owner: str) -> ExpiryRule:
    """Expire all chunks of one owner."""
    return lambda chunk: maintenance_pb2.COLLECT_REASON_PURGED if chunk.owner == owner else None


def expire_lost(lost: Mapping[bytes, int]) -> ExpiryRule:
    """Expire chunks with a missing object, given as {hash: revision}, unless they have been rewritten since."""
    return lambda chunk: (
        maintenance_pb2.COLLECT_REASON_OBJECT_MISSING if lost.get(chunk.hash) == chunk.revision else None
    )


def mark(chunks: Iterable[ChunkInfo], rule: ExpiryRule, *, keep_pinned: bool = True) -> list[MarkedChunk]:
    """Return the chunks to remove, children first, so that stopping midway leaves no chunk without its parent."""
    parents_first = sorted(chunks, key=lambda chunk: (chunk.start, chunk.hash))
    expired: dict[bytes, maintenance_pb2.CollectReason] = {}
    for chunk in parents_first:
        parent_reason = expired.get(chunk.parent) if chunk.start else None
        reason = parent_reason if parent_reason in _INHERITED_REASONS else rule(chunk)
        if reason is not None:
            expired[chunk.hash] = reason

    has_kept_child: set[bytes] = set()
    marked: list[MarkedChunk] = []
    for chunk in reversed(parents_first):
        if chunk.hash not in expired or (chunk.pinned and keep_pinned) or chunk.hash in has_kept_child:
            has_kept_child.add(chunk.parent)
        else:
            marked.append(MarkedChunk(chunk, expired[chunk.hash]))
    return marked
