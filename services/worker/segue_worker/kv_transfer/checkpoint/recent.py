"""Remembers the recently used chunks of a worker that uploads only during a drain. This module does no I/O.

With the setting `upload=drain`, computed chunks stay in RAM and on the SSD. Their ranges are collected here. When the
drain begins, `take_prefixes` chooses what to upload.

With sparse layer groups, a long conversation has many windows, but its next turn can use only two: the last one, or
else the one at the end of the last prompt, if the client sends the answer back rewritten. The other windows are not
uploaded:

    chunk       1    2    3    4    5    6
    content     |-- prompt --|--- answer --|
    window      yes       yes  yes       yes
    uploaded              yes            yes     (The chunks' other layer groups are all uploaded.)
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container
from dataclasses import replace

from segue_worker.engines.base import CheckpointRange


class RecentChunks(OrderedDict[str, CheckpointRange]):
    """Up to `max_chunks` ranges by chunk hash, from the least to the most recently used.

    `window_chunks` is the number of chunks that the longest window of a sparse layer group spans.
    """

    def __init__(self, max_chunks: int, window_chunks: int = 1) -> None:
        super().__init__()
        self._max_chunks = max_chunks
        self._window_chunks = window_chunks

    def add(self, token_range: CheckpointRange) -> None:
        """Make a chunk the most recently used one. The new range replaces a known range, unless that has a window."""
        known = self.pop(token_range.hash, token_range)
        self[token_range.hash] = known if known.with_window else token_range
        if len(self) > self._max_chunks:
            self.popitem(last=False)

    def take_prefixes(self, prompt_ends: Container[str] = ()) -> list[CheckpointRange]:
        """Remove all ranges, and return those that are worth uploading.

        Args:
            prompt_ends: The hash of the last full chunk of each recent prompt.

        Returns:
            Whole prefixes with parents first, beginning with the most recently used prefix. `with_window` is cleared
            where the window is not needed.
        """
        taken: dict[str, CheckpointRange] = {}
        needed_windows: set[str] = set()
        while self:
            _, newest = self.popitem()
            if newest.tail and newest.parent in taken:
                continue  # A later turn has continued from the same parent, and so has superseded this tail.

            last_to_first = self._pop_ancestors(newest)
            taken |= {chunk.hash: chunk for chunk in reversed(last_to_first)}

            # A window consists of the chunk at its end and the chunks before it, `window_chunks` in all. Those may
            # belong to a prefix that was taken earlier, so the parents are looked up in `taken`.
            hashes = self._useful_window_ends(last_to_first, prompt_ends)
            for _ in range(self._window_chunks):
                needed_windows.update(hashes)
                hashes = [taken[chunk_hash].parent for chunk_hash in hashes if chunk_hash in taken]

        return [
            chunk if chunk.hash in needed_windows else replace(chunk, with_window=False) for chunk in taken.values()
        ]

    def _pop_ancestors(self, last: CheckpointRange) -> list[CheckpointRange]:
        """Remove the ancestors of a chunk, and return the chunk followed by its parent, its grandparent and so on."""
        last_to_first = [last]
        while parent := self.pop(last_to_first[-1].parent, None):
            last_to_first.append(parent)
        return last_to_first

    def _useful_window_ends(self, last_to_first: list[CheckpointRange], prompt_ends: Container[str]) -> list[str]:
        """Return the hashes of the chunks that end a prefix's last window and the window of its last prompt."""
        hashes = [chunk.hash for chunk in last_to_first if chunk.with_window]
        last_window = hashes[:1]
        for chunk_hash in hashes[1:]:
            if chunk_hash in prompt_ends:
                return [*last_window, chunk_hash]

        # No prompt is known to end here, so take the window before the last one, if there is any. With windows of two
        # chunks and the `hashes` of chunks [6, 5, 3, 2], the last window is chunks 6 and 5, and the previous ends at 3.
        previous_window = hashes[self._window_chunks : self._window_chunks + 1]
        return last_window + previous_window
