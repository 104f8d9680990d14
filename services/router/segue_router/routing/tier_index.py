"""An inverted index from a chunk to the workers that hold its objects in RAM or on SSD, built from heartbeats.

A hundred workers can hold 50 million objects, which would take gigabytes as Python objects. Each object is therefore
one 64-bit *record* in a sorted array. The first 16 bits of the chunk's short hash select the array. The record has the
other 40, followed by the number of a *shelf*: one layer group in one tier of one worker.

Forgetting a worker only drops its shelves. Lookups skip their records, and later heartbeats sweep them out.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import count

from segue.protocol.messages import Heartbeat, Tier, short_hash

_HASH_BITS = 40
_HASH_MASK = (1 << _HASH_BITS) - 1
_SHELF_BITS = 24
_SHELF_MASK = (1 << _SHELF_BITS) - 1
_SWEEP_RECORDS = 4_096  # Checked per heartbeat, in about 0.3 ms.
_SWEEP_RECORDS_PER_ADDED = 4  # Sweeping must outpace workers that list their tiers again and again.


class TierIndex:
    """The objects in the RAM and SSD tiers of the live workers.

    Attributes:
        hidden: The workers whose objects `find` leaves out for now, because reads from them would probably hang.
    """

    def __init__(self) -> None:
        self.hidden: Collection[str] = ()
        self._buckets: defaultdict[int, array[int]] = defaultdict(lambda: array("Q"))
        self._shelves: dict[int, tuple[str, Tier, str]] = {}  # number -> (worker, tier, group)
        self._numbers: dict[str, dict[tuple[Tier, str], int]] = {}  # worker -> (tier, group) -> number
        self._counter = count()
        self._counts: dict[str, int] = {}
        self._unswept: list[array[int]] = []
        self._needs_sweep = False

    def __bool__(self) -> bool:
        return bool(self._shelves)

    def count(self, worker: str) -> int:
        """Return the number of objects that one worker holds. An object in both tiers counts twice."""
        return self._counts.get(worker, 0)

    def find(self, chunk_hash: str) -> list[int]:
        """Return the shelves that hold a chunk, for `holders`. Chunks with equal results have the same holders."""
        key = short_hash(chunk_hash)
        bucket = self._buckets.get(key >> _HASH_BITS)
        if not bucket:
            return []
        first = (key & _HASH_MASK) << _SHELF_BITS
        records = bucket[bisect_left(bucket, first) : bisect_left(bucket, first + _SHELF_MASK + 1)]
        shelves = [number for record in records if (number := record - first) in self._shelves]
        if self.hidden:
            return [number for number in shelves if self._shelves[number][0] not in self.hidden]
        return shelves

    def holders(self, shelves: Sequence[int]) -> Mapping[tuple[Tier, str], set[str]]:
        """Return the workers of a result of `find`, by tier and layer group."""
        holders: dict[tuple[Tier, str], set[str]] = {}
        for number in shelves:
            worker, tier, group = self._shelves[number]
            holders.setdefault((tier, group), set()).add(worker)
        return holders

    def apply(self, heartbeat: Heartbeat) -> None:
        """Apply a heartbeat's changes to its worker's tiers."""
        worker = heartbeat.worker
        if heartbeat.held_reset:
            self.forget(worker)
        added = 0
        for held in heartbeat.held:
            shelf = self._shelf(worker, held.tier, held.group)
            removed = self._update(shelf, held.removed, present=False)
            self._counts[worker] = self.count(worker) - removed + self._update(shelf, held.added, present=True)
            added += len(held.added)
        self._sweep(_SWEEP_RECORDS + _SWEEP_RECORDS_PER_ADDED * added)

    def forget(self, worker: str) -> None:
        """Remove everything that a worker has reported, in a time that does not depend on how much that is."""
        for number in self._numbers.pop(worker, {}).values():
            del self._shelves[number]
        if self._counts.pop(worker, 0):
            self._needs_sweep = True

    def _shelf(self, worker: str, tier: Tier, group: str) -> int:
        numbers = self._numbers.setdefault(worker, {})
        while (tier, group) not in numbers:
            # A number comes up again only after millions of heartbeats, which have swept out its old records.
            number = next(self._counter) & _SHELF_MASK
            if number not in self._shelves:
                numbers[tier, group] = number
                self._shelves[number] = (worker, tier, group)
        return numbers[tier, group]

    def _update(self, shelf: int, keys: Sequence[int], *, present: bool) -> int:
        """Add objects to a shelf or remove them, and return for how many of them that was a change."""
        changed = 0
        for key in keys:
            bucket = self._buckets[key >> _HASH_BITS]
            record = (key & _HASH_MASK) << _SHELF_BITS | shelf
            position = bisect_left(bucket, record)
            if present == (position < len(bucket) and bucket[position] == record):
                continue
            changed += 1
            if present:
                bucket.insert(position, record)
            else:
                del bucket[position]
        return changed

    def _sweep(self, budget: int) -> None:
        """Check about `budget` records, and delete those of forgotten workers."""
        if self._needs_sweep and not self._unswept:
            self._needs_sweep, self._unswept = False, list(self._buckets.values())
        shelves = self._shelves
        while budget > 0 and self._unswept:
            bucket = self._unswept.pop()
            budget -= len(bucket) + 8  # A bucket itself costs as much as a few records.
            bucket[:] = array("Q", [record for record in bucket if record & _SHELF_MASK in shelves])
