"""Long answers share a KV cache that is too small for all of them, and are preempted for waiting requests."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import pytest

from segue_worker.controller.machine import WorkerMachine
from segue_worker.controller.shares import TenantShares
from segue_worker.controller.state import AssignmentState
from tests.simulator.checks.invariants import Invariant
from tests.simulator.core.schedule import RequestSpec, Schedule, Settings, WorkerSpec
from tests.simulator.world import World

WORKER = WorkerSpec(
    "w0", lanes=8, pages=32, context=4_096, max_requests=16, prefill_ms=0.01, growth_tokens=16, quantum_tokens=64
)


class Result(NamedTuple):
    outcome: str
    tokens: int
    attempts: int


def answer(name: str, tokens: int, at_ms: float = 500.0, prompt_tokens: int = 16) -> RequestSpec:
    """Return a request that stops after `tokens`, although its limit is far more than a worker could reserve."""
    return RequestSpec(
        name, at_ms, unique_tokens=prompt_tokens, max_new_tokens=100_000, output_tokens=tokens, deadline_ms=20_000
    )


def world(*requests: RequestSpec, workers: tuple[WorkerSpec, ...] = (WORKER,), **settings: float) -> World:
    base = Settings(workers, tokens_per_delta=4, checkpoints=False, settle_ms=500.0)
    return World(Schedule("growth", replace(base, **settings), requests))


def outcomes(simulation: World) -> dict[str, Result]:
    """Run the simulation, and return the result of each request."""
    failure = simulation.run()
    assert failure is None, failure.detail
    calls = simulation.cluster.ingress.calls
    return {name: Result(call.outcome, len(call.delivered), call.served.attempts) for name, call in calls.items()}


def crowd() -> World:
    """Four sequences grow to 316 tokens each, in a KV cache of 512."""
    return world(*(answer(f"a{number}", tokens=300, at_ms=500 + number) for number in range(4)), starved_ms=60_000)


def starved() -> World:
    """A prompt needs nearly the whole KV cache, which two long answers are using."""
    running = (answer(f"a{number}", tokens=1_200, at_ms=500 + number) for number in range(2))
    return world(
        *running,
        answer("large", tokens=8, at_ms=700, prompt_tokens=4_000),
        workers=(replace(WORKER, pages=252),),
        starved_ms=200,
        start_within_ms=2_500,
    )


def test_an_answer_that_outlasts_its_deadline_is_one_attempt() -> None:
    assert outcomes(world(replace(answer("a", tokens=400), deadline_ms=500))) == {
        "a": Result("completed", tokens=400, attempts=1)
    }


def test_a_small_cache_preempts_all_but_the_oldest_answer() -> None:
    simulation = crowd()
    results = outcomes(simulation)
    assert {(result.outcome, result.tokens) for result in results.values()} == {("completed", 300)}
    assert results["a0"].attempts == 1
    # Each of the three younger answers is preempted, but they do not displace each other again and again.
    assert 3 <= simulation.env.coverage.counts()["preemption/GrowthRefused"] <= 6


def test_an_answer_moves_to_a_larger_worker_and_ends_when_it_fills_that() -> None:
    workers = (replace(WORKER, pages=8), replace(WORKER, name="w1", context=300, start_ms=700.0))
    # The context of w1 has 284 tokens left after the prompt's 16.
    assert outcomes(world(answer("a", tokens=1_000), workers=workers)) == {
        "a": Result("completed", tokens=284, attempts=2)
    }


def test_a_starved_request_does_not_wait_for_the_end_of_long_answers() -> None:
    assert {result.outcome for result in outcomes(starved()).values()} == {"completed"}


def test_non_preemptible_answers_complete_in_a_cache_that_is_too_small_for_all() -> None:
    answers = (
        replace(answer(f"a{number}", tokens=300, at_ms=500 + number), non_preemptible=True) for number in range(2)
    )
    simulation = world(*answers, starved_ms=60_000)
    assert {(result.outcome, result.tokens) for result in outcomes(simulation).values()} == {("completed", 300)}
    assert simulation.env.coverage.counts()["preemption/GrowthRefused"] > 0


def test_the_checks_notice_if_a_non_preemptible_answer_gives_up_its_lane(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = (
        replace(answer("a", tokens=200), non_preemptible=True),
        replace(answer("b", tokens=8, at_ms=510), tenant="u"),
    )
    workers = (replace(WORKER, lanes=1),)
    assert outcomes(world(*requests, workers=workers))["a"] == Result("completed", tokens=200, attempts=1)
    monkeypatch.setattr(AssignmentState, "preemptible", True)
    failure = world(*requests, workers=workers).run()
    assert failure is not None and failure.invariant is Invariant.NON_PREEMPTIBLE


def test_the_checks_notice_growth_into_a_starvation_reservation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WorkerMachine, "_preempt_for_starved", lambda *_: None)
    failure = starved().run()
    assert failure is not None and failure.invariant is Invariant.FAIRNESS and "grew into" in failure.detail


def test_the_checks_notice_if_the_oldest_answer_is_preempted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TenantShares, "growth_victim", lambda shares, _: shares._tenants["t"].assignments[0])
    failure = crowd().run()
    assert failure is not None and failure.invariant is Invariant.FAIRNESS and "younger" in failure.detail
