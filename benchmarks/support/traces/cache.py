"""The KV cache of a simulated worker: inclusive LRU tiers of trace blocks.

Only reusable blocks count against capacity. The pages of running requests are not modelled.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field

from benchmarks.support.traces.costs import Costs


@dataclass(frozen=True, slots=True)
class CacheChanges:
    """The blocks that entered and left one tier between two heartbeats."""

    added: tuple[int, ...] = ()
    evicted: tuple[int, ...] = ()


NO_CHANGES = CacheChanges()


class BlockCache:
    """One tier: an LRU set of block ids that records its changes."""

    def __init__(self, capacity: float) -> None:
        self._capacity = capacity
        self._blocks: OrderedDict[int, None] = OrderedDict()
        self._changed: dict[int, None] = {}

    def __contains__(self, block: int) -> bool:
        return block in self._blocks

    def matched_blocks(self, blocks: Sequence[int]) -> int:
        """Return how many leading blocks of a prompt are cached."""
        return next((index for index, block in enumerate(blocks) if block not in self._blocks), len(blocks))

    def touch(self, blocks: Sequence[int]) -> None:
        """Insert or refresh a prompt's blocks so that its end is evicted before its beginning."""
        for block in reversed(blocks):
            if block in self._blocks:
                self._blocks.move_to_end(block)
            else:
                self._blocks[block] = self._changed[block] = None
        while len(self._blocks) > self._capacity:
            block, _ = self._blocks.popitem(last=False)
            self._changed[block] = None

    def take_changes(self) -> CacheChanges:
        """Return the changes since the previous call."""
        if not self._changed:
            return NO_CHANGES
        changed = self._changed
        self._changed = {}
        added = tuple(block for block in changed if block in self._blocks)
        return CacheChanges(added, tuple(block for block in changed if block not in self._blocks))


class TieredCache:
    """A worker's device, RAM and SSD tiers. A block evicted from one stays in the larger ones."""

    def __init__(self, costs: Costs) -> None:
        self.device = BlockCache(costs.device_blocks)
        self.ram = BlockCache(costs.ram_blocks)
        self.ssd = BlockCache(costs.ssd_blocks)

    def touch(self, blocks: Sequence[int]) -> None:
        """Insert or refresh blocks in every tier."""
        for tier in (self.device, self.ram, self.ssd):
            tier.touch(blocks)


@dataclass
class ClusterStorage:
    """The true cache state of the whole cluster.

    Attributes:
        caches: Every worker's cache, for reads from peers.
        uploaded_ms: The time from which each block is in the object store.
        computed: All blocks that any worker has computed, for counting repeated work.
    """

    caches: list[TieredCache] = field(default_factory=list)
    uploaded_ms: dict[int, float] = field(default_factory=dict)
    computed: set[int] = field(default_factory=set)
