"""The router continues the slices of a long output, also under overload."""

from __future__ import annotations

from dataclasses import replace

from segue.controller.knobs import RouterKnobs
from segue.controller.protocol import DeclineReason, Result, ResultStatus, StatusCode, Submission
from segue.controller.router import effects, events
from segue.controller.router.state import Phase
from segue.controller.routing.plan import ObstacleKind
from tests.libs.controller.builders import request
from tests.libs.controller.router.driver import Driver, candidate_on

SLICE = Submission(replace(request("r"), output_start=3), 2, "f", last_attempt=9, sliced=True)


def test_a_slice_queues_behind_waiting_requests_but_is_never_refused() -> None:
    driver = Driver(RouterKnobs(max_queue_size=1))
    driver.submit(request("queued"))
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    driver.feed(events.Submitted(SLICE, 2))
    driver.plan(candidate_on("w"), request_id="r")
    assert driver.machine.phase("r") is Phase.WAITING
    driver.plan(candidate_on("w"), request_id="queued")
    assert driver.offer.assignment.request_id == "queued"
    driver.reply()
    for attempt in range(10, 30):
        driver.feed(events.CapacityFreed())
        driver.plan(candidate_on("w"), request_id="r")
        assert driver.offer.assignment.attempt == attempt and not driver.offer.request.interrupted
        driver.reply(False, DeclineReason.INSUFFICIENT_PAGES)
    assert not driver.all(effects.Deliver)


def test_a_queue_for_another_model_does_not_delay_a_slice() -> None:
    driver = Driver()
    driver.submit(replace(request("queued"), model="other"))
    driver.plan(obstacle=ObstacleKind.NO_WORKER)
    driver.feed(events.Submitted(SLICE, 2))
    driver.plan(candidate_on("w"), request_id="r")
    assert driver.machine.phase("r") is Phase.OFFERED


def test_a_paused_answer_continues_however_often_it_is_paused() -> None:
    driver = Driver(RouterKnobs(max_attempts=2, tenant_weights=(("default", 3.0),)))
    driver.submit(request("r", budget=20))
    for pause in range(20):
        driver.plan(candidate_on("w"), candidate_on("v"))
        offer = driver.offer
        assert offer.tenant_weight == 3.0 and offer.request.interrupted == (pause > 10)
        assert offer.request.tokens[5:] == tuple(range(10, pause))
        driver.reply()
        if pause >= 10:
            driver.delta(pause)
        driver.feed(events.ResultReceived("w", Result(offer.assignment, offer.epoch, ResultStatus.PAUSED)))
        assert driver.machine.phase("r") is Phase.PLANNING and not driver.last(effects.PlanRequested).avoid


def test_a_slice_that_fits_no_worker_fails_at_once() -> None:
    driver = Driver()
    driver.feed(events.Submitted(SLICE, 1))
    driver.plan(obstacle=ObstacleKind.TOO_LONG)
    assert driver.terminal.code is StatusCode.OUT_OF_RANGE


def test_a_slice_that_has_begun_waits_for_a_large_enough_worker() -> None:
    driver = Driver()
    driver.feed(events.Submitted(SLICE, 1))
    driver.plan(candidate_on("w"))
    driver.delta(7)
    driver.lose()
    driver.plan(obstacle=ObstacleKind.TOO_LONG)
    assert driver.machine.phase("r") is Phase.WAITING


def test_an_attempt_number_that_would_overflow_is_invalid() -> None:
    driver = Driver()
    driver.feed(events.Submitted(replace(SLICE, last_attempt=2**32 - 1), 1))
    assert driver.terminal.code is StatusCode.INVALID_ARGUMENT
