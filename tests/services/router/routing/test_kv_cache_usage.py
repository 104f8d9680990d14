"""The KV cache that workers report reaches admission through real plans."""

from __future__ import annotations

from dataclasses import replace

import pytest

from segue.protocol.common import TaskStep, Tier
from segue.protocol.worker_messages import LateStep, Load, Pages
from segue_router.controller import effects, events
from segue_router.controller.config import RouterConfig
from segue_router.controller.fair_queue import WaitReason
from segue_router.routing.fleet import Fleet
from tests.services.router.controller.driver import Driver
from tests.services.router.routing.support import cached_chunks, fleet_of, heartbeat, make_request, offer, plan_for

STEP = replace(make_request(length=3_200), task_step=TaskStep.LATER, deadline_ms=600_000)
"""It takes 200 of a worker's 1,000 pages, and 3.2 s to prefill."""


def paged(held: int) -> Load:
    return Load(pages=Pages(total=1_000, resident=1_000, evictable=1_000 - held))


def remote_without_size(held: int) -> Load:
    return Load(pages=Pages(total=10**7, free=10**7 - held, reserved=held))


def remote(held: int) -> Load:
    return replace(remote_without_size(held), server_pages=Pages(total=1_000, free=1_000 - held, reserved=held))


def is_deferred_under_overload(fleet: Fleet) -> bool:
    """Submit `STEP` twice after a late step. The first one gets the worker's turn, so return the second one's fate."""
    driver = Driver(RouterConfig())
    driver.machine.admission.tasks.record_late_step(LateStep(STEP.model, STEP.tenant), driver.now)
    for number, name in enumerate(("first", "second")):
        step = replace(STEP, request_id=name)
        driver.submit(step, submission_id=number)
        driver.feed(events.Planned(name, driver.last(effects.PlanRequested).plan_id, plan_for(fleet, step)))
    return driver.machine.wait_reason("second") is WaitReason.DEFERRED


@pytest.mark.parametrize(
    ("load", "is_deferred"),
    [
        (paged(40), False),
        (paged(700), True),
        (remote(40), False),
        (remote(700), True),
        (remote_without_size(700), False),
    ],
)
def test_an_uncached_step_is_deferred_if_the_kv_cache_is_known_to_be_short(load: Load, is_deferred: bool) -> None:
    assert is_deferred_under_overload(fleet_of(heartbeat("a", load=load))) is is_deferred


def test_a_cached_step_goes_on() -> None:
    fleet = fleet_of(heartbeat("a", load=remote(700), resident=cached_chunks(STEP, Tier.GPU)))
    assert not is_deferred_under_overload(fleet)


def test_no_step_counts_as_uncached_on_a_server_that_offloads() -> None:
    assert not is_deferred_under_overload(fleet_of(heartbeat("a", load=remote(700), server_offloads=True)))


@pytest.mark.parametrize("load", [paged(100), remote(100)])
def test_the_usage_has_the_prompt_and_the_offers_that_the_worker_has_not_reported(load: Load) -> None:
    fleet = fleet_of(heartbeat("a", load=load))
    offered = offer(fleet, make_request(length=1_600, name="earlier", first_token=5_000))
    demand = plan_for(fleet, STEP).demand
    assert demand is not None
    assert demand.kv_cache_usage == pytest.approx((100 + offered.needed_pages + 200) / 1_000)


def test_a_full_server_changes_nothing_else_in_a_plan() -> None:
    full = plan_for(fleet_of(heartbeat("a", load=remote(1_000))), STEP)
    unknown = plan_for(fleet_of(heartbeat("a", load=remote_without_size(1_000))), STEP)
    assert full.ranked and full.ranked == unknown.ranked
    assert full.demand is not None and unknown.demand is not None
    assert replace(full.demand, kv_cache_usage=unknown.demand.kv_cache_usage) == unknown.demand
