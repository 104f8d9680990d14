"""Remembers the recently used chunks of a worker that uploads only during a drain. This module does no I/O."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import replace

from segue_worker.engines.base import CheckpointRange

_STATES_PER_PREFIX = 2  # The next turn continues from the end of the last answer, or of the last prompt.


class RecentChunks(OrderedDict[str, CheckpointRange]):
    """Ranges by chunk hash, from the least to the most recently used."""

    def add(self, token_range: CheckpointRange, max_chunks: int) -> None:
        known = self.pop(token_range.hash, token_range)
        self[token_range.hash] = known if known.with_state else token_range
        if len(self) > max_chunks:
            self.popitem(last=False)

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
            for chunk in [chunk for chunk in prefix if chunk.with_state][_STATES_PER_PREFIX:]:
                taken[chunk.hash] = replace(chunk, with_state=False)
        return list(taken.values())
