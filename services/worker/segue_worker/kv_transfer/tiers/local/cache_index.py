"""The index of the RAM or the SSD tier: which objects it has, and how many bytes they take.

Readers borrow objects, and a borrowed object is never evicted. Deleting an entry takes two calls, because it may still
have readers:

1. `remove`, `evict` or `pop_victim` takes it out of the index, so that lookups no longer find it.
2. `free` stops counting its bytes. The tier calls it at once if there are no readers, or else after the last `release`.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from segue.continuation.keys import ObjectKey
from segue_worker.kv_transfer.tiers.local.eviction import EvictionOrder
from segue_worker.kv_transfer.tiers.metrics import Occupancy


@dataclass(slots=True)
class Entry:
    """A cached object.

    Attributes:
        key: The object's identity.
        size: Its size in bytes.
        stored_at: The Unix time at which this tier stored it.
        used_at: The Unix time of its last use.
        readers: The number of readers that have borrowed it.
        pinned: Whether `pop_victim` passes it over, even without readers.
        removed: Whether it has left the index. Its readers can still finish.
    """

    key: ObjectKey
    size: int
    stored_at: float
    used_at: float
    readers: int = 0
    pinned: bool = False
    removed: bool = False


class CacheIndex:
    """The objects in one tier. The index does no I/O, and the tier's lock protects it.

    Args:
        cap: Capacity in bytes. The tier enforces it by calling `pop_victim`.
        order: An empty eviction order, which the index keeps up to date.

    Attributes:
        used: Bytes of indexed objects, reservations, and removed objects that are not yet freed.
        reserved: Bytes set aside for writes in progress.
    """

    def __init__(self, cap: int, order: EvictionOrder) -> None:
        self.cap = cap
        self._order = order
        self._entries: dict[ObjectKey, Entry] = {}
        # By chunk hash alone, which takes less memory than a compound key. `find` filters by the other fields.
        self._entries_by_chunk: dict[str, tuple[Entry, ...]] = {}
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
        return Occupancy(
            used_bytes=self.used, capacity_bytes=self.cap, readers=self._readers, evicted_objects=self._evictions
        )

    def get(self, key: ObjectKey) -> Entry | None:
        return self._entries.get(key)

    def find(self, fingerprint: str, owner: str, chunk_hash: str, group: str) -> tuple[ObjectKey, ...]:
        """Return the keys for one layer group of a chunk, oldest first.

        There can be several, because two workers may compute slightly different values for the same chunk.
        """
        keys = [entry.key for entry in self._entries_by_chunk.get(chunk_hash, ())]
        return tuple(key for key in keys if (key.fingerprint, key.owner, key.group) == (fingerprint, owner, group))

    def add(self, key: ObjectKey, size: int, idle_s: float = 0.0, age_s: float = 0.0) -> Entry:
        """Add an object whose key is not in the index, and which was used `idle_s` and stored `age_s` seconds ago."""
        entry = Entry(key, size, stored_at=time.time() - age_s, used_at=time.time() - idle_s)
        self._entries[key] = entry
        self._entries_by_chunk[key.hash] = (*self._entries_by_chunk.get(key.hash, ()), entry)
        self.used += size
        self._order.add(key, size, time.monotonic() - idle_s)
        return entry

    def touch(self, chunk_hashes: Iterable[str]) -> None:
        """Set `used_at` of some chunks' objects to now, because a request has used the chunks without reading them.

        That postpones their expiry under a limit on idle time. Their place in the eviction order stays the same.
        """
        now = time.time()
        for entries in filter(None, map(self._entries_by_chunk.get, chunk_hashes)):
            for entry in entries:
                entry.used_at = now

    def borrow(self, entry: Entry, *, is_use: bool = True) -> None:
        """Protect an entry from eviction until `release`.

        Args:
            entry: The object to read.
            is_use: Whether the read counts as a use, which makes the entry stay longer. A copy to another tier is not.
        """
        self._readers += 1
        entry.readers += 1
        if is_use:
            entry.used_at = time.time()
        self._order.protect(entry.key, is_use=is_use)

    def release(self, entry: Entry) -> bool:
        """End a read. Return True if the entry was removed meanwhile and the caller must now `free` it."""
        self._readers -= 1
        entry.readers -= 1
        if entry.readers:
            return False
        if entry.removed:
            return True
        if not entry.pinned:
            self._order.unprotect(entry.key, time.monotonic())
        return False

    def pin(self, entry: Entry) -> None:
        """Take an entry out of the eviction order until `unpin`, and postpone its expiry."""
        entry.used_at = time.time()
        if not entry.pinned:
            entry.pinned = True
            self._order.protect(entry.key, is_use=False)

    def unpin(self, entry: Entry) -> None:
        """Return an entry to the eviction order, as if it had just been read."""
        entry.pinned = False
        if not entry.readers:
            self._order.unprotect(entry.key, time.monotonic())

    def remove(self, entry: Entry) -> bool:
        """Hide an entry from lookups. Return True if it has no readers, so that the caller must `free` it."""
        if self._entries.get(entry.key) is entry:
            del self._entries[entry.key]
            self._order.remove(entry.key)
            siblings = tuple(other for other in self._entries_by_chunk.pop(entry.key.hash) if other is not entry)
            if siblings:
                self._entries_by_chunk[entry.key.hash] = siblings
            entry.removed = True
        return entry.readers == 0

    def free(self, entry: Entry) -> None:
        """Stop counting the bytes of a removed entry."""
        self.used -= entry.size

    def reserve(self, size: int) -> None:
        """Count the bytes of a write in progress. Call `unreserve` when it ends, and `add` if it succeeds."""
        self.used += size
        self.reserved += size

    def unreserve(self, size: int) -> None:
        self.used -= size
        self.reserved -= size

    def pop_victim(self) -> Entry | None:
        """Remove and return the next victim, or None if all are borrowed or pinned. The caller must `free` it."""
        key = self._order.choose_victim()
        if key is None:
            return None
        entry = self._entries[key]
        self.evict(entry)
        return entry

    def evict(self, entry: Entry) -> None:
        """Remove an entry that has no readers, and count that as an eviction. The caller must `free` it."""
        self._evictions += 1
        self.remove(entry)
