"""Under overload, the router keeps the later steps of agents' tasks, and sheds first steps early while those wait."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from segue.protocol.messages import ErrorDelivery, StatusCode, TaskStep
from segue_router.controller import effects, events
from segue_router.controller.backlog import MIN_REQUESTS_AHEAD
from segue_router.controller.config import RouterConfig
from segue_router.controller.state import Phase
from segue_router.routing.plan import Demand, ObstacleKind
from tests.libs.protocol.builders import request
from tests.services.router.controller.driver import Driver, candidate_on

CONFIG = RouterConfig(max_queue_wait_ms=15_000.0)
DEMAND = Demand(prefill_ms=100.0, decode_ms=0.0)
USUAL_WAIT_MS = 0.95 * 15_000
SHORT_WAIT_MS = 0.95 * 5_000


def queue(driver: Driver, name: str, task_step: TaskStep, demand: Demand = DEMAND, **fields: Any) -> bool:
    """Submit a request that finds no capacity, and return whether it stays."""
    driver.submit(replace(request(name), task_step=task_step, **fields), submission_id=len(driver.log))
    driver.plan(obstacle=ObstacleKind.NO_CAPACITY, demand=demand)
    return driver.machine.phase(name) is Phase.WAITING


def offer(driver: Driver, name: str, task_step: TaskStep) -> bool:
    """Submit a request that a worker would take into its own queue, and return whether it got there."""
    driver.submit(request(name, task_step=task_step), submission_id=len(driver.log))
    driver.plan(candidate_on("w"), demand=DEMAND)
    if driver.machine.phase(name) is Phase.DONE:
        return False
    driver.reply()
    return True


def time_of_shedding_ms(driver: Driver, name: str) -> float:
    """Fire a queued request's timers, without ever giving it capacity, until it is shed."""
    while driver.machine.phase(name) is Phase.WAITING:
        timer = driver.wait_timer(name)
        driver.now += timer.after_ms
        driver.feed(timer.timer.event())
        if driver.machine.phase(name) is Phase.PLANNING:
            driver.plan(obstacle=ObstacleKind.NO_CAPACITY, request_id=name, demand=DEMAND)
    assert refusal(driver).code is StatusCode.RESOURCE_EXHAUSTED
    return driver.now


def refusal(driver: Driver) -> ErrorDelivery:
    delivery = driver.last(effects.Deliver).delivery
    assert isinstance(delivery, ErrorDelivery)
    return delivery


def test_only_its_deadline_ends_the_wait_of_a_later_step() -> None:
    driver = Driver(CONFIG)
    assert all(queue(driver, f"later{number}", TaskStep.LATER) for number in range(200))
    assert not queue(driver, "chat", TaskStep.UNSPECIFIED)
    assert effects.TimerKind.WAIT not in {each.timer.kind for each in driver.all(effects.SetTimer)}

    driver.feed(driver.all(effects.SetTimer)[0].timer.event())
    assert refusal(driver).code is StatusCode.DEADLINE_EXCEEDED


def test_a_full_queue_refuses_a_later_step() -> None:
    driver = Driver(replace(CONFIG, max_queue_size=3))
    assert [queue(driver, f"later{number}", TaskStep.LATER) for number in range(4)] == [True, True, True, False]
    assert refusal(driver).code is StatusCode.RESOURCE_EXHAUSTED
    assert driver.last(effects.RecordDecision).decision.shed_reason == "3 requests already wait at the router"


def test_a_first_step_waits_a_third_as_long_while_a_later_step_waits() -> None:
    driver = Driver(CONFIG)
    queue(driver, "later", TaskStep.LATER)
    queue(driver, "first", TaskStep.FIRST)
    assert time_of_shedding_ms(driver, "first") == pytest.approx(SHORT_WAIT_MS)
    assert refusal(driver).retry_after_ms == 15_000

    (record,) = driver.all(effects.RecordDecision)
    decision = record.decision
    assert (decision.request_id, decision.task_step, decision.attempts) == ("first", TaskStep.FIRST, ())
    assert decision.shed_reason == "no worker had capacity within 5 s for a new task while running tasks wait"
    assert decision.shed_reason in refusal(driver).message


@pytest.mark.parametrize(
    "other",
    [
        {"task_step": TaskStep.FIRST},
        {"task_step": TaskStep.UNSPECIFIED},
        {"task_step": TaskStep.LATER, "tenant": "other"},
        {"task_step": TaskStep.LATER, "model": "other"},
        {"task_step": TaskStep.LATER, "priority": 1},
    ],
)
def test_other_waiting_requests_leave_a_first_step_the_usual_limit(other: dict[str, Any]) -> None:
    driver = Driver(CONFIG)
    queue(driver, "other", **other)
    queue(driver, "first", TaskStep.FIRST)
    assert time_of_shedding_ms(driver, "first") == pytest.approx(USUAL_WAIT_MS)


def test_a_chat_keeps_the_usual_limit_while_a_later_step_waits() -> None:
    driver = Driver(CONFIG)
    queue(driver, "later", TaskStep.LATER)
    queue(driver, "chat", TaskStep.UNSPECIFIED)
    assert time_of_shedding_ms(driver, "chat") == pytest.approx(USUAL_WAIT_MS)


def test_a_first_step_regains_the_usual_limit_when_the_later_steps_have_left() -> None:
    driver = Driver(CONFIG)
    queue(driver, "later", TaskStep.LATER)
    queue(driver, "first", TaskStep.FIRST)
    assert driver.wait_timer("first").after_ms == pytest.approx(SHORT_WAIT_MS)
    driver.feed(events.RequestCancelled("later"))
    assert time_of_shedding_ms(driver, "first") == pytest.approx(USUAL_WAIT_MS)


def test_a_running_later_step_does_not_count_as_waiting() -> None:
    driver = Driver(CONFIG)
    offer(driver, "later", TaskStep.LATER)
    driver.delta(tokens=[7])
    queue(driver, "first", TaskStep.FIRST)
    assert time_of_shedding_ms(driver, "first") == pytest.approx(USUAL_WAIT_MS)


@pytest.mark.parametrize("arrive", [queue, offer])
def test_a_burst_of_single_tool_calls_is_shed_like_chats(arrive: Any) -> None:
    def stays(task_step: TaskStep) -> list[bool]:
        driver = Driver(CONFIG)
        return [arrive(driver, f"r{number}", task_step) for number in range(200)]

    assert stays(TaskStep.FIRST) == stays(TaskStep.UNSPECIFIED) == [True] * 151 + [False] * 49


def test_later_steps_in_a_workers_own_queue_shorten_the_predicted_wait_that_a_first_step_may_have() -> None:
    driver = Driver(CONFIG)
    offer(driver, "later", TaskStep.LATER)
    assert sum(offer(driver, f"first{number}", TaskStep.FIRST) for number in range(60)) == 50
    assert "the limit is 5 s for a new task" in refusal(driver).message
    assert offer(driver, "chat", TaskStep.UNSPECIFIED)


def test_first_steps_that_will_probably_be_shed_cause_no_chat_to_be_shed() -> None:
    driver = Driver(CONFIG)
    queue(driver, "later", TaskStep.LATER)
    long_prompt = Demand(prefill_ms=3_000.0, decode_ms=0.0)
    for number in range(2 * MIN_REQUESTS_AHEAD):
        queue(driver, f"first{number}", TaskStep.FIRST, long_prompt)
    assert queue(driver, "chat", TaskStep.UNSPECIFIED)

    driver.feed(events.RequestCancelled("later"))  # The first steps now have the usual limit, and so count again.
    assert not queue(driver, "next", TaskStep.UNSPECIFIED)


def test_a_flood_of_first_steps_leaves_room_in_the_queue_for_later_steps() -> None:
    driver = Driver(replace(CONFIG, max_queue_size=100))
    queue(driver, "later", TaskStep.LATER)
    assert sum(queue(driver, f"first{number}", TaskStep.FIRST) for number in range(200)) == 50
    assert queue(driver, "next", TaskStep.LATER)


def test_the_order_of_the_queue_does_not_depend_on_the_step() -> None:
    driver = Driver(CONFIG)
    queue(driver, "background", TaskStep.LATER, priority=1)
    queue(driver, "first", TaskStep.FIRST)
    queue(driver, "later", TaskStep.LATER)
    queue(driver, "chat", TaskStep.UNSPECIFIED)
    queue(driver, "stream", TaskStep.UNSPECIFIED, interrupted=True)
    driver.log.clear()
    driver.feed(events.CapacityFreed(vacancies=5))
    woken = [planned.request_id for planned in driver.all(effects.PlanRequested)]
    assert woken == ["stream", "first", "later", "chat", "background"]
