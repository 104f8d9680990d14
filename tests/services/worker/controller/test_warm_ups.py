"""A warm-up runs like any request, but their number is limited and no answer is paused for one."""

from __future__ import annotations

from typing import Any

import pytest

from segue.protocol.messages import GROWTH_TOKENS, TURN_TOKENS, AssignmentId, DeclineReason
from segue_worker.controller import events
from segue_worker.controller.state import Phase
from tests.services.worker.controller.device import Device


def warm_up(device: Device, tenant: str, **fields: Any) -> AssignmentId:
    return device.offer(tenant, budget=1, warm_up=True, interrupted=True, **fields)


@pytest.mark.parametrize("limit", [{"tokens": 4_000}, {"max_requests": 4}], ids=["kv-cache", "max-requests"])
@pytest.mark.parametrize("tenant", ["a", "b"])
def test_a_warm_up_claims_no_room(limit: dict[str, int], tenant: str) -> None:
    device = Device(**limit)
    device.fill("a", 4, priority=-1)
    assert warm_up(device, tenant) in device.declined and not device.paused
    device.offer(tenant)
    assert device.paused


def test_a_warm_up_waits_for_a_free_lane_and_then_goes_before_new_requests() -> None:
    device = Device(lanes=2, growth_tokens=GROWTH_TOKENS)
    first, _ = device.fill("a", 2, budget=10 * TURN_TOKENS)
    waiting = warm_up(device, "b")
    device.run(2 * TURN_TOKENS)
    assert device.machine.phase(waiting) is Phase.WAITING and not device.paused
    device.finish(first)
    device.offer("b")
    assert device.started[2] == waiting


def test_a_waiting_warm_up_does_not_keep_its_tenant_from_claiming_a_lane() -> None:
    device = Device(lanes=2)
    device.fill("a", 2)
    warm_up(device, "b")
    assert device.offer("b") in device.running()


def test_a_warm_up_gives_way_to_an_answer_that_cannot_grow() -> None:
    device = Device(lanes=1, tokens=1_000, growth_tokens=GROWTH_TOKENS)
    answer = device.offer("a", prompt=500, budget=400)
    waiting = warm_up(device, "b", prompt=300)
    assert device.run(400) == 0
    assert device.paused == [waiting] and device.generated[answer] == 400


def test_a_tenant_that_is_above_its_share_loses_its_warm_up_first() -> None:
    device = Device(tokens=4_000)
    loading = warm_up(device, "a", prompt=999)
    device.fill("a", 3)
    device.offer("b")
    assert device.paused == [loading]


def test_a_warm_up_is_paused_in_place_of_another_tenants_answer() -> None:
    device = Device(tokens=4_000)
    device.fill("a", 3)
    loading = warm_up(device, "b", prompt=999)
    device.offer("c")
    assert device.paused == [loading]


def test_a_warm_up_gives_its_room_to_an_interrupted_stream_but_not_to_a_new_request() -> None:
    device = Device(tokens=4_000)
    device.fill("a", 3)
    loading = warm_up(device, "a", prompt=999)
    assert device.offer("a") in device.declined
    stream = device.offer("a", interrupted=True)
    device.step()
    assert device.paused == [loading] and stream in device.running()


def test_the_limit_on_warm_ups_spares_those_that_only_catch_up() -> None:
    device = Device()
    accepted = [warm_up(device, f"tenant{number}") for number in range(device.machine.knobs.max_warm_ups)]
    assert device.declined == {warm_up(device, "a"): DeclineReason.QUEUE_FULL}
    this_worker = device.offers[accepted[0]].candidate.worker
    assert warm_up(device, "a", preferred_worker=this_worker) not in device.declined
    assert device.offer("a") not in device.declined
    assert device.load().waiting == 1


def test_a_drain_ends_the_workers_own_warm_ups() -> None:
    device = Device()
    answer = device.offer("a")
    warm_up(device, "a")
    device.feed(events.DrainRequested())
    assert device.running() == [answer]
