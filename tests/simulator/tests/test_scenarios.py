"""The built-in scenarios, and the evaluation of their expectations."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from segue_router.controller.events import CoverageChanged, Planned
from tests.simulator.commands.files import load, scenarios
from tests.simulator.core.schedule import Expectation, Fault, FaultKind, RequestSpec, Schedule, Settings, WorkerSpec
from tests.simulator.metrics import collect_metrics, unmet_expectations
from tests.simulator.nodes.router import RouterNode
from tests.simulator.world import World


@pytest.mark.slow
@pytest.mark.parametrize("name", scenarios())
def test_scenario_meets_its_expectations(name: str) -> None:
    schedule = load(name)
    assert schedule.name == name and schedule.note and schedule.expect
    world = World(schedule)
    assert world.run() is None
    assert unmet_expectations(schedule.expect, collect_metrics(world, None)) == []


def test_only_a_change_of_coverage_wakes_requests_without_a_worker() -> None:
    requests = tuple(RequestSpec(f"r{index}", at_ms=500.0) for index in range(3))
    crash = Fault(at_ms=400.0, kind=FaultKind.CRASH, target="w0", duration_ms=1_000.0)
    with patch.object(RouterNode, "feed", autospec=True, side_effect=RouterNode.feed) as feed:
        assert World(Schedule("x", Settings((WorkerSpec("w0"),)), requests, (crash,))).run() is None
    fed = [type(call.args[1]) for call in feed.call_args_list]
    assert fed.count(CoverageChanged) == 1
    before_the_restart = fed[: fed.index(CoverageChanged)]
    assert before_the_restart.count(Planned) == len(requests)


def test_only_known_counters_default_to_zero() -> None:
    request = RequestSpec("a", at_ms=500.0, prefix="chat", prefix_tokens=16, deadline_ms=1.0)
    world = World(Schedule("x", Settings((WorkerSpec("w0"),)), (request,)))
    metrics = collect_metrics(world, world.run())
    for name in ("request.a.tokens", "decline/DUPLICATE", "fault/crash", "restored.SSD", "computed.chat"):
        assert not unmet_expectations([Expectation(name, at_most=0)], metrics), name
    for name in (
        "request.a.tokenz",
        "request.a.ttft_ms",
        "ttft.max_ms",
        "decline/DUPE",
        "restored.SDD",
        "computed.cat",
    ):
        assert unmet_expectations([Expectation(name, at_most=0)], metrics), name


def test_each_kind_of_bound_is_enforced() -> None:
    expectations = [Expectation("n", at_least=3), Expectation("n", at_most=1), Expectation("text", equals="b")]
    assert len(unmet_expectations(expectations, {"n": 2, "text": "a"})) == 3
