"""The eviction order of the RAM and SSD tiers. This module does no I/O and reads no clock.

Each tenant has a *candidate*, the object that it would miss least. GreedyDual-Size-Frequency (Cherkasova, 1998) chooses
it: an object's priority is `clock + uses * reload cost / size`, computed at its last use. The lowest priority is
evicted and becomes the tenant's new clock, which ages unused objects. The window of a sparse layer group counts as no
larger than a chunk's full attention. Otherwise it would go long before the chunks that are useless without it.

The victim is the candidate of the tenant that is furthest above its share. Shares are equal, but a tenant's share
halves with every half-life for which its candidate has been unused:

    excess = bytes that the tenant holds * 2 ** (idle time of its candidate / half-life)

A tenant that writes quickly therefore evicts its own objects. One that holds 1/2^k as much keeps each object for at
least k half-lives after its last use. When a tier turns over slowly, idle time dominates and the oldest go first.

Time multiplies every tenant's excess by the same factor, so their order is stable and each operation costs O(log n).
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from itertools import count
from typing import Generic, TypeVar

from segue.continuation.keys import ObjectKey
from segue.continuation.layout import window_chunks

T = TypeVar("T", bound=Hashable)

_MAX_USES = 64


class _PriorityQueue(Generic[T]):
    """A min-heap whose items can be moved and removed. Among equal priorities, the item that was set first leads."""

    def __init__(self) -> None:
        self._current: dict[T, tuple[float, int, T]] = {}
        self._heap: list[tuple[float, int, T]] = []
        self._sequence = count()

    def set(self, item: T, priority: float) -> None:
        self._current[item] = node = (priority, next(self._sequence), item)
        heapq.heappush(self._heap, node)
        if len(self._heap) > 16 + 2 * len(self._current):
            self._heap = list(self._current.values())
            heapq.heapify(self._heap)

    def discard(self, item: T) -> None:
        self._current.pop(item, None)

    def first(self) -> tuple[float, T] | None:
        """Return the lowest priority and its item."""
        while self._heap and self._current.get(self._heap[0][2]) is not self._heap[0]:
            heapq.heappop(self._heap)
        return (self._heap[0][0], self._heap[0][2]) if self._heap else None


@dataclass(slots=True)
class _Usage:
    size: int
    used_at: float
    uses: int = 1


@dataclass(slots=True)
class _Tenant:
    objects: dict[ObjectKey, _Usage] = field(default_factory=dict)
    evictable: _PriorityQueue[ObjectKey] = field(default_factory=_PriorityQueue)
    size: int = 0
    clock: float = 0.0
    chunk_size: int = 0  # That of its latest object other than a sparse window.


class EvictionOrder:
    """Ranks the objects of one tier. Times are in seconds on any one clock.

    Args:
        reload_ms: Predicts the time to fetch an evicted object of a given size again.
        half_life_s: The idle time that halves a tenant's share.
    """

    def __init__(self, reload_ms: Callable[[int], float], half_life_s: float) -> None:
        self._reload_ms = reload_ms
        self._half_life_s = half_life_s
        self._tenants: dict[str, _Tenant] = {}
        self._owners_by_excess: _PriorityQueue[str] = _PriorityQueue()

    def add(self, key: ObjectKey, size: int, used_at: float) -> None:
        """Start ranking an object of `size` bytes."""
        tenant = self._tenants.get(key.owner) or self._tenants.setdefault(key.owner, _Tenant())
        tenant.objects[key] = _Usage(size, used_at)
        tenant.size += size
        if not window_chunks(key.group):
            tenant.chunk_size = size
        self.unprotect(key, used_at)

    def protect(self, key: ObjectKey, *, is_use: bool = True) -> None:
        """Exempt an object from eviction, usually for a use. It still counts against its tenant's share."""
        tenant = self._tenants[key.owner]
        usage = tenant.objects[key]
        usage.uses = min(_MAX_USES, usage.uses + is_use)
        tenant.evictable.discard(key)
        self._rank_tenant(key.owner)

    def unprotect(self, key: ObjectKey, now: float) -> None:
        """Make an object evictable, after its last reader has finished."""
        tenant = self._tenants[key.owner]
        usage = tenant.objects[key]
        usage.used_at = now
        size = min(usage.size, tenant.chunk_size or usage.size) if window_chunks(key.group) else usage.size
        tenant.evictable.set(key, tenant.clock + usage.uses * self._reload_ms(size) / max(1, size))
        self._rank_tenant(key.owner)

    def remove(self, key: ObjectKey) -> None:
        """Forget an object."""
        tenant = self._tenants[key.owner]
        tenant.size -= tenant.objects.pop(key).size
        tenant.evictable.discard(key)
        self._rank_tenant(key.owner)
        if not tenant.objects:
            del self._tenants[key.owner]

    def choose_victim(self) -> ObjectKey | None:
        """Return the object that the caller must evict and `remove`, or None if all are protected."""
        first = self._owners_by_excess.first()
        if first is None:
            return None
        tenant = self._tenants[first[1]]
        candidate = tenant.evictable.first()
        assert candidate is not None, "only tenants with a candidate are ranked"
        priority, key = candidate
        tenant.clock = max(tenant.clock, priority)
        return key

    def large_tenants(self) -> set[str]:
        """Return the owners that hold at least an equal share of all bytes."""
        total = sum(tenant.size for tenant in self._tenants.values())
        return {owner for owner, tenant in self._tenants.items() if tenant.size * len(self._tenants) >= total}

    def _rank_tenant(self, owner: str) -> None:
        tenant = self._tenants[owner]
        candidate = tenant.evictable.first()
        if candidate is None:
            self._owners_by_excess.discard(owner)
            return
        # The logarithm of the excess, without the term for the present time that all tenants have in common.
        log_excess = math.log2(max(1, tenant.size)) - tenant.objects[candidate[1]].used_at / self._half_life_s
        self._owners_by_excess.set(owner, -log_excess)
