"""Which requests the router machine delays or fails after worker crashes, and where it retries the others."""

from __future__ import annotations

from dataclasses import replace

import pytest

from segue.protocol.catalog_facts import MAX_CRASH_REPORTS, CrashReport
from segue.protocol.messages import (
    FORGIVING_TOKENS,
    DeclineReason,
    ErrorDelivery,
    GenerationRequest,
    Result,
    ResultStatus,
    StatusCode,
    Submission,
)
from segue_router.controller import effects, events
from segue_router.controller.knobs import RouterKnobs
from segue_router.controller.quarantine import REMEMBERED_MS, SETTLE_MS, SUSPECT_BACKOFF_MS, prompt_key
from segue_router.controller.state import Phase
from segue_router.routing.discovery import Loss, WorkerUnavailable
from segue_router.routing.plan import ObstacleKind
from tests.libs.protocol.builders import request
from tests.services.router.controller.driver import Driver, candidate_on

POISON = replace(request("r", budget=10_000), deadline_ms=600_000)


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


def crashed(driver: Driver, *tokens: int) -> Driver:
    """Crash one more worker under the request after each number of tokens, as soon as it may run."""
    for count in tokens:
        driver.now += driver.quarantine_ms()
        crash(driver, f"w{len(driver.log)}", count)
    return driver


def quarantine_s(driver: Driver, value: GenerationRequest = POISON) -> int:
    """Return the Retry-After of a new request that cannot wait, or 0 if it is planned."""
    probe = replace(value, request_id=f"probe{len(driver.log)}", deadline_ms=1)
    submission = Submission(probe, len(value.tokens) - value.output_start)
    match driver.feed(events.Submitted(submission, len(driver.log) + 100))[-1]:
        case effects.Deliver(delivery=ErrorDelivery() as error):
            assert error.code is StatusCode.FAILED_PRECONDITION
            return error.retry_after_ms // 1_000
    return 0


def report(driver: Driver, *positions: int, apart_ms: float = 10_000.0) -> Driver:
    """Have another router report one more crash of the prompt at each position."""
    for position in positions:
        driver.now += apart_ms
        worker, ttl_ms = f"lost{driver.now}", int(REMEMBERED_MS)
        driver.feed(events.CrashReported(CrashReport("other", worker, 1, ttl_ms, (prompt_key(POISON),), (position,))))
    return driver


def share(source: Driver, target: Driver) -> None:
    for effect in source.all(effects.ShareCrash):
        target.feed(events.CrashReported(replace(effect.report, router="other")))


@pytest.mark.parametrize("answered", [False, True])
def test_two_crashes_quarantine_only_that_prompt_of_that_tenant_for_seconds(answered: bool) -> None:
    driver = started()
    for worker, wait_ms in (("a", SETTLE_MS), ("b", 2_000)):
        driver.plan(candidate_on(worker), candidate_on("spare"))
        if answered:
            driver.reply()
        driver.lose()
        assert driver.quarantine_ms() == wait_ms
        driver.now += 1_000
    assert len(driver.all(effects.SendOffer)) == 2 and quarantine_s(driver) == 1
    for other in (request("", 6), replace(POISON, tenant="bob"), replace(POISON, tenant_salt="ab" * 32)):
        assert not quarantine_s(driver, other)
    driver.now += 1_000
    run(driver, "healthy")


@pytest.mark.parametrize("tokens", [0, FORGIVING_TOKENS - 1])
def test_a_request_waits_out_growing_quarantines_and_fails_at_its_fifth_crash(tokens: int) -> None:
    driver = started()
    waits_ms = [crashed(driver, tokens).quarantine_ms() for _ in range(5)]
    assert waits_ms == [0 if tokens else SETTLE_MS, 2_000, 8_000, 32_000, 0]
    error = driver.terminal
    assert isinstance(error, ErrorDelivery)
    assert (error.code, error.retry_after_ms) == (StatusCode.FAILED_PRECONDITION, 128_000)
    assert [bool(effect.offer.suspect) for effect in driver.all(effects.SendOffer)] == [False] * 3 + [True] * 2


def test_a_quarantine_lasts_at_most_an_hour_and_its_crashes_are_remembered_longer() -> None:
    driver = report(Driver(), *[0] * 9)
    assert quarantine_s(driver) == 3_600
    assert quarantine_s(report(driver, 0, apart_ms=3_600_000)) == 3_600
    assert not quarantine_s(report(driver, 0, apart_ms=REMEMBERED_MS))


def test_substantial_progress_forgives_any_number_of_crashes() -> None:
    driver = started()
    for _ in range(10):
        assert not crashed(driver, FORGIVING_TOKENS).quarantine_ms()
    assert driver.machine.phase("r") is Phase.PLANNING and not quarantine_s(driver)
    # A prompt that crashes again where it did before has not been unlucky.
    assert quarantine_s(report(driver, FORGIVING_TOKENS)) == 3_600


def test_crashes_that_an_earlier_answer_survived_do_not_count_against_the_next_one() -> None:
    driver = report(Driver(), 5_000, 9_000, 14_000, 20_000, 27_000, apart_ms=600_000)
    driver.now += 600_000
    driver.submit(POISON)
    crash(driver, "a", 1_000)
    assert not quarantine_s(driver)
    run(driver, "b")
    assert not driver.offer.suspect


@pytest.mark.parametrize(("delivered", "expected_s"), [(0, 128), (1_000, 128), (1_000 + FORGIVING_TOKENS, 0)])
def test_a_later_submission_is_forgiven_only_beyond_the_crashes(delivered: int, expected_s: int) -> None:
    resumed = replace(POISON, tokens=(*POISON.tokens, *[7] * delivered))
    assert quarantine_s(report(Driver(), *[1_000] * 5), resumed) == expected_s


@pytest.mark.parametrize(("tokens", "retried", "cleared"), [(11, False, True), (10, False, False), (11, True, False)])
def test_an_uninterrupted_answer_past_the_crashes_clears_them_at_all_routers(
    tokens: int, retried: bool, cleared: bool
) -> None:
    driver, other = report(Driver(), 10, 10), report(Driver(), 10, 10)
    driver.now += 2_000
    driver.submit(POISON)
    if retried:
        run(driver, "a")
        break_off(driver, "failed")
        driver.now += SETTLE_MS
    run(driver, "b", tokens)
    driver.result(tokens)
    share(driver, other)
    assert [quarantine_s(report(each, 10)) for each in (driver, other)] == [0 if cleared else 8] * 2


def test_crashes_add_up_over_routers_and_over_requests_that_give_up_early() -> None:
    observer = Driver()
    for number in range(3):
        driver = started()
        crash(driver, f"w{number}")
        driver.feed(events.RequestCancelled("r"))
        observer.now += 10_000
        share(driver, observer)
    assert quarantine_s(observer) == 8


def test_the_workers_of_a_failed_node_count_in_full_only_after_another_crash() -> None:
    driver = report(Driver(), *[0] * 8, apart_ms=10)
    assert quarantine_s(driver) == 2
    assert quarantine_s(report(driver, 0)) == 3_600


def on_many_workers(count: int) -> Driver:
    """Run a copy of the prompt on each of the workers w0, w1 and so on."""
    driver = Driver()
    for number in range(count):
        driver.submit(replace(POISON, request_id=f"copy{number}"), number)
        run(driver, f"w{number}", 1, f"copy{number}")
    return driver


@pytest.mark.parametrize("nodes", [2, 5])
def test_nodes_that_vanish_seconds_apart_quarantine_a_prompt_on_all_their_workers_only_once(nodes: int) -> None:
    driver = on_many_workers(8 * nodes)
    for number in range(8 * nodes):
        driver.now += 10 if number % 8 else 3_000
        driver.feed(WorkerUnavailable(f"w{number}", 1, Loss.SILENCE))
    assert len(driver.all(effects.ShareCrash)) == 2 and not quarantine_s(driver)
    assert len(driver.machine) == 8 * nodes + 1, "no copy has failed"


def test_a_prompt_that_freezes_many_workers_at_once_is_refused_after_three_more() -> None:
    driver = on_many_workers(8)
    for number in range(8):
        driver.feed(WorkerUnavailable(f"w{number}", 1, Loss.SILENCE))
    for number, expected_s in enumerate((8, 32, 128)):
        driver.now += 40_000
        driver.submit(replace(POISON, request_id=f"resent{number}"), 50 + number)
        run(driver, f"next{number}", 1, f"resent{number}")
        driver.lose(Loss.SILENCE)
        assert quarantine_s(driver) == expected_s


def test_a_crash_counts_once_however_many_requests_and_routers_saw_it() -> None:
    driver, other = started(), started()
    driver.submit(replace(POISON, request_id="twin"), origin=2)
    run(driver, "a", request_id="twin")
    crash(driver, "a")
    crash(other, "a")
    share(other, driver)
    assert not quarantine_s(driver)


def test_only_a_long_quarantine_stops_the_running_copies_of_its_prompt() -> None:
    driver = started()
    run(driver, "a", tokens=1)
    assert report(driver, *[1_000] * 4).machine.phase("r") is Phase.STREAMING
    error = report(driver, 1_000).terminal
    assert isinstance(error, ErrorDelivery) and error.code is StatusCode.FAILED_PRECONDITION
    assert driver.last(effects.SendCancel).worker == "a"


def test_hundreds_of_queued_copies_of_a_quarantined_prompt_fail_a_few_at_a_time() -> None:
    driver = Driver()
    for number in range(400):
        driver.submit(replace(POISON, request_id=f"copy{number}"), number)
        run(driver, "a", request_id=f"copy{number}")
    driver.lose(Loss.RETIRED)
    for number in range(400):
        driver.plan(obstacle=ObstacleKind.NO_CAPACITY, request_id=f"copy{number}")
    report(driver, *[0] * 5)
    driver.feed(events.CapacityFreed())  # If each failure woke the next copy, this would overflow the stack.
    assert len(driver.machine) == 400 - driver.machine.knobs.wake_passes


def test_a_crash_that_becomes_known_during_planning_delays_the_offer() -> None:
    driver = report(started(), 0, 0)
    driver.plan(candidate_on("a"))
    assert driver.quarantine_ms() == 2_000 and not driver.all(effects.SendOffer)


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
        driver.now += driver.quarantine_ms()
        driver.plan(candidate_on(worker), candidate_on("spare"))
        driver.reply()
        break_off(driver, how)
        driver.now += later_ms
        driver.feed(WorkerUnavailable(worker, 1, loss))
    assert len(driver.all(effects.SendOffer)) == 2  # The spare worker got no offer before the outcome was known.
    assert bool(quarantine_s(driver)) == counts


def test_losing_the_tunnels_of_one_worker_in_turn_delays_nothing() -> None:
    driver = started()
    run(driver, "a", tokens=1)
    break_off(driver, "dropped")
    driver.plan(candidate_on("a"))
    driver.lose()
    assert driver.quarantine_ms() == 0
    assert driver.last(effects.ShareCrash).report.positions == (1,)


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
    assert driver.machine.phase("r") is Phase.PLANNING and not driver.all(effects.ShareCrash)


@pytest.mark.parametrize(
    ("loss", "epoch", "retracted"), [(Loss.PROCESS, 1, True), (Loss.PROCESS, 2, False), (Loss.SILENCE, 1, False)]
)
def test_only_a_reconnect_of_the_same_process_retracts_a_crash(loss: Loss, epoch: int, retracted: bool) -> None:
    driver, other = started(), Driver()
    for worker in "ab":
        driver.now += driver.quarantine_ms()
        run(driver, worker)
        driver.lose(loss)
    driver.feed(events.WorkerConnected("b", epoch))
    share(driver, other)
    assert quarantine_s(driver) == quarantine_s(other) == (0 if retracted else 2)


@pytest.mark.parametrize(("earlier", "spread"), [(0, 2), (1, 1)])
def test_the_retries_of_one_prompt_share_few_workers(earlier: int, spread: int) -> None:
    driver, names = report(Driver(), *[0] * earlier), [f"choice{number}" for number in range(8)]
    for origin, name in enumerate(names):
        driver.submit(replace(POISON, request_id=name), origin)
        run(driver, "first", 1, name)
    driver.lose()
    driver.now += 2_000
    used = set()
    for number, name in enumerate(names):
        driver.plan(candidate_on(f"w{number}"), candidate_on("w0"), request_id=name)
        used.add(driver.worker_of(driver.offer))
        if name != names[-1]:
            driver.reply()
    assert len(used) == spread
    driver.reply(False, DeclineReason.QUEUE_FULL)
    assert driver.machine.phase(names[-1]) is Phase.WAITING


@pytest.mark.parametrize(("later_ms", "spread"), [(0, 2), (10_000, 4)])
def test_one_crash_confines_new_copies_of_its_prompt_only_briefly(later_ms: float, spread: int) -> None:
    driver = report(Driver(), 0)
    driver.now += later_ms
    for number in range(4):
        driver.submit(replace(POISON, request_id=f"copy{number}"), number)
        driver.plan(candidate_on(f"w{number}"), candidate_on("w0"))
    assert len({effect.worker for effect in driver.all(effects.SendOffer)}) == spread


def test_a_worker_that_declined_a_suspect_is_not_offered_all_the_others() -> None:
    driver, names = Driver(), [f"queued{number}" for number in range(20)]
    for origin, name in enumerate(names):
        driver.submit(replace(request(name, 10 + origin), deadline_ms=600_000), origin)
    for worker in ("first", "second", "third"):
        for name in names:
            run(driver, worker, request_id=name)
        driver.lose()
        driver.now += driver.quarantine_ms(names[0])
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
    driver = report(Driver(), 0, 0)
    for epoch in range(2, MAX_CRASH_REPORTS + 1):
        driver.feed(events.CrashReported(CrashReport("other", "w", epoch, 1_000)))
        assert bool(quarantine_s(driver)) == (epoch < MAX_CRASH_REPORTS)
