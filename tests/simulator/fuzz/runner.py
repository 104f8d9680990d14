"""Runs the random schedule of a seed, and aggregates the results of many seeds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median

from tests.simulator.checks.coverage import coverage_targets
from tests.simulator.fuzz.generate import generate
from tests.simulator.world import Failure, World


@dataclass(frozen=True, slots=True)
class SeedResult:
    """The outcome of one seed. `faults` counts only the faults that had something to act on."""

    seed: int
    events: int
    faults: int
    failure: Failure | None
    coverage: dict[str, int]
    ttft_ms: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class Summary:
    """The outcome of many seeds. `failures` is keyed by seed, and `missing` lists the coverage targets not reached."""

    seeds: int
    failures: dict[int, Failure]
    events_median: float
    faults_median: float
    coverage: dict[str, int]
    missing: list[str]


def run_seed(seed: int) -> SeedResult:
    """Generate the seed's schedule and run it."""
    world = World(generate(seed))
    failure = world.run()
    coverage = world.env.coverage.counts()
    faults = sum(count for name, count in coverage.items() if name.startswith("fault/"))
    return SeedResult(seed, world.steps, faults, failure, coverage, world.cluster.ingress.ttfts_ms())


def summarize(results: Iterable[SeedResult]) -> Summary:
    """Aggregate one or more results."""
    ordered = sorted(results, key=lambda result: result.seed)
    coverage: Counter[str] = Counter()
    for result in ordered:
        coverage.update(result.coverage)
    return Summary(
        seeds=len(ordered),
        failures={result.seed: result.failure for result in ordered if result.failure is not None},
        events_median=median(result.events for result in ordered),
        faults_median=median(result.faults for result in ordered),
        coverage=dict(sorted(coverage.items())),
        missing=[name for name in coverage_targets() if not coverage[name]],
    )
