"""Which workers are suspended for being slow, and which are asked for a test prompt."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from segue.protocol.common import AssignmentId, Candidate, Tier
from segue.protocol.worker_messages import DecodeCost, Load, MeasureRequest, Pace, Pages, PrefillCost, TierCost
from segue_router.routing.feedback import AttemptJudged, LoadAssumed, LoadReleased
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import hash_prompt
from segue_router.routing.slow_workers import check_paces
from segue_router.routing.steps import plan_steps
from tests.services.router.routing.support import MODEL, heartbeat, make_request, observe, plan_for

REQUEST = replace(make_request(length=20), deadline_ms=600_000)
HEALTHY = Pace(step_ms=20, slowdown=1)
SLOW = Pace(step_ms=200, slowdown=10)
BUSY = Load(active=2, pages=Pages(total=1_000, free=900))


class Site:
    """A fleet of workers w0, w1 and so on, each of which reports its entry of `reports` once a second."""

    def __init__(self, *paces: Pace) -> None:
        self.now_ms = 0.0
        self.fleet = Fleet()
        self.reports: dict[str, dict[str, Any]] = {f"w{index}": {"pace": pace} for index, pace in enumerate(paces)}
        self.to_measure: list[str] = []

    def run(self, seconds: int = 3) -> list[str]:
        """Return the suspended workers after this time."""
        for _ in range(seconds):
            self.now_ms += 1_000
            heartbeats = (heartbeat(worker, **report) for worker, report in self.reports.items())
            observe(self.fleet, *heartbeats, now_ms=self.now_ms)
            self.to_measure = list(check_paces(self.fleet, self.now_ms))
        return self.fleet.suspensions.suspended

    def ranked(self) -> list[str]:
        return [option.candidate.worker for option in plan_for(self.fleet, REQUEST, self.now_ms).ranked]


def test_a_slow_worker_loses_its_streams_and_gets_no_request_until_it_has_recovered() -> None:
    site = Site(SLOW, HEALTHY, HEALTHY)
    assert site.run(seconds=600) == ["w0"]
    assert [process.worker for process in site.fleet.leaving().draining_or_slow] == ["w0"]
    assert site.fleet.leaving().cause(site.fleet.views()["w0"].process) == "slow"
    assert "w0" not in site.ranked()
    assert site.to_measure == ["w0"]

    site.reports["w0"]["pace"] = Pace(step_ms=70, slowdown=3.5)
    assert site.run() == ["w0"]
    site.reports["w0"]["pace"] = HEALTHY
    assert site.run() == []
    assert "w0" in site.ranked()
    assert not site.fleet.leaving().processes


@pytest.mark.parametrize(("earlier_step_ms", "suspended"), [(20.0, ["w0"]), (100.0, [])], ids=["sick", "small GPU"])
def test_a_test_prompt_is_also_compared_with_single_sequences(earlier_step_ms: float, suspended: list[str]) -> None:
    site = Site(SLOW, HEALTHY)
    site.reports["w0"]["decode"] = (DecodeCost(8, earlier_step_ms),)
    assert site.run() == ["w0"]
    site.reports["w0"] = {"pace": Pace(step_ms=100, slowdown=1.25), "decode": (DecodeCost(1, 100.0),)}
    assert site.run() == suspended


def test_the_first_test_prompt_of_a_worker_that_only_prefilled_does_not_end_its_suspension() -> None:
    site = Site(HEALTHY, HEALTHY)
    site.reports["w0"] |= {"prefill_pace": SLOW, "decode": (DecodeCost(1, 20.0),)}
    site.reports["w1"]["prefill_pace"] = HEALTHY
    assert site.run(seconds=60) == ["w0"]
    site.reports["w0"] = {"pace": Pace(200, 1), "prefill_pace": Pace(200, 1), "decode": (DecodeCost(1, 200.0),)}
    assert site.run(seconds=1) == ["w0"]
    site.reports["w0"]["decode"] = ()  # The next test has replaced the costs, and has not decoded yet.
    assert site.run(seconds=1) == ["w0"]


def test_a_completed_answer_does_not_end_the_suspension() -> None:
    site = Site(SLOW, HEALTHY)
    site.run()
    assignment = AssignmentId("r", 1)
    site.fleet.account(LoadAssumed(assignment, Candidate("w0", 1, MODEL.fingerprint, Tier.NONE)), site.now_ms)
    site.fleet.account(AttemptJudged(assignment, "tenant", completed=True), site.now_ms)
    site.fleet.account(LoadReleased(assignment), site.now_ms)
    assert site.fleet.suspensions.suspended == ["w0"]


@pytest.mark.parametrize(
    "paces",
    [
        pytest.param((Pace(step_ms=120, slowdown=1), HEALTHY, HEALTHY), id="always six times slower"),
        pytest.param((SLOW, SLOW, SLOW), id="the whole fleet"),
        pytest.param((SLOW, Pace(step_ms=120, slowdown=1)), id="still as fast as a small GPU"),
        pytest.param((SLOW, Pace(step_ms=40, slowdown=9)), id="the whole fleet, at different loads"),
        pytest.param((replace(SLOW, age_ms=600_000), HEALTHY), id="long ago"),
        pytest.param((SLOW,), id="the last worker"),
    ],
)
def test_a_worker_must_be_slower_than_both_itself_and_its_peers(paces: tuple[Pace, ...]) -> None:
    site = Site(*paces)
    assert not any(site.run(seconds=1) for _ in range(60))
    assert not site.fleet.leaving().processes


@pytest.mark.parametrize(("peer", "suspended"), [(HEALTHY, ["w0"]), (SLOW, [])], ids=["alone", "like its peer"])
def test_a_worker_that_always_prefills_is_judged_by_those_steps(peer: Pace, suspended: list[str]) -> None:
    stale = replace(HEALTHY, age_ms=200_000)
    site = Site(stale, stale)
    site.reports["w0"]["prefill_pace"] = SLOW
    assert site.run() == []
    assert "w1" in site.to_measure

    site.reports["w1"]["prefill_pace"] = peer
    assert site.run(seconds=60) == suspended
    assert "w0" in site.to_measure
    site.reports["w0"]["prefill_pace"] = HEALTHY
    site.reports["w1"]["prefill_pace"] = HEALTHY
    assert site.run() == []


@pytest.mark.parametrize("peer", [{"draining": True}, {"models": ("other",)}])
def test_a_draining_worker_or_one_of_another_model_is_no_peer(peer: dict[str, object]) -> None:
    site = Site(SLOW, HEALTHY)
    site.reports["w1"] |= peer
    assert site.run() == []


def test_a_suspended_worker_takes_requests_again_if_it_is_the_only_survivor() -> None:
    site = Site(SLOW, HEALTHY)
    assert site.run() == ["w0"]
    site.reports["w1"]["draining"] = True
    assert site.run() == []
    assert [process.worker for process in site.fleet.leaving().draining_or_slow] == ["w1"]


def test_at_most_a_third_of_the_workers_are_suspended() -> None:
    assert Site(SLOW, SLOW, SLOW, HEALTHY, HEALTHY, HEALTHY, HEALTHY).run() == ["w0", "w1"]


@pytest.mark.parametrize(("measured", "suspended"), [(HEALTHY, ["w0"]), (Pace(step_ms=150, slowdown=1), [])])
@pytest.mark.parametrize("peer", [{}, {"load": BUSY}], ids=["idle", "only short answers"])
def test_a_peer_without_recent_steps_is_measured_before_it_is_compared(
    measured: Pace, suspended: list[str], peer: dict[str, object]
) -> None:
    site = Site(SLOW, replace(HEALTHY, age_ms=60_000))
    site.reports["w0"]["load"] = BUSY
    site.reports["w1"] |= peer
    assert site.run() == []
    assert check_paces(site.fleet, site.now_ms) == {"w1": MeasureRequest(replaces_costs=False)}
    site.reports["w1"]["pace"] = measured
    assert site.run() == suspended
    assert site.to_measure == []


def test_a_later_slowdown_of_all_workers_does_not_keep_one_suspended() -> None:
    site = Site(SLOW, HEALTHY, HEALTHY)
    assert site.run() == ["w0"]
    for report in site.reports.values():
        report["pace"] = Pace(step_ms=60, slowdown=3)
    assert site.run() == []


@pytest.mark.parametrize(
    "costs", [{"decode": (DecodeCost(8, 200.0),)}, {"prefill": (PrefillCost(8_192, 10.0),)}], ids=["decode", "prefill"]
)
def test_an_idle_worker_that_started_slowly_is_measured_again(costs: dict[str, object]) -> None:
    site = Site(Pace(), HEALTHY, HEALTHY)
    site.reports["w0"] |= costs
    assert site.run() == []
    assert check_paces(site.fleet, site.now_ms) == {"w0": MeasureRequest(replaces_costs=True)}


def test_a_much_better_report_replaces_the_costs_at_once() -> None:
    site = Site(HEALTHY, HEALTHY)
    site.reports["w0"] |= {"decode": (DecodeCost(8, 200.0),), "prefill": (PrefillCost(8_192, 10.0),)}
    site.run(seconds=60)
    site.reports["w0"] = {}
    site.run(seconds=1)
    assert site.to_measure == []


def test_a_healthy_idle_fleet_runs_no_test_prompts() -> None:
    site = Site(Pace(), HEALTHY, replace(HEALTHY, age_ms=1e9))
    site.run()
    assert site.to_measure == []


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, -1.0])
def test_costs_that_are_not_finite_attract_nothing_and_are_forgotten(value: float) -> None:
    site = Site(HEALTHY, HEALTHY)
    site.run()
    healthy_scores = [option.candidate for option in plan_for(site.fleet, REQUEST, site.now_ms).ranked]
    site.reports["w0"] = {
        "prefill": (PrefillCost(8_192, value),),
        "decode": (DecodeCost(8, value),),
        "tiers": (TierCost(Tier.GPU, latency_ms=value, bytes_per_ms=1.0), TierCost(Tier.RAM, 1.0, bytes_per_ms=value)),
        "load": Load(queue_ms=value, pages=Pages(total=1_000, free=1_000)),
        "pace": Pace(step_ms=value, slowdown=value),
    }
    assert site.run() == []
    assert site.ranked()[0] == "w1"
    assert all(math.isfinite(option.candidate.ttft_ms) for option in plan_for(site.fleet, REQUEST, site.now_ms).ranked)

    site.reports["w0"] = {}
    site.run()
    assert [option.candidate for option in plan_for(site.fleet, REQUEST, site.now_ms).ranked] == healthy_scores


@pytest.mark.parametrize(("load", "expected"), [(BUSY, ["w1", "w2"]), (Load(queue_full=True), ["w0"])])
def test_a_request_that_is_about_to_be_shed_takes_a_slow_worker_if_no_other_has_room(
    load: Load, expected: list[str]
) -> None:
    site = Site(SLOW, HEALTHY, HEALTHY)
    site.reports["w1"]["load"] = site.reports["w2"]["load"] = load
    assert site.run() == ["w0"]
    assert "w0" not in site.ranked()
    prompts = [hash_prompt(MODEL, REQUEST)]
    *_, plan = plan_steps(REQUEST, prompts, site.fleet, lambda: site.now_ms, may_use_slow_worker=True)
    assert sorted(option.candidate.worker for option in plan.ranked) == expected
