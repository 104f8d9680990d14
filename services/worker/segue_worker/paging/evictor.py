"""Free enough KV cache pages for a request, or else evict nothing.

Cached sequences share pages, so the number that an eviction frees depends on the evictions before it. The evictor
therefore first simulates evictions on a copy of the reference counts, and carries them out only if they free enough.

An eviction loses the pending checkpoints of its pages, so pages are taken in this order:

1. Idle sequences without pending checkpoints.
2. Pages that have left a sliding window, and are kept only for a pending checkpoint.
3. Idle sequences with pending checkpoints.

Within the first and the last of these, `eviction_order` puts large, long-idle and cheaply reloaded sequences first.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from segue_worker.paging.accounting import PageAccounting
from segue_worker.paging.allocator import mapped_ids
from segue_worker.paging.errors import InsufficientPagesError
from segue_worker.paging.eviction import EvictionReason, ReloadCostFunction, eviction_order
from segue_worker.paging.sequence import CachedSequence


@dataclass(frozen=True, slots=True)
class _EvictSequence:
    """The eviction of a whole sequence."""

    sequence: CachedSequence
    reason: EvictionReason


@dataclass(frozen=True, slots=True)
class _TrimWindow:
    """The eviction of the pages that have left the sliding window of one layer group of a sequence."""

    sequence: CachedSequence
    group_id: int


_Eviction = _EvictSequence | _TrimWindow


class Evictor:
    """Plans and performs evictions. The caller holds the page pool's lock."""

    def __init__(self, accounting: PageAccounting, reload_cost: ReloadCostFunction) -> None:
        self._accounting = accounting
        self._reload_cost = reload_cost

    def evict_until_free(self, needed: Sequence[int], keep: CachedSequence | None, now_s: float) -> None:
        """Evict sequences other than `keep` until each layer group has its `needed` pages free.

        Raises:
            InsufficientPagesError: If that is impossible. Nothing is evicted in that case.
        """
        accounting = self._accounting
        for eviction in self._plan(needed, keep, now_s):
            sequence = eviction.sequence
            if isinstance(eviction, _EvictSequence):
                accounting.evict(sequence, eviction.reason)
            else:
                first_kept = accounting.first_window_page(sequence, eviction.group_id)
                discarded = accounting.trim_window(sequence, eviction.group_id, first_kept)
                accounting.evicted_pages[EvictionReason.PRESSURE] += discarded
                accounting.update_index_and_protection(sequence)

    def _plan(self, needed: Sequence[int], keep: CachedSequence | None, now_s: float) -> list[_Eviction]:
        """Simulate evictions until they free enough pages, and return them."""
        allocators = self._accounting.allocators
        missing = [count - allocator.num_free for count, allocator in zip(needed, allocators, strict=True)]
        if max(missing) <= 0:
            return []

        plan: list[_Eviction] = []
        # A page's users are the page tables that map it and the copies that read it. It is freed when the last one
        # goes. `users()` returns a new array, so counting down changes nothing in the allocators.
        users = [allocator.users() for allocator in allocators]
        trimmed_to: dict[tuple[CachedSequence, int], int] = {}
        for eviction in self._possible_evictions(tuple(missing), keep, now_s):
            plan.append(eviction)
            for group_id, entries in self._simulate(eviction, trimmed_to):
                pages = mapped_ids(entries)
                users[group_id][pages] -= 1
                missing[group_id] -= int(np.count_nonzero(users[group_id][pages] == 0))
            if max(missing) <= 0:
                return plan
        raise InsufficientPagesError(
            {allocator.group: count for allocator, count in zip(allocators, needed, strict=True)},
            {allocator.group: allocator.num_free for allocator in allocators},
            {allocator.group: allocator.num_evictable for allocator in allocators},
        )

    def _possible_evictions(
        self, missing: Sequence[int], keep: CachedSequence | None, now_s: float
    ) -> Iterator[_Eviction]:
        """Yield evictions in the order of the module's list, given the pages that each layer group is `missing`."""
        sequences = [sequence for sequence in self._accounting.sequences.values() if sequence is not keep]
        idle = eviction_order((sequence for sequence in sequences if not sequence.in_use), now_s, self._reload_cost)

        for sequence in idle:
            if not sequence.checkpoints.pending:
                yield _EvictSequence(sequence, EvictionReason.CAPACITY)

        short_groups = [group_id for group_id in self._accounting.window_group_ids if missing[group_id] > 0]
        for sequence in sequences:
            if sequence.checkpoints.pending and sequence.reservation is None:
                for group_id in short_groups:
                    yield _TrimWindow(sequence, group_id)

        for sequence in idle:
            if sequence.checkpoints.pending:
                yield _EvictSequence(sequence, EvictionReason.PRESSURE)

    def _simulate(
        self, eviction: _Eviction, trimmed_to: dict[tuple[CachedSequence, int], int]
    ) -> Iterator[tuple[int, list[int]]]:
        """Yield each affected group id, with the page table entries that an eviction would unmap there.

        Args:
            eviction: The next eviction of the plan.
            trimmed_to: The table index up to which the plan has trimmed each (sequence, group id). This method updates
                it, so that a later eviction of the whole sequence does not count those entries again.
        """
        sequence = eviction.sequence
        for group_id, table in enumerate(sequence.tables):
            start = max(sequence.first_mapped[group_id], trimmed_to.get((sequence, group_id), 0))
            if isinstance(eviction, _EvictSequence):
                yield group_id, table[start:]
            elif eviction.group_id == group_id:
                end = self._accounting.first_window_page(sequence, group_id)
                trimmed_to[sequence, group_id] = end
                yield group_id, table[start:end]
