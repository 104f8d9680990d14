"""Scores, corrections, near ties, load in milliseconds, residency, facts, demand."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libs.controller.catalog_facts import Chunk, Node
from libs.controller.discovery import HeartbeatAccepted, WorkerRemoved
from libs.controller.feedback import AttemptMeasured, LoadAssumed, LoadReleased, OfferAccepted
from libs.controller.protocol import (
    AssignmentId,
    Candidate,
    DecodeCost,
    Gone,
    Load,
    OfferReply,
    Pages,
    PrefillCost,
    RankedCandidate,
    Resident,
    Tier,
    Timings,
    Usage,
    pages_needed,
)
from libs.controller.routing.corrections import Correction, Corrections, Said
from libs.controller.routing.fact_cache import FactCache
from libs.controller.routing.fleet import Fleet
from libs.controller.routing.knobs import FactKnobs, RoutingKnobs
from libs.controller.routing.pick import Score, band_ms, order, prefill_cost, rank, scored, seated, ttft_ms, work_ms
from libs.controller.routing.plan import TieBreak
from libs.controller.routing.planner import plan_request
from libs.controller.routing.prefix_index import PrefixIndex
from libs.controller.routing.table import FIRST
from tests.libs.controller.world import MODEL, heartbeat, observe, random_world


def candidate(worker: str = "w", **terms: float) -> Candidate:
    return Candidate(worker, 1, "f", Tier.SSD, **terms)  # type: ignore[arg-type]


TERMS = {
    "queue_ms": 30.0,
    "load_ms": 50.0,
    "restore_ms": 5.0,
    "compute_tokens": 10,
    "prefill_ms_per_token": 2.0,
    "first_token_ms": 7.0,
}


def test_the_formula() -> None:
    assert ttft_ms(candidate(**TERMS)) == 50 + 5 + 20 + 7
    assert ttft_ms(candidate(**{**TERMS, "queue_ms": 80.0})) == 80 + 5 + 20 + 7
    one = scored(candidate(**TERMS), Correction(queue=4, restore=1, prefill=2, first=1))
    assert one.ttft_ms == 120 + 5 + 40 + 7 and one.correction == pytest.approx(172 / 82)
    assert work_ms(candidate(**TERMS)) == 25, "what it alone occupies the device for"


def test_a_persistent_error_is_learned_bounded_and_not_in_overload() -> None:
    corrections = Corrections()
    for _ in range(2_000):
        said = scored(candidate(**TERMS), corrections.of("w"))
        corrections.learn(said, Timings(0.1, 55, 26, 7), Said(2.0, 7.0))
    assert corrections.of("w").prefill == pytest.approx(1.3, rel=0.01)
    assert corrections.of("w").queue == 1.0  # its load hid the wait
    for _ in range(60):
        corrections.learn(scored(candidate(**TERMS), corrections.of("w")), Timings(30, 55, 2_000, 7), Said(2.0, 7.0))
    assert corrections.of("w").prefill == RoutingKnobs().correction_high
    frozen = corrections.of("w").prefill
    corrections.learn(candidate(**{**TERMS, "queue_ms": 6_000.0}), Timings(30, 55, 1, 7), Said(2.0, 7.0))
    assert corrections.of("w").prefill == frozen
    assert corrections.of("x").prefill == 1.0


def options(*scores: float) -> list[RankedCandidate]:
    return [RankedCandidate(candidate(f"w{i}", ttft_ms=score)) for i, score in enumerate(scores)]


def test_near_ties_are_spread_by_request_and_never_cross_the_band() -> None:
    first = Counter[str]()
    for number in range(400):
        ranked = rank(f"r{number}", options(100.0, 100.5, 101.9, 102.1, 500.0), ())
        first[ranked[0].candidate.worker] += 1
        assert [o.candidate.worker for o in ranked[3:]] == ["w3", "w4"]
    assert set(first) == {"w0", "w1", "w2"} and min(first.values()) > 90
    # 1 % of the best where that is more than 2 ms
    assert {rank(f"r{n}", options(1_000.0, 1_009.0), ())[0].candidate.worker for n in range(30)} == {"w0", "w1"}
    assert {rank(f"r{n}", options(1_000.0, 1_011.0), ())[0].candidate.worker for n in range(30)} == {"w0"}


def test_avoided_workers_come_last_but_come() -> None:
    ranked = rank("r", options(1.0, 1.5, 900.0), ("w0", "w1"))
    assert ranked[0].candidate.worker == "w2" and len(ranked) == 3


@given(st.permutations(options(5.0, 5.1, 5.2, 9.0, 70.0)))
def test_ranking_is_of_the_set_and_not_of_its_order(shuffled: list[RankedCandidate]) -> None:
    assert rank("r", shuffled, ()) == rank("r", options(5.0, 5.1, 5.2, 9.0, 70.0), ())


def test_costs_by_length() -> None:
    table = (PrefillCost(512, 1.0), PrefillCost(4_096, 2.0))
    assert [prefill_cost(table, n) for n in (1, 512, 513, 9_999)] == [1.0, 1.0, 2.0, 2.0]


@given(st.integers(1, 500), st.integers(0, 500), st.integers(1, 64), st.integers(0, 500))
def test_demand_covers_the_sequence_page_by_page(tokens: int, new: int, page: int, resident: int) -> None:
    resident = min(resident, tokens - 1)
    owned = {position // page for position in range(tokens + new)}
    shared = {position // page for position in range(resident)}
    written = {position // page for position in range(resident, tokens + new)}
    # New pages, and shared ones that will be written to (at most the partial one): each needs a page of its own.
    assert pages_needed(tokens, new, page, resident) == len(owned - shared) + len(shared & written)


A, B = AssignmentId("r", 1), AssignmentId("s", 1)


def test_bookings_count_until_a_heartbeat_must_contain_them() -> None:
    fleet = observe(Fleet(), heartbeat("w", load=Load(10.0, pages=Pages(100, 50))))
    one = candidate(**TERMS)
    fleet.account(LoadAssumed(A, one), 0)
    fleet.account(LoadAssumed(B, one), 0)
    view = fleet.view("w")
    assert view is not None and view.queue_ms(0) == 10 + 50
    fleet.account(OfferAccepted(A), 50)
    fleet.observe(HeartbeatAccepted(heartbeat("w", sequence=2, load=Load(40.0)), False, True), 59)
    assert fleet.view("w").queue_ms(59) == 40 + 50  # type: ignore[union-attr]
    fleet.observe(HeartbeatAccepted(heartbeat("w", sequence=3, load=Load(40.0)), False, True), 60)
    assert fleet.view("w").queue_ms(60) == 40 + 25  # type: ignore[union-attr]
    fleet.account(LoadReleased(B), 160)
    fleet.account(LoadReleased(A), 160)
    assert fleet.view("w").queue_ms(60) == 40  # type: ignore[union-attr]


def test_the_queue_in_a_reply_contains_what_was_accepted_before_it_and_not_itself() -> None:
    fleet = observe(Fleet(), heartbeat("w"))
    one = candidate(**TERMS)
    for assignment in (A, B):
        fleet.account(LoadAssumed(assignment, one), 0)
    fleet.observe_reply("w", OfferReply(A, 1, True), 1)
    fleet.account(OfferAccepted(A), 1)
    assert fleet.view("w").queue_ms(1) == 50  # type: ignore[union-attr]
    fleet.observe_reply("w", OfferReply(B, 1, True, load=Load(25.0)), 2)
    fleet.account(OfferAccepted(B), 2)
    assert fleet.view("w").queue_ms(2) == 25 + 25  # type: ignore[union-attr]
    fleet.observe_reply("w", OfferReply(AssignmentId("t", 1), 1, False, load=Load(50.0)), 3)
    assert fleet.view("w").queue_ms(3) == 50  # type: ignore[union-attr]


def test_what_passes_on_the_way_counts_to_the_first_token() -> None:
    decode = (DecodeCost(1, 20.0), DecodeCost(8, 30.0))
    fleet = observe(Fleet(), heartbeat("w", decode=decode))
    one = replace(candidate(**TERMS), fingerprint=MODEL.fingerprint)
    for number in range(200):
        assignment = AssignmentId(f"r{number}", 1)
        told = replace(one, first_token_ms=fleet.table().columns[0][FIRST])
        fleet.account(LoadAssumed(assignment, told), 1)
        timings = Timings(queue_ms=50.0, restore_ms=55.0, prefill_ms=20.0, first_token_ms=27.0)
        fleet.account(AttemptMeasured(told, Usage(), timings, 7.0, assignment), 1)
        fleet.account(LoadReleased(assignment), 1)
    assert fleet.table().columns[0][FIRST] == pytest.approx(27.0)
    assert fleet.corrections.of("w").first == pytest.approx(1.0), "the way is none of the worker's time"
    for sequence in range(2, 40):  # nor does it grow with every heartbeat, or go with one
        fleet.observe(
            HeartbeatAccepted(heartbeat("w", sequence=sequence, decode=decode), False, True), sequence * 1_000
        )
    assert fleet.table().columns[0][FIRST] == pytest.approx(27.0)


def test_the_way_does_not_stretch_a_prefill_beside_decoding_lanes() -> None:
    fleet = observe(Fleet(), heartbeat("w", decode=(DecodeCost(8, 20.0),), load=Load(0.0, active=4)))
    before = fleet.table().per_token(256)[0]
    one = replace(candidate(**TERMS), fingerprint=MODEL.fingerprint)
    for _ in range(200):
        fleet.account(AttemptMeasured(one, Usage(), Timings(first_token_ms=27.0), rtt_ms=7.0), 1)
    assert fleet.table().columns[0][FIRST] > 26, "it does count to the first token"
    assert fleet.table().per_token(256)[0] == before


@pytest.mark.parametrize("tier", [Tier.GPU, Tier.INFLIGHT])
def test_a_prefix_that_proved_gone_is_forgotten_of_the_process_that_said_so(tier: Tier) -> None:
    held = Resident("ab" * 32, 256, tier, "f", 500.0 if tier is Tier.INFLIGHT else 0.0)
    fleet = observe(Fleet(), heartbeat("w", epoch=2, resident=(held,)))
    counted = replace(candidate(**TERMS), tier=tier, prefix_hash=held.hash)
    fleet.invalidate_prefix(replace(counted, epoch=1))
    fleet.invalidate_prefix(replace(counted, worker="nobody", epoch=2))
    assert tier in fleet.index.holders(held.hash)["w"], "another process than the one that holds it"
    fleet.invalidate_prefix(replace(counted, epoch=2))
    assert fleet.index.holders(held.hash) == {}


def test_a_reply_brings_fresh_counts_and_a_new_process_starts_anew() -> None:
    fleet = observe(Fleet(), heartbeat("w"))
    fleet.account(LoadAssumed(A, candidate(**{**TERMS, "needed_pages": 9})), 0)
    fleet.observe_reply("w", OfferReply(A, 1, True, load=Load(5.0, pages=Pages(10, 1))), 1)
    view = fleet.view("w")
    assert view is not None and view.load.pages.free == 1 and view.booked_pages == 0 and view.queue_ms(1) == 30
    fleet.observe_reply("w", OfferReply(A, 9, True, load=Load(99.0)), 1)
    assert fleet.view("w").load.queue_ms == 5.0  # type: ignore[union-attr]
    fleet.account(AttemptMeasured(candidate(**TERMS), Usage(), Timings(prefill_ms=40)), 1)
    assert fleet.corrections.of("w").prefill > 1
    fleet.observe(HeartbeatAccepted(heartbeat("w", epoch=2), True, True), 2)
    assert fleet.view("w").queue_ms(2) == 0 and fleet.corrections.of("w").prefill == 1  # type: ignore[union-attr]
    assert fleet.worker_of("node-w") == "w"
    fleet.forget(WorkerRemoved("w", 1))
    assert fleet.view("w") is not None
    fleet.forget(WorkerRemoved("w", 2))
    assert fleet.view("w") is None and fleet.worker_of("node-w") is None


def residents(*names: str, tier: Tier = Tier.GPU) -> tuple[Resident, ...]:
    return tuple(Resident(name, 256, tier, "f") for name in names)


def test_residency_follows_changes_and_snapshots() -> None:
    index = PrefixIndex()
    index.apply(heartbeat("a", resident=residents("x", "y")), 0, reset=True)
    index.apply(heartbeat("b", resident=residents("x", tier=Tier.RAM)), 0, reset=True)
    assert set(index.holders("x")) == {"a", "b"}
    index.apply(
        heartbeat("a", resident=residents("z"), gone=(Gone("x", Tier.GPU), Gone("q", Tier.GPU))), 0, reset=False
    )
    assert set(index.holders("x")) == {"b"} and set(index.holders("y")) == {"a"}
    index.apply(heartbeat("a", resident=residents("z"), gone=(Gone("z", Tier.GPU),)), 0, reset=False)
    assert set(index.holders("z")) == {"a"}  # left and came back
    index.apply(heartbeat("a", resident=residents("n")), 0, reset=True)
    assert not index.holders("y") and index.count("a") == 1
    index.forget("a")
    index.forget("b")
    assert len(index) == 0


def test_inflight_becomes_resident() -> None:
    index = PrefixIndex()
    coming = replace(residents("x", tier=Tier.INFLIGHT)[0], arrival_ms=40.0)
    index.apply(heartbeat("a", resident=(coming,)), 100, reset=True)
    assert index.holders("x")["a"] == {Tier.INFLIGHT: 140.0}
    index.apply(heartbeat("a", resident=residents("x")), 150, reset=False)
    assert index.holders("x")["a"] == {Tier.GPU: 0.0}


def node(name: str) -> Node:
    return Node(Chunk(name, "p", 0, 256))


def test_facts_are_kept_by_use_and_age() -> None:
    cache = FactCache(FactKnobs(nodes=3, replica_ttl_ms=100))
    cache.put("f", [node("a"), node("b"), node("c")], 0)
    assert [n.chunk.hash for n in cache.known("f", ["a", "b", "q", "c"], 10).nodes] == ["a", "b"]
    cache.put("f", [node("d")], 50)  # c was used least recently
    assert cache.node("f", "c") is None and len(cache) == 3
    assert cache.known("g", ["a"], 0).nodes == ()
    assert not cache.known("f", ["a"], 99).stale and cache.known("f", ["a"], 100).stale
    cache.put("f", [node("a")], 100)
    assert not cache.known("f", ["a"], 150).stale
    cache.forget("f", ["a"])
    assert cache.node("f", "a") is None


def test_a_plan_keeps_the_queue_as_the_worker_counts_it() -> None:
    world = random_world(3)
    for beat in world.heartbeats:
        for _ in range(400):  # every worker's queue is seven tenths of what it says
            said = scored(candidate(beat.worker, queue_ms=1_000.0), world.fleet.corrections.of(beat.worker))
            world.fleet.corrections.learn(said, Timings(700, 0, 0, 0), Said(1.0, 1.0))
    plan = plan_request(world.request, (world.variant,), world.fleet, 0.0)
    assert plan.ranked
    for option in plan.ranked:
        view = world.fleet.view(option.candidate.worker)
        assert view is not None and option.uncorrected_queue_ms == view.queue_ms(0.0)
        assert option.candidate.queue_ms == pytest.approx(view.queue_ms(0.0) * 0.7, rel=0.02)


def test_who_is_dealt_goes_in_turn_to_those_who_need_not_compute_it() -> None:
    def option(worker: str, ttft: float, cached: int) -> RankedCandidate:
        return RankedCandidate(Candidate(worker, 1, "f", Tier.PEER, cached, ttft_ms=ttft))

    some = [option("a", 10.0, 512), option("b", 60.0, 512), option("c", 30.0, 256), option("d", 900.0, 512)]
    draws = [rank("r", some, (), draw=TieBreak("prefix", seat, 100.0, 512)) for seat in range(4)]
    firsts = [one[0].candidate.worker for one in draws]
    assert set(firsts) == {"a", "b"} and firsts[0] == firsts[2] != firsts[1] == firsts[3]
    for one in draws:
        assert [option.candidate.worker for option in one[2:]] == ["c", "d"]
    shunned = rank("r", some, ("a",), draw=TieBreak("prefix", 0, 100.0, 512))
    assert [option.candidate.worker for option in shunned] == ["b", "c", "d", "a"]


SCORES = st.tuples(
    st.booleans(),
    st.sampled_from([10.0, 10.1, 50.0, 90.0, 500.0]),
    st.sampled_from("abcde"),
    st.integers(1, 6),
    st.sampled_from([0, 256, 512]),
    st.just("f"),
)


@given(
    st.lists(SCORES, min_size=1, max_size=16),
    st.dictionaries(st.sampled_from("abcde"), st.integers(0, 5)),
    st.sampled_from([0.0, 60.0, 1_000.0]),
    st.sampled_from([0, 256]),
    st.randoms(use_true_random=False),
)
def test_of_near_ties_the_worker_that_was_given_the_fewest_comes_first(
    scores: list[Score], served: dict[str, int], band: float, tokens: int, rng: random.Random
) -> None:
    knobs, shuffled = RoutingKnobs(), rng.sample(scores, len(scores))
    draw = seated(scores, knobs, TieBreak("prefix", 0, band, tokens), served)
    ordered = [scores[index] for index in order("r", scores, knobs, draw)]
    assert seated(shuffled, knobs, replace(draw, seat=0), served) == draw
    assert [shuffled[index] for index in order("r", shuffled, knobs, draw)] == ordered
    assert sorted(ordered) == sorted(scores)
    shunned, best_ms = min(scores)[:2]
    last_ms = max(band_ms(best_ms, knobs), best_ms + band)
    near = {one[2] for one in scores if one[0] == shunned and one[1] <= last_ms and one[4] >= tokens}
    least = min([served.get(worker, 0) for worker in near], default=0)
    assert not near or (ordered[0][2] in near and served.get(ordered[0][2], 0) == least)
