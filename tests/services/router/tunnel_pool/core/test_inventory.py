"""Writer lifecycle, coverage counting and the removal of draining writers."""

import pytest

from segue_router.tunnel_pool.core.coverage import count_coverage, sole_endpoints
from segue_router.tunnel_pool.core.draining import fallback_can_end, sweep_draining
from segue_router.tunnel_pool.core.inventory import TRANSITIONS, Contour, Inventory, Transition, next_contour
from segue_router.tunnel_pool.core.model import CellFamily, PoolBugError
from segue_router.tunnel_pool.core.policy import PoolPolicy
from tests.services.router.tunnel_pool.support.simulation import endpoint, record

POLICY = PoolPolicy()


def test_contours_only_move_forward() -> None:
    names = {(a, b) for (a, _), b in TRANSITIONS.items() if b is not Contour.GONE}
    assert names == {(Contour.WARM, Contour.ACTIVE), (Contour.ACTIVE, Contour.DRAINING)}
    for contour in Contour:
        for transition in Transition:
            if (contour, transition) not in TRANSITIONS:
                with pytest.raises(PoolBugError):
                    next_contour(contour, transition)


def test_writer_must_drain_before_it_closes() -> None:
    inventory = Inventory()
    inventory.add(record(1, contour=Contour.WARM), 0.0)
    candidate = inventory.get(1)
    assert candidate is not None
    inventory.transition(candidate, Transition.COMMITTED, 1.0)
    assert candidate.serving
    with pytest.raises(PoolBugError):
        inventory.close(candidate, Transition.EMPTIED)
    inventory.transition(candidate, Transition.SHRUNK, 2.0)
    inventory.close(candidate, Transition.EMPTIED)
    assert not candidate.live
    with pytest.raises(PoolBugError):
        inventory.close(candidate, Transition.EMPTIED)
    assert inventory.remove(1) is candidate
    assert inventory.remove(1) is None
    inventory.check()
    assert inventory.removals == {Transition.EMPTIED: 1}


def test_writers_follow_a_change_of_cells() -> None:
    inventory = Inventory()
    inventory.add(record(1, endpoint(0, "A"), Contour.WARM), 0.0)
    inventory.update_endpoint(endpoint(0, "B", "C"))
    assert count_coverage(inventory, lambda _record: True).cells == {"B": 1, "C": 1}
    inventory.check()


def test_an_endpoint_counts_in_each_of_its_cells() -> None:
    coverage = count_coverage([record(1, endpoint(0, "A", "B")), record(2, endpoint(1, "B"))])
    assert coverage.cells == {"A": 1, "B": 2}
    assert not coverage.can_spare([record(1, endpoint(0, "A", "B"))], {"A", "B"}, minimum=1)
    assert coverage.can_spare([record(2, endpoint(1, "B"))], {"A", "B"}, minimum=1)
    assert sole_endpoints([endpoint(0, "A", "B"), endpoint(1, "B")]) == {endpoint(0).key}


def test_sweep_closes_empty_overdue_and_excess_writers() -> None:
    policy = POLICY.updated(drain_threshold=2)
    empty = record(1, contour=Contour.DRAINING, contour_since=0.0)
    young = record(2, contour=Contour.DRAINING, contour_since=100.0, open_routes=1)
    warned = record(3, contour=Contour.DRAINING, contour_since=0.0, open_routes=1)
    late = record(4, contour=Contour.DRAINING, contour_since=-200.0, open_routes=1)
    sweep = sweep_draining([empty, young, warned, late], policy, now=100.0)
    assert dict(sweep.close) == {empty: Transition.EMPTIED, late: Transition.DEADLINE}
    assert sweep.warn == (warned,)
    crowd = [record(index, contour=Contour.DRAINING, contour_since=float(index), open_routes=1) for index in range(5)]
    assert [
        item.writer
        for item, transition in sweep_draining(crowd, policy, now=6.0).close
        if transition is Transition.THRESHOLD
    ] == [0, 1, 2]


def test_a_swap_in_a_large_cell_closes_no_busy_writer() -> None:
    draining = [
        record(index, endpoint(index // 2, "A"), contour=Contour.DRAINING, open_routes=1) for index in range(400)
    ]
    assert not sweep_draining(draining, POLICY, now=1.0).close


@pytest.mark.parametrize(
    ("others", "listed", "minimum", "now", "expected"),
    [
        (0, True, 1, 50.0, False),  # The TTL has not expired.
        (0, True, 1, 500.0, False),  # A cell's last writer outlives the TTL.
        (0, False, 1, 500.0, False),  # The same holds while a vanished endpoint is in its grace period.
        (1, True, 2, 500.0, False),  # The cell needs it for a minimum of two.
        (1, True, 1, 50.0, True),  # An Active writer replaces it.
        (1, False, 1, 50.0, True),
    ],
)
def test_fallback_ends_only_when_its_cell_can_spare_it(
    others: int, listed: bool, minimum: int, now: float, expected: bool
) -> None:
    stale = record(1, contour=Contour.DRAINING, fallback=True, fallback_until=90.0)
    fresh = [record(2 + index) for index in range(others)]
    active = count_coverage(fresh)
    serving = count_coverage([stale, *fresh])
    keys = {endpoint(0).key} if listed else set()
    policy = POLICY.updated(survivability_min=minimum)
    assert fallback_can_end(stale, active, serving, keys, {CellFamily("A", "ipv4")}, policy, now) is expected
    assert fallback_can_end(stale, active, serving, keys, set(), policy, now=500.0)  # Its cell is no longer required.
