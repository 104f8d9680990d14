"""The router machine moves requests off a draining worker, and returns them if no other worker takes them."""

from __future__ import annotations

import pytest

from segue.protocol.messages import CompletedDelivery, DeclineReason, GenerationRequest, HandOver, Result, ResultStatus
from segue_router.controller import effects, events
from segue_router.controller.knobs import RouterKnobs
from segue_router.routing.plan import ObstacleKind
from tests.services.router.controller.driver import Driver, candidate_on


def accepted_on_a(*, unresumable: bool = False) -> Driver:
    driver = Driver(RouterKnobs(max_attempts=1))
    driver.submit(GenerationRequest("r", "m", (1, 2, 3), 3, 20, unresumable=unresumable))
    driver.plan(candidate_on("a"))
    driver.reply()
    return driver


def find_room(driver: Driver) -> list[effects.RouterEffect]:
    process = (driver.offer.candidate.worker, driver.offer.epoch)
    movable = driver.machine.movable(process, driver.now)
    return driver.feed(events.RoomFound(*process, tuple(one.request.request_id for one in movable)))


def hand_over(driver: Driver) -> None:
    offer = driver.offer
    assert find_room(driver) == [effects.SendHandOver(HandOver(offer.assignment, offer.epoch))]
    assert find_room(driver) == []
    result = Result(offer.assignment, offer.epoch, ResultStatus.PAUSED)
    driver.feed(events.ResultReceived(offer.candidate.worker, result))


def test_handovers_count_against_no_limit_and_keep_the_usage_exact() -> None:
    driver = accepted_on_a()
    for token, worker in enumerate("bcdefgh"):
        if token % 2:
            driver.delta(token)
        hand_over(driver)
        driver.plan(candidate_on(worker))
        driver.reply()
        driver.now += 5_000
    assert driver.offer.request.tokens == (1, 2, 3, 1, 3, 5)
    driver.delta(7)
    driver.result(1)
    final = driver.terminal
    assert isinstance(final, CompletedDelivery)
    assert (final.usage.prompt_tokens, final.usage.generated_tokens) == (3, 4)
    assert not driver.all(effects.ShareCrash)
    assert not driver.all(effects.ShareCrash) and not driver.all(effects.SendCancel)


def test_a_request_on_its_way_claims_room_until_it_is_accepted() -> None:
    driver = accepted_on_a()
    hand_over(driver)
    assert len(driver.machine.movable(("other", 1), driver.now)) == 1
    driver.plan(candidate_on("b"))
    driver.reply()
    assert not driver.machine.movable(("other", 1), driver.now)


@pytest.mark.parametrize("obstacle", [None, ObstacleKind.NO_WORKER, ObstacleKind.NO_CAPACITY, ObstacleKind.REFUSED])
def test_a_request_returns_if_the_room_has_gone_and_stays_for_a_while(obstacle: ObstacleKind | None) -> None:
    driver = accepted_on_a()
    driver.delta(4)
    hand_over(driver)
    if obstacle is None:
        driver.plan(candidate_on("b"))
        driver.reply(False, DeclineReason.DRAINING)
    else:
        driver.plan(obstacle=obstacle)
    assert (driver.offer.candidate.worker, driver.offer.request.tokens) == ("a", (1, 2, 3, 4))
    driver.reply()
    assert find_room(driver) == []
    driver.now += 5_000
    hand_over(driver)


def test_a_request_is_offered_back_only_once() -> None:
    driver = accepted_on_a()
    hand_over(driver)
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    driver.reply(False, DeclineReason.DRAINING)
    driver.feed(events.CapacityFreed())
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY)
    assert (len(driver.all(effects.SendOffer)), driver.machine.waiting) == (2, 1)


def test_an_unresumable_request_moves_only_before_its_first_token() -> None:
    hand_over(accepted_on_a(unresumable=True))
    driver = accepted_on_a(unresumable=True)
    driver.delta(4)
    assert find_room(driver) == driver.feed(events.RoomFound("a", 1, ("r",))) == []
