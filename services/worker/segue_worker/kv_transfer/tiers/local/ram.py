"""The RAM tier: KV cache objects in the host memory that the engine copies from and to.

Every object passes through this tier. A writer fills an allocation from the device or another tier, hashes it and
commits it. Readers then borrow the object where it lies, and trust it: bytes are verified only on their way in.

    allocate ──▶ Allocation ──commit──▶ BorrowedObject ──release──▶ cached, and evictable
                                              ▲                        │
                                              └──────── borrow ────────┘

The memory is larger than the tier's capacity. The surplus lets transfers go on while everything else is borrowed, and
makes up for fragmentation. Objects beyond the capacity are evicted as soon as they are released.

Each object lies in one contiguous range of the memory, and the free ranges are holes. An allocation can evict objects
for two reasons:

1. The tier would exceed its capacity. `CacheIndex` counts the bytes, and `EvictionOrder` picks the least valuable.
2. No hole is large enough. `Extents` then picks the objects next to a hole, whatever their value.

A pinned object, which is part of a standby copy, is evicted only for the second reason, and only if nothing else helps.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Self

from segue.continuation.keys import ObjectKey
from segue.continuation.objects import ObjectView
from segue_worker.kv_transfer.tiers.base import TierKind
from segue_worker.kv_transfer.tiers.errors import TierClosedError, TierFullError
from segue_worker.kv_transfer.tiers.local.cache_index import CacheIndex, Entry
from segue_worker.kv_transfer.tiers.local.eviction import EvictionOrder
from segue_worker.kv_transfer.tiers.local.extents import Extents
from segue_worker.kv_transfer.tiers.metrics import Occupancy, TierCounts
from segue_worker.read_cost import CostMeter, ReadCost

# Borrowing moves no bytes, so there is nothing to measure.
_BORROW_COST = ReadCost(latency_ms=0.05, bytes_per_ms=1e9, samples=1)
_DEFAULT_RELOAD_COST = ReadCost(latency_ms=1.0, bytes_per_ms=500_000)
# Eviction divides the tier among tenants, and an idle tenant's share halves in this time. RAM holds few prompts, so
# that must take only minutes.
_SHARE_HALF_LIFE_S = 600.0


@dataclass(frozen=True, slots=True)
class _Object:
    """A stored object: its index entry, its offset in the memory, and its tensors."""

    entry: Entry
    offset: int
    view: ObjectView


class RamTier:
    """Objects in one block of memory. Thread-safe, and only `allocate` can block.

    Args:
        memory: Page-aligned, writable bytes, which the tier alone divides.
        cap: The capacity in bytes. Borrowed objects and allocations count towards it, and only they can exceed it.
        reload_ms: Predicts the time to fetch an evicted object of a given size again. It sets the eviction order.
        on_changed: Called with a key and True when an object is added, or False when it leaves, under the tier's lock.
    """

    kind = TierKind.RAM

    def __init__(
        self,
        memory: memoryview,
        cap: int,
        *,
        reload_ms: Callable[[int], float] = _DEFAULT_RELOAD_COST.predict_ms,
        on_changed: Callable[[ObjectKey, bool], None] = lambda key, present: None,
    ) -> None:
        self.meter = CostMeter(_BORROW_COST)
        self.counts = TierCounts()
        self._memory = memory
        self._extents = Extents(memory.nbytes)
        self._order = EvictionOrder(reload_ms, _SHARE_HALF_LIFE_S)
        self._index = CacheIndex(cap, self._order)
        # The sizes of objects that are larger than the whole capacity, by offset. They only pass through the tier.
        self._oversized: dict[int, int] = {}
        self._by_key: dict[ObjectKey, _Object] = {}  # The objects that lookups find.
        self._by_offset: dict[int, _Object] = {}  # Those, and the removed objects that are still borrowed.
        self._on_changed = on_changed
        self._lock = threading.Lock()
        self._space_available = threading.Condition(self._lock)  # Notified when bytes become free or evictable.
        self._closed = False

    @property
    def used(self) -> int:
        """Bytes of objects and allocations."""
        return self._index.used

    @property
    def cap(self) -> int:
        return self._index.cap

    def occupancy(self) -> Occupancy:
        return self._index.occupancy()

    def objects(self) -> tuple[ObjectKey, ...]:
        """Return the keys of all stored objects."""
        with self._lock:
            return tuple(self._by_key)

    def entries(self) -> tuple[Entry, ...]:
        """Return the index entries of all stored objects, which the caller must not change."""
        with self._lock:
            return tuple(self._index)

    def find(self, fingerprint: str, owner: str, chunk_hash: str, group: str) -> tuple[ObjectKey, ...]:
        """Return the keys stored for one layer group of a chunk, with any content id."""
        with self._lock:
            return self._index.find(fingerprint, owner, chunk_hash, group)

    def touch(self, chunk_hashes: Sequence[str]) -> None:
        """Postpone the expiry of chunks that a request has used without reading them from this tier."""
        with self._lock:
            self._index.touch(chunk_hashes)

    def pin(self, fingerprint: str, owner: str, chunk_hash: str, group: str) -> bool:
        """Keep one layer group of a chunk until `unpin`, and return whether it is stored. Pins are not counted."""
        with self._lock:
            keys = self._index.find(fingerprint, owner, chunk_hash, group)
            if keys:
                self._index.pin(self._by_key[keys[0]].entry)
            return bool(keys)

    def unpin(self, fingerprint: str, owner: str, chunk_hash: str, group: str) -> None:
        """Undo `pin`, if the object is stored."""
        with self._lock:
            keys = self._index.find(fingerprint, owner, chunk_hash, group)
            if keys:
                self._index.unpin(self._by_key[keys[0]].entry)

    def borrow(self, key: ObjectKey, *, is_use: bool = True) -> BorrowedObject | None:
        """Return an object that the caller must release, or None if it is not stored.

        A use counts as a cache hit, and makes the object stay longer. Pass `is_use=False` for a copy to another tier.
        """
        with self._lock:
            stored = self._by_key.get(key)
            if stored is None:
                return None
            if is_use:
                self.counts.record_read(stored.entry.size)
            return self._borrow(stored, is_use=is_use)

    def allocate(self, size: int, *, timeout_s: float) -> Allocation:
        """Set aside `size` contiguous bytes, evicting objects as necessary.

        Raises:
            TierFullError: If borrowed objects and other allocations leave no space within `timeout_s`.
            TierClosedError: If the tier is closed.
        """
        deadline = time.monotonic() + timeout_s
        with self._lock:
            while (offset := self._take_extent(size)) is None:
                if not self._space_available.wait(deadline - time.monotonic()):
                    self.counts.errors["full"] += 1
                    raise TierFullError(
                        f"transfers leave no space for {size} bytes in {self._memory.nbytes} bytes of host memory",
                        remedy="raise the setting ram_bytes",
                    )
            self._index.reserve(size)  # The bytes count as used until the allocation is committed or cancelled.
            if size > self.cap:
                self._oversized[offset] = size
        return Allocation(self, offset, self._memory[offset : offset + size])

    def remove(self, key: ObjectKey) -> None:
        """Remove an object if it is stored. Its borrowers keep their bytes."""
        with self._lock:
            stored = self._by_key.get(key)
            if stored is not None:
                self._index.remove(stored.entry)
                self._finish_removal(stored)

    def close(self) -> None:
        """Refuse further allocations. Borrowed objects stay valid."""
        with self._lock:
            self._closed = True
            self._space_available.notify_all()

    def _take_extent(self, size: int) -> int | None:
        """Evict objects until `size` contiguous bytes are free, and return their offset, or None if that fails."""
        if self._closed:
            raise TierClosedError("the RAM tier is closed")
        if size <= self.cap:  # A larger object only passes through, and must not empty the tier.
            self._evict_down_to(self.cap - size)
        offset = self._extents.take(size)
        if offset is not None:
            return offset

        # No hole is large enough. Widening one evicts its neighbours however valuable they are, so first try to evict
        # only from the tenants that hold at least an equal share of the tier.
        large_tenants = self._order.large_tenants()
        # A search from a fixed place would evict the object that the previous allocation has put there.
        least_valuable = self._order.next_victim()
        start = 0 if least_valuable is None else self._by_key[least_valuable].offset
        victim_offsets = (
            self._extents.victims_for(size, partial(self._is_evictable, owners=large_tenants), start)
            or self._extents.victims_for(size, self._is_evictable, start)
            or self._extents.victims_for(size, partial(self._is_evictable, even_if_pinned=True))
        )
        for victim_offset in victim_offsets:
            self._evict(self._by_offset[victim_offset])
        return self._extents.take(size)

    def _is_evictable(self, offset: int, owners: set[str] | None = None, *, even_if_pinned: bool = False) -> bool:
        """Return whether an extent holds an object without readers. If `owners` is given, it must be one of theirs."""
        stored = self._by_offset.get(offset)
        if stored is None or stored.entry.readers:  # An allocation has no object yet.
            return False
        if stored.entry.pinned and not even_if_pinned:
            return False
        return owners is None or stored.entry.key.owner in owners

    def _evict_down_to(self, limit: int) -> None:
        """Evict until at most `limit` bytes are used, not counting oversized objects, or until all are borrowed."""
        while self.used - sum(self._oversized.values()) > limit:
            victim = self._index.pop_victim()  # This takes the least valuable entry out of the index.
            if victim is None:
                return
            self._finish_removal(self._by_key[victim.key])

    def _evict(self, stored: _Object) -> None:
        self._index.evict(stored.entry)
        self._finish_removal(stored)

    def _finish_removal(self, stored: _Object) -> None:
        """Hide an object that has left the index from lookups, and free it unless it is borrowed."""
        del self._by_key[stored.entry.key]
        self._on_changed(stored.entry.key, False)
        if not stored.entry.readers:
            self._free_object(stored)

    def _free_object(self, stored: _Object) -> None:
        del self._by_offset[stored.offset]
        self._index.free(stored.entry)
        self._free_extent(stored.offset)

    def _free_extent(self, offset: int) -> None:
        self._oversized.pop(offset, None)
        self._extents.free(offset)
        self._space_available.notify_all()

    def _borrow(self, stored: _Object, *, is_use: bool) -> BorrowedObject:
        self._index.borrow(stored.entry, is_use=is_use)
        return BorrowedObject(self, stored)

    def _release(self, stored: _Object) -> None:
        entry = stored.entry
        with self._lock:
            was_last_reader_of_removed = self._index.release(entry)
            if was_last_reader_of_removed:
                self._free_object(stored)
            elif not entry.readers:  # It is evictable again, and the tier may be above its capacity.
                if entry.size > self.cap:
                    self._evict(stored)
                self._evict_down_to(self.cap)
                self._space_available.notify_all()

    def _commit(self, offset: int, key: ObjectKey, view: ObjectView) -> BorrowedObject:
        size = view.data.nbytes
        with self._lock:
            self._index.unreserve(size)
            stored = self._by_key.get(key)
            if stored is None:
                stored = _Object(self._index.add(key, size), offset, view)
                self._by_key[key] = stored
                self._by_offset[offset] = stored
                self.counts.record_write(size)
                self._on_changed(key, True)
            else:  # Another thread has stored the same bytes meanwhile.
                self._free_extent(offset)
            return self._borrow(stored, is_use=False)

    def _cancel_allocation(self, offset: int, size: int) -> None:
        with self._lock:
            self._index.unreserve(size)
            self._free_extent(offset)


class Allocation:
    """Memory for one object, in `data`. As a context manager, it frees the memory unless the object was committed."""

    def __init__(self, tier: RamTier, offset: int, data: memoryview) -> None:
        self.data = data
        self._tier = tier
        self._offset = offset
        self._size = data.nbytes
        self._committed = False

    def commit(self, key: ObjectKey, view: ObjectView) -> BorrowedObject:
        """Add the filled object to the tier, unless it has the same key already, and borrow it for the caller.

        Args:
            key: The object's key, whose content id must be the hash of `data`.
            view: The object's tensors in `data`.
        """
        self._committed = True
        return self._tier._commit(self._offset, key, view)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if not self._committed:
            self._tier._cancel_allocation(self._offset, self._size)


class BorrowedObject:
    """A verified object, whose bytes stay in place until `release` or the end of a `with` block.

    Attributes:
        view: The object's tensors. All borrowers share the view, so none may write to it or release it.
    """

    def __init__(self, tier: RamTier, stored: _Object) -> None:
        self.key = stored.entry.key
        self.view = stored.view
        self._tier = tier
        self._stored = stored
        self._release_once = threading.Lock()  # Used as an atomic flag, which only the first `release` acquires.

    @property
    def size(self) -> int:
        return self._stored.entry.size

    def release(self) -> None:
        """Allow the tier to reuse the memory. Idempotent."""
        if self._release_once.acquire(blocking=False):
            self._tier._release(self._stored)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.release()
