"""The KV cache of a simulated worker: inclusive LRU tiers of trace blocks."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field

from benchmarks.support.traces.costs import Costs


@dataclass(frozen=True, slots=True)
class CacheChanges:
    """The blocks that entered and left one tier between two heartbeats."""

    added: tuple[int, ...] = ()
    evicted: tuple[int, ...] = ()


class BlockCache:
    """One tier: an LRU set of block ids that records its changes."""

    def __init__(self, capacity: float) -> None:
        self._capacity = capacity
        self._blocks: OrderedDict[int, None] = OrderedDict()
        self._changed: list[int] = []  # Each block that has entered or left, oldest first.
        self._read_up_to: Counter[int] = Counter()  # Each reader's position in that list.

    def __contains__(self, block: int) -> bool:
        return block in self._blocks

    def matched_blocks(self, blocks: Sequence[int]) -> int:
        """Return how many leading blocks of a prompt are cached."""
        # `touch` keeps a block for at least as long as any block after it, so the cached ones come first.
        return bisect_left(blocks, True, key=lambda block: block not in self._blocks)

    def touch(self, blocks: Sequence[int]) -> None:
        """Insert or refresh a prompt's blocks so that its end is evicted before its beginning."""
        for block in reversed(blocks):
            if block in self._blocks:
                self._blocks.move_to_end(block)
            else:
                self._blocks[block] = None
                self._changed.append(block)
        while len(self._blocks) > self._capacity:
            block, _ = self._blocks.popitem(last=False)
            self._changed.append(block)

    def take_changes(self, reader: int = 0) -> CacheChanges:
        """Return the changes since the previous call for the same reader."""
        changed = dict.fromkeys(self._changed[self._read_up_to[reader] :])
        self._read_up_to[reader] = len(self._changed)
        added = tuple(block for block in changed if block in self._blocks)
        return CacheChanges(added, tuple(block for block in changed if block not in self._blocks))


class BlocksInUse:
    """The blocks of a set of requests. A block that several of them share counts once."""

    def __init__(self) -> None:
        self._references: Counter[int] = Counter()

    def __len__(self) -> int:
        return len(self._references)

    def size_with(self, blocks: Sequence[int]) -> int:
        """Return the number of blocks that would be in use with one more prompt."""
        shared = bisect_left(blocks, True, key=lambda block: block not in self._references)
        return len(self) + len(blocks) - shared

    def add(self, blocks: Sequence[int]) -> None:
        self._references.update(blocks)

    def remove(self, blocks: Sequence[int]) -> None:
        for block in blocks:
            self._references[block] -= 1
            if not self._references[block]:
                self._references.pop(block)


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
