"""Which sliding windows and recurrent states stay in vLLM's prefix cache. This module does no I/O.

A window serves only a request that continues at its end, and is many times as large as the full attention of the same
tokens. Recurrent state is a window of one page. A job therefore leaves windows only at these *boundaries*:

- where it started, and at the end of the prefix that it shares with earlier requests;
- at the end of its input, for a resumed stream, or a next turn that rewrites the answer;
- at the end of its turn;
- every `answer_interval` tokens of its answer, for a stream that is paused or loses its worker.

Windows are stored at the ends of chunks, so each boundary also keeps the window of the last chunk before it.

vLLM's own sparse retention keeps no window in an answer. So vLLM caches every block, and the host discards the others
after each step. That is before vLLM frees them, so it reuses them first, and they displace nothing from the cache.

A turn can end long after its last chunk, whose window vLLM has freed by then. That window is therefore *spared*: it is
evicted only if no other block is free, and the worker stores it early if few are. Reserving it would cost lanes.
"""

from __future__ import annotations

from collections.abc import Iterable

from segue.continuation.layout import Layout, OpaqueGroup

_MIN_INTERVAL_TOKENS = 1_024
_WINDOWS_PER_INTERVAL = 4

Pages = dict[str, set[int]]
"""Page indices, by layer group name."""


def answer_interval(layout: Layout) -> int:
    """Return the tokens between the boundaries in an answer, in whole chunks, or 0 for a model that has none."""
    windows = [_WINDOWS_PER_INTERVAL * (layout.group(name).window or 0) for name in layout.sparse_groups]
    size = layout.chunking.chunk_tokens
    return -(-max(_MIN_INTERVAL_TOKENS, *windows) // size) * size if windows else 0


class WindowRetention:
    """Sorts the window pages that one job computes into those to keep and those to discard.

    Args:
        layout: The model's layer groups. If none is sparse, there is nothing to sort.
        start: The token position from which the job computes.
        shared_tokens: The length of the prefix that it shares with earlier requests.
        input_tokens: The length of its input.
    """

    def __init__(self, layout: Layout[OpaqueGroup], start: int, shared_tokens: int, input_tokens: int) -> None:
        self._groups = [layout.group(name) for name in layout.sparse_groups]
        self._page = layout.groups[0].page_tokens
        self._chunk = layout.chunking.chunk_tokens
        self._interval = answer_interval(layout)
        self._answer_start = (input_tokens - 1) // self._chunk * self._chunk
        self._boundaries = (start, min(shared_tokens, input_tokens - 1), input_tokens - 1)
        self._computed = start
        self._undecided: Pages = {group.name: set() for group in self._groups}

    def first_pages(self) -> Pages:
        """Return the pages to keep when the job starts. Another running job may have computed them."""
        return {group.name: self._pages_for(group, [self._computed]) for group in self._groups}

    def advance(self, computed: int) -> tuple[Pages, Pages, Pages] | None:
        """Record that `computed` tokens are written, and return the pages to keep, to discard and to spare, if any."""
        new = range(self._computed // self._page, computed // self._page)
        if not new or not self._groups:
            return None
        ends_chunk = self._computed // self._chunk < computed // self._chunk
        spare = {group.name: self._pages_for(group, [computed]) for group in self._groups if ends_chunk}
        self._computed = computed
        keep: Pages = {}
        discard: Pages = {}
        # The previous interval's checkpoint has had time to copy its window.
        latest = (computed, computed - max(0, computed - self._answer_start) % self._interval)
        for group in self._groups:
            pages = self._undecided[group.name].union(new)
            keep[group.name] = pages & self._pages_for(group, self._boundaries)
            self._undecided[group.name] = (pages - keep[group.name]) & self._pages_for(group, latest)
            discard[group.name] = pages - keep[group.name] - self._undecided[group.name]
        return keep, discard, spare

    def last_pages(self) -> Pages:
        """Return the pages to keep when the job ends."""
        return self._undecided

    def _pages_for(self, group: OpaqueGroup, boundaries: Iterable[int]) -> set[int]:
        pages: set[int] = set()
        for end in boundaries:
            chunk_end = end // self._chunk * self._chunk
            first = group.first_needed(chunk_end)
            if chunk_end - first > self._chunk:  # The objects of a longer window hold whole chunks.
                first -= first % self._chunk
            pages.update(range(first // self._page, chunk_end // self._page))
            pages.update(range(group.first_needed(end // self._page * self._page) // self._page, end // self._page))
        return pages
