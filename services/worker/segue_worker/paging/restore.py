"""Track the KV cache pages that a restore fills from storage.

A restore makes three calls, which change the state of its pages:

    call          change of state                 meaning
    plan          RESERVED -> LOADING             The empty pages are chosen as destinations.
    mark_loaded   LOADING -> RESIDENT             One chunk has arrived, so its pages hold valid KV cache.
    finish        LOADING, RESIDENT -> RESERVED   Pages beyond the final `end` count as empty, and prefill fills them.

A full-attention layer group (`window` is 0) loads every missing position, into pages that are already in its table. A
sliding-window group loads only the last window, which can leave a gap of `UNMAPPED` entries. It takes its pages from
`reservation.spare`. With 256 tokens on the device, a restore up to 1,280, and a window of 512:

    tokens           0        256      512      768      1024     1280
    full attention   | cached |  load  |  load  |  load  |  load  |
    sliding window   | cached |       gap       |  load  |  load  |

The sequence's end moves only once every group is complete, so prefill can fall back to the original prefix if the
restore fails. The window's pages before the gap are given up only after the restore has succeeded.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from segue.protocol.catalog_facts import Chunk, ChunkEntry
from segue.token_ids import TokenIds
from segue_worker.paging.accounting import PageAccounting
from segue_worker.paging.allocator import PageState, pop_lowest
from segue_worker.paging.errors import PageStateError
from segue_worker.paging.sequence import UNMAPPED, CachedSequence, Reservation
from segue_worker.paging.sizing import window_start
from segue_worker.paging.tables import ChunkPages, GroupPages


class RestoreTracker:
    """Moves pages through the LOADING state. The caller holds the page pool's lock."""

    def __init__(self, accounting: PageAccounting) -> None:
        self._accounting = accounting
        self._sizes = accounting.sizes

    def plan(self, reservation: Reservation, chunks: Sequence[ChunkEntry]) -> tuple[ChunkPages, ...]:
        """Choose the destination pages of each chunk and mark them as loading.

        If a chunk turns out to be unavailable, the restore plans again with fewer chunks. The new plan replaces the
        earlier one, and omits the pages that have been loaded.
        """
        sequence = reservation.sequence
        sizes = self._sizes
        end = chunks[-1].chunk.end
        if sequence.end % sizes.page:
            raise PageStateError(f"{reservation.assignment} cannot restore from position {sequence.end}, inside a page")

        reservation.restoring = True
        self._abandon_loads(reservation)
        targets: list[list[GroupPages]] = [[] for _ in chunks]  # For each chunk, its pages in every layer group.
        for group_id, group in enumerate(self._accounting.groups):
            # Whole chunks are fetched anyway, so the window is extended to a chunk boundary.
            window_chunk_start = sizes.chunk_start(window_start(group.window, end))
            first_page = max(window_chunk_start, sequence.end) // sizes.page
            if group.window:
                self._map_window(reservation, group_id, range(first_page, sizes.num_pages(end)))
            for entry, groups in zip(chunks, targets, strict=True):
                groups.extend(self._start_loads(reservation, group_id, first_page, entry.chunk))

        return tuple(
            ChunkPages(entry, TokenIds(sequence.tokens[entry.chunk.start : entry.chunk.end]), tuple(groups))
            for entry, groups in zip(chunks, targets, strict=True)
        )

    def mark_loaded(self, reservation: Reservation | None, chunk: ChunkPages) -> bool:
        """Mark a chunk's pages as resident. Return False if any were skipped because their load had been abandoned.

        `reservation` is None if the request has released it since the plan. All pages are skipped in that case.
        """
        loading = reservation.loading if reservation else {}
        all_marked = True
        for target in chunk.groups:
            group_id = self._accounting.group_ids[target.group]
            allocator = self._accounting.allocators[group_id]
            for page in target.pages:
                # The allocator counts how often each page has lost its contents. A load is valid only if the current
                # plan includes the page, and the count has not changed since that plan.
                invalidations_at_plan = loading.pop((group_id, page), None)
                if invalidations_at_plan == allocator.invalidations[page]:
                    allocator.set_state(page, PageState.RESIDENT)
                else:
                    all_marked = False
        return all_marked

    def finish(self, reservation: Reservation, end: int) -> None:
        """Advance the sequence to `end` if every layer group is complete there, and discard all other loads."""
        sequence = reservation.sequence
        group_ids = range(len(self._accounting.groups))
        self._abandon_loads(reservation)

        if end > sequence.end and all(self._is_complete(sequence, group_id, end) for group_id in group_ids):
            sequence.end = end
            reservation.restored_end = end
            self._mark_as_stored(sequence, end)
            for group_id in self._accounting.window_group_ids:
                self._trim_before_gap(reservation, group_id)

        for group_id in group_ids:
            self._discard_past_end(reservation, group_id)
        reservation.restoring = False
        self._accounting.update_index_and_protection(sequence)

    def _mark_as_stored(self, sequence: CachedSequence, end: int) -> None:
        """Record that the first `end` tokens are in storage already, so that they are not checkpointed again."""
        progress = sequence.checkpoints
        progress.durable_end = max(progress.durable_end, end)
        progress.announced_end = max(progress.announced_end, self._sizes.chunk_start(end))
        if end % self._sizes.chunk:
            progress.announced_tail_end = max(progress.announced_tail_end, end)

    def _map_window(self, reservation: Reservation, group_id: int, indices: range) -> None:
        """Make `indices` the only mapped table entries past the sequence's end, keeping pages that are loaded."""
        sequence = reservation.sequence
        table = sequence.tables[group_id]
        self._accounting.truncate(sequence, group_id, indices.stop, recycle_to=reservation)
        table.extend([UNMAPPED] * (indices.stop - len(table)))
        for index in range(self._sizes.num_pages(sequence.end), indices.start):
            self._accounting.unmap(sequence, group_id, index, recycle_to=reservation)
        for index in indices:
            if table[index] == UNMAPPED:
                table[index] = pop_lowest(reservation.spare[group_id])
                self._accounting.add_ref(sequence, group_id, table[index])

    def _start_loads(
        self, reservation: Reservation, group_id: int, first_page: int, chunk: Chunk
    ) -> Iterator[GroupPages]:
        """Mark a chunk's empty pages from table index `first_page` on as loading, and yield them.

        Each `GroupPages` covers consecutive positions. If an earlier plan has loaded the pages of positions 32-63 of
        a chunk that covers 0-255, the results cover 0-31 and 64-255.
        """
        allocator = self._accounting.allocators[group_id]
        table = reservation.sequence.tables[group_id]
        page_size = self._sizes.page
        first = max(first_page, chunk.start // page_size)
        start = first * page_size
        chunk_pages = table[first : self._sizes.num_pages(chunk.end)]
        for state, consecutive in groupby(chunk_pages, lambda page: allocator.states[page]):
            pages = tuple(consecutive)
            end = min(start + len(pages) * page_size, chunk.end)
            if state is PageState.RESERVED:
                for page in pages:
                    allocator.set_state(page, PageState.LOADING)
                    reservation.loading[group_id, page] = allocator.invalidations[page]
                yield GroupPages(allocator.group, start, end, pages)
            start = end

    def _abandon_loads(self, reservation: Reservation) -> None:
        """Make the pages that are still loading empty again. A load that arrives for them later is ignored."""
        for group_id, page in reservation.loading:
            self._accounting.allocators[group_id].set_state(page, PageState.RESERVED)
        reservation.loading.clear()

    def _is_complete(self, sequence: CachedSequence, group_id: int, end: int) -> bool:
        """Return whether a layer group holds everything that prefill needs in order to start at `end`."""
        states = self._accounting.allocators[group_id].states
        table = sequence.tables[group_id]
        first = window_start(self._accounting.groups[group_id].window, end) // self._sizes.page
        stop = self._sizes.num_pages(end)
        return len(table) >= stop and all(
            page != UNMAPPED and states[page] is PageState.RESIDENT for page in table[first:stop]
        )

    def _trim_before_gap(self, reservation: Reservation, group_id: int) -> None:
        """Unmap the old prefix of a sliding-window group if it does not touch the restored window."""
        table = reservation.sequence.tables[group_id]
        # Walk back from the table's end to the gap, or to index 0 if there is no gap.
        first_kept = len(table)
        while first_kept and table[first_kept - 1] != UNMAPPED:
            first_kept -= 1
        self._accounting.trim_window(reservation.sequence, group_id, first_kept, recycle_to=reservation)

    def _discard_past_end(self, reservation: Reservation, group_id: int) -> None:
        """Make the pages past the sequence's end empty again, so that prefill can write them."""
        sequence = reservation.sequence
        allocator = self._accounting.allocators[group_id]
        length = self._sizes.num_pages(sequence.end)
        if self._accounting.groups[group_id].window:
            self._accounting.truncate(sequence, group_id, length, recycle_to=reservation)
            return
        for page in sequence.tables[group_id][length:]:
            if allocator.states[page] is PageState.RESIDENT:
                # The page stays mapped. The allocator lets a page leave RESIDENT only by way of EVICTING.
                allocator.set_state(page, PageState.EVICTING)
                allocator.set_state(page, PageState.RESERVED)
