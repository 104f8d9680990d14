"""Run one trace replay under a named policy, scale a trace to a target load, and summarize the result."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from benchmarks.support.traces.cache import ClusterStorage
from benchmarks.support.traces.cluster import Cluster, ReplayConfig, ReplayResult
from benchmarks.support.traces.costs import ReportError, TierSet
from benchmarks.support.traces.policies import baselines
from benchmarks.support.traces.policies.base import Policy
from benchmarks.support.traces.policies.segue import SeguePolicy
from benchmarks.support.traces.trace_file import TraceRequest, scale_time

_LOAD_TOLERANCE = 0.005
_MAX_LOAD_ITERATIONS = 6


class PolicyName(StrEnum):
    """The routing policies that can be replayed."""

    SEGUE = "segue"
    ROUND_ROBIN = "round-robin"
    LEAST_LOADED = "least-loaded"
    LONGEST_PREFIX = "longest-prefix"
    CACHE_AWARE = "cache-aware"
    WEIGHTED = "weighted"


@dataclass(frozen=True)
class Summary:
    """Statistics of one replay. The first four are TTFT in ms; `hit_by_tier` holds shares of all prompt tokens."""

    mean: float
    p50: float
    p90: float
    p99: float
    hit_by_tier: dict[str, float]
    recomputed_tokens: int
    max_over_mean_busy: float
    max_over_mean_work: float
    decisions_per_s: float


def replay(requests: Sequence[TraceRequest], config: ReplayConfig) -> ReplayResult:
    """Replay requests on a new, empty cluster.

    Raises:
        ValueError: If the policy name is unknown.
    """
    storage = ClusterStorage()
    return Cluster(config, _make_policy(config, storage), storage).run(requests)


def scale_to_load(requests: Sequence[TraceRequest], load: float, tiers: TierSet, workers: int) -> list[TraceRequest]:
    """Scale a trace's arrival times until round robin uses the share `load` of the workers' capacity.

    This takes several replays, because the amount of work depends on cache hits and those depend on timing.
    """
    config = ReplayConfig(PolicyName.ROUND_ROBIN, tiers, ReportError.NONE, seed=0, workers=workers)
    duration_ms = max(1.0, requests[-1].arrival_ms - requests[0].arrival_ms)
    factor = 1.0
    for _ in range(_MAX_LOAD_ITERATIONS):
        work_ms = sum(finished.work_ms for finished in replay(scale_time(requests, factor), config).finished)
        actual = work_ms / (workers * duration_ms * factor)
        if abs(actual / load - 1) <= _LOAD_TOLERANCE:
            break
        factor *= actual / load
    return scale_time(requests, factor)


def summarize(result: ReplayResult) -> Summary:
    """Reduce a replay to its statistics."""
    ttfts_ms = sorted(finished.ttft_ms for finished in result.finished)
    prompt_tokens = sum(finished.job.request.input_tokens for finished in result.finished)
    hits: Counter[str] = Counter()
    work_ms = [0.0] * len(result.busy_ms)
    for finished in result.finished:
        hits.update(finished.job.hits)
        work_ms[finished.worker] += finished.work_ms
    return Summary(
        mean=sum(ttfts_ms) / len(ttfts_ms),
        p50=quantile(ttfts_ms, 0.5),
        p90=quantile(ttfts_ms, 0.9),
        p99=quantile(ttfts_ms, 0.99),
        hit_by_tier={tier: tokens / prompt_tokens for tier, tokens in sorted(hits.items())},
        recomputed_tokens=sum(finished.job.recomputed_tokens for finished in result.finished),
        max_over_mean_busy=max_over_mean(result.busy_ms),
        max_over_mean_work=max_over_mean(work_ms),
        decisions_per_s=len(result.decision_s) / max(sum(result.decision_s), 1e-9),
    )


def max_over_mean(values: Sequence[float]) -> float:
    """Measure imbalance: 1 if all values are equal, `len(values)` if one of them has everything."""
    total = sum(values)
    return max(values) * len(values) / total if total else 1.0


def quantile(ordered: Sequence[float], share: float) -> float:
    """Return the smallest of the sorted values that at least this share of them does not exceed."""
    return ordered[math.ceil(share * len(ordered)) - 1]


def _make_policy(config: ReplayConfig, storage: ClusterStorage) -> Policy:
    match PolicyName(config.policy):
        case PolicyName.SEGUE:
            return SeguePolicy(config.workers, config.seed, config.costs, config.tiers, storage)
        case PolicyName.ROUND_ROBIN:
            return baselines.RoundRobin(config.workers)
        case PolicyName.LEAST_LOADED:
            return baselines.LeastLoaded(config.workers, config.seed, config.costs)
        case PolicyName.LONGEST_PREFIX:
            return baselines.LongestPrefix(config.workers, config.seed)
        case PolicyName.CACHE_AWARE:
            return baselines.CacheAware(config.workers, config.seed)
        case PolicyName.WEIGHTED:
            return baselines.WeightedOverlap(config.workers, config.seed)
