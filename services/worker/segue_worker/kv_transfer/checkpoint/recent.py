"""Remembers the recently used chunks of a worker that uploads only during a drain. This module does no I/O."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import replace

from cachetools import LRUCache

from segue_worker.engines.base import CheckpointRange


class RecentChunks(OrderedDict[str, CheckpointRange]):
    """Up to `max_chunks` ranges by chunk hash, from the least to the most recently used.

    `window_chunks` is the number of chunks that the longest window of a sparse layer group spans.
    """

    def __init__(self, max_chunks: int, window_chunks: int = 1) -> None:
        super().__init__()
        self._max_chunks = max_chunks
        self._window_chunks = window_chunks
        self._prompt_ends: LRUCache[str, None] = LRUCache(max(1, max_chunks))

    def add(self, token_range: CheckpointRange) -> None:
        known = self.pop(token_range.hash, token_range)
        self[token_range.hash] = known if known.with_window else token_range
        if len(self) > self._max_chunks:
            self.popitem(last=False)

    def mark_prompt_end(self, chunk_hash: str) -> None:
        """Note the chunk at which a prompt leaves its window. The chunk may be added later."""
        self._prompt_ends[chunk_hash] = None

    def take_prefixes(self) -> list[CheckpointRange]:
        """Remove and return whole prefixes, the most recent first, without superseded tails and windows."""
        taken: dict[str, CheckpointRange] = {}
        while self:
            prefix = [self.popitem()[1]]
            if prefix[0].tail and prefix[0].parent in taken:
                continue
            while parent := self.pop(prefix[-1].parent, None):
                prefix.append(parent)
            taken |= {chunk.hash: chunk for chunk in reversed(prefix)}
            # The next turn continues from the last window, or from the prompt's if the answer comes back rewritten.
            # A long answer has left more windows between these two.
            windows, span = [chunk for chunk in prefix if chunk.with_window], self._window_chunks
            prompt_end = next((at for at, chunk in enumerate(windows) if at and chunk.hash in self._prompt_ends), span)
            for chunk in windows[span:prompt_end] + windows[prompt_end + span :]:
                taken[chunk.hash] = replace(chunk, with_window=False)
        return list(taken.values())
