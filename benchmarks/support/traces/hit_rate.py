"""Untimed replay: cache hit rates that depend only on the order of requests, not on any cost model.

Each worker has a single LRU cache. A request hits the leading blocks that its worker has, and the remaining blocks
count as that worker's work. The "unbounded" policy has one infinite cache and gives the highest possible hit rate.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from benchmarks.support.traces.cache import BlockCache, ClusterStorage
from benchmarks.support.traces.costs import DEFAULT_COSTS, TierSet
from benchmarks.support.traces.policies.base import WorkerReport
from benchmarks.support.traces.policies.segue import SeguePolicy
from benchmarks.support.traces.replay import max_over_mean
from benchmarks.support.traces.trace_file import TraceRequest

UNTIMED_POLICIES = ("unbounded", "round-robin", "longest-prefix", "balanced", "segue")
_CACHE_BLOCKS = 5_859  # Three million tokens per worker.
_COSTS = replace(DEFAULT_COSTS, report_delay_ms=0.0, network_ms=0.0)


@dataclass(frozen=True)
class HitRate:
    """The share of blocks that hit a cache, and the busiest worker's work divided by the mean."""

    hit_rate: float
    max_over_mean_work: float


def untimed_hit_rate(requests: Sequence[TraceRequest], policy: str, workers: int = 8) -> HitRate:
    """Route the requests in order under one policy.

    Raises:
        ValueError: If the policy is not in `UNTIMED_POLICIES`.
    """
    if policy not in UNTIMED_POLICIES:
        raise ValueError(f"unknown policy {policy!r}: expected one of {', '.join(UNTIMED_POLICIES)}")
    caches = [BlockCache(math.inf)] if policy == "unbounded" else [BlockCache(_CACHE_BLOCKS) for _ in range(workers)]
    segue = SeguePolicy(len(caches), 0, _COSTS, TierSet.LOCAL, ClusterStorage())
    work = [0] * len(caches)
    for index, request in enumerate(requests):
        matched = [cache.matched_blocks(request.blocks) for cache in caches]
        mean_work = max(1.0, sum(work) / len(work))
        loads = [blocks / mean_work for blocks in work]
        if policy == "segue":
            # Without time there is no queue. This stand-in trades load against hits as "balanced" does.
            for worker, cache in enumerate(caches):
                queue_ms = request.input_tokens * _COSTS.prefill_ms_per_token * loads[worker]
                segue.on_report(WorkerReport(worker, queue_ms, device=cache.take_changes()), index)
            chosen = segue.choose(index, request, index)
        else:
            chosen = _choose(policy, index, [blocks / len(request.blocks) for blocks in matched], loads)
        work[chosen] += len(request.blocks) - matched[chosen]
        caches[chosen].touch(request.blocks)
    return HitRate(1 - sum(work) / sum(len(request.blocks) for request in requests), max_over_mean(work))


def _choose(policy: str, index: int, hit_shares: Sequence[float], loads: Sequence[float]) -> int:
    workers = len(loads)
    if policy == "longest-prefix":
        return min(range(workers), key=lambda worker: (-hit_shares[worker], (worker - index) % workers))
    if policy == "balanced":
        return max(range(workers), key=lambda worker: hit_shares[worker] - loads[worker])
    return index % workers
