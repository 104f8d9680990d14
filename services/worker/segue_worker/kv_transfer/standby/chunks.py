"""The objects that a standby copy consists of. This module does no I/O.

A copy has the full-attention objects of every full chunk, but sliding windows and recurrent state only at the
boundaries from which a request will probably continue. With a window of two chunks, and boundaries after 3 and 6:

    chunk            0   1   2   3   4   5
    full attention   ■   ■   ■   ■   ■   ■
    window               ■   ■       ■   ■
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence

from segue.continuation.layout import Layout, restorable_chunks
from segue_worker.kv_transfer.tiers.local.cache import ObjectId

IsPresent = Callable[[ObjectId], bool]
"""Tells whether an object is present."""


class Chunks:
    """The full chunks of one conversation. A boundary is a number of leading chunks.

    Attributes:
        hashes: The hash of each chunk, in order.
    """

    def __init__(self, layout: Layout, fingerprint: str, owner: str, hashes: Sequence[str]) -> None:
        self.hashes = hashes
        self._fingerprint = fingerprint
        self._owner = owner
        # A model without full attention stores its windows in every chunk, and a copy has them all.
        full_attention = [group for group in layout.groups if not group.window]
        self._groups_of_every_chunk = [group.name for group in full_attention or layout.groups]
        chunk_tokens = layout.chunking.chunk_tokens
        self._window_spans = {
            group.name: math.ceil(group.window / chunk_tokens)
            for group in layout.groups
            if group.window and full_attention
        }

    def objects(self, count: int, window_boundaries: Iterable[int]) -> dict[ObjectId, int]:
        """Return the objects of the first `count` chunks and then those of the windows, each with its chunk's index."""
        objects = {self._id(index, group): index for index in range(count) for group in self._groups_of_every_chunk}
        for boundary in window_boundaries:
            for group, span in self._window_spans.items():
                objects.update((self._id(index, group), index) for index in range(max(0, boundary - span), boundary))
        return objects

    def is_present(self, index: int, has: IsPresent) -> bool:
        """Return whether a chunk is present, apart from its windows."""
        return all(has(self._id(index, group)) for group in self._groups_of_every_chunk)

    def last_window_boundary(self, limit: int, has: IsPresent) -> int:
        """Return the last boundary up to `limit` whose windows are present. Without windows, that is `limit`."""
        return restorable_chunks(self._window_spans, limit, lambda index, group: has(self._id(index, group)))

    def restorable(self, has: IsPresent) -> int:
        """Return the last boundary that the present objects can restore."""
        missing = (index for index in range(len(self.hashes)) if not self.is_present(index, has))
        return self.last_window_boundary(next(missing, len(self.hashes)), has)

    def _id(self, index: int, group: str) -> ObjectId:
        return self._fingerprint, self._owner, self.hashes[index], group
