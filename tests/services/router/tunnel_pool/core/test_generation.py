"""Which writers count towards a pending generation, and when it can be committed."""

import pytest

from segue_router.tunnel_pool.core.debouncer import DesiredMap
from segue_router.tunnel_pool.core.generation import (
    CommitObstacle,
    GenerationKey,
    PendingGeneration,
    Trigger,
    assess,
    is_fresh,
    is_replaced,
)
from segue_router.tunnel_pool.core.inventory import Contour, Transition
from segue_router.tunnel_pool.core.model import CellFamily
from segue_router.tunnel_pool.core.policy import PoolPolicy, StaleMode
from tests.services.router.tunnel_pool.support.simulation import endpoint, record

POLICY = PoolPolicy()


def test_a_commit_must_not_leave_a_cell_below_its_minimum() -> None:
    desired = DesiredMap.of([endpoint(0)], revision=1)
    pending = PendingGeneration(
        GenerationKey(generation=2, map_hash=desired.hash, revision=1),
        desired,
        replace_all=True,
        triggers=frozenset({Trigger.OPERATOR}),
        created_at=0.0,
        requested_at=0.0,
    )
    old = [record(1), record(2)]
    fresh = record(3, contour=Contour.WARM, generation=2)
    minimum_two = POLICY.updated(survivability_min=2)
    assert assess(pending, [*old, fresh], {endpoint(0).key}, desired.endpoints, POLICY).obstacle is CommitObstacle.NONE
    assert (
        assess(pending, [*old, fresh], {endpoint(0).key}, desired.endpoints, minimum_two).obstacle
        is CommitObstacle.RATIO
    )
    second = record(4, contour=Contour.WARM, generation=2)
    assert (
        assess(pending, [*old, fresh, second], {endpoint(0).key}, desired.endpoints, minimum_two).obstacle
        is CommitObstacle.NONE
    )
    # A cell that is already below its minimum only has to keep its current count.
    assert (
        assess(pending, [old[0], fresh], {endpoint(0).key}, desired.endpoints, minimum_two).obstacle
        is CommitObstacle.NONE
    )


def test_commit_protects_cells_of_vanished_endpoints() -> None:
    """Cell B has one listed endpoint with a floor of zero, and one vanished endpoint in its grace period."""
    a = endpoint(0, "A")
    b = endpoint(1, "B", epoch=2)
    vanished = endpoint(2, "B")
    desired = DesiredMap.of([a, b], revision=2)
    pending = PendingGeneration(
        GenerationKey(generation=2, map_hash=desired.hash, revision=2),
        desired,
        replace_all=False,
        triggers=frozenset({Trigger.MAP}),
        created_at=0.0,
        requested_at=0.0,
    )
    records = [record(1, a), record(2, b)]  # Writer 2 leads to an outdated epoch.
    assessment = assess(pending, records, {a.key}, [a, b, vanished], POLICY)
    assert assessment.obstacle is CommitObstacle.RATIO and assessment.missing_groups == {CellFamily("B", "ipv4")}
    loose = POLICY.updated(min_fresh_ratio=0.5, stale_mode=StaleMode.TTL)
    assessment = assess(pending, records, {a.key}, [a, b, vanished], loose)
    assert (
        assessment.obstacle is CommitObstacle.NONE
        and not is_replaced(assessment, records[1])
        and is_replaced(assessment, records[0])
    )
    # The vanished endpoint's own writer survives the commit and covers B.
    assessment = assess(pending, [*records, record(3, vanished)], {a.key}, [a, b, vanished], POLICY)
    assert assessment.obstacle is CommitObstacle.NONE and not assessment.missing_groups
    assert assess(pending, records, {a.key}, [a], POLICY).obstacle is CommitObstacle.NONE  # No endpoint requires B.


@pytest.mark.parametrize(
    ("change", "fresh"),
    [
        ({}, True),
        ({"generation": 1}, False),
        ({"epoch": 1}, False),
        ({"closing": Transition.ABANDONED}, False),
        ({"contour": Contour.DRAINING}, False),
    ],
)
def test_only_current_writers_of_the_generation_are_fresh(change: dict[str, object], fresh: bool) -> None:
    desired = DesiredMap.of([endpoint(0, epoch=2)], revision=1)
    pending = PendingGeneration(
        GenerationKey(generation=2, map_hash=desired.hash, revision=1),
        desired,
        replace_all=True,
        triggers=frozenset({Trigger.OPERATOR}),
        created_at=0.0,
        requested_at=0.0,
    )
    writer = record(1, **{"contour": Contour.WARM, "generation": 2, "epoch": 2} | change)  # type: ignore[arg-type]
    assert is_fresh(writer, pending) is fresh


def test_map_change_carries_over_writers_to_unchanged_endpoints() -> None:
    desired = DesiredMap.of([endpoint(0), endpoint(1)], revision=2)
    carried = record(1)
    for replace_all, counts in ((False, True), (True, False)):
        pending = PendingGeneration(
            GenerationKey(generation=2, map_hash=desired.hash, revision=2),
            desired,
            replace_all,
            frozenset(),
            created_at=0.0,
            requested_at=0.0,
        )
        assert is_fresh(carried, pending) is counts
        assert not is_fresh(record(2, endpoint(7)), pending)
