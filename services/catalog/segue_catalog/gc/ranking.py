"""Decide which of a tenant's chunks to remove, and in which order. This module does no I/O.

Chunks form trees in which each chunk continues its parent's tokens and is useless without it. A tenant can have
millions, so they are held as arrays, and each is named by an *id*: the first 8 bytes of its hash, as an integer.
Every result lists children before their parents, so that stopping midway leaves no chunk without its parent.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from segue.continuation.layout import sparse_groups
from segue.contracts.v1 import chunks_pb2

ShortHashes = NDArray[np.uint64]

SHORT_HASH_BYTES = 8

_RECENT_TURNS = 2
_WINDOWS_PER_TURN = 2
"""A turn leaves a window after its prompt and one after its answer. A long answer leaves more at intervals."""
_USE_DELAY_MS = 60_000
"""A worker reports a prompt within this time, which may be after the conversation's next turn."""


def short_hash(raw_hash: bytes) -> int:
    return int.from_bytes(raw_hash[:SHORT_HASH_BYTES])


def windows_of(chunk: chunks_pb2.StoredChunk) -> list[chunks_pb2.StoredObject]:
    """Return the objects of sparse layer groups, which a restore reads only if its prefix ends at or near the chunk."""
    sparse = sparse_groups([stored.group for stored in chunk.objects])
    return [stored for stored in chunk.objects if stored.group in sparse]


class ChunkForest:
    """One tenant's published chunks. Add all of them first. The other methods take up to seconds of CPU time.

    Attributes:
        size: The bytes of all their objects.
    """

    def __init__(self) -> None:
        self.size = 0
        self._ids = array("Q")
        self._parent_ids = array("Q")
        self._starts = array("I")
        self._created_ms = array("q")
        self._used_ms = array("q")
        self._window_bytes = array("q")
        self._ends_prompt = array("b")
        self._window_chunks = array("I")

    def __len__(self) -> int:
        return len(self._ids)

    def add(self, raw_hash: bytes, chunk: chunks_pb2.StoredChunk) -> None:
        self._ids.append(short_hash(raw_hash))
        self._parent_ids.append(short_hash(chunk.parent))
        self._starts.append(chunk.start)
        self._created_ms.append(chunk.created_ms)
        self._used_ms.append(chunk.used_ms)
        self._ends_prompt.append(chunk.ends_prompt)
        for stored in chunk.objects:
            self.size += stored.size
        sparse = sparse_groups([stored.group for stored in chunk.objects]) if len(chunk.objects) > 1 else {}
        self._window_bytes.append(sum(stored.size for stored in windows_of(chunk)) if sparse else 0)
        self._window_chunks.append(max(sparse.values(), default=0))

    def least_recently_used(self, count: int) -> ShortHashes:
        """Return the chunks that have gone longest without a use of themselves or of a descendant."""
        by_use = np.argsort(self._last_use_ms[self._deepest_first], kind="stable")[:count]
        return np.asarray(self._ids)[self._deepest_first[by_use]]

    def idle(self, since_ms: int) -> ShortHashes:
        """Return the chunks that have not been used after the Unix time `since_ms`, nor have their descendants."""
        return self._select(self._last_use_ms <= since_ms)

    def aged(self, since_ms: int) -> ShortHashes:
        """Return the chunks that were not published after the Unix time `since_ms`, and their descendants."""
        return self._select(self._with_descendants(np.asarray(self._created_ms) <= since_ms))

    def unreachable(self, lost: Sequence[int], before_ms: int) -> ShortHashes:
        """Return the `lost` chunks, those published before `before_ms` without a parent, and their descendants."""
        detached = (self._parents < 0) & (np.asarray(self._starts) > 0) & (np.asarray(self._created_ms) <= before_ms)
        return self._select(self._with_descendants(detached | np.isin(self._ids, np.asarray(lost, np.uint64))))

    def superseded_windows(self) -> tuple[ShortHashes, int]:
        """Return the chunks whose windows are superseded, least recently used first, and the bytes of those windows.

        A window is superseded if as many follow it as two turns leave, unless it ends one of the last two prompts or is
        the last one of a shared prefix. A window can span several chunks, each of which then counts as a part of one.
        """
        window_bytes = np.asarray(self._window_bytes)
        spans = np.asarray(self._window_chunks, np.int32)
        has_window = spans > 0
        if not has_window.any():
            return np.empty(0, np.uint64), 0
        parts = has_window / np.maximum(1, spans)
        ends_prompt = np.asarray(self._ends_prompt, np.bool_)
        windows_below = self._sum_below(parts)
        is_needed = self._is_shared_end(windows_below + parts >= _WINDOWS_PER_TURN)
        is_needed |= ends_prompt & (self._sum_below(ends_prompt.astype(np.float64)) < _RECENT_TURNS)
        is_needed |= has_window & (windows_below == 0)  # A branch's last window may reach back into older branches.
        # For each chunk, the fewest chunks with a window that follow it up to a needed boundary.
        passed = np.where(is_needed, 0, len(self) + spans.max())
        for level, parents in self._upwards():
            np.minimum.at(passed, parents, passed[level] + has_window[level])
        is_old = windows_below >= _RECENT_TURNS * _WINDOWS_PER_TURN
        superseded = np.flatnonzero(has_window & is_old & (passed >= spans))
        superseded = superseded[np.argsort(np.asarray(self._used_ms)[superseded], kind="stable")]
        return np.asarray(self._ids)[superseded], int(window_bytes[superseded].sum())

    def _sum_below(self, weights: NDArray[np.float64]) -> NDArray[np.float64]:
        """Add up the weights of each chunk's descendants, on the path that has the most."""
        sums = np.zeros(len(self))
        for level, parents in self._upwards():
            np.maximum.at(sums, parents, sums[level] + weights[level])
        return sums

    def _is_shared_end(self, has_whole_turn: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Mark the chunks at which a prompt has ended or branched off after a conversation had continued past them.

        A branch from before that time does not count. It is usually an answer that the next turn has rewritten.
        """
        created_ms = np.asarray(self._created_ms)
        children = np.flatnonzero(self._parents >= 0)
        parents = self._parents[children]
        continuing = children[has_whole_turn[children]]
        continued_ms = np.full(len(self), np.iinfo(np.int64).max)
        np.minimum.at(continued_ms, self._parents[continuing], created_ms[continuing])
        branches = np.bincount(parents[created_ms[children] >= continued_ms[parents]], minlength=len(self))
        is_shared: NDArray[np.bool_] = (branches > 1) | (np.asarray(self._used_ms) - _USE_DELAY_MS > continued_ms)
        return is_shared

    @cached_property
    def _parents(self) -> NDArray[np.int32]:
        """The index of each chunk's parent, or -1 if it has none."""
        ids = np.asarray(self._ids)
        parent_ids = np.asarray(self._parent_ids)
        by_id = np.argsort(ids, kind="stable").astype(np.int32)
        parents: NDArray[np.int32] = by_id[np.searchsorted(ids[by_id], parent_ids) % max(1, len(ids))]
        parents[ids[parents] != parent_ids] = -1
        return parents

    @cached_property
    def _deepest_first(self) -> NDArray[np.int32]:
        return np.argsort(self._starts, kind="stable")[::-1].astype(np.int32)

    @cached_property
    def _last_use_ms(self) -> NDArray[np.int64]:
        last_use_ms = np.array(self._used_ms)
        for level, parents in self._upwards():
            np.maximum.at(last_use_ms, parents, last_use_ms[level])
        return last_use_ms

    def _upwards(self) -> Iterator[tuple[NDArray[np.int32], NDArray[np.int32]]]:
        """Yield the indices of the chunks with one start position, and those of their parents, deepest first."""
        children = self._deepest_first[self._parents[self._deepest_first] >= 0]
        for level in np.split(children, np.flatnonzero(np.diff(np.asarray(self._starts)[children])) + 1):
            yield level, self._parents[level]

    def _with_descendants(self, marked: NDArray[np.bool_]) -> NDArray[np.bool_]:
        for level, parents in reversed(list(self._upwards())):
            marked[level] |= marked[parents]
        return marked

    def _select(self, marked: NDArray[np.bool_]) -> ShortHashes:
        return np.asarray(self._ids)[self._deepest_first[marked[self._deepest_first]]]
