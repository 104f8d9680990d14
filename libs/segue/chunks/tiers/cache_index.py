"""Capacity accounting and eviction order for the RAM and SSD tiers.

Readers borrow objects. A borrowed object is never evicted. If it is removed, lookups stop finding it, but its
bytes count against the capacity until the last reader releases it.

Eviction uses GreedyDual-Size-Frequency (Cherkasova, 1998). An object's priority is `clock + uses * reload cost / size`,
computed at its last use. The lowest priority is evicted and becomes the new clock, which ages unused objects.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from segue.chunks.tiers.metrics import Occupancy
from segue.continuation.keys import ObjectKey

ChangeStamp = tuple[int, int, int]
"""Detects changed bytes cheaply: (inode, size, mtime in ns) for a file, and (0, size, checksum) in RAM."""

_MAX_USES = 64


@dataclass(slots=True)
class Entry:
    """A cached object. `verified_stamp` is the stamp that its bytes had when they passed verification."""

    key: ObjectKey
    size: int
    priority: float = 0.0
    uses: int = 1
    readers: int = 0
    removed: bool = False
    verified_stamp: ChangeStamp | None = None


class CacheIndex:
    """The objects in one tier. The index does no I/O, and the tier's lock protects it.

    Args:
        cap: Capacity in bytes. The tier enforces it by calling `pop_victim`.
        reload_ms: Predicts the time to fetch an evicted object of a given size again.

    Attributes:
        used: Bytes of indexed objects, reservations, and removed objects that are not yet freed.
        reserved: Bytes set aside for writes in progress.
    """

    def __init__(self, cap: int, reload_ms: Callable[[int], float]) -> None:
        self.cap = cap
        self._reload_ms = reload_ms
        self._entries: dict[ObjectKey, Entry] = {}
        self._keys_by_chunk: dict[tuple[str, str, str, str], list[ObjectKey]] = {}
        self._heap: list[tuple[float, int, ObjectKey]] = []
        self._clock = 0.0
        self._sequence = 0
        self._readers = 0
        self._evictions = 0
        self.used = 0
        self.reserved = 0

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, key: ObjectKey) -> bool:
        return key in self._entries

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def occupancy(self) -> Occupancy:
        """Return the current metrics. This method needs no lock."""
        return Occupancy(self.used, self.cap, self._readers, self._evictions)

    def get(self, key: ObjectKey) -> Entry | None:
        return self._entries.get(key)

    def find(self, fingerprint: str, owner: str, chunk_hash: str, group: str) -> tuple[ObjectKey, ...]:
        """Return the keys for one layer group of a chunk, oldest first.

        There can be several, because two workers may compute slightly different values for the same chunk.
        """
        return tuple(self._keys_by_chunk.get((fingerprint, owner, chunk_hash, group), ()))

    def add(self, key: ObjectKey, size: int) -> Entry:
        """Add an object whose key is not in the index."""
        entry = Entry(key, size)
        self._entries[key] = entry
        self._keys_by_chunk.setdefault(_chunk_id(key), []).append(key)
        self.used += size
        self._rank(entry)
        return entry

    def borrow(self, entry: Entry) -> None:
        """Protect an entry from eviction until `release`, and count the use."""
        self._readers += 1
        entry.readers += 1
        entry.uses = min(_MAX_USES, entry.uses + 1)

    def release(self, entry: Entry) -> bool:
        """End a read. Return True if the entry was removed meanwhile and the caller must now `free` it."""
        self._readers -= 1
        entry.readers -= 1
        if entry.readers:
            return False
        if entry.removed:
            return True
        self._rank(entry)
        return False

    def remove(self, entry: Entry) -> bool:
        """Hide an entry from lookups. Return True if it has no readers, so that the caller must `free` it."""
        if self._entries.get(entry.key) is entry:
            del self._entries[entry.key]
            siblings = self._keys_by_chunk[_chunk_id(entry.key)]
            siblings.remove(entry.key)
            if not siblings:
                del self._keys_by_chunk[_chunk_id(entry.key)]
            entry.removed = True
        return entry.readers == 0

    def free(self, entry: Entry) -> None:
        """Stop counting the bytes of a removed entry."""
        self.used -= entry.size

    def reserve(self, size: int) -> None:
        self.used += size
        self.reserved += size

    def unreserve(self, size: int) -> None:
        self.used -= size
        self.reserved -= size

    def pop_victim(self) -> Entry | None:
        """Remove and return the next entry to evict, or None if all are borrowed. The caller must `free` it."""
        while self._heap:
            priority, _, key = heapq.heappop(self._heap)
            entry = self._entries.get(key)
            if entry is None or entry.priority != priority or entry.readers:
                continue  # The heap item is stale, or the entry is borrowed and will be ranked again on release.
            self._clock = max(self._clock, priority)
            self._evictions += 1
            self.remove(entry)
            return entry
        return None

    def _rank(self, entry: Entry) -> None:
        self._sequence += 1
        entry.priority = self._clock + entry.uses * self._reload_ms(entry.size) / max(1, entry.size)
        heapq.heappush(self._heap, (entry.priority, self._sequence, entry.key))
        if len(self._heap) > 64 + 4 * len(self._entries):
            live = [
                item for item in self._heap if (current := self._entries.get(item[2])) and current.priority == item[0]
            ]
            heapq.heapify(live)
            self._heap = live


def _chunk_id(key: ObjectKey) -> tuple[str, str, str, str]:
    return key.fingerprint, key.owner, key.hash, key.group
