"""Hard constraints, and the obstacle that is reported when no worker meets them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.protocol.common import Tier, pages_needed
from segue.protocol.worker_messages import Load, Pages
from segue_router.routing import filters
from segue_router.routing.fleet import Fleet, WorkerView
from segue_router.routing.plan import ObstacleKind
from segue_router.routing.planner import plan_request
from tests.services.router.routing.support import (
    best_of,
    cached_chunks,
    fleet_of,
    heartbeat,
    make_request,
    observe,
    plan_for,
    pruned_counts,
)


@pytest.mark.parametrize(
    ("changes", "kind", "pruned"),
    [
        ({"models": ("other",)}, ObstacleKind.NO_WORKER, {}),
        ({"draining": True}, ObstacleKind.NO_WORKER, {"draining": 1}),
        ({"max_context": 64}, ObstacleKind.TOO_LONG, {"context": 1}),
        ({"load": Load(pages=Pages(total=3, free=3))}, ObstacleKind.TOO_LONG, {"too-large": 1}),
        ({"load": Load(pages=Pages(total=100, free=2))}, ObstacleKind.NO_CAPACITY, {"capacity": 1}),
    ],
)
def test_a_rejection_determines_the_obstacle(
    changes: dict[str, Any], kind: ObstacleKind, pruned: dict[str, int]
) -> None:
    plan = plan_for(fleet_of(heartbeat("w", **changes)), make_request(length=100))
    assert plan.obstacle is not None and plan.obstacle.kind is kind
    assert pruned_counts(plan) == pruned


def test_impossible_requests_fail_even_without_workers() -> None:
    unknown = plan_request(make_request(length=9), [], Fleet(), now_ms=0.0)
    too_long = plan_for(Fleet(), make_request(length=9_000))
    assert unknown.obstacle is not None and unknown.obstacle.kind is ObstacleKind.UNKNOWN_MODEL
    assert too_long.obstacle is not None and too_long.obstacle.kind is ObstacleKind.TOO_LONG


def test_a_new_filter_only_needs_to_be_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    canary = filters.Filter("canary", lambda view, _context: view.worker != "canary")
    monkeypatch.setattr(filters, "FILTERS", (*filters.FILTERS, canary))
    plan = plan_for(fleet_of(heartbeat("w"), heartbeat("canary")), make_request(length=100))
    assert [option.candidate.worker for option in plan.ranked] == ["w"]
    assert pruned_counts(plan) == {"canary": 1}


@pytest.mark.parametrize(
    ("options", "obstacle"),
    [
        ({}, ObstacleKind.NO_CAPACITY),
        ({"checks_capacity": True}, ObstacleKind.NO_CAPACITY),
        ({"is_soft": True}, None),
    ],
)
def test_a_new_filter_that_rejects_every_worker_makes_a_request_wait_unless_it_is_soft(
    options: dict[str, bool], obstacle: ObstacleKind | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is the example in docs/routing.md."""

    def has_lane_for_background_work(view: WorkerView, context: filters.FilterContext) -> bool:
        return not context.request.is_background or view.batch_size < 4

    background = filters.Filter("background", has_lane_for_background_work, **options)
    monkeypatch.setattr(filters, "FILTERS", (background,))
    fleet = fleet_of(heartbeat("busy", load=Load(active=4)))
    request = replace(make_request(length=100), priority=1)
    plan = plan_for(fleet, request)
    assert (plan.obstacle and plan.obstacle.kind) is obstacle

    observe(fleet, heartbeat("idle"))
    assert pruned_counts(plan_for(fleet, request)) == {"background": 1}


@given(st.integers(1, 500), st.integers(0, 500), st.integers(1, 64), st.integers(0, 500))
def test_every_page_that_is_written_is_demanded(tokens: int, new_tokens: int, page: int, resident: int) -> None:
    resident = min(resident, tokens - 1)
    written = {position // page for position in range(resident, tokens + new_tokens)}
    assert pages_needed(tokens, new_tokens, page, resident) == len(written)


def test_a_prefix_that_running_requests_may_share_takes_no_evictable_pages_until_the_worker_declines() -> None:
    request = make_request(length=4_200)  # It reuses 256 pages, and needs 8 more.
    nearly_full = Load(active=3, pages=Pages(total=1_000, resident=1_000, evictable=100))
    fleet = fleet_of(heartbeat("w", load=nearly_full, resident=cached_chunks(request, Tier.GPU)))
    assert best_of(plan_for(fleet, request)).cached_tokens == 4_096
    assert pruned_counts(plan_for(fleet, request, avoid=["w"])) == {"capacity": 1}


@pytest.mark.parametrize("fields", [{"has_other_tenants": True}, {"cache_salt": "ab" * 32}])
def test_a_request_that_needs_isolation_gets_a_shared_cache_only_to_be_told_why_not(fields: dict[str, Any]) -> None:
    shared = heartbeat("shared", lacks_isolation=True)
    request = replace(make_request(100), **fields)
    assert pruned_counts(plan_for(fleet_of(shared, heartbeat("salted")), request)) == {"isolation": 1}
    assert pruned_counts(plan_for(fleet_of(shared, heartbeat("salted")), make_request(100))) == {}
    assert plan_for(fleet_of(shared), request).ranked


def test_a_memory_only_request_goes_only_to_a_worker_that_says_it_serves_those() -> None:
    request = replace(make_request(100), memory_only=True)
    older = heartbeat("older")
    plan = plan_for(fleet_of(older, heartbeat("fit", serves_memory_only=True)), request)
    assert (best_of(plan).worker, pruned_counts(plan)) == ("fit", {"memory-only": 1})
    assert plan_for(fleet_of(older), make_request(100)).ranked

    obstacle = plan_for(fleet_of(older), request).obstacle
    assert obstacle.kind.code is not None and "engine_memory_only" in obstacle.detail
    # The request waits for the successor of a suitable worker, as any other would.
    leaving = heartbeat("leaving", serves_memory_only=True, draining=True)
    assert plan_for(fleet_of(older, leaving), request).obstacle.kind is ObstacleKind.NO_WORKER
