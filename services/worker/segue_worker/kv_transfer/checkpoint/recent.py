"""Remembers the recently used chunks of a worker that uploads only during a drain. This module does no I/O."""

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
        known = self.pop(token_range.hash, token_range)
        self[token_range.hash] = known if known.with_window else token_range
        if len(self) > self._max_chunks:
            self.popitem(last=False)

    def take_prefixes(self, prompt_ends: Container[str] = ()) -> list[CheckpointRange]:
        """Remove and return whole prefixes, the most recent first, without superseded tails and windows.

        `prompt_ends` has the hashes of the chunks at which prompts have left their windows.
        """
        taken: dict[str, CheckpointRange] = {}
        needed: set[str] = set()
        while self:
            prefix = [self.popitem()[1]]
            if prefix[0].tail and prefix[0].parent in taken:
                continue
            while parent := self.pop(prefix[-1].parent, None):
                prefix.append(parent)
            taken |= {chunk.hash: chunk for chunk in reversed(prefix)}
            # The next turn continues from the last window, or from the prompt's if the answer comes back rewritten.
            # A long answer has left more windows between these two.
            windows = [chunk.hash for chunk in prefix if chunk.with_window]
            span = self._window_chunks
            prompt_end = next((at for at, digest in enumerate(windows) if at and digest in prompt_ends), span)
            parts = windows[:1] + windows[prompt_end : prompt_end + 1]
            for _ in range(span):  # A window may reach back into a prefix that was taken earlier.
                needed.update(parts)
                parts = [taken[digest].parent for digest in parts if digest in taken]
        return [chunk if chunk.hash in needed else replace(chunk, with_window=False) for chunk in taken.values()]
