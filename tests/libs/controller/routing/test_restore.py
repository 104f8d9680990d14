"""Restore candidates: tails, break-even, fallbacks, layer groups in RAM, and peer hints."""

from __future__ import annotations

from dataclasses import replace

from segue.controller.catalog_facts import Replica, ReplicaState
from segue.controller.protocol import RankedCandidate, Tier, TierCost
from tests.libs.controller.routing.support import (
    MODEL,
    WINDOW,
    Case,
    best_of,
    cached_chunks,
    heartbeat,
    make_request,
    pruned_counts,
    stored_variant,
)

REQUEST = make_request(1_100)
TIERS = (
    TierCost(Tier.GPU, 0.1, 1e7),
    TierCost(Tier.RAM, 0.1, 1e7, 16),
    TierCost(Tier.PEER, 1.0, 1e6, 16),
    TierCost(Tier.OBJECT, 50.0, 1e5, 16),
)


def candidates_with_ram(groups: tuple[str, ...]) -> dict[tuple[str, Tier], RankedCandidate]:
    """Plan a stored prompt of which the worker "holder" has these groups (empty means all) in RAM."""
    holder = heartbeat("holder", tiers=TIERS, resident=cached_chunks(REQUEST, Tier.RAM, groups=groups))
    plan = Case(REQUEST, stored_variant(REQUEST), [holder, heartbeat("other", tiers=TIERS)]).plan()
    return {(option.candidate.worker, option.candidate.tier): option for option in plan.ranked}


def test_a_stored_tail_extends_the_restore() -> None:
    plan = Case(REQUEST, stored_variant(REQUEST, tail=True), [heartbeat("w")]).plan()
    best = best_of(plan)
    assert (best.tier, best.cached_tokens, best.compute_tokens) == (Tier.OBJECT, 1_088, 12)
    assert plan.ranked[0].chain[-1].chunk.tail


def test_nothing_is_restored_below_the_break_even_length() -> None:
    worker = heartbeat("w", tiers=(TierCost(Tier.OBJECT, 1.0, 1e6, 2_000),))
    plan = Case(REQUEST, stored_variant(REQUEST, tail=True), [worker]).plan()
    assert [option.candidate.tier for option in plan.ranked] == [Tier.NONE]
    assert pruned_counts(plan) == {"break-even": 5}


def test_a_gpu_hit_has_a_full_restore_as_its_fallback() -> None:
    worker = heartbeat("w", resident=cached_chunks(REQUEST, Tier.GPU))
    plan = Case(REQUEST, stored_variant(REQUEST, on_ssd=["w"]), [worker]).plan()
    assert [option.candidate.tier for option in plan.ranked] == [Tier.GPU, Tier.SSD, Tier.NONE]
    assert plan.ranked[1].chain[0].chunk.start == 0


def test_a_restore_starts_after_the_prefix_in_gpu_pages() -> None:
    worker = heartbeat("w", resident=cached_chunks(REQUEST, Tier.GPU, count=2))
    plan = Case(REQUEST, stored_variant(REQUEST), [worker]).plan()
    assert [entry.chunk.start for entry in plan.ranked[0].chain] == [512, 768]


def test_chunks_in_ram_serve_their_holder_and_its_peers() -> None:
    candidates = candidates_with_ram(())
    local = candidates["holder", Tier.RAM]
    assert local.candidate.cached_tokens == 1_024 and local.candidate.load_ms < 5
    assert not any(entry.replicas for entry in local.chain)
    hints = tuple(Replica("volume-holder", group.name, ReplicaState.READY, "") for group in MODEL.groups)
    assert [entry.replicas for entry in candidates["other", Tier.PEER].chain] == [hints] * 4


def test_a_group_missing_from_ram_is_read_from_a_farther_tier() -> None:
    candidates = candidates_with_ram((WINDOW.name,))
    assert ("holder", Tier.RAM) not in candidates
    assert candidates["holder", Tier.OBJECT].candidate.load_ms > 50
    chain = candidates["other", Tier.OBJECT].chain
    assert {replica.group for entry in chain for replica in entry.replicas} == {WINDOW.name}


def test_an_offer_leaves_no_gap_when_every_group_has_a_window() -> None:
    """A worker declines an offer whose chain starts beyond its cached prefix."""
    variant = replace(stored_variant(REQUEST), model=replace(MODEL, groups=(WINDOW,)))
    plan = Case(REQUEST, variant, [heartbeat("w")]).plan()
    assert [entry.chunk.start for entry in plan.ranked[0].chain] == [0, 256, 512, 768]
