"""Remember which prefixes a remote server has probably cached, so that a conversation returns to the same rank.

The server reports no evictions, so this module imitates them: for each data-parallel rank, it keeps an LRU list of
chunk hashes that is as large as that rank's cache. The lists are only a hint: the worker accepts requests regardless
of them, and a response's cached tokens come from the server.

Routers get the union of the lists in heartbeats, through `advertised`, which holds at most `MAX_CHUNKS`. If the lists
together could hold three times as many, for example, only the chunks 0, 3, 6 and so on of each sequence are advertised.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Container, Sequence
from itertools import islice, takewhile

from segue.continuation.chain import Node
from segue_worker.paging.advertised import MAX_CHUNKS, AdvertisedPrefixes

DEFAULT_CHUNKS = 8_192
"""Two million tokens, for a server that does not report the size of its cache."""


def prefix_tokens(chunks: Sequence[Node], hashes: Container[str]) -> int:
    """Return the length of the longest prefix of a sequence whose chunks are all in `hashes`."""
    return max((chunk.end for chunk in takewhile(lambda chunk: chunk.hash in hashes, chunks)), default=0)


class RecentPrefixes:
    """The last `capacity` chunks that each of the server's `ranks` has computed or reused for this worker.

    Attributes:
        advertised: The prefixes that heartbeats report to the routers.
    """

    def __init__(self, chunk_tokens: int, capacity: int, ranks: int) -> None:
        self._chunk_tokens = chunk_tokens
        self._capacity = min(capacity, MAX_CHUNKS)
        self._advertised_stride = max(1, math.ceil(ranks * self._capacity / MAX_CHUNKS))
        # For each rank, the owners of its chunks by hash, least recently used first.
        self._owners_by_rank: list[OrderedDict[str, str]] = [OrderedDict() for _ in range(ranks)]
        self.advertised = AdvertisedPrefixes(chunk_tokens)

    def cached_tokens(self, rank: int, chunks: Sequence[Node]) -> int:
        """Return the length of the longest prefix of a sequence that a rank has probably cached."""
        return prefix_tokens(chunks, self._owners_by_rank[rank])

    def add(self, rank: int, fingerprint: str, owner: str, chunks: Sequence[Node]) -> None:
        """Mark a sequence's chunks as just used on a rank, and evict the least recently used chunks."""
        owners = self._owners_by_rank[rank]
        chunks = chunks[: self._capacity]
        for chunk in reversed(chunks):  # As in vLLM, the end of a sequence is then evicted before its start.
            owners[chunk.hash] = owner
            owners.move_to_end(chunk.hash)
        while len(owners) > self._capacity:
            self._remove(owners, next(iter(owners)))
        for chunk in chunks[:: self._advertised_stride]:
            self.advertised.add(chunk.hash, chunk.end, fingerprint)

    def make_room(self, rank: int, new_tokens: int, held: Container[str]) -> None:
        """Forget the chunks that a rank will evict for `new_tokens`. It evicts none of the hashes in `held`.

        A server starts its requests in order. So a prefix that the queued prompts will evict is already lost to any
        further request, which admission must know (docs/routing.md, "Agents' tasks").
        """
        owners = self._owners_by_rank[rank]
        excess = max(0, len(owners) + new_tokens // self._chunk_tokens - self._capacity)
        for key in list(islice((key for key in owners if key not in held), excess)):
            self._remove(owners, key)

    def purge(self, owner: str) -> None:
        """Forget a tenant's chunks."""
        for owners in self._owners_by_rank:
            for key in [key for key, chunk_owner in owners.items() if chunk_owner == owner]:
                self._remove(owners, key)

    def _remove(self, owners: OrderedDict[str, str], key: str) -> None:
        """Remove a chunk from one rank's list, and stop advertising it unless another rank has it."""
        del owners[key]
        if not any(key in others for others in self._owners_by_rank):
            self.advertised.discard(key)
