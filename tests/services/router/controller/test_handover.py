"""The router machine prefetches a stream's KV cache onto its successor, and switches only when that is ready."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from segue.protocol.common import (
    LONG_CONVERSATION_TOKENS,
    AssignmentId,
    DeclineReason,
    FinishReason,
    GenerationRequest,
    ResultStatus,
    Sampling,
    StatusCode,
    Tier,
    TokenRun,
    Usage,
    WorkerProcess,
)
from segue.protocol.router_messages import CompletedDelivery, ErrorDelivery
from segue.protocol.worker_messages import Offer, Result
from segue_router.controller import effects, events
from segue_router.controller.config import RouterConfig
from segue_router.controller.fair_queue import WaitReason
from segue_router.controller.handovers import (
    CATCH_UP_PREFETCHES,
    CAUGHT_UP_TOKENS,
    MAX_BROKEN_PREFETCHES,
    MAX_HANDOVERS_PER_WORKER,
    MAX_PREFETCHES,
    MAX_WAIT_MS,
    RETRY_MS,
    stream_id,
)
from segue_router.controller.machine import MAX_HANDOVERS_PER_EVENT
from segue_router.controller.state import Phase
from segue_router.decisions.records import to_record
from segue_router.routing.discovery import Loss, WorkerUnavailable
from segue_router.routing.fleet import LeavingWorkers
from segue_router.routing.plan import ObstacleKind
from tests.services.router.controller.driver import Driver, candidate_on

OLD = WorkerProcess("old", 1)
DRAINING = LeavingWorkers(draining_or_slow=(OLD,), staying_workers=1)
UNRESPONSIVE = LeavingWorkers(unresponsive=(OLD,), staying_workers=1)
READY = candidate_on("new", Tier.GPU, cached=3)
BUSY = replace(READY, queue_ms=5_000.0)


class Streams(Driver):
    """Runs streams on the worker `old`. Any counted failure would end one."""

    def __init__(self) -> None:
        super().__init__(RouterConfig(max_attempts=1))
        self.sent: dict[str, effects.SendOffer] = {}  # Each stream's first offer.

    def begin(self, name: str = "r", prompt: int = 3, **fields: Any) -> Streams:
        request = GenerationRequest(name, "m", tuple(range(prompt)), prompt, max_new_tokens=1_000, **fields)
        self.submit(request, submission_id=len(self.sent) + 1)
        self.plan(candidate_on("old"), request_id=name)
        self.sent[name] = self.last(effects.SendOffer)
        self.delta(tokens=[7])
        return self

    def advance(self, tokens: int = 1) -> bool:
        """Send tokens of the stream `r` from its first worker, and return whether the client gets them."""
        sent = self.sent["r"]
        return sent.output.relay(
            sent.offer.assignment.attempt, TokenRun(sent.output.next_index, (7,) * tokens), self.now
        )

    def end(self, offer: Offer, status: ResultStatus) -> None:
        usage = Usage(generated_tokens=1)
        result = Result(offer.assignment, offer.epoch, status, FinishReason.STOP, usage=usage)
        self.feed(events.ResultReceived(offer.candidate.worker, result))

    def accept_prefetch(self) -> Offer:
        self.plan(candidate_on("new"))
        assert self.offer.request.prefetch
        self.reply()
        return self.offer

    def complete_prefetch(self) -> None:
        self.delta(tokens=[99])
        self.result(generated=1)

    def prefetch(self, *, behind: int = 0) -> None:
        self.accept_prefetch()
        assert not behind or self.advance(behind)
        self.complete_prefetch()

    def cancelled(self) -> list[AssignmentId]:
        return [effect.cancel.assignment for effect in self.all(effects.SendCancel)]

    def prefetched(self) -> list[str]:
        """Return the stream of each prefetch that has been planned."""
        return [stream_id(each.request_id) for each in self.all(effects.PlanRequested) if each.request.prefetch]


def leaving(workers: LeavingWorkers = DRAINING, **fields: Any) -> Streams:
    driver = Streams().begin(**fields)
    driver.feed(workers)
    return driver


def test_a_stream_runs_on_until_its_successor_has_caught_up() -> None:
    sampling = Sampling(temperature=1.0, seed=5, grammar="g")
    driver = leaving(sampling=sampling)
    first = driver.accept_prefetch().request
    assert (first.tokens, first.max_new_tokens, first.sampling) == ((0, 1, 2, 7), 1, Sampling())
    assert driver.advance(tokens=100)
    driver.complete_prefetch()

    second = driver.accept_prefetch().request
    assert (len(second.tokens), second.preferred_worker) == (3 + 1 + 100, "new")  # Prompt, first token and run.
    assert driver.advance(CAUGHT_UP_TOKENS)
    driver.complete_prefetch()
    assert not driver.cancelled()

    driver.plan(READY)
    switched = driver.offer
    assert (switched.assignment, switched.candidate) == (AssignmentId("r", attempt=2), READY)
    assert (len(switched.request.tokens), switched.request.output_start) == (104 + CAUGHT_UP_TOKENS, 3)
    assert switched.request.sampling == sampling
    assert driver.cancelled() == [AssignmentId("r", attempt=1)]
    assert not driver.advance()

    driver.delta(tokens=[8])
    driver.result(generated=1)
    final = driver.terminal
    assert isinstance(final, CompletedDelivery)
    assert (final.usage.prompt_tokens, final.usage.generated_tokens) == (3, 1 + 100 + CAUGHT_UP_TOKENS + 1)
    assert (final.served.workers, final.served.attempts) == (("old", "new"), 2)
    assert {effect.submission_id for effect in driver.all(effects.Deliver)} == {1}
    decisions = [effect.decision for effect in driver.all(effects.RecordDecision) if not effect.decision.prefetch]
    assert [each.attempts[-1].outcome.value for each in decisions] == ["handed-over", "completed"]
    (failover,) = decisions[-1].failovers
    assert (failover.from_worker, failover.reason, failover.to_worker) == ("old", effects.Outcome.HANDED_OVER, "new")
    assert not driver.all(effects.AttemptMeasured)
    assert (len(driver.machine), driver.machine.handovers) == (0, 0)


def test_a_successor_that_comes_no_closer_takes_over_all_the_same() -> None:
    driver = leaving()
    for _ in range(CATCH_UP_PREFETCHES):
        driver.prefetch(behind=CAUGHT_UP_TOKENS + 1)
    driver.plan(READY)
    assert driver.offer.assignment == AssignmentId("r", attempt=2)


@pytest.mark.parametrize(
    "workers",
    [replace(DRAINING, draining_or_slow=(OLD, READY.process)), replace(DRAINING, unresponsive=(READY.process,))],
    ids=["draining", "unresponsive"],
)
def test_a_stream_does_not_switch_to_a_successor_that_has_begun_to_leave(workers: LeavingWorkers) -> None:
    driver = leaving()
    driver.prefetch()
    assert driver.prefetched() == ["r", "r"]  # The plan that would make the switch has been requested.
    driver.feed(workers)
    driver.plan(READY)
    assert driver.offer.request.prefetch
    assert driver.advance() and not driver.cancelled()


def test_a_stream_does_not_switch_into_a_queue() -> None:
    driver = leaving()
    for _ in range(MAX_PREFETCHES):
        driver.plan(BUSY)
        driver.complete_prefetch()
    assert driver.advance() and not driver.cancelled()
    assert driver.machine.handovers == 0


@pytest.mark.parametrize("fault", ["declined", "failed", "lost", "timed-out", "no-worker", "too-long", "only-the-old"])
def test_a_stream_whose_successor_fails_stays_and_tries_again_later(fault: str) -> None:
    driver = leaving()
    match fault:
        case "declined":
            driver.plan(candidate_on("new"))
            driver.decline(DeclineReason.QUEUE_FULL)
        case "failed":
            driver.end(driver.accept_prefetch(), ResultStatus.FAILED)
        case "lost":
            driver.accept_prefetch()
            driver.lose()
        case "timed-out":
            driver.plan(candidate_on("new"))
            driver.feed(events.OfferTimedOut(driver.offer.assignment))
        case "only-the-old":
            driver.plan(candidate_on("old"))
        case _:
            driver.plan(obstacle=ObstacleKind(fault))
    driver.feed(DRAINING)
    assert driver.advance()
    assert (len(driver.machine), driver.machine.uncovered, driver.prefetched()) == (1, 0, ["r"])
    driver.now += RETRY_MS
    driver.feed(DRAINING)
    assert driver.prefetched() == ["r", "r"]


def test_a_prefetch_that_crashes_its_workers_is_given_up() -> None:
    driver = leaving()
    for number in range(MAX_BROKEN_PREFETCHES):
        driver.plan(candidate_on(f"new{number}"), candidate_on("spared"))
        driver.reply()
        assert driver.advance(tokens=300)
        driver.lose()
        driver.now += 10 * RETRY_MS
        driver.feed(DRAINING)
    assert [effect.worker for effect in driver.all(effects.SendOffer)] == ["old", "new0", "new1"]
    assert driver.machine.handovers == 0 and driver.advance()


def test_a_prefetch_that_a_crash_report_names_is_not_repeated_and_its_stream_runs_on() -> None:
    driver = leaving()
    prefetch = driver.accept_prefetch()
    assert prefetch.prompt_key == driver.sent["r"].offer.prompt_key
    driver.feed(WorkerUnavailable("new", epoch=1, loss=Loss.ENGINE, named_prompts=(prefetch.prompt_key,)))
    driver.now += 10 * RETRY_MS
    driver.feed(DRAINING)
    assert driver.prefetched() == ["r"] and driver.machine.handovers == 0 and driver.advance()


@pytest.mark.parametrize("fault", ["declined", "drained"])
def test_a_stream_returns_if_its_successor_fails_at_the_last_moment(fault: str) -> None:
    driver = Streams()
    driver.machine.config = RouterConfig()
    driver.begin().feed(DRAINING)
    driver.prefetch()
    driver.plan(READY)
    if fault == "declined":
        driver.decline(DeclineReason.INSUFFICIENT_PAGES)
    else:
        driver.reply()
        driver.lose(Loss.RETIRED)
    assert (driver.offer.assignment, driver.offer.candidate.process) == (AssignmentId("r", attempt=3), OLD)
    driver.delta(tokens=[8])
    assert driver.machine.handovers == 0


def test_a_prefetch_waits_for_capacity_but_never_counts_as_starved() -> None:
    driver = leaving()
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    assert (driver.machine.waiting, driver.machine.phases()[Phase.WAITING]) == (1, 0)
    assert all(each.timer.kind is not effects.TimerKind.STARVED for each in driver.all(effects.SetTimer))
    driver.feed(events.CapacityFreed())
    driver.accept_prefetch()


def test_a_stream_does_not_switch_to_a_successor_that_has_been_full_since_its_prefetch() -> None:
    driver = leaving()
    driver.prefetch()
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    driver.feed(events.CapacityFreed())
    driver.accept_prefetch()
    assert driver.advance()


def test_prefetches_that_fit_nowhere_make_way_for_a_shorter_stream() -> None:
    driver = Streams()
    for number in range(MAX_HANDOVERS_PER_WORKER):
        driver.begin(f"long{number}", prompt=900)
    driver.feed(DRAINING)
    for plan in driver.all(effects.PlanRequested)[MAX_HANDOVERS_PER_WORKER:]:
        driver.plan(obstacle=ObstacleKind.NO_CAPACITY, request_id=plan.request_id)
    driver.submit(
        GenerationRequest("short", "m", (1,), output_start=1, max_new_tokens=10, interrupted=True), submission_id=9
    )
    driver.plan(candidate_on("old"))
    driver.delta(tokens=[7])
    assert "short" not in driver.prefetched()
    driver.now += MAX_WAIT_MS
    driver.feed(DRAINING)
    assert driver.prefetched()[-1] == "short"


def test_a_router_without_a_staying_worker_begins_no_handover() -> None:
    assert not leaving(replace(UNRESPONSIVE, staying_workers=0)).prefetched()


def test_many_workers_that_become_unresponsive_together_begin_their_handovers_a_few_at_a_time() -> None:
    driver = Driver()
    processes = tuple(WorkerProcess(f"w{number}", 1) for number in range(3 * MAX_HANDOVERS_PER_EVENT))
    for submission_id, (worker, _) in enumerate(processes):
        driver.submit(
            GenerationRequest(f"on {worker}", "m", (submission_id,), output_start=1, max_new_tokens=1_000),
            submission_id,
        )
        driver.plan(candidate_on(worker))
        driver.delta(tokens=[7])
    for reports in (1, 2, 3):
        driver.feed(LeavingWorkers(unresponsive=processes, staying_workers=100))
        assert driver.machine.handovers == reports * MAX_HANDOVERS_PER_EVENT


def test_a_prefetch_does_not_overtake_another_tenants_waiting_request() -> None:
    driver = Streams().begin(tenant="b")
    driver.submit(
        GenerationRequest("waiting", "m", (1,), output_start=1, max_new_tokens=1, tenant="a"), submission_id=9
    )
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    driver.feed(DRAINING)
    driver.plan(candidate_on("new"))
    assert not driver.offer.request.prefetch
    assert driver.last(effects.PlanRequested).request_id == "waiting"


def test_few_streams_move_at_a_time_with_tenants_in_round_robin_and_short_ones_first() -> None:
    driver = Streams().begin("background", prompt=1, priority=1).begin("other", prompt=900, tenant="b")
    for prompt in (50, 40, 30, 20, 10):
        driver.begin(f"r{prompt}", prompt)
    driver.feed(DRAINING)
    assert driver.prefetched() == ["r10", "other", "r20", "r30"]
    assert driver.machine.handovers == MAX_HANDOVERS_PER_WORKER
    driver.feed(events.RequestCancelled("r10"))
    assert driver.prefetched()[4:] == ["r40"]


@pytest.mark.parametrize("non_preemptible", [False, True])
def test_a_request_moves_only_from_its_first_token(non_preemptible: bool) -> None:
    driver = Streams()
    driver.submit(
        GenerationRequest("r", "m", (1,), output_start=1, max_new_tokens=10, non_preemptible=non_preemptible),
        submission_id=9,
    )
    driver.plan(candidate_on("old"))
    driver.reply()
    driver.feed(DRAINING)
    assert not driver.prefetched()
    driver.delta(tokens=[7])
    assert driver.prefetched() == ["r"]


def test_a_cancelled_request_takes_its_prefetch_along() -> None:
    driver = leaving(prompt=LONG_CONVERSATION_TOKENS)
    prefetch = driver.accept_prefetch()
    driver.feed(events.RequestCancelled("r"))
    assert prefetch.assignment in driver.cancelled()
    assert len(driver.machine) == 0


@pytest.mark.parametrize("prompt", [3, LONG_CONVERSATION_TOKENS])
def test_only_a_long_conversations_prefetch_outlasts_its_answer(prompt: int) -> None:
    driver = leaving(prompt=prompt)
    prefetch = driver.accept_prefetch()
    driver.end(driver.sent["r"].offer, ResultStatus.COMPLETED)
    assert (prefetch.assignment in driver.cancelled()) == (prompt == 3)
    driver.complete_prefetch()
    assert (len(driver.machine), driver.machine.handovers, driver.prefetched()) == (0, 0, ["r"])


@pytest.mark.parametrize("end", ["stopped", "completed", "no-answer"])
def test_an_interrupted_stream_resumes_where_its_prefetch_has_loaded(end: str) -> None:
    driver = Streams()
    driver.machine.config = RouterConfig()
    driver.begin().feed(DRAINING)
    prefetch = driver.accept_prefetch()
    driver.end(driver.sent["r"].offer, ResultStatus.CANCELLED)
    assert driver.cancelled() == [prefetch.assignment]
    assert driver.machine.wait_reason("r") is WaitReason.PREFETCH
    if end == "stopped":
        driver.end(prefetch, ResultStatus.CANCELLED)
    elif end == "completed":
        driver.complete_prefetch()
    else:
        driver.feed(driver.wait_timer().timer.event())
    plan = driver.last(effects.PlanRequested)
    assert (plan.request_id, plan.request.preferred_worker, plan.query_catalog) == ("r", "new", True)
    assert (len(driver.machine), driver.machine.handovers) == (1, 0)


def test_an_interrupted_stream_does_not_wait_for_a_prefetch_without_pages() -> None:
    driver = Streams()
    driver.machine.config = RouterConfig()
    driver.begin().feed(UNRESPONSIVE)
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    driver.feed(WorkerUnavailable(OLD.worker, OLD.epoch, Loss.SILENCE))
    assert (len(driver.machine), driver.machine.phase("r")) == (1, Phase.PLANNING)


def test_a_stalled_stream_switches_even_into_a_queue_but_only_once() -> None:
    driver = leaving(UNRESPONSIVE)
    driver.prefetch()
    driver.plan(BUSY)
    assert driver.offer.assignment == AssignmentId("r", attempt=2)
    driver.delta(tokens=[8])
    driver.now += RETRY_MS
    driver.feed(LeavingWorkers(unresponsive=(WorkerProcess("new", 1),), staying_workers=1))
    assert driver.machine.handovers == 0


def test_a_false_alarm_ends_the_prefetch() -> None:
    driver = leaving(UNRESPONSIVE)
    prefetch = driver.accept_prefetch()
    driver.feed(LeavingWorkers())
    assert driver.cancelled() == [prefetch.assignment]
    assert driver.advance()
    assert len(driver.machine) == 1


def test_a_submission_cannot_pose_as_a_prefetch() -> None:
    driver = Driver()
    driver.submit(GenerationRequest("r", "m", (1,), output_start=1, max_new_tokens=1, prefetch=True))
    final = driver.terminal
    assert isinstance(final, ErrorDelivery) and final.code is StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize(
    ("workers", "cause"),
    [(DRAINING, "draining"), (replace(DRAINING, slow=(OLD,)), "slow"), (UNRESPONSIVE, "unresponsive")],
)
def test_the_record_says_why_a_stream_was_handed_over(workers: LeavingWorkers, cause: str) -> None:
    driver = leaving(workers)
    driver.prefetch()
    driver.plan(READY)
    record = to_record(driver.last(effects.RecordDecision).decision, router="router", decided_ms=1)
    assert [failover.handover_cause for failover in record.failovers] == [cause]
