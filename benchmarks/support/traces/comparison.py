"""Replay a trace for every combination of tier set, load, report error, policy and seed, using all cores.

The load is the share of the workers' capacity that round robin would use. The report error says how the costs in
workers' heartbeats deviate from their true costs.
"""

from __future__ import annotations

import multiprocessing
import statistics
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, as_completed
from dataclasses import dataclass, fields
from itertools import product

from benchmarks.support.traces.cluster import ReplayConfig
from benchmarks.support.traces.costs import ReportError, TierSet
from benchmarks.support.traces.replay import PolicyName, Summary, replay, scale_to_load, summarize
from benchmarks.support.traces.trace_file import TraceRequest

_WARMUP_SHARE = 0.25


@dataclass(frozen=True)
class Grid:
    """The values to combine. `seeds` is the number of runs of each combination."""

    workers: int = 8
    policies: tuple[PolicyName, ...] = tuple(PolicyName)
    tiers: tuple[TierSet, ...] = tuple(TierSet)
    loads: tuple[float, ...] = (0.3, 0.6, 0.85, 1.1)
    errors: tuple[ReportError, ...] = (ReportError.REDRAWN, ReportError.PERSISTENT)
    seeds: int = 3


@dataclass(frozen=True)
class GridResult:
    """The result for one tier set, load and report error: each policy's median over the seeds."""

    tiers: TierSet
    load: float
    error: ReportError
    policies: dict[PolicyName, Summary]


def warmup_requests(error: ReportError, requests: int) -> int:
    """Return how many leading requests to leave out of the statistics, so that a persistent error can be learned."""
    return int(_WARMUP_SHARE * requests) if error is ReportError.PERSISTENT else 0


def compare(requests: Sequence[TraceRequest], grid: Grid, on_progress: Callable[[int, int], None]) -> list[GridResult]:
    """Run the whole grid. `on_progress` receives the number of finished replays and their total."""
    runs: dict[tuple[TierSet, float, ReportError, PolicyName], list[Future[Summary]]] = {}
    with ProcessPoolExecutor(mp_context=multiprocessing.get_context("spawn")) as pool:
        scaled = {
            (tiers, load): pool.submit(scale_to_load, requests, load, tiers, grid.workers)
            for tiers, load in product(grid.tiers, grid.loads)
        }
        for tiers, load, error, policy in product(grid.tiers, grid.loads, grid.errors, grid.policies):
            warmup = warmup_requests(error, len(requests))
            futures = runs[tiers, load, error, policy] = []
            # Round robin does not depend on the seed.
            for seed in range(1 if policy is PolicyName.ROUND_ROBIN else grid.seeds):
                config = ReplayConfig(policy, tiers, error, seed, grid.workers, warmup_requests=warmup)
                futures.append(pool.submit(_run, scaled[tiers, load].result(), config))
        pending = [future for futures in runs.values() for future in futures]
        for done, _ in enumerate(as_completed(pending), 1):
            on_progress(done, len(pending))
    medians = {key: _median([future.result() for future in futures]) for key, futures in runs.items()}
    return [
        GridResult(tiers, load, error, {policy: medians[tiers, load, error, policy] for policy in grid.policies})
        for tiers, load, error in product(grid.tiers, grid.loads, grid.errors)
    ]


def _run(requests: Sequence[TraceRequest], config: ReplayConfig) -> Summary:
    return summarize(replay(requests, config))


def _median(summaries: Sequence[Summary]) -> Summary:
    """Take the median of each statistic separately."""
    tiers = sorted({tier for summary in summaries for tier in summary.hit_by_tier})
    hits = {tier: statistics.median(summary.hit_by_tier.get(tier, 0.0) for summary in summaries) for tier in tiers}
    values = {
        field.name: statistics.median(getattr(summary, field.name) for summary in summaries)
        for field in fields(Summary)
        if field.name != "hit_by_tier"
    }
    return Summary(**values, hit_by_tier=hits)
