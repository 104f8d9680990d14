"""A worker that has left the endpoint map stays in use for a limited time, unless a newer process replaces it."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from segue.leases import MAX_UNLISTED_S
from segue_router.tunnel_pool.core.events import HeartbeatReceived, Identified, NoticeKind, SwapGeneration
from segue_router.tunnel_pool.core.model import Endpoint, WorkerTarget
from segue_router.tunnel_pool.core.policy import FloorMode, PoolPolicy, StaleMode
from tests.services.router.tunnel_pool.support.invariants import InvariantChecker
from tests.services.router.tunnel_pool.support.simulation import Simulation, endpoint

POLICY = PoolPolicy(floor_mode=FloorMode.STATIC, reinit_interval_s=0, stale_mode=StaleMode.ALWAYS, min_fresh_ratio=0.5)
WORKER = endpoint(0)
OTHER = endpoint(1)
TARGET = WorkerTarget(WORKER.worker)


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with closing(Simulation(POLICY)) as sim:
        InvariantChecker(sim)
        yield sim


def connect(sim: Simulation, *endpoints: Endpoint) -> None:
    sim.publish_map(*endpoints)
    sim.run(seconds=1)
    assert sim.active(WORKER.key)


def run_with_heartbeats(sim: Simulation, seconds: int) -> None:
    for _ in range(seconds):
        sim.run(seconds=1)
        sim.feed(HeartbeatReceived(WORKER.worker))


@pytest.mark.parametrize("others", ["none", "healthy", "unreachable", "other model"])
def test_heartbeats_keep_a_worker_for_two_minutes_and_no_longer(sim: Simulation, others: str) -> None:
    listed = {"none": [], "other model": [endpoint(1, "B")]}.get(others, [OTHER])
    connect(sim, WORKER, *listed)
    if others == "unreachable":
        sim.fail(OTHER.key)
    stream = sim.bind(TARGET)
    assert stream is not None
    sim.publish_map(*listed)
    run_with_heartbeats(sim, MAX_UNLISTED_S - 1)
    assert sim.notices[NoticeKind.ENDPOINT_VANISHED] == 1
    assert sim.bind(TARGET) is not None
    assert sim.core.has_endpoint(WORKER.worker)
    run_with_heartbeats(sim, seconds=1)
    assert sim.bind(TARGET) is None
    assert not sim.core.has_endpoint(WORKER.worker)
    assert not stream.closes, "the stream needs its tunnel until it has been handed over"


def test_a_fallback_does_not_outlast_the_two_minutes(sim: Simulation) -> None:
    connect(sim, WORKER, OTHER)
    sim.up[WORKER.key] = False
    sim.feed(SwapGeneration())
    sim.run(seconds=5)
    assert {record.key for record in sim.records if record.fallback} == {WORKER.key}
    sim.fail(OTHER.key)
    sim.publish_map(OTHER)
    run_with_heartbeats(sim, MAX_UNLISTED_S - 1)
    assert sim.bind(TARGET) is not None
    run_with_heartbeats(sim, seconds=1)
    assert sim.bind(TARGET) is None


def test_a_map_that_keeps_changing_does_not_lengthen_the_two_minutes(sim: Simulation) -> None:
    connect(sim, WORKER, OTHER)
    for step in range(80):
        sim.publish_map(OTHER, endpoint(2 + step % 2))
        sim.run(seconds=0.125)
    run_with_heartbeats(sim, MAX_UNLISTED_S - 10 - 1)  # The 80 steps took 10 s.
    assert sim.bind(TARGET) is not None
    run_with_heartbeats(sim, seconds=1)
    assert sim.bind(TARGET) is None


@pytest.mark.parametrize("heartbeats_s", [0, 40])
def test_a_silent_worker_is_given_up_after_the_grace_period(sim: Simulation, heartbeats_s: int) -> None:
    connect(sim, WORKER, OTHER)
    sim.publish_map(OTHER)
    run_with_heartbeats(sim, heartbeats_s)
    sim.run(seconds=POLICY.endpoint_grace_s - 1)
    assert sim.active(WORKER.key)
    sim.run(seconds=1)
    assert not sim.active(WORKER.key)


@pytest.mark.parametrize("listed", [[], [OTHER]], ids=["empty map", "others stay"])
def test_a_worker_that_returns_keeps_its_tunnels_and_gets_two_minutes_again(
    sim: Simulation, listed: list[Endpoint]
) -> None:
    connect(sim, WORKER, *listed)
    for _ in range(2):
        sim.publish_map(*listed)
        run_with_heartbeats(sim, MAX_UNLISTED_S - 1)
        assert sim.core.readiness.ready
        connect(sim, WORKER, *listed)
    assert sim.notices[NoticeKind.ENDPOINT_RETURNED] == 2
    assert not sim.closed_writers


@pytest.mark.parametrize("reachable", [True, False])
@pytest.mark.parametrize("address", [WORKER.address, "127.0.0.2:7000"])
def test_a_newer_epoch_fences_the_old_process(sim: Simulation, address: str, reachable: bool) -> None:
    connect(sim, WORKER, OTHER)
    old_writers = {record.writer for record in sim.active(WORKER.key)}
    for writer in old_writers:
        sim.feed(Identified(writer, WORKER.epoch))
    stream = sim.bind(TARGET)
    assert stream is not None
    sim.publish_map(OTHER)
    run_with_heartbeats(sim, seconds=5)
    restarted = replace(WORKER, address=address, epoch=WORKER.epoch + 1)
    sim.up[restarted.key] = reachable
    sim.publish_map(restarted, OTHER)
    run_with_heartbeats(sim, seconds=1)
    assert stream.closes
    assert old_writers == set(sim.closed_writers)

    sim.publish_map(WORKER, OTHER)  # A catalog that lags behind.
    run_with_heartbeats(sim, seconds=5)
    epochs = {record.epoch for record in sim.records if record.key.worker == WORKER.worker}
    assert epochs == ({restarted.epoch} if reachable else set())


def test_a_restart_at_the_same_address_keeps_the_tunnels_to_the_new_process(sim: Simulation) -> None:
    connect(sim, WORKER, OTHER)
    sim.publish_map(OTHER)
    sim.run(seconds=1)
    restarted = replace(WORKER, epoch=WORKER.epoch + 1)
    for record in sim.active(WORKER.key):
        sim.feed(Identified(record.writer, restarted.epoch))
    connect(sim, restarted, OTHER)
    assert not sim.closed_writers
