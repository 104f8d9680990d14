"""The router continues the slices of a long output, also under overload."""

from __future__ import annotations

from dataclasses import replace

from segue.controller.knobs import RouterKnobs
from segue.controller.protocol import DeclineReason, StatusCode, Submission
from segue.controller.router import effects, events
from segue.controller.router.state import Phase
from segue.controller.routing.plan import ObstacleKind
from tests.libs.controller.builders import request
from tests.libs.controller.router.driver import Driver, candidate_on

SLICE = Submission(replace(request("r"), output_start=3), 2, "f", last_attempt=9, sliced=True)


def test_a_slice_overtakes_a_full_queue_and_is_never_refused() -> None:
    driver = Driver(RouterKnobs(max_queue_size=1))
    driver.submit(request("queued"))
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    driver.feed(events.Submitted(SLICE, 2))
    for attempt in range(10, 30):
        driver.plan(candidate_on("w"), request_id="r")
        assert driver.offer.assignment.attempt == attempt
        driver.reply(False, DeclineReason.INSUFFICIENT_PAGES)
        driver.feed(events.CapacityFreed())
    assert not driver.all(effects.Deliver)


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
