"""Bursts with a shared new prefix in the fault simulator, including the loss of the workers that prefill it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.support.busy_burst import BurstCase, run_burst
from segue.controller.routing.bursts import BurstPolicy
from segue.simulation.core.schedule import Fault, FaultKind, RequestSpec, Schedule, Settings, WorkerSpec
from segue.simulation.metrics import Metrics, collect_metrics
from segue.simulation.world import World
from segue_cli.sim.files import load


def burst(size: int, *faults: Fault) -> Schedule:
    workers = tuple(WorkerSpec(f"w{index}", lanes=8, pages=600, context=1_024, max_requests=64) for index in range(4))
    requests = tuple(
        RequestSpec(f"q{index}", 600 + index / 10, "system", 768, 32, 4, deadline_ms=30_000) for index in range(size)
    )
    return Schedule("burst", Settings(workers, settle_ms=1_500), requests, faults)


def simulate(schedule: Schedule) -> Metrics:
    world = World(schedule)
    assert world.run() is None
    return collect_metrics(world, None)


def leaders() -> list[str]:
    """Return the workers that prefill the prefix when nothing fails."""
    metrics = simulate(burst(2))
    return [str(metrics[f"request.q{index}.workers"]) for index in range(2)]


@pytest.mark.slow
def test_two_workers_prefill_and_heartbeats_release_the_held_requests() -> None:
    metrics = simulate(load("new-system-prompt"))
    assert metrics["computed.system"] == 2 and metrics["restored.PEER"]
    assert "router event/PrefixesReported" in metrics and "router event/HoldExpired" not in metrics


@pytest.mark.parametrize("kind", [FaultKind.CRASH, FaultKind.DEVICE_ERROR, FaultKind.CANCEL, FaultKind.DRAIN])
def test_losing_one_leader_costs_at_most_one_more_prefill(kind: FaultKind) -> None:
    cancelled = kind is FaultKind.CANCEL
    metrics = simulate(burst(12, Fault(900.0, kind, "q0" if cancelled else leaders()[0], duration_ms=2_000.0)))
    assert {metrics[f"request.q{index}.outcome"] for index in range(int(cancelled), 12)} == {"completed"}
    assert float(metrics["computed.system"]) <= 3


def test_a_burst_survives_the_loss_of_all_leaders() -> None:
    metrics = simulate(burst(8, *(Fault(900.0, FaultKind.CRASH, name, duration_ms=100.0) for name in leaders())))
    assert {metrics[f"request.q{index}.outcome"] for index in range(8)} == {"completed"}


def test_a_held_request_can_be_cancelled_or_time_out() -> None:
    schedule = burst(8, Fault(700.0, FaultKind.CANCEL, "q6"))
    *others, last = schedule.requests
    metrics = simulate(replace(schedule, requests=(*others, replace(last, deadline_ms=200.0))))
    assert metrics["request.q6.outcome"] == "cancelled" and metrics["request.q7.outcome"] != "completed"
    assert metrics["router transition/held, cancelled"] == metrics["router transition/held, deadline"] == 1


@pytest.mark.slow
def test_on_busy_workers_the_hold_speeds_up_the_other_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    case = BurstCase(prefix_tokens=100_000, arrival_window_ms=20.0, fetch_speedup=20.0)
    with_hold = run_burst(case, load=0.6, seed=0)
    monkeypatch.setattr(BurstPolicy, "hold", lambda _: None)
    without_hold = run_burst(case, load=0.6, seed=0)
    assert with_hold["held"] > 0 == without_hold["held"]
    assert with_hold["prefills"] == 2 < without_hold["prefills"] <= 8
    assert with_hold["background_mean_ms"] < 0.8 * without_hold["background_mean_ms"]
