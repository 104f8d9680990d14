"""The router machine's HELD phase: waiting for an offer slot, and waiting for another request's prefill."""

from __future__ import annotations

import pytest

from segue.controller.discovery import Loss, WorkerUnavailable
from segue.controller.feedback import LoadReleased
from segue.controller.fences import RouterFence
from segue.controller.knobs import RouterKnobs
from segue.controller.protocol import (
    AssignmentId,
    DeclineReason,
    ErrorDelivery,
    Gone,
    Heartbeat,
    HeldObjects,
    OfferReply,
    RankedCandidate,
    Resident,
    StatusCode,
    Tier,
)
from segue.controller.router import effects, events
from segue.controller.router.state import Phase
from segue.controller.routing.bursts import updated_prefixes
from segue.controller.routing.plan import HeldPrefix, Hold, ObstacleKind, Plan
from tests.libs.controller.builders import request
from tests.libs.controller.router.driver import Driver, candidate_on

HOLD = Hold("ab", 2_048, (("a", 1), ("b", 1)), 500.0, 2_000.0)


def submit_all(driver: Driver, *names: str) -> None:
    for name in names:
        driver.submit(request(name), origin=len(driver.log))


def deliver_plan(driver: Driver, name: str, *workers: str, hold: Hold | None = None, is_leader: bool = False) -> None:
    plan_request = next(
        planned for planned in reversed(driver.all(effects.PlanRequested)) if planned.request_id == name
    )
    ranked = tuple(RankedCandidate(candidate_on(worker)) for worker in workers)
    driver.feed(events.Planned(name, plan_request.plan_id, Plan(ranked, hold=hold, is_leader=is_leader)))


def offered_ids(driver: Driver) -> list[str]:
    return [effect.offer.request.request_id for effect in driver.all(effects.SendOffer)]


def answer_offer(
    driver: Driver, name: str, accepted: bool = True, reason: DeclineReason = DeclineReason.UNSPECIFIED
) -> None:
    sent = next(effect for effect in reversed(driver.all(effects.SendOffer)) if effect.offer.request.request_id == name)
    driver.feed(events.ReplyReceived(sent.worker, OfferReply(sent.offer.assignment, 1, accepted, reason)))


# --- Offer slots ---


def test_requests_beyond_the_offer_limit_are_held_and_replanned() -> None:
    driver = Driver(RouterKnobs(max_inflight_offers=2))
    submit_all(driver, "r1", "r2", "r3", "r4")
    for name in ("r1", "r2", "r3", "r4"):
        deliver_plan(driver, name, "a", "b")
    assert offered_ids(driver) == ["r1", "r2"] and driver.machine.held == 2
    assert driver.machine.phase("r3") is driver.machine.phase("r4") is Phase.HELD
    answer_offer(driver, "r1")
    assert driver.last(effects.PlanRequested).request_id == "r3" and driver.machine.phase("r3") is Phase.PLANNING
    deliver_plan(driver, "r3", "b", "a")  # "b" is better by now, so the slot on "a" passes to r4.
    assert driver.last(effects.SendOffer).worker == "b" and driver.last(effects.PlanRequested).request_id == "r4"
    deliver_plan(driver, "r4", "a")
    assert offered_ids(driver) == ["r1", "r2", "r3", "r4"] and driver.machine.held == 0


@pytest.mark.parametrize("cause", ["declined", "timed out", "dropped", "lost", "cancelled", "first delta"])
def test_every_end_of_an_offer_frees_its_slot(cause: str) -> None:
    driver = Driver(RouterKnobs(max_inflight_offers=1))
    submit_all(driver, "r1", "r2")
    deliver_plan(driver, "r1", "a")
    deliver_plan(driver, "r2", "a")
    offer = driver.offer
    assert driver.machine.phase("r2") is Phase.HELD
    match cause:
        case "declined":
            answer_offer(driver, "r1", False, DeclineReason.QUEUE_LONGER)
        case "timed out":
            driver.feed(events.OfferTimedOut(offer.assignment))
        case "dropped":
            driver.feed(events.RouteDropped(offer.assignment, "a", 1, "gone"))
        case "lost":
            driver.lose()
        case "cancelled":
            driver.feed(events.RequestCancelled("r1"))
        case _:
            driver.delta(7)
    assert driver.machine.phase("r2") is Phase.PLANNING


@pytest.mark.parametrize("cause", ["cancelled", "deadline"])
def test_request_that_ends_while_held_passes_its_turn_on(cause: str) -> None:
    driver = Driver(RouterKnobs(max_inflight_offers=1))
    submit_all(driver, "r1", "r2", "r3")
    for name in ("r1", "r2", "r3"):
        deliver_plan(driver, name, "a")
    origin = driver.machine._requests["r2"].origin
    driver.feed(events.RequestCancelled("r2") if cause == "cancelled" else events.DeadlineReached("r2", origin))
    assert driver.machine.phase("r2") is Phase.DONE and driver.machine.held == 1
    answer_offer(driver, "r1")
    assert driver.machine.phase("r3") is Phase.PLANNING
    # A request that ends while being planned must release its reserved slot.
    driver.feed(events.RequestCancelled("r3"))
    assert driver.machine.held == 0 and len(driver.machine._windows._reserved_count) == 0


def test_offer_timeouts_are_limited_only_by_the_deadline() -> None:
    driver = Driver()
    submit_all(driver, "r")
    for _ in range(20):
        deliver_plan(driver, "r", "a", "b")
        for _ in ("a", "b"):
            driver.feed(events.OfferTimedOut(driver.offer.assignment))
        assert driver.machine.phase("r") is Phase.WAITING
        driver.feed(events.CapacityFreed(1))
        assert driver.last(effects.PlanRequested).avoid == ("a", "b")
    origin = driver.machine._requests["r"].origin
    driver.feed(events.DeadlineReached("r", origin))
    final = driver.terminal
    assert isinstance(final, ErrorDelivery) and final.code is StatusCode.DEADLINE_EXCEEDED
    assert len({cancel.cancel.assignment for cancel in driver.all(effects.SendCancel)}) == 40
    # Every late acceptance is answered with a cancel.
    for number in range(1, 41):
        reply = OfferReply(AssignmentId("r", number), 1, True)
        assert [type(effect) for effect in driver.feed(events.ReplyReceived("a", reply))] == [effects.SendCancel]


def test_offer_timeout_backs_off_so_that_a_slow_worker_can_answer() -> None:
    driver = Driver()
    submit_all(driver, "r")
    timeouts_ms = []
    for _ in range(6):
        deliver_plan(driver, "r", "a")
        timeouts_ms.append(driver.last(effects.SetTimer).after_ms)
        driver.feed(events.OfferTimedOut(driver.offer.assignment))
        driver.feed(events.CapacityFreed(1))
    assert [timeout / driver.machine.knobs.offer_timeout_ms for timeout in timeouts_ms] == [1, 2, 4, 8, 8, 8]


# --- Shared prefills ---


def test_request_is_held_until_its_prefix_is_reported() -> None:
    driver = Driver()
    submit_all(driver, "r1", "r2")
    deliver_plan(driver, "r1", "c", hold=HOLD)
    deliver_plan(driver, "r2", "c", hold=HOLD)
    timers = [effect for effect in driver.all(effects.SetTimer) if effect.timer.kind is effects.TimerKind.HOLD]
    assert [effect.after_ms for effect in timers] == [500.0, 500.0] and driver.machine.held == 2
    assert set(driver.machine.awaited_prefixes) == {"ab"} and not driver.all(effects.SendOffer)
    assert driver.feed(events.PrefixesReported("unrelated", 1, ("ab",))) == []
    assert driver.feed(events.PrefixesReported("a", 1, ("cd",))) == []
    driver.now = 300.0
    driver.feed(events.PrefixesReported("a", 1, ("ab",)))
    replans = driver.all(effects.PlanRequested)[-2:]
    assert [effect.held for effect in replans] == [
        HeldPrefix("ab", 2_048, 1_700.0),
        HeldPrefix("ab", 2_048, 1_700.0),
    ]
    assert not driver.machine.awaited_prefixes and driver.machine.held == 0
    deliver_plan(driver, "r1", "c")
    driver.reply()
    driver.result(0)
    assert driver.last(effects.RecordDecision).decision.held_ms == 300.0


@pytest.mark.parametrize("cause", ["expired", "lost", "other lost", "retired"])
def test_held_request_is_released_by_timeout_or_loss_of_a_leader(cause: str) -> None:
    driver = Driver()
    submit_all(driver, "r")
    deliver_plan(driver, "r", "c", hold=HOLD)
    plan_id = driver.last(effects.PlanRequested).plan_id
    match cause:
        case "expired":
            driver.now = 500.0
            driver.feed(events.HoldExpired("r", plan_id))
        case "lost":
            driver.feed(WorkerUnavailable("a", 1, Loss.PROCESS))
        case "other lost":
            driver.feed(WorkerUnavailable("b", 1, Loss.SILENCE))
        case _:
            driver.feed(WorkerUnavailable("b", 1, Loss.RETIRED))
    assert driver.machine.phase("r") is Phase.PLANNING and not driver.machine.awaited_prefixes
    # A timer that fires after the release is ignored.
    assert driver.feed(events.HoldExpired("r", plan_id)) == []
    assert driver.machine.fence.counts["HoldExpired", RouterFence.STALE_PLAN] == 1


@pytest.mark.parametrize("cause", ["cancelled", "declined", "failed", "timed out", "dropped"])
def test_held_request_is_replanned_when_the_leading_attempt_fails(cause: str) -> None:
    driver = Driver()
    submit_all(driver, "leader", "r")
    deliver_plan(driver, "leader", "a", is_leader=True)
    deliver_plan(driver, "r", "c", hold=HOLD)
    offer = driver.offer
    match cause:
        case "cancelled":
            driver.feed(events.RequestCancelled("leader"))
        case "declined":
            answer_offer(driver, "leader", False, DeclineReason.QUEUE_LONGER)
        case "failed":
            driver.reply()
            driver.lose()
        case "timed out":
            driver.feed(events.OfferTimedOut(offer.assignment))
        case _:
            driver.feed(events.RouteDropped(offer.assignment, "a", 1, ""))
    assert driver.machine.phase("r") is Phase.PLANNING
    # The leader's load must be released first, or the new plan would wait for it again.
    kinds = [type(effect) for effect in driver.log if isinstance(effect, LoadReleased | effects.PlanRequested)]
    if cause != "failed":
        assert kinds.index(LoadReleased) < len(kinds) - 1
    assert driver.last(effects.PlanRequested).held is not None


@pytest.mark.parametrize("cause", ["cancelled", "deadline"])
def test_request_that_ends_while_held_for_a_prefix_leaves_no_state(cause: str) -> None:
    driver = Driver()
    submit_all(driver, "r")
    deliver_plan(driver, "r", "c", hold=HOLD)
    origin = driver.machine._requests["r"].origin
    driver.feed(events.RequestCancelled("r") if cause == "cancelled" else events.DeadlineReached("r", origin))
    assert driver.machine.held == 0 and not driver.machine.awaited_prefixes
    cancelled = {effect.timer.kind for effect in driver.all(effects.CancelTimer)}
    assert cancelled == {effects.TimerKind.HOLD, effects.TimerKind.DEADLINE}


def test_woken_request_that_is_held_passes_its_slot_on() -> None:
    driver = Driver()
    for name in ("r1", "r2"):
        driver.submit(request(name), origin=len(driver.log))
        driver.plan(obstacle=ObstacleKind.NO_CAPACITY, request_id=name)
    driver.feed(events.CapacityFreed(1))
    deliver_plan(driver, "r1", "c", hold=HOLD)
    assert driver.machine.phase("r1") is Phase.HELD and driver.machine.phase("r2") is Phase.PLANNING


def test_heartbeat_updates_a_prefix_when_it_is_fetchable_or_abandoned() -> None:
    def updates(*resident: Tier, gone: Tier | None = None, snapshot: bool = False) -> tuple[str, ...]:
        added = tuple(Resident("ab", 256, tier, "f") for tier in resident if tier < Tier.RAM)
        held = tuple(HeldObjects(tier, "full", (0xAB,)) for tier in resident if tier >= Tier.RAM)
        removed = (Gone("ab", gone),) if gone else ()
        return updated_prefixes(
            Heartbeat("a", 1, 1, resident=added, gone=removed, snapshot=snapshot, held=held), ["ab"]
        )

    assert updates() == updates(Tier.GPU) == updates(Tier.INFLIGHT) == updates(Tier.GPU, gone=Tier.INFLIGHT) == ()
    assert updates(Tier.INFLIGHT, snapshot=True) == ()
    assert (
        updates(Tier.RAM)
        == updates(Tier.SSD)
        == updates(Tier.GPU, Tier.RAM)
        == updates(gone=Tier.INFLIGHT)
        == updates(snapshot=True)
        == ("ab",)
    )
    assert updated_prefixes(Heartbeat("a", 1, 1), ()) == ()


def test_request_fails_when_too_many_wait_for_an_offer_slot() -> None:
    driver = Driver(RouterKnobs(max_inflight_offers=1, max_queue_size=1))
    for name in ("offered", "held", "rejected"):
        submit_all(driver, name)
        deliver_plan(driver, name, "a")
    final = driver.terminal
    assert isinstance(final, ErrorDelivery)
    assert (final.request_id, final.code) == ("rejected", StatusCode.RESOURCE_EXHAUSTED)


def test_request_is_offered_when_too_many_wait_for_a_prefix() -> None:
    driver = Driver(RouterKnobs(max_queue_size=1))
    for name in ("held", "offered"):
        submit_all(driver, name)
        deliver_plan(driver, name, "c", hold=HOLD)
    assert offered_ids(driver) == ["offered"] and driver.machine.held == 1
