"""A prefetch runs like any request, but their number is limited and no answer is preempted for one."""

from __future__ import annotations

from typing import Any

import pytest

from segue.protocol.common import GROWTH_TOKENS, QUANTUM_TOKENS, AssignmentId, DeclineReason
from segue.protocol.worker_messages import Pages
from segue_worker.controller import events
from segue_worker.controller.state import Phase
from tests.services.worker.controller.device import Device


def prefetch(device: Device, tenant: str, **fields: Any) -> AssignmentId:
    return device.offer(tenant, budget=1, prefetch=True, interrupted=True, **fields)


def long_prefetch(device: Device, **fields: Any) -> AssignmentId:
    """Offer a prefetch that takes two steps, and shares no prefix with another."""
    return prefetch(device, "a", prompt=1_000, tokens=(100 + len(device.offers),) * 1_000, **fields)


@pytest.mark.parametrize("limit", [{"tokens": 4_000}, {"max_requests": 4}], ids=["kv-cache", "max-requests"])
@pytest.mark.parametrize("tenant", ["a", "b"])
def test_a_prefetch_claims_no_capacity(limit: dict[str, int], tenant: str) -> None:
    device = Device(**limit)
    device.fill("a", 4, priority=1)
    assert prefetch(device, tenant) in device.declined and not device.preempted
    device.offer(tenant)
    assert device.preempted


def test_a_prefetch_waits_for_a_free_lane_and_then_goes_before_new_requests() -> None:
    device = Device(lanes=2, growth_tokens=GROWTH_TOKENS)
    first, _ = device.fill("a", 2, budget=10 * QUANTUM_TOKENS)
    waiting = prefetch(device, "b")
    device.run(steps=2 * QUANTUM_TOKENS)
    assert device.machine.phase(waiting) is Phase.WAITING and not device.preempted
    device.finish(first)
    device.offer("b")
    assert device.started[2] == waiting


def test_a_new_request_waits_for_only_one_of_several_long_prefetches() -> None:
    device = Device()
    first, second, third = [long_prefetch(device) for _ in range(3)]
    new = device.offer("a", prompt=1_000)
    catching_up = prefetch(device, "a", prompt=40)
    assert device.started == [first, new, catching_up]

    device.finish(first)
    assert device.started[-1] == second and device.machine.phase(third) is Phase.WAITING


def test_each_rank_prefills_one_long_prefetch() -> None:
    device = Device(ranks=2)
    prefetches = [long_prefetch(device) for _ in range(3)]
    assert device.started == prefetches[:2]


def test_background_work_neither_blocks_nor_overtakes_a_long_prefetch() -> None:
    device = Device()
    background = long_prefetch(device, priority=1)
    first = long_prefetch(device)
    second = long_prefetch(device)
    device.offer("a", priority=1)
    device.finish(first)
    assert device.started == [background, first, second]


def test_a_waiting_prefetch_does_not_keep_its_tenant_from_claiming_a_lane() -> None:
    device = Device(lanes=2)
    device.fill("a", 2)
    prefetch(device, "b")
    assert device.offer("b") in device.running()


def test_a_prefetch_gives_way_to_an_answer_that_cannot_grow() -> None:
    device = Device(lanes=1, tokens=1_000, growth_tokens=GROWTH_TOKENS)
    answer = device.offer("a", prompt=500, budget=400)
    waiting = prefetch(device, "b", prompt=300)
    assert device.run(steps=400) == 0
    assert device.preempted == [waiting] and device.generated[answer] == 400


def test_a_tenant_that_is_above_its_share_loses_its_prefetch_first() -> None:
    device = Device(tokens=4_000)
    loading = prefetch(device, "a", prompt=999)
    device.fill("a", 3)
    device.offer("b")
    assert device.preempted == [loading]


def test_a_prefetch_is_preempted_in_place_of_another_tenants_answer() -> None:
    device = Device(tokens=4_000)
    device.fill("a", 3)
    loading = prefetch(device, "b", prompt=999)
    device.offer("c")
    assert device.preempted == [loading]


def test_a_prefetch_gives_its_kv_cache_to_an_interrupted_stream_but_not_to_a_new_request() -> None:
    device = Device(tokens=4_000)
    device.fill("a", 3)
    loading = prefetch(device, "a", prompt=999)
    assert device.offer("a") in device.declined
    stream = device.offer("a", interrupted=True)
    device.step()
    assert device.preempted == [loading] and stream in device.running()


def test_the_limit_on_prefetches_spares_those_that_only_catch_up() -> None:
    device = Device()
    accepted = [prefetch(device, f"tenant{number}") for number in range(device.machine.config.max_prefetches)]
    assert device.declined == {prefetch(device, "a"): DeclineReason.QUEUE_FULL}
    this_worker = device.offers[accepted[0]].candidate.worker
    assert prefetch(device, "a", preferred_worker=this_worker) not in device.declined
    assert device.offer("a") not in device.declined
    assert device.load().waiting == 1


def test_a_drain_ends_the_workers_own_prefetches() -> None:
    device = Device()
    answer = device.offer("a")
    prefetch(device, "a")
    device.feed(events.DrainRequested())
    assert device.running() == [answer]


def test_the_load_tells_prefetches_from_the_requests_of_clients() -> None:
    device = Device()
    device.offer("a")
    prefetch(device, "a")
    load = device.machine.load(queue_ms=0.0, pages=Pages(), now_ms=0.0)
    assert (load.active, load.prefetches) == (2, 1)
