"""Requests that are held: for a worker's answer, and for a prefix that others compute."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from libs.controller.feedback import LoadAssumed, LoadReleased, OfferAccepted
from libs.controller.protocol import (
    AssignmentId,
    GenerationRequest,
    PrefillCost,
    Resident,
    Tier,
    TierCost,
)
from libs.controller.routing import pick as policy
from libs.controller.routing.fleet import Fleet
from libs.controller.routing.knobs import RoutingKnobs
from libs.controller.routing.plan import HeldPrefix, Plan
from libs.controller.routing.planner import make_variant, plan_request
from tests.libs.controller.world import MODEL, SALT, heartbeat, observe

# --- plans ---

TIERS = tuple(TierCost(tier, 1.0, 20_000.0) for tier in (Tier.GPU, Tier.RAM, Tier.SSD, Tier.PEER))
KNOBS = RoutingKnobs()


def asked(name: str, shared: int = 2_048, own: int = 40) -> GenerationRequest:
    mark = 50_000 + sum(map(ord, name))
    tokens = (*range(shared), *range(mark, mark + own))
    return GenerationRequest(name, "m", tokens, len(tokens), 16, tenant_salt=SALT, deadline_ms=60_000)


def plan(fleet: Fleet, wanted: GenerationRequest, now_ms: float = 0.0, held: HeldPrefix | None = None) -> Plan:
    return plan_request(wanted, [make_variant(MODEL, wanted)], fleet, now_ms, held=held)


def booked(fleet: Fleet, wanted: GenerationRequest, now_ms: float = 0.0) -> str:
    best = plan(fleet, wanted, now_ms).ranked[0].candidate
    fleet.account(LoadAssumed(AssignmentId(wanted.request_id, 1), best), now_ms)
    return best.worker


def a_fleet(workers: int = 8, knobs: RoutingKnobs = KNOBS, **changes: object) -> Fleet:
    beats = [heartbeat(f"w{i}", **{"tiers": TIERS, **changes}) for i in range(workers)]
    return observe(Fleet(knobs), *beats)


def test_two_routers_choose_the_same_workers_for_a_new_prefix_and_hold_the_rest() -> None:
    one, other = a_fleet(), a_fleet()
    leaders = {booked(one, asked("x1")), booked(one, asked("x2"))}
    assert leaders == {booked(other, asked("y1")), booked(other, asked("y2"))} and len(leaders) == 2
    held = plan(one, asked("x3"))
    assert held.hold is not None and held.hold.tokens == 2_048
    assert {worker for worker, _ in held.hold.leaders} == leaders
    assert held.hold.wait_ms <= held.hold.alone_ms == pytest.approx(2_088 + 20, rel=0.01)
    assert {one.reason: one.count for one in held.pruned}["held"] >= 6


def test_a_hold_names_a_whole_chunk_even_if_the_leader_has_more_pages() -> None:
    wanted = asked("x", shared=2_100, own=1)
    chain = make_variant(MODEL, wanted).chain
    resident = tuple(Resident(node.hash, node.end, Tier.GPU, MODEL.fingerprint) for node in chain.nodes)
    assert resident[-1].end == 2_096
    fleet = observe(a_fleet(), heartbeat("w0", tiers=TIERS, resident=resident))
    hold = plan(fleet, wanted, held=HeldPrefix(prefix=chain.head, tokens=2_048, seat=1, remaining_wait_ms=1_000.0)).hold
    assert hold is not None and (hold.prefix, hold.tokens) == (chain.head, 2_048)


def test_different_prompts_are_not_drawn_to_the_same_worker() -> None:
    fleet = a_fleet(40)
    chosen = set()
    for number in range(40):
        tokens = tuple(range(number * 10_000, number * 10_000 + 2_048))
        wanted = GenerationRequest("r", "m", tokens, len(tokens), 16, tenant_salt=SALT, deadline_ms=1_000)
        chosen.add(plan(fleet, wanted).ranked[0].candidate.worker)
    assert len(chosen) > 20


@pytest.mark.parametrize("why", ["short", "no peers", "dear peers", "break-even", "unreadable", "far", "nobody"])
def test_nobody_is_held_where_it_is_not_worth_it(why: str) -> None:
    tiers, now_ms, knobs = TIERS, 0.0, KNOBS
    match why:
        case "short":
            knobs = replace(KNOBS, coalesce_min_prefill_ms=3_000.0)
        case "no peers":
            tiers = TIERS[:3]
        case "dear peers":
            tiers = (*TIERS[:3], TierCost(Tier.PEER, 1_000.0, 20_000.0))
        case "break-even":
            tiers = (*TIERS[:3], TierCost(Tier.PEER, 1.0, 20_000.0, 4_096))
        case "unreadable":
            tiers = (TIERS[0], TIERS[3])
    fleet = a_fleet(knobs=knobs, tiers=tiers)
    if why != "nobody":
        for name in ("x1", "x2"):
            booked(fleet, asked(name), now_ms)
    if why == "far":
        # Long overdue: whoever was computing it is not believed any more.
        now_ms = 10_000.0
    assert plan(fleet, asked("x3"), now_ms).hold is None


def resident(fleet: Fleet, wanted: GenerationRequest, worker: str, *tiers: Tier) -> HeldPrefix:
    """The worker has the whole of the shared part."""
    chunks = make_variant(MODEL, wanted).chain.chunks[:8]
    held = tuple(Resident(chunk.hash, chunk.end, tier, MODEL.fingerprint) for chunk in chunks for tier in tiers)
    observe(fleet, heartbeat(worker, tiers=TIERS, resident=held))
    return HeldPrefix(chunks[-1].hash, chunks[-1].end, 0, 500.0)


def test_who_was_held_waits_for_the_copy_and_is_then_dealt_to_all() -> None:
    fleet, wanted = a_fleet(), asked("x3")
    held = resident(fleet, wanted, "w0", Tier.GPU)
    held = plan(fleet, wanted, held=held)
    assert held.hold is not None and held.hold.wait_ms == KNOBS.hold_grace_ms
    assert plan(fleet, wanted).hold is None  # a stranger goes where it is
    assert plan(fleet, wanted, held=replace(held, remaining_wait_ms=0.0)).ranked[0].candidate.worker == "w0"
    resident(fleet, wanted, "w0", Tier.GPU, Tier.RAM)
    plans = [plan(fleet, wanted, held=replace(held, seat=seat)) for seat in range(16)]
    assert all(one.hold is None for one in plans)
    firsts = [one.ranked[0].candidate for one in plans]
    assert [sum(one.worker == f"w{i}" for one in firsts) for i in range(8)] == [2] * 8
    assert all(one.cached_tokens >= 2_048 for one in firsts)


def test_a_lost_prefix_is_computed_by_one_whom_all_routers_choose() -> None:
    herds = [HeldPrefix("ab" * 32, 2_048, seat, 100.0) for seat in range(8)]
    chosen = {plan(a_fleet(), asked(f"x{held.seat}"), held=held).ranked[0].candidate.worker for held in herds}
    assert len(chosen) == 1


# --- those who come when it is there already ---


def busy(knobs: RoutingKnobs = KNOBS) -> tuple[Fleet, dict[str, str]]:
    """Forty requests with a prefix that one worker has by now, in memory too."""
    fleet = a_fleet(knobs=knobs)
    first = asked("x0")
    leader = booked(fleet, first)
    fleet.account(OfferAccepted(AssignmentId("x0", 1)), 1.0)
    chunks = make_variant(MODEL, first).chain.chunks[:8]
    tiers = (Tier.GPU, Tier.RAM)
    held = tuple(Resident(chunk.hash, chunk.end, tier, MODEL.fingerprint) for chunk in chunks for tier in tiers)
    observe(fleet, heartbeat(leader, tiers=TIERS, resident=held), now_ms=2_200.0)
    return fleet, {f"x{i}": booked(fleet, asked(f"x{i}"), 2_200.0) for i in range(1, 40)}


def test_of_many_who_come_when_it_is_there_all_but_the_first_few_are_dealt() -> None:
    _, chosen = busy()
    first = {chosen[f"x{i}"] for i in range(1, KNOBS.herd_least)}
    assert len(first) == 1  # a few go where it is
    # Then the others catch up: 8 went to the first worker by themselves, 32 are dealt to 7.
    every = [*first, *chosen.values()]
    assert all(4 <= every.count(f"w{i}") <= 8 for i in range(8))


@pytest.mark.parametrize("workers", [2, 8, 40])
def test_where_one_alone_would_serve_them_another_computes_it_too(workers: int) -> None:
    fleet = a_fleet(workers, tiers=TIERS[:3])  # nobody reads from a peer
    leader = booked(fleet, asked("x0"))
    fleet.account(OfferAccepted(AssignmentId("x0", 1)), 1.0)
    chosen = []
    for i in range(1, 40):
        best = plan(fleet, asked(f"x{i}"), 800.0 + i).ranked[0].candidate
        fleet.account(LoadAssumed(AssignmentId(f"x{i}", 1), best), 800.0 + i)
        chosen.append((best.worker, best.tier))
    few = KNOBS.herd_least - 1
    assert set(chosen[:few]) == {(leader, Tier.INFLIGHT)}
    computing = [worker for worker, tier in chosen if tier is Tier.NONE]
    assert len(computing) == KNOBS.prefix_copies - 1 and leader not in computing
    served = [sum(worker == one for worker, _ in chosen) + (one == leader) for one in (leader, *computing)]
    assert sum(served) == 40 and max(served) - min(served) <= 1


@pytest.mark.parametrize(("slower", "computes"), [(1.3, True), (1.7, False)])
def test_a_somewhat_slower_worker_computes_it_too_and_a_far_slower_one_does_not(slower: float, computes: bool) -> None:
    slow = heartbeat("slow", tiers=TIERS[:3], prefill=(PrefillCost(8_192, slower),))
    fleet = observe(a_fleet(1, tiers=TIERS[:3]), slow)
    assert booked(fleet, asked("x0")) == "w0"
    fleet.account(OfferAccepted(AssignmentId("x0", 1)), 1.0)
    served = Counter(booked(fleet, asked(f"x{i}"), 800.0 + 20 * i) for i in range(1, 40))
    assert (served["slow"] > 0) is computes


def test_who_could_fetch_a_part_of_it_is_none_to_deal_to_yet() -> None:
    fleet = a_fleet(2, tiers=TIERS[:3])
    leader = booked(fleet, asked("x0"))
    fleet.account(OfferAccepted(AssignmentId("x0", 1)), 1.0)
    (other,) = {"w0", "w1"} - {leader}
    chunks = make_variant(MODEL, asked("x0")).chain.chunks[:1]
    part = tuple(Resident(chunk.hash, chunk.end, Tier.RAM, MODEL.fingerprint) for chunk in chunks)
    observe(fleet, heartbeat(other, tiers=TIERS[:3], resident=part), now_ms=700.0)
    chosen = []
    for i in range(1, 40):
        best = plan(fleet, asked(f"x{i}"), 800.0 + i).ranked[0].candidate
        fleet.account(LoadAssumed(AssignmentId(f"x{i}", 1), best), 800.0 + i)
        chosen.append(best)
    few = KNOBS.herd_least
    assert [one.worker for one in chosen[:few]] == [leader] * few
    assert (chosen[few].worker, chosen[few].cached_tokens) == (other, 256)
    assert all(one.cached_tokens == 2_048 for one in chosen[few + 1 :])
    assert 18 <= sum(one.worker == other for one in chosen) <= 20


def test_a_conversation_of_a_herd_that_goes_on_is_not_computed_once_more() -> None:
    fleet, computing = a_fleet(tiers=TIERS[:3]), set()
    for i in range(30):
        best = plan(fleet, asked(f"x{i}"), 800.0 * (i > 0)).ranked[0].candidate
        fleet.account(LoadAssumed(AssignmentId(f"x{i}", 1), best), 800.0 * (i > 0))
        fleet.account(OfferAccepted(AssignmentId(f"x{i}", 1)), 800.0)
        computing |= {best.worker} if best.tier is Tier.NONE else set()
    assert len(computing) == KNOBS.prefix_copies
    chunks = make_variant(MODEL, asked("y", own=300)).chain.chunks
    for worker, count in zip(sorted(computing), (8, 9), strict=True):
        held = tuple(Resident(chunk.hash, chunk.end, Tier.GPU, MODEL.fingerprint) for chunk in chunks[:count])
        observe(fleet, heartbeat(worker, tiers=TIERS[:3], resident=held), now_ms=3_000.0)
    again = plan(fleet, asked("y", own=300), 3_000.0).ranked[0].candidate
    assert (again.worker, again.tier, again.cached_tokens) == (max(computing), Tier.GPU, 2_304)


@pytest.mark.parametrize("workers", [8, 40])
def test_whom_they_are_dealt_to_is_recorded_with_what_is_kept(workers: int) -> None:
    fleet = a_fleet(workers)
    leader = booked(fleet, asked("x0"))
    fleet.account(OfferAccepted(AssignmentId("x0", 1)), 1.0)
    chunks = make_variant(MODEL, asked("x0")).chain.chunks[:8]
    held = tuple(
        Resident(chunk.hash, chunk.end, tier, MODEL.fingerprint) for chunk in chunks for tier in (Tier.GPU, Tier.RAM)
    )
    observe(fleet, heartbeat(leader, tiers=TIERS, resident=held), now_ms=2_200.0)
    for i in range(1, 80):
        found = plan(fleet, asked(f"x{i}"), 2_200.0)
        best = found.ranked[0].candidate
        fleet.account(LoadAssumed(AssignmentId(f"x{i}", 1), best), 2_200.0)
        again = policy.rank(f"x{i}", found.ranked[::-1], (), KNOBS, found.tiebreak)
        assert again[0].candidate == best
    most = max(fleet.herds.served(chunks[0].hash).values())
    assert most <= max(KNOBS.herd_least, 80 / min(workers, KNOBS.ranked) * 1.3)


def test_who_is_offered_elsewhere_counts_there_alone() -> None:
    fleet, wanted = a_fleet(2), [asked(f"x{i}") for i in range(12)]
    last = Counter[str]()
    for one in wanted:
        ranked = plan(fleet, one, 100.0).ranked
        offers = [next(option.candidate for option in ranked if option.candidate.worker == w) for w in ("w0", "w1")]
        for number, candidate in enumerate((*offers, ranked[0].candidate), 1):
            fleet.account(LoadAssumed(AssignmentId(one.request_id, number), candidate), 100.0)
            fleet.account(LoadReleased(AssignmentId(one.request_id, number)), 100.0)
        last[ranked[0].candidate.worker] += 1
    prefix = make_variant(MODEL, wanted[0]).chain.chunks[0].hash
    assert +Counter(fleet.herds.served(prefix)) == last


def test_nobody_is_dealt_when_the_herd_is_over() -> None:
    fleet, _ = busy()
    late = plan(fleet, asked("y"), KNOBS.herd_ms + 1.0)
    assert late.tiebreak.band_ms == 0.0


def test_few_are_no_herd() -> None:
    fleet, chosen = busy(replace(KNOBS, herd_least=100))
    assert plan(fleet, asked("y"), 2_200.0).tiebreak.band_ms == 0.0
    at_first = [chosen[f"x{i}"] for i in range(1, KNOBS.herd_least)]
    assert len(set(at_first)) == 1  # by time alone


def test_a_worker_may_be_later_by_half_of_what_it_spares() -> None:
    fleet, _ = busy()
    found = plan(fleet, asked("y"), 2_200.0)
    best = min(found.ranked, key=lambda one: one.candidate.ttft_ms).candidate
    assert KNOBS.deal_gain == 2.0 < KNOBS.hold_gain
    assert found.tiebreak.band_ms == pytest.approx(best.cached_tokens * best.prefill_ms_per_token / 2)
