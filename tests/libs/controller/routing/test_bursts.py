"""Planning for bursts of requests that share a new 2,048-token prefix: agreeing on leaders, holding and spreading."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from segue.controller.feedback import LoadAssumed, LoadReleased
from segue.controller.protocol import AssignmentId, GenerationRequest, Gone, Load, PrefillCost, Resident, Tier, TierCost
from segue.controller.routing.bursts import HOLD_GRACE_MS, updated_prefixes
from segue.controller.routing.fleet import Fleet
from segue.controller.routing.knobs import ROUTING_KNOBS, RoutingKnobs
from segue.controller.routing.match import make_variant
from segue.controller.routing.pick import rank
from segue.controller.routing.plan import DEFAULT_TIEBREAK, HeldPrefix
from tests.libs.controller.routing.support import (
    MODEL,
    best_of,
    cached_chunks,
    device_pages,
    fleet_of,
    heartbeat,
    make_request,
    observe,
    offer,
    plan_for,
    pruned_counts,
)

LOCAL_TIERS = tuple(TierCost(tier, 1.0, 20_000.0) for tier in (Tier.GPU, Tier.RAM, Tier.SSD))
PEER = TierCost(Tier.PEER, 1.0, 20_000.0)
TIERS = (*LOCAL_TIERS, PEER)
FOLLOWERS = ROUTING_KNOBS.burst_min_requests


def member(index: int, unique_tokens: int = 40) -> GenerationRequest:
    tokens = (*range(2_048), *[50_000 + index] * unique_tokens)
    return replace(make_request(len(tokens), f"r{index}"), tokens=tokens)


CHUNKS = make_variant(MODEL, member(0)).chain.chunks
HELD = HeldPrefix(CHUNKS[-1].hash, 2_048, remaining_wait_ms=500.0)


def idle_fleet(workers: int = 8, tiers: tuple[TierCost, ...] = TIERS, **knobs: Any) -> Fleet:
    return observe(Fleet(RoutingKnobs(**knobs)), *(heartbeat(f"w{index}", tiers=tiers) for index in range(workers)))


def report_prefix(fleet: Fleet, worker: str, *tiers: Tier, now_ms: float = 0.0) -> Fleet:
    return observe(fleet, heartbeat(worker, tiers=TIERS, resident=cached_chunks(member(0), *tiers)), now_ms=now_ms)


def finish_leader(fleet: Fleet) -> str:
    """Route a first request, let its worker report the prefix as fetchable at 2,200 ms, and return that worker."""
    leader = offer(fleet, member(0)).worker
    report_prefix(fleet, leader, Tier.GPU, Tier.RAM, now_ms=2_200)
    return leader


def test_two_routers_choose_the_same_leaders_and_hold_further_requests() -> None:
    fleet, other_router = idle_fleet(), idle_fleet()
    leaders = {offer(fleet, member(index)).worker for index in (0, 1)}
    assert len(leaders) == 2 and leaders == {offer(other_router, member(index)).worker for index in (2, 3)}
    plan = plan_for(fleet, member(4))
    assert plan.hold is not None and plan.hold.tokens == 2_048
    assert {worker for worker, _ in plan.hold.leaders} == leaders
    assert plan.hold.wait_ms <= plan.hold.max_wait_ms == 2_088 + 20
    assert pruned_counts(plan)["held"] >= 6


def test_a_burst_on_busy_workers_also_gets_two_leaders_and_is_held() -> None:
    fleet = fleet_of(*(heartbeat(f"w{index}", tiers=TIERS, load=Load(active=4)) for index in range(8)))
    assert len({offer(fleet, member(index)).worker for index in (0, 1)}) == 2
    assert plan_for(fleet, member(2)).hold is not None


def test_planning_alone_starts_no_burst() -> None:
    fleet = idle_fleet()
    assert plan_for(fleet, member(0)).is_leader
    assert fleet.active_burst(CHUNKS, 0) is None


def test_a_hold_names_a_whole_chunk_even_if_the_leader_has_more_pages() -> None:
    request = make_request(2_101)
    chain = make_variant(MODEL, request).chain
    resident = device_pages(request, request.processed)
    hold = plan_for(observe(idle_fleet(), heartbeat("w0", tiers=TIERS, resident=resident)), request, held=HELD).hold
    assert hold is not None and (hold.prefix, hold.tokens) == (chain.head, 2_048)


def test_different_prefixes_get_different_leaders() -> None:
    fleet = idle_fleet(40)
    assert len({best_of(plan_for(fleet, make_request(2_048, first_token=index))).worker for index in range(40)}) > 20


@pytest.mark.parametrize(
    ("options", "now_ms"),
    [
        pytest.param({"coalesce_min_prefill_ms": 3_000.0}, 0, id="short prefix"),
        pytest.param({"tiers": LOCAL_TIERS}, 0, id="no peer transfer"),
        pytest.param({"tiers": (*LOCAL_TIERS, replace(PEER, latency_ms=1_000.0))}, 0, id="slow peers"),
        pytest.param({"tiers": (*LOCAL_TIERS, replace(PEER, break_even_tokens=4_096))}, 0, id="below break-even"),
        pytest.param({"tiers": (LOCAL_TIERS[0], PEER)}, 0, id="leaders have no RAM or SSD"),
        pytest.param({"prefix_copies": 3}, 0, id="too few leaders"),
        pytest.param({}, 10_000, id="leaders are overdue"),
    ],
)
def test_a_request_is_not_held_if_waiting_cannot_pay(options: dict[str, Any], now_ms: float) -> None:
    fleet = idle_fleet(**options)
    for index in (0, 1):
        offer(fleet, member(index))
    assert plan_for(fleet, member(2), now_ms).hold is None


def test_a_held_request_keeps_waiting_while_the_prefix_is_only_in_gpu_pages() -> None:
    fleet = report_prefix(idle_fleet(), "w0", Tier.GPU)
    hold = plan_for(fleet, member(1), held=HELD).hold
    assert hold is not None and hold.wait_ms == HOLD_GRACE_MS
    for held in (None, replace(HELD, remaining_wait_ms=0.0)):
        plan = plan_for(fleet, member(1), held=held)
        assert plan.hold is None and best_of(plan).worker == "w0"


def test_held_requests_are_spread_evenly_once_the_prefix_can_be_fetched() -> None:
    fleet = report_prefix(idle_fleet(), "w0", Tier.GPU, Tier.RAM)
    assert plan_for(fleet, member(0), held=HELD).hold is None
    chosen = [offer(fleet, member(index), held=HELD) for index in range(16)]
    assert list(Counter(candidate.worker for candidate in chosen).values()) == [2] * 8
    assert {candidate.cached_tokens for candidate in chosen} == {2_048}


def test_routers_agree_on_a_new_leader_when_the_prefix_is_lost() -> None:
    assert len({offer(idle_fleet(), member(index), held=HELD).worker for index in range(8)}) == 1


def test_late_requests_follow_the_prefix_at_first_and_are_then_spread() -> None:
    fleet = idle_fleet()
    chosen = [finish_leader(fleet), *(offer(fleet, member(index), 2_200).worker for index in range(1, 40))]
    assert len(set(chosen[:FOLLOWERS])) == 1
    assert all(4 <= chosen.count(f"w{index}") <= 8 for index in range(8))
    assert plan_for(fleet, member(40), 2_200).tiebreak.window_ms == pytest.approx(2_048 / 2, rel=0.05)
    assert plan_for(fleet, member(40), ROUTING_KNOBS.burst_window_ms).tiebreak == DEFAULT_TIEBREAK


@pytest.mark.parametrize(("workers", "max_share"), [(8, 13), (40, 8)])
def test_spread_decisions_are_balanced_and_reproducible(workers: int, max_share: int) -> None:
    fleet = idle_fleet(workers)
    served = Counter([finish_leader(fleet)])
    for index in range(1, 80):
        plan = plan_for(fleet, member(index), 2_200)
        recorded = [option.candidate for option in plan.ranked]
        assert rank(f"r{index}", recorded[::-1], (), plan.tiebreak) == recorded
        served[offer(fleet, member(index), 2_200).worker] += 1
    assert max(served.values()) <= max_share


@pytest.mark.parametrize("workers", [2, 8, 40])
def test_without_peer_transfer_a_second_worker_prefills_and_shares_the_burst(workers: int) -> None:
    fleet = idle_fleet(workers, LOCAL_TIERS)
    chosen = [offer(fleet, member(0)), *(offer(fleet, member(index), 800 + index) for index in range(1, 40))]
    assert len({candidate.worker for candidate in chosen[:FOLLOWERS]}) == 1
    assert sum(candidate.tier is Tier.NONE for candidate in chosen) == ROUTING_KNOBS.prefix_copies
    assert list(Counter(candidate.worker for candidate in chosen).values()) == [20, 20]


@pytest.mark.parametrize(("ms_per_token", "is_used"), [(1.3, True), (1.7, False)])
def test_a_much_slower_worker_does_not_become_a_leader(ms_per_token: float, is_used: bool) -> None:
    slow = heartbeat("slow", tiers=LOCAL_TIERS, prefill=(PrefillCost(8_192, ms_per_token),))
    fleet = observe(idle_fleet(1, LOCAL_TIERS), slow)
    assert offer(fleet, member(0)).worker == "w0"
    assert ("slow" in {offer(fleet, member(index), 800 + 20 * index).worker for index in range(1, 40)}) is is_used


def test_a_worker_with_part_of_the_prefix_prefills_the_rest_only_once() -> None:
    fleet = idle_fleet(1, LOCAL_TIERS)
    offer(fleet, member(0))
    observe(fleet, heartbeat("w1", tiers=LOCAL_TIERS, resident=cached_chunks(member(0), Tier.RAM, count=1)))
    chosen = [offer(fleet, member(index), 800 + index) for index in range(1, 40)]
    second_leader = chosen.pop(FOLLOWERS)
    assert (second_leader.worker, second_leader.cached_tokens) == ("w1", 256)
    assert {candidate.cached_tokens for candidate in chosen} == {2_048}


def test_a_conversation_that_continues_during_a_burst_stays_on_its_worker() -> None:
    fleet, conversation = idle_fleet(tiers=LOCAL_TIERS), member(99, unique_tokens=300)
    leaders = sorted({offer(fleet, member(index), 800 if index else 0).worker for index in range(30)})
    for worker, chunks in zip(leaders, (8, 9), strict=True):
        resident = cached_chunks(conversation, Tier.GPU, count=chunks)
        observe(fleet, heartbeat(worker, tiers=LOCAL_TIERS, resident=resident), now_ms=3_000)
    best = best_of(plan_for(fleet, conversation, 3_000))
    assert (best.worker, best.tier, best.cached_tokens) == (leaders[1], Tier.GPU, 2_304)


def test_a_retried_request_counts_only_for_its_last_worker() -> None:
    fleet = idle_fleet(2)
    plan = plan_for(fleet, member(0))
    for attempt, option in enumerate(plan.ranked, 1):
        fleet.account(LoadAssumed(AssignmentId("r0", attempt), option.candidate, plan.prompt), 0)
        fleet.account(LoadReleased(AssignmentId("r0", attempt)), 0)
        burst = fleet.active_burst(CHUNKS, 0)
        assert burst is not None and +burst.counts == {option.candidate.worker: 1}


def test_a_heartbeat_wakes_waiters_when_the_prefix_is_fetchable_or_abandoned() -> None:
    def wakes(*tiers: Tier, gone: bool = False, snapshot: bool = False) -> bool:
        resident = tuple(Resident("ab", 256, tier, "f") for tier in tiers)
        removed = (Gone("ab", Tier.INFLIGHT),) if gone else ()
        return bool(updated_prefixes(heartbeat("w", resident=resident, gone=removed, snapshot=snapshot), ["ab"]))

    assert wakes(Tier.RAM) and wakes(Tier.GPU, Tier.RAM) and wakes(gone=True) and wakes(snapshot=True)
    assert not any([wakes(), wakes(Tier.GPU), wakes(Tier.GPU, gone=True), wakes(Tier.INFLIGHT, snapshot=True)])
