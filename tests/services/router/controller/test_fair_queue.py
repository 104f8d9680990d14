"""Size limits, ordering and tenant shares of the fair queue."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue_router.controller.fair_queue import FairQueue, Precedence, Waiter, WaitReason


def waiter(
    key: str,
    tenant: str = "t",
    arrival: int = 0,
    priority: int = 0,
    cost: float = 1.0,
    *,
    model: str = "m",
    interrupted: bool = False,
) -> Waiter:
    return Waiter(
        precedence=Precedence.INTERRUPTED_STREAM if interrupted else Precedence.NORMAL,
        priority=priority,
        arrival=arrival,
        request_id=key,
        model=model,
        tenant=tenant,
        cost=cost,
        admitted=interrupted,
    )


def take(queue: FairQueue) -> Waiter | None:
    entry = queue.checkout(WaitReason.CAPACITY)
    if entry is not None:
        queue.commit(entry)
    return entry


def drain(queue: FairQueue) -> list[str]:
    taken = []
    while (entry := take(queue)) is not None:
        taken.append(entry.request_id)
    return taken


def test_tenant_requests_are_ordered_by_priority_then_arrival() -> None:
    queue = FairQueue(max_size=10)
    queue.add(waiter("c", arrival=3))
    queue.add(waiter("a", arrival=1))
    queue.add(waiter("b", arrival=2, priority=-5))
    assert drain(queue) == ["b", "a", "c"]


def test_background_work_does_not_keep_out_the_others() -> None:
    queue = FairQueue(max_size=2)
    priorities = [2, 2, 1, 0, -1, -2]
    added = [queue.add(waiter(str(number), priority=priority)) for number, priority in enumerate(priorities)]
    # Two background requests fill the queue for the third, but two interactive ones still fit.
    assert added == [True, True, False, True, True, False]


def test_tenants_share_tokens_by_tenant_weight() -> None:
    queue = FairQueue(max_size=10_000, tenant_weights={"gold": 2.0})
    for number in range(600):
        queue.add(waiter(f"gold{number}", "gold", number, cost=10))
        queue.add(waiter(f"many{number}", "many", number, cost=10))
        queue.add(waiter(f"big{number}", "big", number, cost=50))
    served = Counter[str]()
    for _ in range(400):
        entry = take(queue)
        assert entry is not None
        served[entry.tenant] += int(entry.cost)
    assert 1.8 <= served["gold"] / served["many"] <= 2.2
    assert 0.85 <= served["big"] / served["many"] <= 1.15


def test_flooding_tenant_does_not_delay_another() -> None:
    queue = FairQueue(max_size=1_000)
    for number in range(500):
        queue.add(waiter(f"f{number}", "flood", number))
    for _ in range(100):
        take(queue)
    queue.add(waiter("late", "quiet", arrival=10_000))
    # Round robin may serve one more request of the flooding tenant first.
    assert "late" in {take(queue).request_id for _ in range(2)}  # type: ignore[union-attr]


def test_idle_tenant_earns_no_credit() -> None:
    queue = FairQueue(max_size=1_000)
    queue.add(waiter("x", "idle"))
    drain(queue)
    for number in range(200):
        queue.add(waiter(f"b{number}", "busy", number))
    for _ in range(100):
        take(queue)
    for number in range(50):
        queue.add(waiter(f"i{number}", "idle", number))
    served = Counter(take(queue).tenant for _ in range(40))  # type: ignore[union-attr]
    assert abs(served["idle"] - served["busy"]) <= 2


def test_an_idle_tenant_keeps_its_debt_until_thousands_of_others_have_been_served() -> None:
    queue = FairQueue(max_size=9)
    for tenant in ("early", *map(str, range(5_000)), "late"):
        queue.add(waiter("first", tenant, cost=100))
        drain(queue)
    for tenant in ("early", "late", "new"):
        queue.add(waiter(tenant, tenant))
    assert drain(queue) == ["early", "new", "late"]


@given(st.lists(st.tuples(st.sampled_from("xyz"), st.integers(1, 50), st.integers(0, 9), st.booleans()), max_size=30))
def test_checkouts_that_are_put_back_do_not_change_the_order(steps: list[tuple[str, int, int, bool]]) -> None:
    reference, retried = (FairQueue(max_size=99, tenant_weights={"x": 3.0}) for _ in range(2))
    for number, (tenant, cost, tries, served) in enumerate(steps):
        for queue in (reference, retried):
            queue.add(waiter(str(number), tenant, number, cost=cost))
        for entry in [retried.checkout(WaitReason.CAPACITY) for _ in range(tries)]:
            if entry is not None:
                retried.put_back(entry)
        if served:
            assert take(retried) == take(reference)
    assert drain(retried) == drain(reference)


def test_a_tenant_that_fills_the_queue_is_refused_and_others_are_not() -> None:
    queue = FairQueue(max_size=3)
    assert [queue.add(waiter(key, "heavy")) for key in "abcd"] == [True, True, True, False]
    assert [queue.add(waiter(key, "light")) for key in "ef"] == [True, False]
    assert queue.add(waiter("stream", "heavy", interrupted=True))


def test_the_size_is_bounded_however_many_tenants_there_are() -> None:
    queue = FairQueue(max_size=64)
    for tenant in range(200):
        for number in range(70):
            queue.add(waiter(f"{tenant}-{number}", str(tenant), number))
    assert 64 < len(queue) <= 64 * (1 + math.log(64))


def test_interrupted_streams_and_priority_overtake_only_their_own_tenant() -> None:
    queue = FairQueue(max_size=10)
    queue.add(waiter("new", "x", arrival=0, priority=-9))
    queue.add(waiter("other", "y", arrival=1))
    queue.add(waiter("stream1", "x", arrival=2, interrupted=True))
    queue.add(waiter("stream2", "x", arrival=3, interrupted=True))
    assert drain(queue) == ["stream1", "other", "stream2", "new"]


@pytest.mark.parametrize("other", [{"tenant": "z"}, {"model": "n"}])
def test_blocked_requests_do_not_use_up_the_tries_of_another_tenant_or_model(other: dict[str, Any]) -> None:
    queue = FairQueue(max_size=100)
    queue.add(waiter("expensive", cost=1e6, **other))
    drain(queue)
    for number in range(20):
        queue.add(waiter(f"blocked{number}", arrival=number))
    queue.add(waiter("next", **other))
    first = queue.checkout(WaitReason.CAPACITY)
    assert first is not None and first.request_id == "blocked0"
    queue.put_back(first)
    second = queue.checkout(WaitReason.CAPACITY, {first.request_id})
    assert second is not None and second.request_id == "next"


@given(
    st.lists(
        st.tuples(st.sampled_from(["add", "take", "put back", "discard"]), st.sampled_from("xyz"), st.integers(0, 3)),
        max_size=60,
    )
)
def test_random_operations_match_a_reference_model(steps: list[tuple[str, str, int]]) -> None:
    max_size = 8
    queue = FairQueue(max_size)
    queued: dict[str, Waiter] = {}
    checked_out: list[Waiter] = []
    for number, (action, tenant, priority) in enumerate(steps):
        if action == "add":
            entry = waiter(str(number), tenant, number, -priority, interrupted=priority == 3)
            lengths = Counter(other.tenant for other in queued.values())
            ahead = sum(min(length, lengths[tenant] + 1) for length in lengths.values())  # In round robin.
            refused = not entry.admitted and ahead >= max_size
            assert queue.add(entry) != refused
            if not refused:
                queued[entry.request_id] = entry
        elif action == "take":
            skip = {min(queued)} if queued and priority == 0 else set()
            taken = queue.checkout(WaitReason.CAPACITY, skip)
            assert (taken is None) == (not set(queued) - skip)
            if taken is not None:
                assert taken.request_id not in skip
                same_tenant = [
                    other for other in queued.values() if other.tenant == taken.tenant and other.request_id not in skip
                ]
                assert taken == min(same_tenant)
                checked_out.append(queued.pop(taken.request_id))
        elif action == "put back" and checked_out:
            returned = checked_out.pop()
            queue.put_back(returned)
            queued[returned.request_id] = returned
        elif action == "discard" and queued:
            key = max(queued)
            queue.discard(key)
            del queued[key]
        assert len(queue) == len(queued) and all(queue.get(key) for key in queued)
