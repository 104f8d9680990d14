"""Remembers the recently used chunks of a worker that uploads only during a drain. This module does no I/O."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import replace

from cachetools import LRUCache

from segue_worker.engines.base import CheckpointRange


class RecentChunks(OrderedDict[str, CheckpointRange]):
    """Up to `max_chunks` ranges by chunk hash, from the least to the most recently used."""

    def __init__(self, max_chunks: int) -> None:
        super().__init__()
        self._max_chunks = max_chunks
        self._prompt_ends: LRUCache[str, None] = LRUCache(max(1, max_chunks))

    def add(self, token_range: CheckpointRange) -> None:
        known = self.pop(token_range.hash, token_range)
        self[token_range.hash] = known if known.with_state else token_range
        if len(self) > self._max_chunks:
            self.popitem(last=False)

    def mark_prompt_end(self, chunk_hash: str) -> None:
        """Note the chunk at which a prompt leaves its recurrent state. The chunk may be added later."""
        self._prompt_ends[chunk_hash] = None

    def take_prefixes(self) -> list[CheckpointRange]:
        """Remove and return whole prefixes, the most recent first, without superseded tails and states."""
        taken: dict[str, CheckpointRange] = {}
        while self:
            prefix = [self.popitem()[1]]
            if prefix[0].tail and prefix[0].parent in taken:
                continue
            while parent := self.pop(prefix[-1].parent, None):
                prefix.append(parent)
            taken |= {chunk.hash: chunk for chunk in reversed(prefix)}
            # The next turn continues from the last state, or from the prompt's if the answer comes back rewritten.
            # Each slice of the answer has left a state between these two.
            earlier = [chunk for chunk in prefix if chunk.with_state][1:]
            for chunk in sorted(earlier, key=lambda chunk: chunk.hash not in self._prompt_ends)[1:]:
                taken[chunk.hash] = replace(chunk, with_state=False)
        return list(taken.values())
