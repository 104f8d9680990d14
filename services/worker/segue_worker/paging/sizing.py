"""Arithmetic for page reservations and sliding windows. A `window` is given in tokens; 0 means full attention."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class GroupSpec:
    """A layer group: its name, its attention window, and the number of KV cache pages that it has on the device."""

    name: str
    window: int
    pages: int


@dataclass(frozen=True, slots=True)
class PageSizes:
    """The units in which the KV cache is allocated, stored and computed.

    Attributes:
        page: Tokens per page.
        chunk: Tokens per stored chunk, a multiple of `page`.
        step: Maximum tokens that one forward pass adds to a sequence.
    """

    page: int = 16
    chunk: int = 256
    step: int = 512

    def __post_init__(self) -> None:
        if self.page < 1 or self.chunk % self.page or self.step < 1:
            raise ValueError(f"{self} is invalid; page and step must be positive, and chunk a multiple of page")

    def num_pages(self, tokens: int) -> int:
        """Return the number of pages that hold `tokens` tokens, counting a partial page."""
        return -(-tokens // self.page)

    def chunk_start(self, position: int) -> int:
        """Round a position down to a chunk boundary."""
        return position // self.chunk * self.chunk

    def first_kept_page(self, window: int, end: int) -> int:
        """Return the first page table index that a sequence of `end` computed tokens keeps mapped.

        The window is measured from the last chunk boundary, so that another request can branch there. It is then
        extended to a whole chunk, because checkpoints copy whole chunks.

        For 1,100 tokens, the last boundary is 1,024. A window of 300 starts at 724, in the chunk that starts at 512:

        >>> PageSizes(page=16, chunk=256).first_kept_page(window=300, end=1100)  # 512 / 16
        32
        """
        return self.chunk_start(window_start(window, self.chunk_start(end))) // self.page

    def pages_to_reserve(self, window: int, existing_pages: int, max_end: int, recyclable: int = 0) -> int:
        """Return the new pages needed to grow a page table from `existing_pages` entries to `max_end` tokens.

        A sliding window recycles the pages that leave it, so it never needs more than its peak size. The `recyclable`
        pages that it has already count towards that.
        """
        new_pages = max(0, self.num_pages(max_end) - existing_pages)
        return min(new_pages, self.peak_window_pages(window) - recyclable) if window else new_pages

    def peak_window_pages(self, window: int) -> int:
        """Return the most pages that a sliding-window group holds for one request.

        A window of 512 keeps up to 767 tokens, and a step adds 512. That makes 80 pages. The result adds one page of
        margin, and the 16 pages of a chunk that a checkpoint is copying:

        >>> PageSizes(page=16, chunk=256, step=512).peak_window_pages(window=512)
        97
        """
        # `first_kept_page` keeps the window in whole chunks, and then the chunk that is being filled.
        window_chunks = -(-window // self.chunk)
        max_kept_tokens = window_chunks * self.chunk + self.chunk - 1
        peak_pages = self.num_pages(max_kept_tokens + self.step) + 1
        pinned_pages = self.chunk // self.page  # A checkpoint may still read one chunk that has left the window.
        return peak_pages + pinned_pages


def window_start(window: int, position: int) -> int:
    """Return the first position that must be cached for prefill to start at `position`."""
    return max(0, position - window) if window else 0
