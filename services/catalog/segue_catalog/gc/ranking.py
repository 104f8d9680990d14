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

from segue.continuation.layout import STATE_GROUP_PREFIX
from segue.contracts.v1 import chunks_pb2

Ids = NDArray[np.uint64]

ID_BYTES = 8

_RECENT_TURNS = 2
_STATES_PER_TURN = 2
"""A turn leaves a state after its prompt and one after its answer. A long answer leaves another for each slice."""
_USE_DELAY_MS = 60_000
"""A worker reports a prompt within this time, which may be after the conversation's next turn."""


def chunk_id(raw_hash: bytes) -> int:
    return int.from_bytes(raw_hash[:ID_BYTES])


def states_of(chunk: chunks_pb2.StoredChunk) -> list[chunks_pb2.StoredObject]:
    """Return the objects that a restore reads only if its prefix ends at this chunk."""
    return [stored for stored in chunk.objects if stored.group.startswith(STATE_GROUP_PREFIX)]


class ChunkForest:
    """One tenant's published chunks. Add all of them first. The other methods take up to seconds of CPU time.

    Attributes:
        size: The bytes of all their objects.
    """

    def __init__(self) -> None:
        self.size = 0
        self._ids, self._parent_ids, self._starts = array("Q"), array("Q"), array("I")
        self._created_ms, self._used_ms, self._state_bytes = array("q"), array("q"), array("q")
        self._ends_prompt = array("b")

    def __len__(self) -> int:
        return len(self._ids)

    def add(self, raw_hash: bytes, chunk: chunks_pb2.StoredChunk) -> None:
        self._ids.append(chunk_id(raw_hash))
        self._parent_ids.append(chunk_id(chunk.parent))
        self._starts.append(chunk.start)
        self._created_ms.append(chunk.created_ms)
        self._used_ms.append(chunk.used_ms)
        self._ends_prompt.append(chunk.ends_prompt)
        for stored in chunk.objects:
            self.size += stored.size
        # A model with nothing but state has no chunk without it.
        states = states_of(chunk) if len(chunk.objects) > 1 else ()
        self._state_bytes.append(sum(stored.size for stored in states) if states else 0)

    def least_recently_used(self, count: int) -> Ids:
        """Return the chunks that have gone longest without a use of themselves or of a descendant."""
        by_use = np.argsort(self._last_use_ms[self._deepest_first], kind="stable")[:count]
        return np.asarray(self._ids)[self._deepest_first[by_use]]

    def idle(self, since_ms: int) -> Ids:
        """Return the chunks that have not been used after the Unix time `since_ms`, nor have their descendants."""
        return self._select(self._last_use_ms <= since_ms)

    def aged(self, since_ms: int) -> Ids:
        """Return the chunks that were not published after the Unix time `since_ms`, and their descendants."""
        return self._select(self._with_descendants(np.asarray(self._created_ms) <= since_ms))

    def unreachable(self, lost: Sequence[int], before_ms: int) -> Ids:
        """Return the `lost` chunks, those published before `before_ms` without a parent, and their descendants."""
        detached = (self._parents < 0) & (np.asarray(self._starts) > 0) & (np.asarray(self._created_ms) <= before_ms)
        return self._select(self._with_descendants(detached | np.isin(self._ids, np.asarray(lost, np.uint64))))

    def superseded_states(self) -> tuple[Ids, int]:
        """Return the chunks whose states are superseded, least recently used first, and the bytes of those states.

        A state is superseded if as many follow it as two turns leave, unless it ends one of the last two prompts or is
        the last one of a shared prefix.
        """
        state_bytes = np.asarray(self._state_bytes)
        has_state = state_bytes > 0
        if not has_state.any():
            return np.empty(0, np.uint64), 0
        states_below, ends_prompt = self._count_below(has_state), np.asarray(self._ends_prompt, np.bool_)
        is_needed = self._is_shared_end(states_below + has_state >= _STATES_PER_TURN)
        for level, parents in self._upwards():
            is_needed[parents[is_needed[level] & ~has_state[level]]] = True
        is_needed |= ends_prompt & (self._count_below(ends_prompt) < _RECENT_TURNS)
        superseded = np.flatnonzero(has_state & (states_below >= _RECENT_TURNS * _STATES_PER_TURN) & ~is_needed)
        superseded = superseded[np.argsort(np.asarray(self._used_ms)[superseded], kind="stable")]
        return np.asarray(self._ids)[superseded], int(state_bytes[superseded].sum())

    def _count_below(self, marked: NDArray[np.bool_]) -> NDArray[np.int32]:
        """Count each chunk's marked descendants, on the path that has the most."""
        counts = np.zeros(len(self), np.int32)
        for level, parents in self._upwards():
            np.maximum.at(counts, parents, counts[level] + marked[level])
        return counts

    def _is_shared_end(self, has_whole_turn: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Mark the chunks at which a prompt has ended or branched off after a conversation had continued past them.

        A branch from before that time does not count. It is usually an answer that the next turn has rewritten.
        """
        created_ms, children = np.asarray(self._created_ms), np.flatnonzero(self._parents >= 0)
        parents, continuing = self._parents[children], children[has_whole_turn[children]]
        continued_ms = np.full(len(self), np.iinfo(np.int64).max)
        np.minimum.at(continued_ms, self._parents[continuing], created_ms[continuing])
        branches = np.bincount(parents[created_ms[children] >= continued_ms[parents]], minlength=len(self))
        is_shared: NDArray[np.bool_] = (branches > 1) | (np.asarray(self._used_ms) - _USE_DELAY_MS > continued_ms)
        return is_shared

    @cached_property
    def _parents(self) -> NDArray[np.int32]:
        """The index of each chunk's parent, or -1 if it has none."""
        ids, parent_ids = np.asarray(self._ids), np.asarray(self._parent_ids)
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

    def _select(self, marked: NDArray[np.bool_]) -> Ids:
        return np.asarray(self._ids)[self._deepest_first[marked[self._deepest_first]]]
