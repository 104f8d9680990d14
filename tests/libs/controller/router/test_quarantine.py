"""Which requests the router machine fails or refuses after worker crashes, and where it retries the others."""

from __future__ import annotations

from dataclasses import replace

import pytest

from segue.controller.catalog_facts import MAX_CRASH_REPORTS, CrashReport
from segue.controller.discovery import Loss, WorkerUnavailable
from segue.controller.knobs import RouterKnobs
from segue.controller.protocol import (
    DeclineReason,
    ErrorDelivery,
    GenerationRequest,
    Result,
    ResultStatus,
    StatusCode,
    Submission,
    TokensDelivery,
)
from segue.controller.router import effects, events
from segue.controller.router.quarantine import SETTLE_MS, SUSPECT_BACKOFF_MS, prompt_key
from segue.controller.router.state import Phase
from tests.libs.controller.builders import request
from tests.libs.controller.router.driver import Driver, candidate_on

POISON = request("r", budget=100)


def started(knobs: RouterKnobs | None = None) -> Driver:
    driver = Driver(knobs)
    driver.submit(POISON)
    return driver


def run(driver: Driver, worker: str, tokens: int = 0, request_id: str = "r") -> None:
    driver.plan(candidate_on(worker), request_id=request_id)
    assert (driver.offer.assignment.request_id, driver.worker_of(driver.offer)) == (request_id, worker)
    driver.reply()
    if tokens:
        driver.delta(*[7] * tokens)


def crash(driver: Driver, worker: str, tokens: int = 0, request_id: str = "r") -> None:
    run(driver, worker, tokens, request_id)
    driver.lose()


def failure(driver: Driver, request_id: str = "r") -> StatusCode | None:
    """Offer the waiting request a healthy worker, and return its error if it fails instead."""
    driver.now += SETTLE_MS
    driver.plan(candidate_on("healthy"), request_id=request_id)
    if driver.machine.phase(request_id) is Phase.OFFERED:
        return None
    final = driver.last(effects.Deliver).delivery
    assert isinstance(final, ErrorDelivery) and final.request_id == request_id
    return final.code


def refusal(driver: Driver, value: GenerationRequest = POISON) -> ErrorDelivery | None:
    name = f"probe{len(driver.log)}"
    match driver.feed(events.Submitted(Submission(replace(value, request_id=name)), len(driver.log) + 100)):
        case [effects.Deliver(delivery=ErrorDelivery() as error)]:
            assert error.code is StatusCode.FAILED_PRECONDITION
            return error
    return None


def share(source: Driver, target: Driver) -> None:
    for effect in source.all(effects.ShareCrash):
        target.feed(events.CrashReported(replace(effect.report, router="other")))


@pytest.mark.parametrize("answered", [False, True])
def test_two_crashes_in_prefill_quarantine_only_that_prompt_of_that_tenant(answered: bool) -> None:
    driver = started()
    for worker in "ab":
        driver.plan(candidate_on(worker), candidate_on("spare"))
        if answered:
            driver.reply()
        driver.lose()
        assert driver.quarantine_ms() == SETTLE_MS
    assert failure(driver) is StatusCode.INTERNAL
    assert len(driver.all(effects.SendOffer)) == 2

    driver.now += 99_000
    error = refusal(driver)
    assert error is not None and error.retry_after_ms == 500_000
    for other in (request("", 6), replace(POISON, tenant="bob"), replace(POISON, tenant_salt="ab" * 32)):
        assert refusal(driver, other) is None
    driver.now += 500_000
    assert refusal(driver) is None


def test_a_stream_that_advances_resumes_at_once_and_fails_at_its_fifth_crash() -> None:
    driver = started()
    for worker in "abc":
        crash(driver, worker, tokens=1)
        assert driver.quarantine_ms() == 0
    crash(driver, "d", tokens=1)
    assert refusal(driver) is None
    crash(driver, "e", tokens=1)
    assert failure(driver) is StatusCode.INTERNAL and refusal(driver)


def test_a_crash_at_a_fixed_position_ends_at_the_third_worker() -> None:
    driver = started()
    for worker, tokens in (("a", 9), ("b", 0), ("c", 0)):
        crash(driver, worker, tokens)
    assert failure(driver) is StatusCode.INTERNAL and refusal(driver)


def test_a_token_cancels_a_strike_at_all_routers() -> None:
    driver, other = started(), Driver()
    for worker, tokens in (("a", 0), ("b", 1), ("c", 0)):
        crash(driver, worker, tokens)
    share(driver, other)
    assert failure(driver) is None and refusal(other) is None


@pytest.mark.parametrize(("tokens", "limit"), [(0, 2), (1, 5)])
def test_crashes_add_up_over_routers_and_over_requests_that_give_up_early(tokens: int, limit: int) -> None:
    routers: list[Driver] = []
    for number in range(limit + 1):
        driver = Driver()
        for earlier in routers:
            share(earlier, driver)
        if number < limit:
            driver.submit(POISON)
            crash(driver, f"w{number}", tokens)
            driver.feed(events.RequestCancelled("r"))
            routers.append(driver)
    assert refusal(driver)


def test_a_crash_counts_once_however_many_requests_and_routers_saw_it() -> None:
    driver, other = started(), started()
    driver.submit(replace(POISON, request_id="twin"), origin=2)
    run(driver, "a", request_id="twin")
    crash(driver, "a")
    crash(other, "a")
    share(other, driver)
    assert refusal(driver) is None and failure(driver) is None


def test_losses_of_earlier_submissions_count_although_their_reports_have_expired() -> None:
    driver = Driver()
    resumed = replace(POISON, tokens=(*POISON.tokens, 7))
    driver.feed(events.Submitted(Submission(resumed, delivered=1, lost_workers=3), 1))
    crash(driver, "a", tokens=1)
    crash(driver, "b", tokens=1)
    delivery = driver.last(effects.Deliver).delivery
    assert isinstance(delivery, TokensDelivery) and delivery.lost_workers == 4
    assert failure(driver) is StatusCode.INTERNAL


def test_a_quarantine_ends_waiting_requests_but_not_the_next_slice_of_a_healthy_stream() -> None:
    driver = started()
    driver.submit(replace(POISON, request_id="waiting"), origin=2)
    crash(driver, "a")
    crash(driver, "b")
    driver.now += 400
    driver.plan(candidate_on("healthy"), request_id="waiting")
    assert driver.quarantine_ms("waiting") == SETTLE_MS - 400  # Its client must not get ahead of the crash reports.
    assert failure(driver, "waiting") is StatusCode.FAILED_PRECONDITION
    driver.submit(replace(POISON, request_id="slice", tokens=(*POISON.tokens, 7)), origin=3, delivered=1)
    assert failure(driver, "slice") is None


def break_off(driver: Driver, how: str) -> None:
    offer = driver.offer
    worker = driver.worker_of(offer)
    if how == "dropped":
        driver.feed(events.RouteDropped(offer.assignment, worker, 1))
    else:
        driver.feed(events.ResultReceived(worker, Result(offer.assignment, 1, ResultStatus.FAILED, error="x")))


@pytest.mark.parametrize("how", ["dropped", "failed"])
@pytest.mark.parametrize(
    ("loss", "later_ms", "counts"), [(Loss.PROCESS, 1, True), (Loss.PROCESS, 60_000, False), (Loss.RETIRED, 1, False)]
)
def test_an_attempt_that_broke_off_counts_only_if_its_worker_crashes_soon(
    how: str, loss: Loss, later_ms: float, counts: bool
) -> None:
    driver = started()
    for worker in "ab":
        driver.plan(candidate_on(worker), candidate_on("spare"))
        driver.reply()
        break_off(driver, how)
        driver.now += later_ms
        driver.feed(WorkerUnavailable(worker, 1, loss))
    assert len(driver.all(effects.SendOffer)) == 2  # The spare worker got no offer before the outcome was known.
    assert failure(driver) is (StatusCode.INTERNAL if counts else None)


def test_losing_the_tunnels_of_one_worker_in_turn_is_no_strike() -> None:
    driver = started()
    run(driver, "a", tokens=1)
    break_off(driver, "dropped")
    driver.plan(candidate_on("a"))
    driver.lose()
    assert driver.quarantine_ms() == 0
    assert driver.last(effects.ShareCrash).report.strikes == ()


@pytest.mark.parametrize("cause", ["retired", "killed while draining", "silent before the offer"])
def test_losses_that_a_request_cannot_have_caused_do_not_count(cause: str) -> None:
    driver = started()
    for worker in "abcde":
        driver.plan(candidate_on(worker))
        if cause == "silent before the offer":
            driver.lose(Loss.SILENCE)
        else:
            driver.reply()
            loss = Loss.RETIRED if cause == "retired" else Loss.PROCESS
            driver.feed(WorkerUnavailable(worker, 1, loss, draining=cause != "retired"))
    assert failure(driver) is None and not driver.all(effects.ShareCrash)


@pytest.mark.parametrize(
    ("loss", "epoch", "retracted"), [(Loss.PROCESS, 1, True), (Loss.PROCESS, 2, False), (Loss.SILENCE, 1, False)]
)
def test_only_a_reconnect_of_the_same_process_retracts_a_crash(loss: Loss, epoch: int, retracted: bool) -> None:
    driver, other = started(), Driver()
    for worker in "ab":
        run(driver, worker)
        driver.lose(loss)
    driver.feed(events.WorkerConnected("b", epoch))
    share(driver, other)
    assert (failure(driver) is None) == (refusal(other) is None) == retracted


def test_only_a_request_with_a_strike_is_offered_as_a_suspect() -> None:
    driver = started()
    crash(driver, "a", tokens=1)
    crash(driver, "b")
    run(driver, "c")
    assert [effect.offer.suspect for effect in driver.all(effects.SendOffer)] == [0, 0, prompt_key(POISON)]


@pytest.mark.parametrize(("tokens", "spread"), [(0, 1), (1, 4)])
def test_choices_spread_over_no_more_workers_than_their_prompt_may_still_crash(tokens: int, spread: int) -> None:
    driver, names = Driver(), [f"choice{number}" for number in range(8)]
    for origin, name in enumerate(names):
        driver.submit(replace(POISON, request_id=name), origin)
        run(driver, "first", tokens, name)
    driver.lose()
    used = set()
    for number, name in enumerate(names):
        driver.plan(candidate_on(f"w{number}"), candidate_on("w0"), request_id=name)
        used.add(driver.worker_of(driver.offer))
        if name != names[-1]:
            driver.reply()
    assert len(used) == spread
    driver.reply(False, DeclineReason.QUEUE_FULL)
    assert driver.machine.phase(names[-1]) is Phase.WAITING


def test_a_worker_that_declined_a_suspect_is_not_offered_all_the_others() -> None:
    driver, names = Driver(), [f"queued{number}" for number in range(20)]
    for origin, name in enumerate(names):
        driver.submit(request(name, 10 + origin), origin)
        run(driver, "first", request_id=name)
    driver.lose()
    driver.log = [effect for effect in driver.log if not isinstance(effect, effects.SendOffer)]
    for name in names:
        driver.plan(candidate_on("a"), candidate_on("b"), request_id=name)
        while driver.machine.phase(name) is Phase.OFFERED:
            driver.reply(False, DeclineReason.QUEUE_FULL)
    assert len(driver.all(effects.SendOffer)) == 2 and driver.machine.waiting == len(names)

    driver.now += SUSPECT_BACKOFF_MS
    driver.feed(events.CapacityFreed())
    run(driver, "a", request_id=names[0])


def test_the_oldest_reports_are_forgotten() -> None:
    driver = Driver()
    for epoch in range(MAX_CRASH_REPORTS + 1):
        strikes = (prompt_key(POISON),) if epoch < 2 else ()
        driver.feed(events.CrashReported(CrashReport("other", "w", epoch, 1_000, strikes=strikes)))
        assert bool(refusal(driver)) == (1 <= epoch < MAX_CRASH_REPORTS)
