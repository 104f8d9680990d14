"""An inverted index from prefix hash to the workers that have that prefix on their device, built from heartbeats.

GPU means the whole prefix is in device pages; it is advertised at chunk ends and at recently used page ends. INFLIGHT
means a running prefill will reach that point. Copies in RAM and on SSD are in `tier_index`, and the catalog tracks S3.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any

from cachetools import LRUCache

from segue.controller.protocol import Gone, Heartbeat, Resident, Tier

_MAX_OFFERED_PROMPTS = 65_536


class PrefixIndex:
    """Prefixes held by the live workers.

    Attributes:
        ends: How many advertised prefixes end at each position. A prompt is hashed only at these positions when
            looking for a match inside a chunk.
    """

    def __init__(self) -> None:
        self.ends: Counter[int] = Counter()
        # Each table maps prefix hash -> worker -> detail.
        self._gpu: dict[str, dict[str, None]] = {}
        self._inflight: dict[str, dict[str, float]] = {}  # The time of arrival, as the worker reported it.
        self._assumed: dict[str, dict[str, float]] = {}  # The same, as this router predicted it.
        self._tables: dict[Tier, dict[str, dict[str, Any]]] = {Tier.GPU: self._gpu, Tier.INFLIGHT: self._inflight}
        self._lengths: dict[str, dict[str, int]] = {}  # worker -> prefix hash -> tokens
        self._offered: LRUCache[str, None] = LRUCache(_MAX_OFFERED_PROMPTS)

    def count(self, worker: str) -> int:
        """Return the number of prefixes that one worker advertises."""
        return len(self._lengths.get(worker, ()))

    def in_gpu(self, prefix: str) -> Collection[str]:
        """Return the workers that have the prefix in device pages."""
        return self._gpu.get(prefix, ())

    def arrivals(self, prefix: str) -> Mapping[str, float]:
        """Return the workers that are prefilling the prefix, each with the time at which it should be ready."""
        return self._assumed.get(prefix, {}) | self._inflight.get(prefix, {})

    def was_offered(self, prefix: str) -> bool:
        """Return whether this router has recently offered a prompt whose last uncached chunk ends the prefix."""
        return prefix in self._offered

    def apply(self, heartbeat: Heartbeat, now_ms: float, reset: bool) -> None:
        """Apply a heartbeat's changes. With `reset`, they replace everything known about its worker."""
        if reset:
            self.forget(heartbeat.worker)
        # Removals come first, because a prefix may be evicted and come back between two heartbeats.
        for gone in heartbeat.gone:
            self.drop(heartbeat.worker, gone)
        for resident in heartbeat.resident:
            self._add(heartbeat.worker, resident, now_ms)

    def drop(self, worker: str, gone: Gone) -> None:
        """Remove a prefix from one tier of a worker, if it is there."""
        if not _discard(self._tables.get(gone.tier, {}), gone.hash, worker):
            return
        if not any(worker in table.get(gone.hash, ()) for table in self._tables.values()):
            self._uncount_end(self._lengths[worker].pop(gone.hash))

    def forget(self, worker: str) -> None:
        """Remove every prefix that a worker has advertised."""
        for prefix, tokens in self._lengths.pop(worker, {}).items():
            for table in self._tables.values():
                _discard(table, prefix, worker)
            self._uncount_end(tokens)

    def assume(self, worker: str, arrivals: Mapping[str, float]) -> list[str]:
        """Mark prefixes as in flight before a heartbeat confirms it. Return the newly marked ones, for `unassume`."""
        if arrivals:
            self._offered[list(arrivals)[-1]] = None
        added = [prefix for prefix in arrivals if worker not in self._assumed.get(prefix, ())]
        for prefix in added:
            self._assumed.setdefault(prefix, {})[worker] = arrivals[prefix]
        return added

    def unassume(self, worker: str, prefixes: Collection[str]) -> None:
        """Undo `assume`."""
        for prefix in prefixes:
            _discard(self._assumed, prefix, worker)

    def _add(self, worker: str, resident: Resident, now_ms: float) -> None:
        prefix = resident.hash
        if resident.tier not in self._tables:
            return
        lengths = self._lengths.setdefault(worker, {})
        if prefix not in lengths:
            lengths[prefix] = resident.end
            self.ends[resident.end] += 1
        if resident.tier is Tier.GPU:
            self._gpu.setdefault(prefix, {})[worker] = None
            _discard(self._inflight, prefix, worker)
        else:
            self._inflight.setdefault(prefix, {})[worker] = now_ms + resident.arrival_ms

    def _uncount_end(self, tokens: int) -> None:
        """Update `ends` after a worker has lost a prefix from its last tier."""
        self.ends[tokens] -= 1
        if not self.ends[tokens]:
            del self.ends[tokens]


def _discard(table: dict[str, dict[str, Any]], prefix: str, worker: str) -> bool:
    """Remove a worker from a prefix's holders and return whether it was one."""
    holders = table.get(prefix)
    if holders is None or worker not in holders:
        return False
    del holders[worker]
    if not holders:
        del table[prefix]
    return True
