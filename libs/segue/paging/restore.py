"""Track the KV cache pages that a restore fills from storage.

A restore extends a request's route (its cached token sequence). Full-attention groups load every missing position.
Sliding-window groups load only the last window, which can leave a gap in their page tables. The route's end moves only
once every group is complete, so prefill can fall back to the original prefix if the restore fails.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from segue.controller.catalog_facts import Chunk, ChunkEntry
from segue.paging.accounting import PageAccounting
from segue.paging.allocator import PageState, pop_lowest
from segue.paging.errors import PageStateError
from segue.paging.route import UNMAPPED, Reservation, Route
from segue.paging.sizing import window_start
from segue.paging.tables import ChunkPages, GroupPages


class RestoreTracker:
    """Moves pages through the LOADING state. The caller holds the page pool's lock."""

    def __init__(self, accounting: PageAccounting) -> None:
        self._accounting = accounting
        self._sizes = accounting.sizes

    def plan(self, reservation: Reservation, chunks: Sequence[ChunkEntry]) -> tuple[ChunkPages, ...]:
        """Choose the destination pages of each chunk and mark them as loading. This replaces any earlier plan."""
        route, sizes, end = reservation.route, self._sizes, chunks[-1].chunk.end
        if route.end % sizes.page:
            raise PageStateError(f"{reservation.assignment} cannot restore from position {route.end}, inside a page")
        reservation.restoring = True
        self._abandon_loads(reservation)
        targets: list[list[GroupPages]] = [[] for _ in chunks]
        for group_id, group in enumerate(self._accounting.groups):
            # Whole chunks are fetched anyway, so the window is extended to a chunk boundary.
            first_page = max(sizes.chunk_start(window_start(group.window, end)), route.end) // sizes.page
            if group.window:
                self._map_window(reservation, group_id, range(first_page, sizes.num_pages(end)))
            for node, groups in zip(chunks, targets, strict=True):
                groups.extend(self._start_loads(reservation, group_id, first_page, node.chunk))
        return tuple(
            ChunkPages(node, tuple(route.tokens[node.chunk.start : node.chunk.end]), tuple(groups))
            for node, groups in zip(chunks, targets, strict=True)
        )

    def mark_loaded(self, reservation: Reservation | None, chunk: ChunkPages) -> int:
        """Mark a chunk's pages as resident, and return how many were skipped because their load had been abandoned."""
        loading = reservation.loading if reservation else {}
        skipped = 0
        for target in chunk.groups:
            group_id = self._accounting.group_ids[target.group]
            allocator = self._accounting.allocators[group_id]
            for page in target.pages:
                if loading.pop((group_id, page), None) == allocator.generations[page]:
                    allocator.set_state(page, PageState.RESIDENT)
                else:
                    skipped += 1
        return skipped

    def finish(self, reservation: Reservation, end: int) -> None:
        """Advance the route to position `end` if every layer group is complete there, and discard all other loads."""
        route, group_ids = reservation.route, range(len(self._accounting.groups))
        self._abandon_loads(reservation)
        if end > route.end and all(self._is_complete(route, group_id, end) for group_id in group_ids):
            route.end = reservation.restored_end = end
            # Restored chunks need no checkpoint.
            route.durable_end = max(route.durable_end, end)
            route.announced_end = max(route.announced_end, self._sizes.chunk_start(end))
            if end % self._sizes.chunk:
                route.announced_tail_end = max(route.announced_tail_end, end)
            for group_id in self._accounting.window_group_ids:
                self._trim_before_gap(reservation, group_id)
        for group_id in group_ids:
            self._discard_past_end(reservation, group_id)
        reservation.restoring = False
        self._accounting.sync(route)

    def _map_window(self, reservation: Reservation, group_id: int, indices: range) -> None:
        """Make `indices` the only mapped table entries past the route's end, keeping pages that are already loaded."""
        route, table = reservation.route, reservation.route.tables[group_id]
        self._accounting.truncate(route, group_id, indices.stop, recycle_to=reservation)
        table.extend([UNMAPPED] * (indices.stop - len(table)))
        for index in range(self._sizes.num_pages(route.end), indices.start):
            self._accounting.unmap(route, group_id, index, recycle_to=reservation)
        for index in indices:
            if table[index] == UNMAPPED:
                table[index] = pop_lowest(reservation.spare[group_id])
                self._accounting.add_ref(route, group_id, table[index])

    def _start_loads(
        self, reservation: Reservation, group_id: int, first_page: int, chunk: Chunk
    ) -> Iterator[GroupPages]:
        """Mark a chunk's empty pages as loading, and yield them in runs of consecutive positions."""
        allocator, table = self._accounting.allocators[group_id], reservation.route.tables[group_id]
        page_size = self._sizes.page
        first = max(first_page, chunk.start // page_size)
        start = first * page_size
        for state, run in groupby(table[first : self._sizes.num_pages(chunk.end)], lambda page: allocator.states[page]):
            pages = tuple(run)
            end = min(start + len(pages) * page_size, chunk.end)
            if state is PageState.RESERVED:
                for page in pages:
                    allocator.set_state(page, PageState.LOADING)
                    reservation.loading[group_id, page] = allocator.generations[page]
                yield GroupPages(allocator.group, start, end, pages)
            start = end

    def _abandon_loads(self, reservation: Reservation) -> None:
        for group_id, page in reservation.loading:
            self._accounting.allocators[group_id].set_state(page, PageState.RESERVED)
        reservation.loading.clear()

    def _is_complete(self, route: Route, group_id: int, end: int) -> bool:
        """Return whether a layer group holds everything that prefill needs in order to start at `end`."""
        states, table = self._accounting.allocators[group_id].states, route.tables[group_id]
        first = window_start(self._accounting.groups[group_id].window, end) // self._sizes.page
        stop = self._sizes.num_pages(end)
        return len(table) >= stop and all(
            page != UNMAPPED and states[page] is PageState.RESIDENT for page in table[first:stop]
        )

    def _trim_before_gap(self, reservation: Reservation, group_id: int) -> None:
        """Unmap the old prefix of a sliding-window group if it does not touch the restored window."""
        table = reservation.route.tables[group_id]
        first_kept = len(table)
        while first_kept and table[first_kept - 1] != UNMAPPED:
            first_kept -= 1
        self._accounting.trim_window(reservation.route, group_id, first_kept, recycle_to=reservation)

    def _discard_past_end(self, reservation: Reservation, group_id: int) -> None:
        """Make the pages past the route's end empty again, so that prefill can write them."""
        route, allocator = reservation.route, self._accounting.allocators[group_id]
        length = self._sizes.num_pages(route.end)
        if self._accounting.groups[group_id].window:
            self._accounting.truncate(route, group_id, length, recycle_to=reservation)
            return
        for page in route.tables[group_id][length:]:
            if allocator.states[page] is PageState.RESIDENT:
                allocator.set_state(page, PageState.EVICTING)
                allocator.set_state(page, PageState.RESERVED)
