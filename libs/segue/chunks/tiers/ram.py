"""The RAM tier: recently used KV cache chunks in the worker's host memory.

Each object is one buffer, which readers borrow without copying. The capacity is exact: it also covers copies in
progress and removed objects that are still being read.

Memory has no modification time, so a 64-bit checksum detects changes to verified bytes. It is recomputed on each read,
which is much cheaper than BLAKE3, and a mismatch triggers full verification.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

import numpy as np

from segue.chunks.cost import CostMeter, ReadCost
from segue.chunks.errors import AbortedError, MissingObjectError, TierClosedError, TierFullError, TierTimeoutError
from segue.chunks.tiers.base import ObjectBuffer, Parts, StoredObject, TierKind, Transfer, size_of
from segue.chunks.tiers.cache_index import CacheIndex, ChangeStamp, Entry
from segue.chunks.tiers.eviction import EvictionOrder
from segue.chunks.tiers.metrics import Occupancy, TierCounts
from segue.continuation.errors import ObjectError
from segue.continuation.keys import ObjectKey

_INITIAL_COST = ReadCost(latency_ms=0.05, bytes_per_ms=5_000_000)
_DEFAULT_RELOAD_COST = ReadCost(latency_ms=1.0, bytes_per_ms=500_000)
_WORD_BYTES = 8
# RAM holds few prompts, so the tenants that are active now must not have to share it with all of today's.
_SHARE_HALF_LIFE_S = 600.0


class RamTier:
    """A `StorageTier` in host memory. The callbacks run on the calling thread, outside the tier's lock.

    Args:
        cap: Capacity in bytes.
        reload_ms: Predicts the time to fetch an evicted object of a given size again. It sets the eviction order.
        on_added: Called after an object is stored.
        on_removed: Called after an object is evicted, removed or rejected.
    """

    kind = TierKind.RAM

    def __init__(
        self,
        cap: int,
        *,
        reload_ms: Callable[[int], float] = _DEFAULT_RELOAD_COST.predict_ms,
        on_added: Callable[[ObjectKey], None] = lambda key: None,
        on_removed: Callable[[ObjectKey], None] = lambda key: None,
    ) -> None:
        self._index = CacheIndex(cap, EvictionOrder(reload_ms, _SHARE_HALF_LIFE_S))
        self._data: dict[ObjectKey, memoryview] = {}
        self._on_added, self._on_removed = on_added, on_removed
        self.meter = CostMeter(_INITIAL_COST)
        self._lock = threading.Lock()
        self._copy_finished = threading.Condition(self._lock)
        self._copying: set[ObjectKey] = set()
        self._closed = False
        self.counts = TierCounts()

    @property
    def used(self) -> int:
        """Bytes counted against the cap."""
        return self._index.used

    @property
    def cap(self) -> int:
        return self._index.cap

    def occupancy(self) -> Occupancy:
        return self._index.occupancy()

    def objects(self) -> tuple[ObjectKey, ...]:
        """Return the keys of all stored objects."""
        with self._lock:
            return tuple(entry.key for entry in self._index)

    def find(self, fingerprint: str, owner: str, chunk_hash: str, group: str) -> tuple[ObjectKey, ...]:
        """Return the keys stored for one layer group of a chunk, with any content id."""
        with self._lock:
            return self._index.find(fingerprint, owner, chunk_hash, group)

    def holds(self, key: ObjectKey) -> bool:
        """Return whether the object is stored."""
        with self._lock:
            return key in self._index

    def peek(self, key: ObjectKey) -> memoryview | None:
        """Return an object's unverified bytes, or None, without borrowing them or counting a use."""
        with self._lock:
            return self._data.get(key)

    def probe(self, size: int = 8 << 20) -> None:
        """Measure memory read speed to initialize the cost estimate."""
        data = np.ones(size, np.uint8).data
        for count in (4096, size):
            started = time.monotonic()
            _checksum(data[:count])
            self.meter.observe(count, (time.monotonic() - started) * 1e3)

    def get(self, key: ObjectKey, size: int, *, timeout_s: float, abort: Transfer | None = None) -> ObjectBuffer:
        """Borrow an object's buffer without copying it."""
        if abort is not None and abort.is_set():
            raise AbortedError(f"read of {key.text} was cancelled")
        with self._lock:
            self._check_open()
            entry = self._index.get(key)
            if entry is None:
                raise MissingObjectError(f"{key.text} is not in host memory", remedy="try another tier")
            self._index.borrow(entry)
            data = self._data[key]
            self.counts.record_read(data.nbytes)
        if abort is not None:
            abort.add_received(data.nbytes)
        return _BorrowedBuffer(self, entry, data)

    def stat(self, key: ObjectKey, *, timeout_s: float) -> StoredObject | None:
        """Return the object's size, or None if it is not stored."""
        with self._lock:
            self._check_open()
            entry = self._index.get(key)
            return None if entry is None else StoredObject(entry.size)

    def _release(self, entry: Entry) -> None:
        with self._lock:
            if self._index.release(entry):
                self._index.free(entry)

    def put(self, key: ObjectKey, parts: Parts, *, timeout_s: float) -> StoredObject:
        """Copy an object into the tier unless it is already stored."""
        size = size_of(parts)
        with self._lock:
            if not self._copy_finished.wait_for(lambda: key not in self._copying, timeout_s):
                raise TierTimeoutError(f"{key.text} is being copied by another thread", remedy="try again")
            existing, removed, refusal = self._make_room(key, size)
            if existing is None and refusal is None:
                self._index.reserve(size)
                self._copying.add(key)
        self._notify_removed(removed)
        if refusal is not None:
            raise refusal
        if existing is not None:
            return existing
        data: memoryview | None = None
        try:
            data = _concatenate(parts, size)
        finally:
            with self._lock:
                self._index.unreserve(size)
                self._copying.discard(key)
                self._copy_finished.notify_all()
                if data is not None and not self._closed:
                    self._add(key, data, None)
        self._on_added(key)
        return StoredObject(size, created=True)

    def adopt(self, key: ObjectKey, data: memoryview, *, verified: bool) -> StoredObject:
        """Store a buffer without copying it.

        Args:
            key: The object's key.
            data: The whole object. The caller must not modify it afterwards.
            verified: Whether the caller has already hashed these bytes, so that readers need not.

        Raises:
            TierFullError: If eviction cannot make room.
        """
        stamp = (0, data.nbytes, _checksum(data)) if verified else None
        with self._lock:
            existing, removed, refusal = self._make_room(key, data.nbytes)
            if key in self._copying:
                existing = StoredObject(data.nbytes)
            if existing is None and refusal is None:
                self._add(key, data, stamp)
        self._notify_removed(removed)
        if refusal is not None:
            raise refusal
        if existing is not None:
            return existing
        self._on_added(key)
        return StoredObject(data.nbytes, created=True)

    def _make_room(self, key: ObjectKey, size: int) -> tuple[StoredObject | None, list[Entry], TierFullError | None]:
        """Evict until a new object fits.

        Returns:
            The existing object if there is one, the evicted entries, and an error if space is still short. The caller
            raises that error after it has released the lock and reported the evictions.
        """
        self._check_open()
        entry = self._index.get(key)
        if entry is not None:
            return StoredObject(entry.size), [], None
        removed: list[Entry] = []
        while size <= self.cap < self.used + size and (victim := self._index.pop_victim()) is not None:
            self._free(victim)
            removed.append(victim)
        if self.used + size <= self.cap:
            return None, removed, None
        self.counts.errors["full"] += 1
        return (
            None,
            removed,
            TierFullError(
                f"host memory has no room for {size} bytes of {key.text} ({self.used} of {self.cap} used)",
                remedy="raise the setting ram_bytes",
            ),
        )

    def _add(self, key: ObjectKey, data: memoryview, stamp: ChangeStamp | None) -> None:
        entry = self._index.add(key, data.nbytes)
        entry.verified_stamp = stamp
        self._data[key] = data
        self.counts.record_write(data.nbytes)

    def remove(self, key: ObjectKey, *, timeout_s: float) -> None:
        """Remove an object if it is stored."""
        self._remove(key)

    def reject(self, key: ObjectKey, error: ObjectError) -> None:
        """Drop a corrupt object. Current readers keep their buffers."""
        self._remove(key, corrupt=True)

    def _remove(self, key: ObjectKey, *, corrupt: bool = False) -> None:
        with self._lock:
            entry = self._index.get(key)
            if entry is None:
                return
            self.counts.errors["corrupt"] += corrupt
            if self._index.remove(entry):
                self._free(entry)
            else:
                self._data.pop(key, None)
        self._notify_removed([entry])

    def _free(self, entry: Entry) -> None:
        """Free a removed entry that has no readers."""
        if entry.key not in self._index:
            self._data.pop(entry.key, None)
        self._index.free(entry)

    def _notify_removed(self, removed: list[Entry]) -> None:
        for entry in removed:
            self._on_removed(entry.key)

    def _check_open(self) -> None:
        if self._closed:
            raise TierClosedError("the RAM tier is closed")

    def close(self) -> None:
        """Drop all objects. Borrowed buffers stay valid until they are released."""
        with self._lock:
            self._closed = True
            for entry in list(self._index):
                if self._index.remove(entry):
                    self._free(entry)
            self._data.clear()


class _BorrowedBuffer:
    """An `ObjectBuffer` that protects its object from eviction until it is released."""

    def __init__(self, tier: RamTier, entry: Entry, data: memoryview) -> None:
        self._tier, self._entry, self.data = tier, entry, data
        self._released = threading.Lock()

    @property
    def verified(self) -> bool:
        stamp = self._entry.verified_stamp
        return stamp is not None and stamp == (0, self.data.nbytes, _checksum(self.data))

    def mark_verified(self) -> None:
        self._entry.verified_stamp = (0, self.data.nbytes, _checksum(self.data))

    def release(self) -> None:
        if self._released.acquire(blocking=False):
            self._tier._release(self._entry)


def _concatenate(parts: Parts, size: int) -> memoryview:
    data = np.empty(size, np.uint8).data
    offset = 0
    for part in parts:
        data[offset : offset + part.nbytes] = part.cast("B")
        offset += part.nbytes
    return data


def _checksum(data: memoryview) -> int:
    """Sum the bytes as 64-bit words, modulo 2^64. Any single flipped bit changes the result."""
    aligned_bytes = data.nbytes // _WORD_BYTES * _WORD_BYTES
    words = int(np.frombuffer(data[:aligned_bytes], np.uint64).sum(dtype=np.uint64)) if aligned_bytes else 0
    return (words + int.from_bytes(data[aligned_bytes:], "little")) % (1 << 64)
