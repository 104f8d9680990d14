"""A hundred requests with one new beginning: who computes it, who waits how long, and who serves them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cli.sim.files import scenarios
from libs.simulation.core.schedule import Fault, FaultKind, RequestSpec, Schedule, Settings, WorkerSpec
from libs.simulation.core.schedule_json import parse
from libs.simulation.metrics import Metrics, collect_metrics, unmet_expectations
from libs.simulation.world import World


def the_scenario() -> Schedule:
    return parse(scenarios()["new-system-prompt"])


def played(schedule: Schedule) -> tuple[World, Metrics]:
    world = World(schedule)
    return world, collect_metrics(world, world.run())


def test_it_is_computed_twice_fetched_by_all_and_nobody_waits_longer_than_alone() -> None:
    schedule = the_scenario()
    _, found = played(schedule)
    assert unmet_expectations(schedule.expect, found) == []
    assert found["computed.system"] == 2.0 and found["restored.PEER"] > 0  # type: ignore[operator]
    assert "router event/PrefixesReported" in found and "router event/HoldExpired" not in found


def a_herd(count: int, *faults: Fault, workers: int = 4) -> Schedule:
    spec = WorkerSpec("", lanes=8, pages=600, context=1_024, control_tasks=64)
    requests = tuple(
        RequestSpec(f"q{i}", 600.0 + i / 10, "system", 768, 32, 4, deadline_ms=30_000, router=0) for i in range(count)
    )
    settings = Settings(tuple(replace(spec, name=f"w{i}") for i in range(workers)), settle_ms=1_500)
    return Schedule("herd", settings, requests, faults)


def leader(schedule: Schedule) -> str:
    """Who computes it first."""
    world, _ = played(schedule)
    return min((span.start_ms, name) for name, spans in world.env.spans.items() for span in spans)[1]


@pytest.mark.parametrize("fate", [FaultKind.CRASH, FaultKind.DEVICE_ERROR, FaultKind.CANCEL, FaultKind.DRAIN])
def test_when_a_leader_fails_the_others_are_served_all_the_same(fate: FaultKind) -> None:
    first = leader(a_herd(12))
    who = "q0" if fate is FaultKind.CANCEL else first
    world, found = played(a_herd(12, Fault(900.0, fate, who, duration_ms=2_000.0)))
    assert found["run.violations"] == 0.0
    outcomes = {name: call.outcome for name, call in world.cluster.ingress.calls.items()}
    ended = {name: outcome for name, outcome in outcomes.items() if name != "q0" or fate is not FaultKind.CANCEL}
    assert set(ended.values()) == {"completed"}
    # The other leader was computing it too: nobody computes it a third time but in the place of the lost one.
    assert found["computed.system"] <= 3.0  # type: ignore[operator]


def test_when_all_leaders_are_lost_it_is_computed_again() -> None:
    world, _ = played(a_herd(8))
    leaders = sorted(name for name, _ in world.env.prefills)
    world, found = played(a_herd(8, *(Fault(900.0, FaultKind.CRASH, name, duration_ms=100.0) for name in leaders)))
    assert found["run.violations"] == 0.0
    assert {call.outcome for call in world.cluster.ingress.calls.values()} == {"completed"}


def test_a_request_that_ends_while_it_is_held_is_forgotten() -> None:
    schedule = a_herd(8, Fault(700.0, FaultKind.CANCEL, "q6"))
    late = replace(schedule.requests[7], deadline_ms=200.0)
    world, found = played(replace(schedule, requests=(*schedule.requests[:7], late)))
    assert found["run.violations"] == 0.0
    assert (
        world.cluster.ingress.calls["q6"].outcome == "cancelled"
        and world.cluster.ingress.calls["q7"].outcome != "completed"
    )
    assert found["router transition/held, cancelled"] == found["router transition/held, deadline"] == 1.0
