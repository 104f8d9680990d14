"""Retries, resumes and queueing in the router machine. The fault simulator covers random interleavings."""

from __future__ import annotations

from dataclasses import replace

import pytest

from segue.protocol.errors import ControllerBugError
from segue.protocol.messages import (
    AssignmentId,
    AttemptReport,
    CancelledDelivery,
    Candidate,
    CompletedDelivery,
    DeclineReason,
    ErrorDelivery,
    FinishReason,
    GenerationRequest,
    OfferReply,
    RankedCandidate,
    Served,
    StatusCode,
    Tier,
    TierTokens,
    Timings,
    TokenRun,
    TokensDelivery,
    Usage,
)
from segue_router.controller import effects, events
from segue_router.controller.config import RouterConfig
from segue_router.controller.fair_queue import WaitReason
from segue_router.controller.fences import RouterFence
from segue_router.controller.state import Phase
from segue_router.routing.discovery import Loss, WorkerUnavailable
from segue_router.routing.feedback import AttemptMeasured
from segue_router.routing.plan import ObstacleKind, Plan
from tests.libs.protocol.builders import request
from tests.services.router.controller.driver import Driver, candidate_on


def test_successful_request_emits_effects_in_order() -> None:
    driver = Driver()
    driver.submit(request("r", 4, 3))
    driver.plan(candidate_on("a"))
    driver.reply()
    driver.delta(7, 8)
    driver.delta(9, index=2)
    timings = Timings(1, 2, 3, 4, 10)
    driver.result(3, timings=timings)
    kinds = [type(effect).__name__ for effect in driver.log]
    assert kinds == [
        "SetTimer", "PlanRequested", "LoadAssumed", "SetTimer", "SendOffer", "CancelTimer", "OfferAccepted", "Deliver",
        "SetTimer", "AttemptMeasured", "AttemptJudged", "CloseRoute", "LoadReleased", "RecordDecision", "CancelTimer",
        "Deliver",
    ]  # fmt: skip
    final = driver.terminal
    assert isinstance(final, CompletedDelivery)
    assert final.finish_reason is FinishReason.LENGTH
    assert final.usage == Usage(4, 0, 0, 4, 3)
    assert (final.served.worker, final.served.workers, final.served.attempts) == ("a", ("a",), 1)
    assert final.served.timings == timings and final.served.predicted_ttft_ms == 10.0
    decision = driver.last(effects.RecordDecision).decision
    assert [record.outcome for record in decision.attempts] == [effects.Outcome.COMPLETED]
    assert len(driver.machine) == 0


def test_decline_skips_the_worker_unless_only_its_prefix_is_gone() -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a", Tier.GPU, 4), candidate_on("a", Tier.SSD, 4), candidate_on("b"), candidate_on("a"))
    driver.reply(False, DeclineReason.PREFIX_GONE)
    assert (driver.offer.candidate.worker, driver.offer.candidate.tier) == ("a", Tier.SSD)
    driver.reply(False, DeclineReason.QUEUE_FULL)
    assert driver.offer.candidate.worker == "b"
    driver.reply(False, DeclineReason.QUEUE_LONGER)
    plan_request = driver.last(effects.PlanRequested)
    assert plan_request.plan_id == 2 and plan_request.avoid == ("a", "b")  # The remaining candidate on "a" was skipped.
    assert [a.decline for a in driver.last(effects.RecordDecision).decision.attempts] == [
        DeclineReason.PREFIX_GONE,
        DeclineReason.QUEUE_FULL,
        DeclineReason.QUEUE_LONGER,
    ]


@pytest.mark.parametrize("workers", ["a", "abcdefgh"])
def test_queues_that_keep_growing_make_a_request_wait_and_never_fail_it(workers: str) -> None:
    driver = Driver()
    driver.submit(request("r"))
    for plans in range(2 * driver.machine.config.max_attempts):
        driver.plan(*map(candidate_on, workers))
        for _ in workers:
            driver.reply(False, DeclineReason.QUEUE_LONGER)
        assert driver.machine.phase("r") is (Phase.WAITING if plans else Phase.PLANNING)
        driver.feed(events.CapacityFreed(1))


def test_requests_that_full_workers_decline_reach_the_queue_although_the_offer_windows_are_full() -> None:
    driver = Driver(RouterConfig(max_inflight_offers=1))
    requests = 30
    for number in range(requests):
        driver.submit(request(f"r{number}"))
    for position, effect in enumerate(driver.log):  # The log grows meanwhile, so effects are answered in order.
        assert position < 200 * requests, "the requests are offered without end"
        if isinstance(effect, effects.PlanRequested):
            rotated = ("abc" * 2)[int(effect.request_id[1:]) % 3 :][:3]
            workers = sorted(rotated, key=effect.avoid.__contains__)
            driver.plan(*map(candidate_on, workers), request_id=effect.request_id)
        elif isinstance(effect, effects.SendOffer):
            reply = OfferReply(effect.offer.assignment, effect.offer.epoch, False, DeclineReason.QUEUE_FULL)
            driver.feed(events.ReplyReceived(effect.worker, reply))
    assert driver.machine.waiting == requests


def test_candidates_that_share_an_evicted_prefix_do_not_use_up_the_attempts() -> None:
    driver = Driver()
    driver.submit(request("r"))
    stale = [candidate_on(worker, tier, 4) for worker in "ab" for tier in (Tier.GPU, Tier.RAM, Tier.SSD)]
    assert len(stale) >= driver.machine.config.max_attempts
    driver.plan(*stale, candidate_on("a"))
    for _ in stale:
        driver.reply(False, DeclineReason.PREFIX_GONE)
    assert driver.offer.candidate.tier is Tier.NONE


@pytest.mark.parametrize("reason", [DeclineReason.PREFIX_GONE, DeclineReason.INSUFFICIENT_PAGES])
def test_failed_fast_path_plan_is_followed_by_a_full_plan_before_queueing(reason: DeclineReason) -> None:
    driver = Driver()
    driver.submit(request("r"))
    assert not driver.last(effects.PlanRequested).skip_fast_path
    driver.feed(events.Planned("r", 1, Plan((RankedCandidate(candidate_on("a", Tier.GPU, 4)),), is_fast_path=True)))
    driver.reply(False, reason)
    plan_request = driver.last(effects.PlanRequested)
    assert (plan_request.plan_id, plan_request.query_catalog, plan_request.skip_fast_path) == (2, True, True)
    driver.plan(candidate_on("a"))
    driver.reply(False, DeclineReason.INSUFFICIENT_PAGES)
    assert driver.machine.phase("r") is Phase.WAITING


@pytest.mark.parametrize("reason", sorted(set(DeclineReason) - {DeclineReason.UNSPECIFIED}))
def test_last_decline_reason_decides_between_queueing_and_replanning(reason: DeclineReason) -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a"))
    driver.reply(False, reason)
    out_of_capacity = reason in (DeclineReason.INSUFFICIENT_PAGES, DeclineReason.QUEUE_FULL, DeclineReason.DRAINING)
    again = reason is DeclineReason.DUPLICATE  # Retried on the same worker with the next attempt number.
    assert driver.machine.phase("r") is (
        Phase.WAITING if out_of_capacity else Phase.OFFERED if again else Phase.PLANNING
    )


def test_timed_out_offer_is_cancelled_and_late_acceptance_is_ignored() -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a"), candidate_on("b"))
    late = driver.offer
    driver.feed(events.OfferTimedOut(late.assignment))
    assert driver.last(effects.SendCancel).cancel.assignment == late.assignment
    assert driver.offer.candidate.worker == "b" and driver.offer.assignment.attempt == 2
    emitted = driver.feed(events.ReplyReceived("a", OfferReply(late.assignment, 1, True)))
    assert [type(effect) for effect in emitted] == [effects.SendCancel]  # The worker must stop the abandoned attempt.
    assert driver.machine.phase("r") is Phase.OFFERED
    assert driver.feed(events.OfferTimedOut(late.assignment)) == []
    assert driver.machine.fence.counts["OfferTimedOut", RouterFence.STALE_ATTEMPT] == 1


def test_resume_appends_delivered_tokens_and_reduces_the_budget() -> None:
    driver = Driver()
    driver.submit(request("r", 4, 10, deadline_ms=1_000, age_ms=30))
    driver.plan(candidate_on("a", Tier.SSD, 2), candidate_on("b"))
    driver.reply()
    driver.delta(50, 51, 52, usage=Usage(4, 2, 2, 2, 3, (TierTokens(Tier.SSD, 2, 99),)))
    driver.now = 400.0
    driver.lose()
    plan_request = driver.last(effects.PlanRequested)
    assert plan_request.request.tokens == (1, 2, 3, 4, 50, 51, 52) and plan_request.request.output_start == 4
    assert plan_request.request.max_new_tokens == 7 and plan_request.request.deadline_ms == 600
    assert plan_request.request.age_ms == 430
    assert plan_request.fingerprint == "f"
    driver.plan(candidate_on("b", Tier.GPU, 6))
    driver.reply()
    driver.delta(53, usage=Usage(4, 6, 0, 1, 1))
    delivery = driver.last(effects.Deliver).delivery
    assert isinstance(delivery, TokensDelivery) and delivery.index == 3
    # Cache usage comes from the first attempt that delivered; generated tokens count across attempts.
    assert delivery.usage == Usage(4, 2, 2, 2, 4, (TierTokens(Tier.SSD, 2, 99),))
    driver.result(1)
    final = driver.terminal
    assert isinstance(final, CompletedDelivery) and final.served.workers == ("a", "b") and final.served.tier is Tier.SSD


def test_each_attempt_is_reported_once_and_the_summary_describes_the_first() -> None:
    cold = Usage(4, 0, 0, 4, 1)
    restored = Usage(4, 4, 4, 2, 1, (TierTokens(Tier.OBJECT, 4, 99),))
    driver = Driver()
    driver.submit(request("r", 4, 3))
    driver.plan(candidate_on("a"))
    driver.now = 11.0
    driver.delta(50, usage=cold, timings=Timings(prefill_ms=9))
    driver.delta(51, index=1)
    driver.lose()
    driver.plan(Candidate("b", 1, "f", Tier.OBJECT, 4, ttft_ms=80.0))
    driver.now += 75.0
    driver.delta(52, usage=restored, timings=Timings(restore_ms=70))
    driver.result(1)
    assert [
        effect.delivery.started for effect in driver.all(effects.Deliver) if isinstance(effect.delivery, TokensDelivery)
    ] == [
        (AttemptReport(1, "a", 1, 0, Tier.NONE, cold, Timings(prefill_ms=9), 10.0, 11.0),),
        (AttemptReport(2, "b", 1, 2, Tier.OBJECT, restored, Timings(restore_ms=70), 80.0, 75.0),),
    ]
    assert isinstance(driver.terminal, CompletedDelivery)
    assert driver.terminal.served == Served("b", ("a", "b"), 1, 2, Tier.NONE, Timings(prefill_ms=9), 10.0)


@pytest.mark.parametrize(
    ("planned", "cached", "sources", "reported"),
    [
        pytest.param(Tier.OBJECT, 0, (), Tier.NONE, id="restore failed"),
        pytest.param(Tier.OBJECT, 2, (), Tier.GPU, id="restore onto a resident prefix failed"),
        pytest.param(Tier.OBJECT, 1, (Tier.RAM,), Tier.RAM, id="nearer copy"),
        pytest.param(Tier.SSD, 2, (Tier.OBJECT, Tier.SSD), Tier.OBJECT, id="fallback"),
        pytest.param(Tier.NONE, 2, (), Tier.GPU, id="unexpected hit"),
        pytest.param(Tier.INFLIGHT, 2, (), Tier.INFLIGHT, id="shared prefill"),
        pytest.param(Tier.INFLIGHT, 0, (), Tier.NONE, id="shared prefill cancelled"),
    ],
)
def test_reported_tier_is_the_tier_actually_used(
    planned: Tier, cached: int, sources: tuple[Tier, ...], reported: Tier
) -> None:
    driver = Driver()
    driver.submit(request("r", 4, 1))
    driver.plan(candidate_on("a", planned, 3))
    driver.delta(
        50, usage=Usage(4, cached, len(sources), 4 - cached, 1, tuple(TierTokens(tier, 1) for tier in sources))
    )
    delivery = driver.last(effects.Deliver).delivery
    assert isinstance(delivery, TokensDelivery) and delivery.started[0].tier is reported
    driver.result(1)
    assert isinstance(driver.terminal, CompletedDelivery) and driver.terminal.served.tier is reported


def test_request_completes_when_only_its_result_is_lost() -> None:
    for tokens, stop, reason in (((5, 6), (), FinishReason.LENGTH), ((5,), (5,), FinishReason.STOP)):
        driver = Driver()
        driver.submit(request("r", 3, 2, stop_token_ids=stop))
        driver.plan(candidate_on("a"))
        driver.reply()
        driver.delta(*tokens)
        driver.lose()
        final = driver.terminal
        assert isinstance(final, CompletedDelivery) and final.finish_reason is reason
        assert final.usage.generated_tokens == len(tokens) and final.served.worker == "a"


def test_runs_are_relayed_only_between_the_delta_and_the_end_of_their_attempt() -> None:
    driver = Driver()
    driver.submit(request("r", 3, 9))
    driver.plan(candidate_on("a"))
    driver.reply()
    output = driver.last(effects.SendOffer).output
    assert not output.relay(1, TokenRun(0, (4,)))
    driver.delta(5)
    assert output.relay(1, TokenRun(1, (6, 7)))
    driver.lose()
    assert not output.relay(1, TokenRun(3, (4,)))
    assert driver.last(effects.RecordDecision).decision.attempts[0].usage == Usage(3, 0, 0, 3, 3)
    driver.plan(candidate_on("b"))
    assert (driver.offer.request.tokens, driver.offer.request.max_new_tokens) == ((1, 2, 3, 5, 6, 7), 6)
    driver.delta(8)
    assert not output.relay(1, TokenRun(4, (4,))) and output.relay(2, TokenRun(4, (9,)))
    assert (output.tokens.tolist(), output.tokens.itemsize) == ([5, 6, 7, 8, 9], 4)
    assert driver.machine.fence.counts == {("TokenRun", RouterFence.STALE_ATTEMPT): 3}


def test_result_with_missing_tokens_triggers_a_resume() -> None:
    driver = Driver()
    driver.submit(request("r", 3, 4))
    driver.plan(candidate_on("a"))
    driver.reply()
    driver.delta(5)
    driver.delta(7, index=2)  # a gap: not delivered
    driver.result(4)
    assert driver.last(effects.PlanRequested).request.tokens == (1, 2, 3, 5)
    assert driver.machine.fence.counts["TokenRun", RouterFence.DELTA_GAP] == 1


@pytest.mark.parametrize("answered", [False, True])
def test_result_without_tokens_completes_the_request(answered: bool) -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a"))
    if answered:
        driver.reply()
    driver.result(0, FinishReason.STOP)
    assert isinstance(driver.terminal, CompletedDelivery)


def test_attempt_limit_resets_after_progress() -> None:
    driver = Driver()
    driver.submit(request("r", 3, 50))
    for _ in range(5):
        driver.plan(candidate_on("a"))
        driver.feed(events.RouteDropped(driver.offer.assignment, "a", 1, "gone"))
    driver.plan(candidate_on("a"))
    driver.reply()
    driver.delta(9)
    driver.feed(events.RouteDropped(driver.offer.assignment, "a", 1, "gone"))
    for _ in range(5):
        assert driver.machine.phase("r") is Phase.PLANNING
        driver.plan(candidate_on("a"))
        driver.feed(events.RouteDropped(driver.offer.assignment, "a", 1, "tunnel gone"))
    final = driver.terminal
    assert isinstance(final, ErrorDelivery) and final.code is StatusCode.UNAVAILABLE and "tunnel gone" in final.message
    assert final.retry_after_ms > 0 and final.usage.generated_tokens == 1


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        (ObstacleKind.UNKNOWN_MODEL, StatusCode.NOT_FOUND),
        (ObstacleKind.TOO_LONG, StatusCode.OUT_OF_RANGE),
        (ObstacleKind.NO_WORKER, None),
        (ObstacleKind.NO_CAPACITY, None),
        (ObstacleKind.REFUSED, StatusCode.UNAVAILABLE),
        (ObstacleKind.REPLACED, None),
    ],
)
def test_impossible_request_fails_and_blocked_request_queues(kind: ObstacleKind, code: StatusCode | None) -> None:
    driver = Driver()
    driver.submit(request("r", deadline_ms=50))
    driver.plan(obstacle=kind)
    if code is None:
        assert driver.machine.waiting == 1
        driver.feed(events.DeadlineReached("r", 1))
        assert isinstance(driver.terminal, ErrorDelivery) and driver.terminal.code is StatusCode.DEADLINE_EXCEEDED
        assert "obstacle detail" in driver.terminal.message
    else:
        assert isinstance(driver.terminal, ErrorDelivery) and driver.terminal.code is code


def test_an_ignored_plan_does_not_appear_in_the_error_at_the_deadline() -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a"))
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)  # A second answer to the same plan request.
    driver.feed(events.DeadlineReached("r", submission_id=1))
    assert driver.terminal.message == "request r: deadline passed"


def test_a_full_queue_refuses_the_tenant_that_filled_it() -> None:
    driver = Driver(RouterConfig(max_queue_size=3))
    for number, tenant in enumerate("aaaab"):
        driver.submit(request(f"r{number}", tenant=tenant), submission_id=number)
        driver.plan(obstacle=ObstacleKind.NO_CAPACITY, request_id=f"r{number}")
        # Answer any plan requests of queued requests that the arrival woke.
        while any(phase is Phase.PLANNING for phase in map(driver.machine.phase, [f"r{i}" for i in range(5)])):
            driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    finals = [effect.delivery for effect in driver.all(effects.Deliver)]
    assert [effect.request_id for effect in finals] == ["r3"]
    assert all(isinstance(effect, ErrorDelivery) and effect.code is StatusCode.RESOURCE_EXHAUSTED for effect in finals)
    assert all(isinstance(effect, ErrorDelivery) and effect.retry_after_ms for effect in finals)


def enqueue(driver: Driver, *names: str, **kwargs: object) -> None:
    for name in names:
        driver.submit(request(name, **kwargs), submission_id=len(driver.log))  # type: ignore[arg-type]
        driver.plan(obstacle=ObstacleKind.NO_CAPACITY, request_id=name)


def test_unused_slot_passes_to_the_next_queued_request() -> None:
    driver = Driver()
    enqueue(driver, "low", "other")
    driver.submit(request("high", priority=-5), submission_id=99)
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY, request_id="high")
    driver.log.clear()
    driver.feed(events.CapacityFreed(1))
    assert [planned.request_id for planned in driver.all(effects.PlanRequested)] == ["high"]
    assert not driver.last(effects.PlanRequested).query_catalog
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    assert [planned.request_id for planned in driver.all(effects.PlanRequested)] == [
        "high",
        "low",
        "other",
    ]  # Once per round.
    assert driver.machine.waiting == 3
    driver.feed(events.CapacityFreed(1))
    driver.plan(candidate_on("a"))
    driver.reply()
    assert driver.machine.phase("high") is Phase.ACCEPTED and driver.machine.waiting == 2


def test_requests_without_a_worker_do_not_use_up_another_models_slot() -> None:
    driver = Driver(RouterConfig(wake_passes=1))
    for name in ("held", "cancelled"):
        driver.submit(replace(request(name), model="cold"))
        driver.plan(obstacle=ObstacleKind.NO_WORKER)
    driver.feed(events.RequestCancelled("cancelled", 1))
    enqueue(driver, "warm")
    driver.feed(events.CapacityFreed(1))
    assert (driver.machine.phase("held"), driver.machine.phase("warm")) == (Phase.WAITING, Phase.PLANNING)
    driver.feed(events.CoverageChanged())
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY, request_id="held")
    driver.feed(events.CapacityFreed(1))
    assert driver.machine.phase("held") is Phase.PLANNING


@pytest.mark.parametrize(
    ("kind", "message"), [(ObstacleKind.NO_WORKER, "waited 60 s"), (ObstacleKind.REPLACED, "have been replaced")]
)
def test_a_request_without_a_worker_fails_when_its_own_time_is_up(kind: ObstacleKind, message: str) -> None:
    driver = Driver()
    for name in ("due", "other"):
        driver.submit(replace(request(name), model="cold"))
        driver.plan(obstacle=kind, max_wait_ms=60_000)
    driver.now, outdated = 45_000, driver.wait_timer("due")
    driver.feed(events.CoverageChanged())
    for name in ("due", "other"):
        driver.plan(obstacle=kind, max_wait_ms=60_000, request_id=name)
    assert driver.wait_timer("due").after_ms == 15_000 and driver.feed(outdated.timer.event()) == []
    driver.now = 60_000
    driver.feed(driver.wait_timer("due").timer.event())
    assert driver.last(effects.PlanRequested).waited_for is WaitReason.NO_WORKER
    driver.plan(obstacle=kind, max_wait_ms=60_000, request_id="due")
    assert isinstance(driver.terminal, ErrorDelivery) and message in driver.terminal.message
    assert driver.machine.waiting == driver.machine.uncovered == 1


def test_new_request_does_not_overtake_queued_requests() -> None:
    driver = Driver()
    enqueue(driver, "first")
    driver.submit(request("second"), submission_id=50)
    driver.plan(candidate_on("a"), request_id="second")
    assert driver.machine.phase("second") is Phase.WAITING
    assert driver.last(effects.PlanRequested).request_id == "first"
    driver.plan(candidate_on("a"), request_id="first")
    assert driver.offer.request.request_id == "first"


@pytest.mark.parametrize("kind", [ObstacleKind.UNKNOWN_MODEL, ObstacleKind.TOO_LONG])
def test_a_started_stream_waits_for_a_worker_that_suits_it(kind: ObstacleKind) -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a"))
    driver.delta(1)
    driver.lose()
    driver.plan(obstacle=kind)
    assert driver.machine.wait_reason("r") is WaitReason.NO_WORKER
    driver.feed(driver.wait_timer().timer.event())
    assert driver.machine.phase("r") is Phase.PLANNING


def test_interrupted_stream_goes_first_in_the_queue() -> None:
    driver = Driver()
    driver.submit(request("stream"))
    driver.plan(candidate_on("a"))
    driver.reply()
    driver.delta(1)
    enqueue(driver, "first", priority=-9)
    driver.lose()
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY, request_id="stream")
    driver.log.clear()
    driver.feed(events.CapacityFreed(1))
    assert driver.last(effects.PlanRequested).request_id == "stream"


def test_cancel_in_each_phase_ends_once_and_notifies_the_worker() -> None:
    for steps in range(4):
        driver = Driver()
        driver.submit(request("r"))
        if steps >= 1:
            driver.plan(candidate_on("a"))
        if steps >= 2:
            driver.reply()
        if steps >= 3:
            driver.delta(3)
        driver.feed(events.RequestCancelled("r", 1))
        assert isinstance(driver.terminal, CancelledDelivery)
        assert driver.terminal.usage.generated_tokens == (1 if steps == 3 else 0)
        assert len(driver.all(effects.SendCancel)) == (1 if steps else 0)
        assert driver.feed(events.RequestCancelled("r", 1)) == []
        assert driver.feed(events.DeadlineReached("r", 1)) == []


def test_cancelled_delivery_reports_how_the_request_was_served() -> None:
    driver = Driver()
    timings = Timings(1.0, 2.0, 3.0, 4.0, 10.0)
    driver.submit(request("r"))
    driver.plan(candidate_on("a", Tier.SSD, epoch=7))
    driver.delta(3, usage=Usage(4, 2, 2, 2, 1, (TierTokens(Tier.SSD, 2),)), timings=timings)
    driver.delta(4, index=1)
    driver.feed(events.RequestCancelled("r", 1))
    final = driver.terminal
    assert isinstance(final, CancelledDelivery) and final.usage.generated_tokens == 2
    served = final.served
    assert (served.worker, served.workers, served.epoch, served.attempts) == ("a", ("a",), 7, 1)
    assert served.tier is Tier.SSD and served.timings == timings


def test_final_delivery_names_the_last_attempt() -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a", Tier.RAM), candidate_on("b"))
    driver.delta(3, usage=Usage(4, 2, 2, 2, 1, (TierTokens(Tier.RAM, 2),)), timings=Timings(ttft_ms=5.0))
    driver.lose()
    driver.plan(candidate_on("b", epoch=4))
    for _ in range(2):  # The first is the check of the stream's progress.
        driver.feed(events.DeadlineReached("r", 1))
    final = driver.terminal
    assert isinstance(final, ErrorDelivery) and final.served.worker == "b" and final.served.epoch == 4
    assert final.served.workers == ("a",) and final.served.attempts == 2 and final.served.tier is Tier.RAM
    assert final.served.timings == Timings(ttft_ms=5.0)  # of the same attempt as the tier


def test_request_without_attempts_has_an_empty_summary() -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.feed(events.RequestCancelled("r", 1))
    assert isinstance(driver.terminal, CancelledDelivery) and driver.terminal.served == Served()


def test_token_deliveries_carry_the_fingerprint() -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a", fingerprint="f7"))
    driver.delta(3)
    deliveries = [
        effect.delivery for effect in driver.all(effects.Deliver) if isinstance(effect.delivery, TokensDelivery)
    ]
    assert [delivery.fingerprint for delivery in deliveries] == ["f7"]


def test_resubmission_continues_after_the_delivered_tokens() -> None:
    driver = Driver()
    value = GenerationRequest("r", "m", (1, 2, 3, 70, 71), 3, 4)
    driver.submit(value, delivered=2, fingerprint="f2")
    assert driver.last(effects.PlanRequested).fingerprint == "f2"
    driver.plan(candidate_on("a", fingerprint="f2"))
    driver.reply()
    driver.delta(72)
    delivery = driver.last(effects.Deliver).delivery
    assert isinstance(delivery, TokensDelivery) and delivery.index == 2
    assert (delivery.usage.prompt_tokens, delivery.usage.generated_tokens) == (3, 3)


def test_fully_delivered_resubmission_completes_immediately() -> None:
    driver = Driver()
    driver.submit(GenerationRequest("r", "m", (1, 2, 3, 70), 3, 0), delivered=1)
    assert isinstance(driver.terminal, CompletedDelivery) and driver.terminal.usage.generated_tokens == 1


@pytest.mark.parametrize(
    ("value", "delivered"),
    [
        (GenerationRequest("", "m", (1,), 1, 1), 0),
        (GenerationRequest("r", "m", (), 0, 1), 0),
        (GenerationRequest("r", "m", (1, 2), 3, 1), 0),
        (GenerationRequest("r", "m", (1, 2), 1, 1), 0),
        (GenerationRequest("r", "m", (1, 2), 2, 1), 1),
        (GenerationRequest("r", "m", (1, 2), 2, 0), 0),
    ],
)
def test_invalid_submission_is_rejected(value: GenerationRequest, delivered: int) -> None:
    driver = Driver()
    driver.submit(value, delivered=delivered)
    assert isinstance(driver.terminal, ErrorDelivery) and driver.terminal.code is StatusCode.INVALID_ARGUMENT
    assert len(driver.machine) == 0


def test_duplicate_submission_is_rejected_without_affecting_the_first() -> None:
    driver = Driver()
    driver.submit(request("r"), submission_id=1)
    driver.submit(request("r"), submission_id=2)
    final = driver.all(effects.Deliver)
    assert [effect.submission_id for effect in final] == [2]
    assert isinstance(final[0].delivery, ErrorDelivery) and final[0].delivery.code is StatusCode.ALREADY_EXISTS
    assert driver.feed(events.RequestCancelled("r", 2)) == []
    assert driver.machine.phase("r") is Phase.PLANNING


def test_plan_without_candidates_or_obstacle_raises() -> None:
    driver = Driver()
    driver.submit(request("r"))
    with pytest.raises(ControllerBugError):
        driver.plan()


def test_loss_of_another_epoch_is_ignored() -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a", epoch=5))
    assert driver.feed(WorkerUnavailable("a", 4, Loss.PROCESS)) == []
    assert driver.machine.phase("r") is Phase.OFFERED


def test_tenant_salt_is_not_in_any_repr() -> None:
    driver = Driver()
    driver.submit(request("r", tenant_salt="5a17" * 16))
    driver.plan(candidate_on("a"))
    driver.lose()
    shown = [repr(effect) for effect in driver.log]
    assert not any("5a17" in text for text in shown)
    assert AssignmentId("r", 1) < AssignmentId("r", 2)


def test_offer_and_record_carry_the_prediction_and_the_measurement_corrects_it() -> None:
    driver = Driver()
    driver.submit(request("r"))
    plan_request = driver.last(effects.PlanRequested)
    predicted = replace(candidate_on("a"), queue_ms=500.0, compute_tokens=200)
    driver.feed(events.Planned(plan_request.request_id, plan_request.plan_id, Plan((RankedCandidate(predicted),))))
    assert driver.offer.candidate == predicted
    driver.reply()
    driver.delta(1, 2, 3, 4, index=0)
    driver.result(4)
    assert driver.last(AttemptMeasured).candidate == replace(predicted, compute_tokens=5)
    assert driver.last(effects.RecordDecision).decision.ranked[0].candidate == predicted


def test_duplicate_attempt_number_is_retried_with_the_next() -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a"), candidate_on("b"))
    driver.reply(False, DeclineReason.DUPLICATE)
    assert (driver.worker_of(driver.offer), driver.offer.assignment.attempt) == ("a", 2)


@pytest.mark.parametrize("seen", [14, 5_000])
def test_a_resubmitted_request_gets_past_the_attempts_that_a_worker_has_seen(seen: int) -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a"))
    for _ in range(seen.bit_length()):
        assert driver.offer.assignment.attempt <= seen
        driver.reply(False, DeclineReason.DUPLICATE)
    assert driver.offer.assignment.attempt > seen
    driver.reply()
    assert driver.machine.phase("r") is Phase.ACCEPTED


def test_a_request_fails_if_a_worker_calls_every_attempt_a_duplicate() -> None:
    driver = Driver()
    driver.submit(request("r"))
    driver.plan(candidate_on("a"))
    for _ in range(16 + RouterConfig().max_attempts):
        driver.reply(False, DeclineReason.DUPLICATE)
    assert isinstance(driver.terminal, ErrorDelivery)
