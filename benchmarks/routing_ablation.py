"""Switch off one routing mechanism at a time and measure the effect in the simulators (docs/benchmarks.md).

Calibration is measured by trace replay. Burst handling is measured on the fault simulator's `new-system-prompt`
scenario. All times are simulated, so the results do not depend on the machine.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from unittest.mock import patch

from benchmarks.support.report import spread, write_report
from benchmarks.support.traces.cluster import ReplayConfig
from benchmarks.support.traces.comparison import Grid, warmup_requests
from benchmarks.support.traces.costs import ReportError, TierSet
from benchmarks.support.traces.generator import CHAT, generate_trace
from benchmarks.support.traces.replay import PolicyName, replay, scale_to_load, summarize
from benchmarks.support.traces.trace_file import TraceRequest
from segue_router.routing import calibration, planner
from segue_router.routing.bursts import BurstPolicy
from segue_router.routing.calibration import OverheadEstimator
from segue_router.routing.plan import TieBreak
from tests.simulator.commands.files import load
from tests.simulator.metrics import collect_metrics
from tests.simulator.world import World

CALIBRATION: dict[str, AbstractContextManager[object]] = {
    "complete": nullcontext(),
    "no smoothing": patch.object(calibration, "SMOOTHING_FACTOR", 1.0),
    "no correction": patch.object(calibration, "CORRECTION_BOUNDS", (1.0, 1.0)),
    "no snapping": patch.object(calibration, "SNAP_TOLERANCE", 0.0),
    "no overhead": patch.object(OverheadEstimator, "learn", lambda *_: None),
}
BURSTS: dict[str, AbstractContextManager[object]] = {
    "complete": nullcontext(),
    "no agreement": patch.object(planner, "initial_tiebreak", lambda *_: TieBreak()),
    "no spread": patch.object(BurstPolicy, "spread", lambda *_: None),
    "no extra copy": patch.object(BurstPolicy, "_candidate_for_extra_copy", lambda *_: None),
}


def measure_trace(requests: Sequence[TraceRequest], error: ReportError, seeds: int) -> dict[str, object]:
    """Replay a trace on local tiers and return mean TTFT and imbalance."""
    warmup = warmup_requests(error, len(requests))
    runs = [
        summarize(replay(requests, ReplayConfig(PolicyName.SEGUE, TierSet.LOCAL, error, seed, warmup_requests=warmup)))
        for seed in range(seeds)
    ]
    return {
        "mean_ttft_ms": spread(run.mean for run in runs),
        "max_over_mean_work": spread(run.max_over_mean_work for run in runs),
    }


def measure_burst(gap_ms: float, slow_fetch: bool = False) -> dict[str, object]:
    """Run the burst scenario with this much extra time between arrivals. `slow_fetch` also uses only one router."""
    schedule = load("new-system-prompt")
    requests = tuple(replace(spec, at_ms=spec.at_ms + index * gap_ms) for index, spec in enumerate(schedule.requests))
    if slow_fetch:
        workers = tuple(replace(worker, peer_ms=5.0, object_ms=5.0) for worker in schedule.settings.workers)
        schedule = replace(schedule, settings=replace(schedule.settings, workers=workers))
        requests = tuple(replace(spec, router=0) for spec in requests)
    world = World(replace(schedule, requests=requests))
    metrics = collect_metrics(world, world.run())
    return {name: metrics[name] for name in ("computed.system", "served.max_over_mean", "ttft.mean_ms")}


def main() -> None:
    """Run all ablations and write the report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--requests", type=int, default=1_000)
    parser.add_argument("--load", type=float, default=0.6)
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    requests = generate_trace(CHAT, args.requests)
    requests = scale_to_load(requests, args.load, TierSet.LOCAL, workers=8)
    traces = {}
    bursts = {}
    for name, ablation in CALIBRATION.items():
        with ablation:
            traces[name] = {error.value: measure_trace(requests, error, args.seeds) for error in Grid.errors}
    for name, ablation in BURSTS.items():
        with ablation:
            bursts[name] = {
                "simultaneous": measure_burst(0.0),
                "staggered, slow fetch": measure_burst(50.0, slow_fetch=True),
            }
    write_report("routing_ablation", {"calibration": traces, "bursts": bursts})


if __name__ == "__main__":
    main()
