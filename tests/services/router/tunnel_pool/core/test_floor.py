"""The target number of writers per endpoint."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from segue_router.tunnel_pool.core.floor import FloorReason, Floors, FloorTarget, compensate_for_unreachable
from segue_router.tunnel_pool.core.model import Endpoint
from segue_router.tunnel_pool.core.policy import FloorMode, PoolPolicy
from tests.services.router.tunnel_pool.support.simulation import endpoint

POLICY = PoolPolicy()
CELLS = st.lists(st.sampled_from("ABC"), min_size=1, max_size=3).map(tuple)
ENDPOINTS = st.lists(CELLS, min_size=1, max_size=6).map(
    lambda cells: [endpoint(index, *served) for index, served in enumerate(cells)]
)


@given(ENDPOINTS, st.integers(0, 12), st.integers(1, 3), st.integers(1, 4))
def test_floors_respect_the_minimum_and_the_cap(
    endpoints: list[Endpoint], cap: int, minimum: int, per_endpoint: int
) -> None:
    policy = POLICY.updated(
        writers_max=cap,
        survivability_min=minimum,
        writers_per_endpoint=per_endpoint,
        floor_mode=FloorMode.STATIC,
    )
    targets = Floors().targets(policy, endpoints, (), 0.0)
    total = Counter[str]()
    for entry in endpoints:
        for cell in entry.cells:
            total[cell] += targets[entry.key].count
    assert all(count >= minimum for count in total.values())
    assert all(target.count >= 1 for target in targets.values())
    if cap:
        needed = len(endpoints) + (minimum - 1) * len(total)
        assert sum(target.count for target in targets.values()) <= max(cap, needed)
    else:
        assert all(target.count >= per_endpoint for target in targets.values())


def test_floor_shrinks_after_a_delay_and_recovers_immediately() -> None:
    floors = Floors()
    cells = {"A"}
    floors.update(cells, (), now=0.0)

    def count(now: float) -> int:
        return floors.targets(POLICY, [endpoint(0)], (), now)[endpoint(0).key].count

    # A floor drops after 90 s without traffic, but no sooner than 180 s after it last rose.
    floors.update(cells, (), now=179.0)
    assert count(now=179.0) == 2  # The cell has no traffic but is in its grace period.
    floors.update(cells, (), now=180.0)
    assert count(now=180.0) == 1
    assert floors.record_demand(cells, now=200.0)
    assert count(now=200.0) == 2
    floors.update(cells, (), now=379.0)
    assert count(now=379.0) == 2
    floors.update(cells, {"A"}, now=385.0)
    floors.update(cells, (), now=474.0)
    assert count(now=474.0) == 2
    floors.update(cells, (), now=475.0)
    assert count(now=475.0) == 1


@given(ENDPOINTS, st.data())
def test_compensation_is_bounded_and_in_the_same_cell(endpoints: list[Endpoint], data: st.DataObject) -> None:
    base = {entry.key: FloorTarget(count=2, reason=FloorReason.STATIC) for entry in endpoints}
    unreachable = data.draw(st.sets(st.sampled_from([entry.key for entry in endpoints])))
    result = compensate_for_unreachable(base, endpoints, dict.fromkeys(unreachable, 2))
    by_key = {entry.key: entry for entry in endpoints}
    for key, target in result.items():
        assert 2 <= target.count <= 4
        if target.count > 2:
            assert key not in unreachable
            assert any(set(by_key[key].cells) & set(by_key[other].cells) for other in unreachable)
    assert sum(t.count - 2 for t in result.values()) <= 2 * len(unreachable)
