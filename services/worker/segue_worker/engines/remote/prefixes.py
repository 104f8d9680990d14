"""Remember which prefixes the server has probably cached, so that routers send a conversation's turns to it again.

The server reports no evictions, so this is a least-recently-used list of the size of its cache. It is only a hint for
routing: admission ignores it, and a response's cached tokens come from the server.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from itertools import takewhile

from segue.continuation.chain import Node
from segue_worker.paging.advertised import MAX_CHUNKS, AdvertisedPrefixes

DEFAULT_CHUNKS = 8_192
"""Two million tokens, for a server that does not report the size of its cache."""


class RecentPrefixes:
    """The last `capacity` chunks that the server has computed or reused for this worker."""

    def __init__(self, fingerprint: str, chunk_tokens: int, capacity: int) -> None:
        self._fingerprint = fingerprint
        self._capacity = min(capacity, MAX_CHUNKS)
        self._owners: OrderedDict[str, str] = OrderedDict()  # By hash, least recently used first.
        self.advertised = AdvertisedPrefixes(chunk_tokens)

    def cached_tokens(self, chunks: Sequence[Node]) -> int:
        """Return the length of the longest listed prefix of a sequence."""
        return max((chunk.end for chunk in takewhile(lambda chunk: chunk.hash in self._owners, chunks)), default=0)

    def add(self, owner: str, chunks: Sequence[Node]) -> None:
        """List a sequence's chunks. Like vLLM, the list then forgets the sequence from its end."""
        chunks = chunks[: self._capacity]
        for chunk in reversed(chunks):
            self._owners[chunk.hash] = owner
            self._owners.move_to_end(chunk.hash)
        while len(self._owners) > self._capacity:
            self._remove(next(iter(self._owners)))
        for chunk in chunks:
            self.advertised.add(chunk.hash, chunk.end, self._fingerprint)

    def purge(self, owner: str) -> None:
        """Forget a tenant's chunks."""
        for key in [key for key, chunk_owner in self._owners.items() if chunk_owner == owner]:
            self._remove(key)

    def _remove(self, key: str) -> None:
        del self._owners[key]
        self.advertised.discard(key)
