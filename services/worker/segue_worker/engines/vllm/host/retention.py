"""Decide which sliding windows and recurrent states stay in vLLM's prefix cache. This module does no I/O.

The host has a `WindowRetention` for each running job, and applies its decisions after every step. The worker uses
`answer_interval` to store windows at the same positions.

A window is the pages that a sparse layer group needs to continue from one position. Recurrent state takes one page.

Keeping every window would fill the cache, because these models have several sparse layers for each full-attention one.
And a window helps only a request that continues exactly at its end. So a job keeps windows only at these boundaries:

    boundary                                            serves                                        stays cached
    where the job started                               requests with the same cache hit              until evicted
    the end of the prefix that earlier requests share   requests with the same system prompt          until evicted
    the end of the input                                a resume, or a turn that rewrites the answer  until evicted
    every `answer_interval` tokens of the answer        a resume after a preemption or a lost worker  until the next
    the end of the answer                               the next turn                                 until evicted

Each boundary keeps two windows, which may overlap. One ends with the last full page before the boundary, and gives the
longest cache hit. The other ends with the last full chunk, because the worker can store a window only there.

vLLM can thin out windows itself, but would then keep none inside an answer. So vLLM caches every block, and the host
discards the unwanted ones after each step. vLLM reuses discarded blocks first, so they displace nothing from the cache.

When a job ends, the worker stores the window at the job's last full chunk. vLLM may have freed that window many tokens
earlier, and reserving blocks for it would let fewer jobs fit. So the window is only marked to be evicted last
(`Decision.evict_last`). If free blocks become scarce, the worker stores it without waiting for the job's end.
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
        evict_last: The two windows at the job's position if the step has completed a chunk, and otherwise empty.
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

    Take pages of 128 tokens, chunks of 256, a window of one page, and an input of 700 tokens:

        tokens   0       256     512     768     1024
        pages    | 0 | 1 | 2 | 3 | 4 | 5 | 6 | 7 |

    >>> full = OpaqueGroup(window=None, page_tokens=128, page_bytes=1)
    >>> sliding = OpaqueGroup(window=128, page_tokens=128, page_bytes=1)
    >>> retention = WindowRetention(Layout((full, sliding)), start=0, shared_tokens=0, input_tokens=700)

    The prefill keeps the windows at the input's last full chunk (512) and its last full page (640):

    >>> decision = retention.advance(700)
    >>> decision.keep[sliding.name], decision.discard[sliding.name]
    ({3, 4}, {0, 1, 2})

    The answer could end at any time, so its latest windows are discarded only when it has moved on:

    >>> retention.advance(896).discard[sliding.name]
    set()
    >>> retention.advance(1024).discard[sliding.name]
    {5, 6}
    >>> retention.last_pages()[sliding.name]
    {7}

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
        # Intervals are counted from the end of the input's last full chunk.
        self._first_interval_start = input_end // self._chunk_size * self._chunk_size
        self._computed = start
        # Pages that are kept if the job ends now, and discarded once it has moved on.
        self._undecided: Pages = {group.name: set() for group in self._groups}

    def first_pages(self) -> Pages:
        """Return the pages to keep when the job starts. Another running job may have computed them."""
        return {group.name: self._window_pages(group, [self._computed]) for group in self._groups}

    def advance(self, computed: int) -> Decision | None:
        """Record that the job has computed this many tokens in all.

        Returns:
            The decision, or None if no page was completed or the model has no sparse layer group.
        """
        if computed // self._page_size <= self._computed // self._page_size or not self._groups:
            return None
        new_pages = range(self._computed // self._page_size, computed // self._page_size)
        completes_chunk = self._computed // self._chunk_size < computed // self._chunk_size
        self._computed = computed

        # Two boundaries move with the job: its position, and the start of its current interval. The previous interval's
        # window can go, because the worker has had a whole interval to store it.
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
            first = group.first_needed(chunk_end)  # The position at which the window's first page begins.
            if chunk_end - first > self._chunk_size:  # A window that spans several chunks is stored as whole chunks.
                first -= first % self._chunk_size
            pages.update(range(first // size, chunk_end // size))

            page_end = boundary // size * size
            pages.update(range(group.first_needed(page_end) // size, page_end // size))
        return pages
