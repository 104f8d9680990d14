"""What became of a request, from the router machine's own records to the summary that every view shows."""

from __future__ import annotations

from dataclasses import replace

import pytest

from segue.contracts.v1 import decisions_pb2
from segue.protocol.common import DeclineReason, FinishReason, ResultStatus, Tier, TierTokens
from segue.protocol.router_messages import Submission
from segue.protocol.worker_messages import Result
from segue_cli.dashboard.explanation import explain
from segue_cli.decisions import tables
from segue_cli.decisions.records import describe_failover
from segue_cli.decisions.requests import summarize_request
from segue_cli.overview import keep_failovers, summarize_traffic
from segue_router.controller import effects, events
from segue_router.controller.config import RouterConfig
from segue_router.decisions.records import to_record
from segue_router.routing.plan import ObstacleKind
from tests.cli.decisions.support import random_record
from tests.libs.protocol.builders import request
from tests.services.router.controller.driver import Driver, candidate_on, usage_of

REQUEST = request("r", prompt=3, budget=50)


def records_of(driver: Driver, router: str = "router") -> list[decisions_pb2.DecisionRecord]:
    decisions = [effect.decision for effect in driver.all(effects.RecordDecision)]
    return [to_record(decision, router, decided_ms=1_000 + round(decision.decided_ms)) for decision in decisions]


def streaming() -> Driver:
    """Return a driver whose request has had tokens from w0 at 100 and 130 ms."""
    driver = Driver()
    driver.submit(REQUEST)
    driver.plan(candidate_on("w0"))
    driver.now = 100
    driver.delta(tokens=[7])
    driver.now = 130
    driver.delta(tokens=[7])
    return driver


def test_an_undisturbed_request_has_its_longest_gap_and_no_failover() -> None:
    driver = streaming()
    driver.now = 500  # The wait for the result is no pause.
    driver.result(generated=2)
    summary = summarize_request(records_of(driver))
    assert (summary.outcome, summary.attempts, summary.failovers) == ("completed", 1, [])
    assert (summary.measured_ttft_ms, summary.longest_pause_ms, summary.total_ms) == (100, 30, 500)


def test_a_failover_lasts_from_the_last_token_to_the_next_and_counts_its_restore() -> None:
    driver = streaming()
    driver.now = 1_000
    driver.lose()
    so_far = summarize_request(records_of(driver))
    assert (so_far.outcome, so_far.is_partial) == ("running", True)
    assert so_far.failovers[0].description.endswith("w0 was lost. The rest is recorded when the request ends.")
    driver.plan(candidate_on("w1"), candidate_on("w2"))
    driver.decline(DeclineReason.QUEUE_FULL)
    driver.now = 2_630
    restored = (TierTokens(Tier.OBJECT, tokens=3),)
    usage = usage_of(prompt=5, generated=1, cached=4, restored=restored)
    driver.delta(tokens=[7], usage=usage)
    result = Result(driver.offer.assignment, driver.offer.epoch, ResultStatus.COMPLETED, FinishReason.STOP, usage=usage)
    driver.feed(events.ResultReceived("w2", result))

    summary = summarize_request(records_of(driver))
    assert (summary.outcome, summary.attempts, summary.worker) == ("completed", 3, "w0")
    assert not summary.is_partial
    assert (summary.measured_ttft_ms, summary.longest_pause_ms, summary.total_ms) == (100, 2_500, 2_630)
    assert summary.tokens == {"object": 3, "computed": 3 + 1}
    assert [failover.description for failover in summary.failovers] == [
        "After 2 tokens, w0 was lost. The request continued on w2 after a pause of 2.5 s. "
        "That worker restored 3 tokens from the object store, and computed 1 token."
    ]


def test_a_request_that_fails_while_it_waits_for_a_worker_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    driver = streaming()
    driver.lose()
    driver.plan(obstacle=ObstacleKind.NO_WORKER, max_wait_ms=60_000)
    driver.now = 60_130
    driver.feed(driver.wait_timer().timer.event())
    driver.plan(obstacle=ObstacleKind.NO_WORKER, max_wait_ms=60_000)

    records = records_of(driver)
    tables.print_request(records)
    text = " ".join(capsys.readouterr().out.split())
    assert text.startswith("outcome failed: UNAVAILABLE: no worker can be reached that serves its model (waited 60 s)")
    assert text.endswith("longest pause 60.0 s failover After 2 tokens, w0 was lost. No token has followed.")

    # The last record has no attempts.
    tables.print_list(records)
    tables.print_decision(records[-1])
    assert "failed while it waited for a worker" in " ".join(capsys.readouterr().out.split())
    assert explain(records[-1]) == ["The request ended while it waited for a worker."]
    assert summarize_request(records[-1:]).outcome == "failed"


def test_a_request_that_is_cancelled_in_the_queue_does_not_stay_running() -> None:
    driver = Driver()
    driver.submit(REQUEST)
    driver.plan(candidate_on("w0"))
    driver.decline(DeclineReason.QUEUE_FULL)
    driver.feed(events.RequestCancelled("r", submission_id=1))
    summary = summarize_request(records_of(driver))
    assert (summary.outcome, summary.failovers) == ("cancelled", [])


def test_a_preemption_is_a_pause_but_no_failover() -> None:
    driver = streaming()
    offer = driver.offer
    result = Result(offer.assignment, offer.epoch, ResultStatus.PREEMPTED, FinishReason.UNSPECIFIED)
    driver.feed(events.ResultReceived("w0", result))
    driver.plan(candidate_on("w0"))
    driver.now = 930
    driver.delta(tokens=[7])
    driver.result(generated=1)
    summary = summarize_request(records_of(driver))
    assert (summary.attempts, summary.longest_pause_ms, summary.failovers) == (2, 800, [])


def test_a_worker_that_is_lost_after_the_last_token_causes_no_failover() -> None:
    driver = streaming()
    driver.delta(tokens=[7] * 48)
    driver.lose()
    summary = summarize_request(records_of(driver))
    assert (summary.outcome, summary.failovers) == ("completed", [])


def test_a_stream_from_a_lost_router_has_neither_a_ttft_nor_a_pause(capsys: pytest.CaptureFixture[str]) -> None:
    driver = Driver()
    driver.submit(replace(REQUEST, output_start=1, interrupted=True), delivered=2, fingerprint="f")
    driver.plan(candidate_on("w1"))
    driver.delta(tokens=[7])
    driver.result(generated=1)
    summary = summarize_request(records_of(driver))
    assert (summary.worker, summary.measured_ttft_ms) == ("w1", None)
    assert [(each.reason, each.to_worker) for each in summary.failovers] == [("router-lost", "w1")]
    # This router knows only the end of the pause.
    assert (summary.longest_pause_ms, summary.failovers[0].pause_ms, summary.is_partial) == (None, None, True)
    tables.print_request(records_of(driver))
    tables.print_list(records_of(driver))
    text = " ".join(capsys.readouterr().out.split())
    assert "attempts at least 1" in text and text.count("pause") == 1 and "a pause that only the ingress's" in text


@pytest.mark.parametrize(("cause", "ending"), [("slow", "over, because it was slow."), ("", "over.")])
def test_a_handover_names_its_cause_if_the_record_has_it(cause: str, ending: str) -> None:
    reason = decisions_pb2.ATTEMPT_OUTCOME_HANDED_OVER
    failover = decisions_pb2.Failover(from_worker="w0", reason=reason, handover_cause=cause)
    assert f"w0 handed the request {ending}" in describe_failover(failover, has_ended=True)


def test_a_new_request_that_finds_no_worker_is_listed() -> None:
    driver = Driver()
    driver.submit(REQUEST)
    driver.plan(obstacle=ObstacleKind.NO_WORKER, max_wait_ms=0)
    (summary,) = summarize_traffic(records_of(driver)).requests
    assert (summary.outcome, summary.attempts, summary.model) == ("failed", 0, REQUEST.model)
    assert summary.error.startswith("UNAVAILABLE: no worker can be reached")


def test_the_slices_of_an_answer_are_one_request_and_a_further_answer_is_another() -> None:
    request_id = "req-" + "a" * 32
    driver = streaming()
    driver.feed(events.RequestCancelled("r", submission_id=1))
    (first_slice,) = records_of(driver)
    driver = Driver()
    driver.now = 1_000
    driver.submit(replace(REQUEST, output_start=1), delivered=2, fingerprint="f")
    driver.plan(candidate_on("w0"))
    driver.delta(tokens=[7])
    driver.result(generated=1)
    (second_slice,) = records_of(driver)
    further = random_record(0)
    further.outcome = decisions_pb2.REQUEST_OUTCOME_COMPLETED
    for record, suffix in ((first_slice, ""), (second_slice, "-r1"), (further, "-1")):
        record.request_id = request_id + suffix

    requests = summarize_traffic([second_slice, further, first_slice]).requests
    assert {each.request_id: (each.outcome, each.measured_ttft_ms, each.is_partial) for each in requests} == {
        request_id: ("completed", 100, True),  # No router had it between the slices.
        f"{request_id}-1": ("completed", 11, False),
    }


@pytest.mark.parametrize("delivered", [0, 1])
def test_a_failover_across_a_routers_refusal_is_one_failover(delivered: int) -> None:
    first = Driver()
    first.feed(events.Submitted(Submission(REQUEST, has_alternative=True), submission_id=1))
    first.plan(candidate_on("w0"))
    first.reply()
    if delivered:
        first.delta(tokens=[7])
    first.now = 4_000
    first.lose()
    first.plan(obstacle=ObstacleKind.NO_WORKER)
    assert summarize_request(records_of(first)).outcome == "refused"

    second = Driver()
    second.now = 4_010
    continued = replace(REQUEST, tokens=REQUEST.tokens + (7,) * delivered, interrupted=bool(delivered))
    second.submit(continued, delivered=delivered, fingerprint="f")
    second.plan(candidate_on("w1"))
    second.now = 4_910
    second.delta(tokens=[7])
    second.result(generated=1)

    summary = summarize_request(records_of(first, "a") + records_of(second, "b"))
    assert (summary.outcome, summary.attempts, summary.total_ms) == ("completed", 2, 4_900)
    (failover,) = summary.failovers
    assert (failover.from_worker, failover.reason, failover.to_worker) == ("w0", "worker-lost", "w1")
    assert (failover.pause_ms, summary.longest_pause_ms) == (4_900, 4_900 * delivered)


def test_a_later_slice_counts_its_wait_and_its_failure_but_no_tokens() -> None:
    later = replace(REQUEST, output_start=1)
    served = Driver()
    served.submit(later, delivered=2, fingerprint="f")
    served.plan(candidate_on("w0"))
    served.now = 20_000
    served.delta(tokens=[7])
    served.result(generated=1)
    summary = summarize_request(records_of(served))
    assert (summary.longest_pause_ms, summary.tokens, summary.failovers) == (20_000, {}, [])

    failed = Driver()
    failed.submit(later, delivered=2, fingerprint="f")
    failed.plan(obstacle=ObstacleKind.NO_WORKER, max_wait_ms=0)
    assert summarize_request(records_of(failed)).outcome == "failed"


def test_a_request_that_is_shed_after_a_decline_is_shed() -> None:
    driver = Driver(RouterConfig(max_queue_size=1))
    for submission_id, name in enumerate(("queued", "r"), start=1):
        driver.submit(replace(REQUEST, request_id=name, model=name), submission_id)
        driver.plan(candidate_on("w0"))
        driver.decline(DeclineReason.QUEUE_FULL)
    records = [record for record in records_of(driver) if record.request_id == "r"]
    assert summarize_request(records).outcome == "shed"
    assert summarize_request(record for record in records if not record.shed_reason).outcome == "failed"


def test_a_failover_stays_listed_when_newer_requests_have_displaced_it() -> None:
    driver = streaming()
    driver.lose()
    kept = keep_failovers([*records_of(driver), *records_of(driver), random_record(0)], from_ms=0)
    assert kept == records_of(driver) and keep_failovers(kept, from_ms=2_000) == []
    traffic = summarize_traffic([random_record(0)], with_failovers=kept)
    assert [each.request_id for each in traffic.failovers] == ["r"]
    assert "r" not in [each.request_id for each in traffic.requests]


def test_a_prefetch_counts_its_restore_but_is_no_request() -> None:
    prefetch = random_record(0)
    prefetch.prefetch = True
    prefetch.attempts[-1].usage.restored_by_tier.add(tier=Tier.PEER.value, tokens=512)
    traffic = summarize_traffic([prefetch])
    assert (traffic.requests, traffic.tokens["peer"], traffic.ttft_p50_ms) == ([], 512, None)


def test_a_stored_record_without_the_requests_state_has_its_attempts_outcome() -> None:
    record = random_record(0)
    record.ClearField("outcome")
    summary = summarize_request([record])
    assert (summary.outcome, summary.total_ms, summary.longest_pause_ms) == ("completed", None, None)
