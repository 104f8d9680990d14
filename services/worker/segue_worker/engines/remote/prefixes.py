"""Remember which prefixes the server has probably cached, so that routers send a conversation's turns to it again.

The server reports no evictions, so this is a least-recently-used list of the size of its cache. It is only a hint for
routing: admission ignores it, and a response's cached tokens come from the server.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence
from itertools import islice, takewhile

from segue.continuation.chain import Node
from segue.controller.protocol import Resident, Tier
from segue_worker.engines.base import ResidencyUpdate

MAX_CHUNKS = 8_192
"""Two million tokens, whose snapshot still fits one heartbeat."""


class RecentPrefixes:
    """The last `capacity` chunks that the server has computed or reused for this worker."""

    def __init__(self, fingerprint: str, capacity: int) -> None:
        self._fingerprint = fingerprint
        self._capacity = min(capacity, MAX_CHUNKS)
        self._ends: OrderedDict[str, int] = OrderedDict()  # By hash, least recently used first.
        self._owners: dict[str, str] = {}  # By hash.
        self._changes: deque[str] = deque(maxlen=MAX_CHUNKS)
        self._version = 0

    def cached_tokens(self, chunks: Sequence[Node]) -> int:
        """Return the length of the longest listed prefix of a sequence."""
        return max((chunk.end for chunk in takewhile(lambda chunk: chunk.hash in self._ends, chunks)), default=0)

    def add(self, owner: str, chunks: Sequence[Node]) -> None:
        """List a sequence's chunks. Like vLLM, the list then forgets the sequence from its end."""
        for chunk in reversed(chunks[: self._capacity]):
            if chunk.hash not in self._ends:
                self._ends[chunk.hash], self._owners[chunk.hash] = chunk.end, owner
                self._changed(chunk.hash)
            self._ends.move_to_end(chunk.hash)
        while len(self._ends) > self._capacity:
            self._remove(next(iter(self._ends)))

    def purge(self, owner: str) -> None:
        """Forget a tenant's chunks."""
        for key in [key for key, chunk_owner in self._owners.items() if chunk_owner == owner]:
            self._remove(key)

    def since(self, version: int | None) -> ResidencyUpdate:
        """Return the changes after `version`, or a snapshot if it is None or too old."""
        count = -1 if version is None else self._version - version
        snapshot = not 0 <= count <= len(self._changes)
        changed = self._ends if snapshot else dict.fromkeys(islice(reversed(self._changes), count))
        added = (Resident(key, self._ends[key], Tier.GPU, self._fingerprint) for key in changed if key in self._ends)
        removed = (key for key in changed if key not in self._ends)
        return ResidencyUpdate(self._version, tuple(added), tuple(removed), snapshot)

    def _remove(self, key: str) -> None:
        del self._ends[key], self._owners[key]
        self._changed(key)

    def _changed(self, key: str) -> None:
        self._changes.append(key)
        self._version += 1
