"""Decides which sequences are too short to store, because computing them again costs less than storing them.

The rule judges a whole sequence, since a GPU computes any single chunk quickly. Suppose that the engine prefills
1,250 tokens in `min_tail_prefill_ms`, and that a chunk has 256:

    turn   tokens   the engine announces   the checkpointer stores
    1      600      chunks 0 and 1         nothing
    2      1,100    chunks 2 and 3         nothing
    3      1,600    chunks 4 and 5         chunks 0 to 3, which are still on the device, and then chunks 4 and 5
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from cachetools import LRUCache

from segue.continuation.layout import Layout
from segue.protocol.worker_messages import PrefillCost
from segue_worker.engines.base import CheckpointRange

_MAX_REMEMBERED_HASHES = 32_768
_MAX_TOKENS = 2**32 - 1  # The most that a heartbeat can report.


def min_stored_tokens(costs: Sequence[PrefillCost], min_prefill_ms: float) -> int:
    """Return the length from which every sequence takes at least `min_prefill_ms` to prefill, or 0 without costs.

    The search begins at the table's longest lengths, because a step's fixed overhead inflates the rates of short ones.
    """
    if not min_prefill_ms:
        return 0
    longest = _MAX_TOKENS - 1  # The last rate also applies beyond the table.
    for index in reversed(range(len(costs))):
        shortest = costs[index - 1].up_to_tokens + 1 if index else 1
        ms_per_token = costs[index].ms_per_token
        if longest * ms_per_token < min_prefill_ms:
            return longest + 1
        if shortest * ms_per_token < min_prefill_ms:
            return math.ceil(min_prefill_ms / ms_per_token)
        longest = shortest - 1
    return 0


class ShortSequenceFilter:
    """Skips the chunks of short sequences, and remembers them in case a sequence grows.

    Args:
        layout: The model's layer groups.
        prefill: Returns the engine's current prefill costs.
        min_prefill_ms: A sequence is short if its whole prefill takes less than this.
    """

    def __init__(self, layout: Layout, prefill: Callable[[], Sequence[PrefillCost]], min_prefill_ms: float) -> None:
        # Without full attention, the first chunks leave the device as a sequence grows, and cannot be stored later.
        has_full_attention = any(not group.window for group in layout.groups)
        self._min_prefill_ms = min_prefill_ms if has_full_attention else 0.0
        self._prefill = prefill
        # If a hash is forgotten, the catalog later reports the missing parent, which also causes a backfill.
        self._skipped: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)

    @property
    def min_stored_tokens(self) -> int:
        """The length below which a sequence is short."""
        return min_stored_tokens(self._prefill(), self._min_prefill_ms)

    def skip_if_short(self, token_range: CheckpointRange) -> bool:
        """Return whether a newly computed range belongs to a short sequence, and if so remember it as skipped."""
        is_short = token_range.sequence_tokens < self.min_stored_tokens
        if is_short and not token_range.tail:  # A tail is never a parent.
            self._skipped[token_range.hash] = None
        return is_short

    def was_skipped(self, chunk_hash: str) -> bool:
        return chunk_hash in self._skipped

    def note_enqueued(self, chunk_hash: str) -> None:
        """Stop counting a chunk as skipped."""
        self._skipped.pop(chunk_hash, None)
