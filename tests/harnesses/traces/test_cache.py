"""LRU eviction in the simulated cache tiers."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.support.traces.cache import BlockCache, CacheChanges, TieredCache
from benchmarks.support.traces.costs import DEFAULT_COSTS


def test_a_block_evicted_from_one_tier_stays_in_the_larger_ones() -> None:
    cache = TieredCache(replace(DEFAULT_COSTS, device_blocks=2, ram_blocks=4, ssd_blocks=6))
    for first in (0, 2, 4, 6, 2):
        cache.touch([first, first + 1])
    contents = [[block for block in range(8) if block in tier] for tier in (cache.device, cache.ram, cache.ssd)]
    assert contents == [[2, 3], [2, 3, 6, 7], [2, 3, 4, 5, 6, 7]]


def test_the_end_of_the_least_recently_used_prompt_is_evicted_first() -> None:
    cache = BlockCache(4)
    for prompt in ([7], [1, 2, 3], [7]):
        cache.touch(prompt)
    cache.take_changes()
    cache.touch([9])
    assert cache.take_changes() == CacheChanges(added=(9,), evicted=(3,))
    assert cache.matched_blocks([1, 2, 3]) == 2
