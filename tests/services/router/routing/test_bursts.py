"""Planning for bursts of requests that share a new 2,048-token prefix: agreeing on a worker, and spreading."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from segue.protocol.messages import AssignmentId, GenerationRequest, Load, PrefillCost, Tier, TierCost
from segue_router.routing.config import ROUTING_CONFIG, RoutingConfig
from segue_router.routing.feedback import LoadAssumed, LoadReleased
from segue_router.routing.fleet import Fleet
from segue_router.routing.match import hash_prompt
from segue_router.routing.pick import rank
from segue_router.routing.plan import DEFAULT_TIEBREAK
from tests.services.router.routing.support import (
    MODEL,
    best_of,
    cached_chunks,
    fleet_of,
    heartbeat,
    make_request,
    observe,
    offer,
    plan_for,
)

LOCAL_TIERS = tuple(TierCost(tier, latency_ms=1.0, bytes_per_ms=20_000.0) for tier in (Tier.GPU, Tier.RAM, Tier.SSD))
PEER = TierCost(Tier.PEER, latency_ms=1.0, bytes_per_ms=20_000.0)
TIERS = (*LOCAL_TIERS, PEER)
REQUESTS_BEFORE_SPREADING = ROUTING_CONFIG.burst_min_requests


def member(index: int, unique_tokens: int = 40) -> GenerationRequest:
    tokens = (*range(2_048), *[50_000 + index] * unique_tokens)
    return replace(make_request(len(tokens), f"r{index}"), tokens=tokens)


CHUNKS = hash_prompt(MODEL, member(0)).chain.chunks


def idle_fleet(workers: int = 8, tiers: tuple[TierCost, ...] = TIERS, **config: Any) -> Fleet:
    return observe(Fleet(RoutingConfig(**config)), *(heartbeat(f"w{index}", tiers=tiers) for index in range(workers)))


def report_prefix(fleet: Fleet, worker: str, *tiers: Tier, now_ms: float = 0.0) -> Fleet:
    return observe(fleet, heartbeat(worker, tiers=TIERS, resident=cached_chunks(member(0), *tiers)), now_ms=now_ms)


def finish_first_prefill(fleet: Fleet) -> str:
    """Route a first request, let its worker report the prefix as fetchable at 2,200 ms, and return that worker."""
    first_worker = offer(fleet, member(0)).worker
    report_prefix(fleet, first_worker, Tier.GPU, Tier.RAM, now_ms=2_200)
    return first_worker


def test_two_routers_choose_the_same_workers() -> None:
    fleet = idle_fleet()
    other_router = idle_fleet()
    first_workers = {offer(fleet, member(index)).worker for index in (0, 1)}
    assert len(first_workers) == 2 and first_workers == {offer(other_router, member(index)).worker for index in (2, 3)}


def test_a_burst_on_busy_workers_also_gets_two_copies() -> None:
    fleet = fleet_of(*(heartbeat(f"w{index}", tiers=TIERS, load=Load(active=4)) for index in range(8)))
    assert len({offer(fleet, member(index)).worker for index in (0, 1)}) == 2


def test_planning_alone_starts_no_burst() -> None:
    fleet = idle_fleet()
    assert plan_for(fleet, member(0)).prompt.burst is not None
    assert fleet.bursts.find(CHUNKS, now_ms=0) is None


def test_different_prefixes_get_different_workers() -> None:
    fleet = idle_fleet(workers=40)
    assert (
        len({best_of(plan_for(fleet, make_request(length=2_048, first_token=index))).worker for index in range(40)})
        > 20
    )


def test_late_requests_follow_the_prefix_at_first_and_are_then_spread() -> None:
    fleet = idle_fleet()
    chosen = [
        finish_first_prefill(fleet),
        *(offer(fleet, member(index), now_ms=2_200).worker for index in range(1, 40)),
    ]
    assert len(set(chosen[:REQUESTS_BEFORE_SPREADING])) == 1
    assert all(4 <= chosen.count(f"w{index}") <= 8 for index in range(8))
    assert plan_for(fleet, member(40), now_ms=2_200).tiebreak.window_ms == pytest.approx(2_048 / 2, rel=0.05)
    assert plan_for(fleet, member(40), ROUTING_CONFIG.burst_window_ms).tiebreak == DEFAULT_TIEBREAK


@pytest.mark.parametrize(("workers", "max_share"), [(8, 13), (40, 8)])
def test_spread_decisions_are_balanced_and_reproducible(workers: int, max_share: int) -> None:
    fleet = idle_fleet(workers)
    served = Counter([finish_first_prefill(fleet)])
    for index in range(1, 80):
        plan = plan_for(fleet, member(index), now_ms=2_200)
        recorded = [option.candidate for option in plan.ranked]
        assert rank(f"r{index}", recorded[::-1], (), plan.tiebreak) == recorded
        served[offer(fleet, member(index), now_ms=2_200).worker] += 1
    assert max(served.values()) <= max_share


@pytest.mark.parametrize("workers", [2, 8, 40])
def test_without_peer_transfer_a_second_worker_prefills_and_shares_the_burst(workers: int) -> None:
    fleet = idle_fleet(workers, LOCAL_TIERS)
    chosen = [offer(fleet, member(0)), *(offer(fleet, member(index), 800 + index) for index in range(1, 40))]
    assert len({candidate.worker for candidate in chosen[:REQUESTS_BEFORE_SPREADING]}) == 1
    assert sum(candidate.tier is Tier.NONE for candidate in chosen) == ROUTING_CONFIG.prefix_copies
    assert list(Counter(candidate.worker for candidate in chosen).values()) == [20, 20]


@pytest.mark.parametrize(("ms_per_token", "is_used"), [(1.3, True), (1.7, False)])
def test_a_much_slower_worker_does_not_get_a_copy(ms_per_token: float, is_used: bool) -> None:
    slow = heartbeat("slow", tiers=LOCAL_TIERS, prefill=(PrefillCost(up_to_tokens=8_192, ms_per_token=ms_per_token),))
    fleet = observe(idle_fleet(workers=1, tiers=LOCAL_TIERS), slow)
    assert offer(fleet, member(0)).worker == "w0"
    assert ("slow" in {offer(fleet, member(index), 800 + 20 * index).worker for index in range(1, 40)}) is is_used


def test_a_worker_with_part_of_the_prefix_prefills_the_rest_only_once() -> None:
    fleet = idle_fleet(workers=1, tiers=LOCAL_TIERS)
    offer(fleet, member(0))
    observe(fleet, heartbeat("w1", tiers=LOCAL_TIERS, resident=cached_chunks(member(0), Tier.RAM, count=1)))
    chosen = [offer(fleet, member(index), 800 + index) for index in range(1, 40)]
    second_copy = chosen.pop(REQUESTS_BEFORE_SPREADING)
    assert (second_copy.worker, second_copy.cached_tokens) == ("w1", 256)
    assert {candidate.cached_tokens for candidate in chosen} == {2_048}


def test_a_conversation_that_continues_during_a_burst_stays_on_its_worker() -> None:
    fleet = idle_fleet(tiers=LOCAL_TIERS)
    conversation = member(99, unique_tokens=300)
    first_workers = sorted({offer(fleet, member(index), 800 if index else 0).worker for index in range(30)})
    for worker, chunks in zip(first_workers, (8, 9), strict=True):
        resident = cached_chunks(conversation, Tier.GPU, count=chunks)
        observe(fleet, heartbeat(worker, tiers=LOCAL_TIERS, resident=resident), now_ms=3_000)
    best = best_of(plan_for(fleet, conversation, now_ms=3_000))
    assert (best.worker, best.tier, best.cached_tokens) == (first_workers[1], Tier.GPU, 2_304)


def test_a_retried_request_counts_only_for_its_last_worker() -> None:
    fleet = idle_fleet(workers=2)
    plan = plan_for(fleet, member(0))
    for attempt, option in enumerate(plan.ranked, 1):
        fleet.account(LoadAssumed(AssignmentId("r0", attempt), option.candidate, plan.prompt), now_ms=0)
        fleet.account(LoadReleased(AssignmentId("r0", attempt)), now_ms=0)
        burst = fleet.bursts.find(CHUNKS, now_ms=0)
        assert burst is not None and +burst.counts == {option.candidate.worker: 1}
