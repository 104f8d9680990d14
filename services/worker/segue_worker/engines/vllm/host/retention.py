"""Decide which sliding windows and recurrent states stay in vLLM's prefix cache. This module does no I/O.

The host, the process that runs vLLM's scheduler, has a `WindowRetention` for each running job (request), and applies
its decisions after every step. The worker uses `answer_interval` to store windows at the same positions.

A window serves only a request that continues exactly at its end, and is many times as large as the full attention of
the same tokens. Recurrent state is a window of one page. So a job keeps only the windows that end at these boundaries:

    |------------------------ input ------------------------|------------- answer -------------|
           ^                  ^                             ^            ^            ^        ^
           where the          the end of the prefix that    the end      every                 the end of
           job started        earlier requests share        of input     `answer_interval`     the answer

The end of the input serves a resumed stream, and a next turn that rewrites the answer. The boundaries inside the answer
serve a stream that is preempted or loses its worker. The worker stores these, so only the latest need stay cached.
Windows are stored at the ends of chunks, so each boundary also keeps the window of the last chunk before it.

vLLM's own sparse retention keeps no window in an answer. So vLLM caches every block, and the host discards the unwanted
ones after each step. vLLM then reuses their blocks first, and they displace nothing from the cache.

An answer can end long after its last chunk, and vLLM has freed that chunk's window by then. Reserving that window would
cost lanes. Instead vLLM evicts it only if no other block is free, and the worker stores it early if few are.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

from segue.continuation.layout import Layout, OpaqueGroup

_MIN_INTERVAL_TOKENS = 1_024
_WINDOWS_PER_INTERVAL = 4

Pages = dict[str, set[int]]
"""Page indices, by layer group name."""


class Decision(NamedTuple):
    """What to do with a job's pages of sliding windows and recurrent state after a step.

    Attributes:
        keep: Pages at a boundary, which no job may discard.
        discard: Pages that no later request is likely to use.
        evict_last: The window at the end of the job's last chunk, if the step has completed a chunk.
    """

    keep: Pages
    discard: Pages
    evict_last: Pages


def answer_interval(layout: Layout) -> int:
    """Return the tokens between the boundaries in an answer, in whole chunks, or 0 without sparse layer groups."""
    windows = [layout.group(name).window or 0 for name in layout.sparse_groups]
    if not windows:
        return 0
    tokens = max(_MIN_INTERVAL_TOKENS, _WINDOWS_PER_INTERVAL * max(windows))
    chunk_size = layout.chunking.chunk_tokens
    return math.ceil(tokens / chunk_size) * chunk_size


class WindowRetention:
    """Sorts the window pages that one job computes into pages to keep and pages to discard.

    Args:
        layout: The model's layer groups. If none is sparse, there is nothing to sort.
        start: The token position from which the job computes.
        shared_tokens: The length of the prefix that it shares with earlier requests.
        input_tokens: The length of its input.
    """

    def __init__(self, layout: Layout[OpaqueGroup], start: int, shared_tokens: int, input_tokens: int) -> None:
        self._groups = [layout.group(name) for name in layout.sparse_groups]
        self._page_size = layout.groups[0].page_tokens
        self._chunk_size = layout.chunking.chunk_tokens
        self._interval = answer_interval(layout)

        input_end = input_tokens - 1  # A cache hit never includes the last token.
        self._input_boundaries = (start, min(shared_tokens, input_end), input_end)
        self._first_interval_start = input_end // self._chunk_size * self._chunk_size
        self._computed = start
        # Pages that are kept if the job ends now, and discarded once it has moved on.
        self._undecided: Pages = {group.name: set() for group in self._groups}

    def first_pages(self) -> Pages:
        """Return the pages to keep when the job starts. Another running job may have computed them."""
        return {group.name: self._window_pages(group, [self._computed]) for group in self._groups}

    def advance(self, computed: int) -> Decision | None:
        """Record that the job has computed this many tokens in all. Return None if that completes no page."""
        new_pages = range(self._computed // self._page_size, computed // self._page_size)
        if not new_pages or not self._groups:
            return None
        completes_chunk = self._computed // self._chunk_size < computed // self._chunk_size
        self._computed = computed

        # The latest interval's boundary replaces the previous one, whose checkpoint has had time to copy its window.
        tokens_into_interval = max(0, computed - self._first_interval_start) % self._interval
        latest_boundaries = (computed, computed - tokens_into_interval)

        decision = Decision(keep={}, discard={}, evict_last={})
        for group in self._groups:
            pages = self._undecided[group.name].union(new_pages)
            keep = pages & self._window_pages(group, self._input_boundaries)
            undecided = (pages - keep) & self._window_pages(group, latest_boundaries)
            self._undecided[group.name] = undecided
            decision.keep[group.name] = keep
            decision.discard[group.name] = pages - keep - undecided
            if completes_chunk:
                decision.evict_last[group.name] = self._window_pages(group, [computed])
        return decision

    def last_pages(self) -> Pages:
        """Return the pages to keep when the job ends."""
        return self._undecided

    def _window_pages(self, group: OpaqueGroup, boundaries: Iterable[int]) -> set[int]:
        """Return the pages of the two windows for each boundary: at the last chunk before it, and at the last page."""
        size = self._page_size
        pages: set[int] = set()
        for boundary in boundaries:
            chunk_end = boundary // self._chunk_size * self._chunk_size
            first = group.first_needed(chunk_end)
            if chunk_end - first > self._chunk_size:  # The objects of a longer window hold whole chunks.
                first -= first % self._chunk_size
            pages.update(range(first // size, chunk_end // size))

            page_end = boundary // size * size
            pages.update(range(group.first_needed(page_end) // size, page_end // size))
        return pages
