"""The periodic swap and the start of a large pool, in simulated time: what they cost, and which routes they end."""

from collections.abc import Callable, Iterator
from contextlib import closing
from unittest.mock import patch

import pytest

from segue_router.tunnel_pool.core.events import DrainWorker, SetPolicy, SwapGeneration
from segue_router.tunnel_pool.core.inventory import Contour, Transition
from segue_router.tunnel_pool.core.machine import PoolCore
from segue_router.tunnel_pool.core.model import WorkerTarget
from segue_router.tunnel_pool.core.policy import FloorMode, PoolPolicy
from segue_router.tunnel_pool.core.refill import DIALS_PER_CELL
from tests.services.router.tunnel_pool.support.simulation import Session, Simulation, endpoint

POLICY = PoolPolicy(floor_mode=FloorMode.STATIC)
SWAP_S = 1.1 * POLICY.reinit_interval_s + 20  # By then the timer has fired once.
DEADLINE_S = POLICY.force_close_after_s


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with closing(Simulation(POLICY, tick_s=10)) as sim:
        sim.publish_map(endpoint(0), endpoint(1))
        sim.run(seconds=1)
        yield sim


def bind(sim: Simulation, worker: str = "w0") -> Session:
    session = sim.bind(WorkerTarget(worker))
    assert session is not None
    return session


@pytest.mark.parametrize("close_covered", [False, True])
def test_a_periodic_swap_waits_for_routes(sim: Simulation, close_covered: bool) -> None:
    sim.feed(SetPolicy(POLICY.updated(close_covered=close_covered)))
    session = bind(sim)
    sim.run(seconds=3 * SWAP_S)
    assert sim.core.generations.active == 1 + 3
    assert sim.contours() == {Contour.ACTIVE: 4, Contour.DRAINING: 1}
    assert not session.closes
    sim.finish(session)
    sim.run(seconds=20)
    assert sim.contours() == {Contour.ACTIVE: 4}


@pytest.mark.parametrize("after_periodic_swap", [False, True])
@pytest.mark.parametrize(
    "retire",
    [
        pytest.param(lambda sim: sim.feed(SwapGeneration()), id="operator-swap"),
        pytest.param(lambda sim: sim.feed(DrainWorker("w0")), id="operator-drain"),
        pytest.param(lambda sim: sim.publish_map(endpoint(1)), id="endpoint-gone"),
    ],
)
def test_every_other_retirement_keeps_the_deadline(
    sim: Simulation, retire: Callable[[Simulation], object], after_periodic_swap: bool
) -> None:
    session = bind(sim)
    if after_periodic_swap:
        sim.run(seconds=SWAP_S + DEADLINE_S)
    retire(sim)
    sim.run(seconds=DEADLINE_S - 1)
    assert not session.closes
    sim.run(seconds=POLICY.endpoint_grace_s + 30)
    assert session.closes and sim.core.inventory.removals[Transition.DEADLINE] == 1


@pytest.mark.parametrize("close_covered", [False, True])
def test_the_threshold_bounds_the_old_tunnels_that_swaps_wait_for(sim: Simulation, close_covered: bool) -> None:
    sim.feed(SetPolicy(POLICY.updated(drain_threshold=2, close_covered=close_covered)))
    sessions = []
    for _ in range(4):
        sessions.append(bind(sim))
        sim.run(seconds=SWAP_S)
    assert [bool(session.closes) for session in sessions] == [True, True, False, False]
    assert sim.core.inventory.removals[Transition.THRESHOLD] == 2


@pytest.mark.parametrize("workers", [50, 200])
def test_a_start_and_a_swap_take_a_number_of_reconciliations_that_does_not_grow_with_the_pool(workers: int) -> None:
    with (
        closing(Simulation(POLICY.updated(reinit_interval_s=10, writers_max=2 * workers))) as sim,
        patch.object(PoolCore, "_reconcile", autospec=True, side_effect=PoolCore._reconcile) as reconcile,
    ):
        sim.publish_map(*map(endpoint, range(workers)))
        sim.run(seconds=1.1 * sim.latency_s * (2 * workers / DIALS_PER_CELL + 1))  # No dial waits for a reconciliation.
        assert sim.contours() == {Contour.ACTIVE: 2 * workers}
        sim.run(seconds=14)
        assert sim.core.generations.active == 2 and sim.contours() == {Contour.ACTIVE: 2 * workers}
        assert sim.connects == 4 * workers and not sim.notices
        assert reconcile.call_count < 60  # This includes one tick per second.


def test_every_worker_keeps_a_tunnel_through_a_swap_whatever_the_cap() -> None:
    with closing(Simulation(POLICY.updated(reinit_interval_s=10, writers_max=4))) as sim:
        sim.publish_map(*map(endpoint, range(60)))
        sim.run(seconds=14)
        assert sim.core.generations.active == 2 and not sim.notices
        assert len(sim.active()) == len({record.key for record in sim.active()}) == 60


def test_hung_workers_do_not_keep_the_others_from_being_dialed() -> None:
    with closing(Simulation(POLICY)) as sim:
        sim.latency_s = 3.0  # The time after which a dial to a hung worker fails.
        listed = [endpoint(index) for index in range(10, 40)]
        sim.up = {hung.key: False for hung in listed[:20]}
        sim.publish_map(*listed)
        sim.run(seconds=20)
        assert {record.key.worker for record in sim.active()} == {healthy.worker for healthy in listed[20:]}
        assert sim.core.expected_workers() == {healthy.worker for healthy in listed[20:]}
