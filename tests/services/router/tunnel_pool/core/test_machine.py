"""Scenarios for the pool's state machine that span minutes to hours of simulated time."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from segue.tunnel import CloseReason
from segue_router.tunnel_pool.core.events import (
    CommitGeneration,
    Effects,
    EndReason,
    NoticeKind,
    PoolEvent,
    SetPolicy,
    SwapGeneration,
)
from segue_router.tunnel_pool.core.floor import IDLE_S
from segue_router.tunnel_pool.core.generation import PENDING_TTL_S, CommitObstacle, Trigger
from segue_router.tunnel_pool.core.inventory import Contour, Transition
from segue_router.tunnel_pool.core.model import Endpoint, WorkerTarget
from segue_router.tunnel_pool.core.policy import FloorMode, PoolPolicy, StaleMode
from segue_router.tunnel_pool.core.probes import PROBE_INTERVAL_S
from segue_router.tunnel_pool.core.readiness import ReadinessState
from segue_router.tunnel_pool.core.replacement import SHADOW_ROTATION_S
from segue_router.tunnel_pool.core.telemetry import take_snapshot
from tests.services.router.tunnel_pool.support.invariants import InvariantChecker
from tests.services.router.tunnel_pool.support.simulation import Simulation, endpoint

STATIC = PoolPolicy(floor_mode=FloorMode.STATIC, reinit_interval_s=0)


@pytest.fixture
def sim() -> Iterator[Simulation]:
    sim = Simulation(STATIC)
    yield sim
    sim.close()


@pytest.fixture
def coarse_sim() -> Iterator[Simulation]:
    """A simulation that ticks only every 20 seconds, for scenarios that last hours."""
    sim = Simulation(STATIC, tick_s=20)
    yield sim
    sim.close()


def connect_workers(sim: Simulation, count: int = 3, *cells: str) -> list[Endpoint]:
    listed = [endpoint(index, *cells) for index in range(count)]
    sim.publish_map(*listed)
    sim.run(seconds=1)
    assert len(sim.active()) == count * sim.core.policy.writers_per_endpoint
    return listed


def test_ready_before_all_writers_are_connected(sim: Simulation) -> None:
    sim.publish_map(endpoint(0), endpoint(1))
    assert sim.core.readiness.state is ReadinessState.STARTING
    sim.finish_dial(min(sim.dials))
    assert len(sim.active()) == 1
    assert sim.core.readiness.ready
    sim.run(seconds=1)
    assert len(sim.active()) == 4


def test_idle_route_stays_open_for_ten_minutes(sim: Simulation) -> None:
    connect_workers(sim)
    session = sim.bind(WorkerTarget("w1"))
    assert session is not None
    sim.run(seconds=600)
    assert session.route.closed is None
    assert not session.closes
    sim.deliver([(session, b"x")])
    sim.consume(session)
    assert session.received == b"x"
    sim.finish(session)
    assert [closed.reason for closed in session.closes] == [CloseReason.DONE]
    sim.assert_no_leaks()


@pytest.mark.slow
def test_generation_stays_pending_through_six_hours_of_partial_coverage(coarse_sim: Simulation) -> None:
    sim = coarse_sim
    listed = connect_workers(sim, count=4)
    for entry in listed[2:]:
        sim.up[entry.key] = False  # Existing tunnels stay up, but new dials fail.
    sim.feed(SwapGeneration())
    before = {record.writer for record in sim.active()}
    for hour in range(6):
        sim.run(seconds=3600)
        pending = take_snapshot(sim.core, sim.now).pending
        assert pending is not None
        assert pending.obstacle is CommitObstacle.RATIO
        assert pending.waiting_s >= 3600 * (hour + 1)
        assert pending.ratio == 0.5
        assert {key.worker for key in pending.missing_endpoints} == {"w2", "w3"}
        assert sim.core.generations.active == 1
        assert {record.writer for record in sim.active()} == before
        assert all(record.contour is not Contour.DRAINING for record in sim.records)
    assert sim.notices[NoticeKind.PENDING_EXPIRED] == 11  # One every 30 minutes. The twelfth is not quite due.
    for entry in listed:
        sim.up[entry.key] = True
    sim.run(seconds=120)
    assert sim.core.generations.pending is None
    assert sim.core.generations.active > 1
    assert not before & {record.writer for record in sim.active()}
    assert len(sim.active()) == 8


@pytest.mark.slow
def test_repeated_swaps_keep_draining_writers_bounded(sim: Simulation) -> None:
    connect_workers(sim, count=4)
    sessions = []
    max_draining = 0
    for swap in range(100):
        sessions.append(sim.bind(WorkerTarget("w0")))
        sim.feed(SwapGeneration())
        sim.run(seconds=2)
        assert sim.core.generations.active == swap + 2
        draining = sim.contours()[Contour.DRAINING]
        max_draining = max(max_draining, draining)
    assert max_draining == sim.core.policy.drain_threshold
    assert len(sim.records) <= 8 + sim.core.policy.drain_threshold + 4
    assert len(sim.core.refill.dials) == 0
    for session in sessions:
        assert session is not None
        sim.finish(session)
    sim.run(seconds=1)
    assert sim.contours() == {Contour.ACTIVE: 8}
    sim.assert_no_leaks()


def test_draining_writer_warns_at_the_ttl_and_closes_at_the_deadline(sim: Simulation) -> None:
    connect_workers(sim, count=2)
    session = sim.bind(WorkerTarget("w0"))
    assert session is not None
    sim.feed(SwapGeneration())
    sim.run(seconds=STATIC.drain_ttl_s - 1)
    assert sim.contours()[Contour.DRAINING] == 1
    assert not sim.notices[NoticeKind.DRAIN_TTL]
    sim.run(seconds=5)
    assert sim.notices[NoticeKind.DRAIN_TTL] == 1
    sim.run(seconds=200)  # The deadline is at 300 s, and 294 have passed.
    assert session.route.closed is None
    sim.run(seconds=10)
    assert [closed.reason for closed in session.closes] == [CloseReason.RETIRED]
    sim.assert_no_leaks()


def test_close_covered_ends_routes_at_commit(sim: Simulation) -> None:
    connect_workers(sim, count=2)
    sim.feed(SetPolicy(STATIC.updated(close_covered=True)))
    session = sim.bind(WorkerTarget("w0"))
    assert session is not None
    sim.feed(SwapGeneration())
    sim.run(seconds=1)
    assert [closed.reason for closed in session.closes] == [CloseReason.RETIRED]


@pytest.mark.slow
@pytest.mark.parametrize("mode", StaleMode)
def test_stale_mode_decides_about_an_uncovered_cell(mode: StaleMode) -> None:
    sim = Simulation(STATIC.updated(stale_mode=mode, min_fresh_ratio=0.5))
    listed = [endpoint(index, "A" if index < 4 else "B") for index in range(5)]
    sim.publish_map(*listed)
    sim.run(seconds=1)
    sim.up[listed[4].key] = False
    sim.feed(SwapGeneration())
    sim.run(seconds=30)
    if mode is StaleMode.NEVER:
        assert sim.core.generations.active == 1
        assert take_snapshot(sim.core, sim.now).pending.obstacle is CommitObstacle.MISSING  # type: ignore[union-attr]
    else:
        snapshot = take_snapshot(sim.core, sim.now)
        assert snapshot.generation == 2
        assert [group.cell for group in snapshot.missing_at_commit] == ["B"]
        # The fallbacks outlive their TTL because they are the last writers of a listed cell.
        sim.run(seconds=600)
        assert sim.bind(WorkerTarget("w4")) is not None
        assert sim.core.readiness.ready
        sim.up[listed[4].key] = True
        sim.run(seconds=60)
        assert not take_snapshot(sim.core, sim.now).missing_at_commit
        assert len(sim.active(listed[4].key)) == 2
        assert all(not record.fallback for record in sim.records)
    sim.close()


@pytest.mark.parametrize("mode", [StaleMode.TTL, StaleMode.ALWAYS])
def test_fallback_that_its_cell_can_spare_expires_only_in_mode_ttl(sim: Simulation, mode: StaleMode) -> None:
    sim.feed(SetPolicy(STATIC.updated(stale_mode=mode, min_fresh_ratio=0.5)))
    unreachable, *_ = connect_workers(sim, count=3)
    sim.up[unreachable.key] = False
    sim.feed(SwapGeneration())
    sim.run(seconds=85)  # A fallback's TTL is 90 s.
    assert {record.key for record in sim.records if record.fallback} == {unreachable.key}
    sim.run(seconds=10)
    assert any(record.fallback for record in sim.records) is (mode is StaleMode.ALWAYS)


def test_fallback_of_a_vanished_endpoint_gets_the_grace_period(sim: Simulation) -> None:
    sim.feed(SetPolicy(STATIC.updated(stale_mode=StaleMode.ALWAYS, min_fresh_ratio=0.5)))
    listed = [endpoint(index, "A" if index < 4 else "B") for index in range(5)]
    sim.publish_map(*listed)
    sim.run(seconds=1)
    sim.up[listed[4].key] = False
    sim.feed(SwapGeneration())
    sim.run(seconds=30)
    stale = [record.writer for record in sim.records if record.fallback]
    assert stale
    sim.publish_map(*listed[:4])
    sim.run(seconds=20)
    # The grace period also applies to fallbacks.
    assert [record.writer for record in sim.records if record.fallback] == stale
    assert sim.bind(WorkerTarget("w4")) is not None
    sim.publish_map(*listed)
    sim.run(seconds=60)
    assert [record.writer for record in sim.records if record.fallback] == stale
    sim.publish_map(*listed[:4])
    sim.run(seconds=60)
    assert not [record for record in sim.records if record.fallback]


def test_one_address_family_compensates_for_the_other(sim: Simulation) -> None:
    ipv4 = endpoint(0)
    ipv6 = endpoint(0, host="[::1]")
    sim.publish_map(ipv4, ipv6)
    sim.run(seconds=1)
    assert len(sim.active(ipv4.key)) == len(sim.active(ipv6.key)) == 2
    sim.fail(ipv6.key)
    snapshot = take_snapshot(sim.core, sim.now)
    assert [(group.cell, group.family) for group in snapshot.missing_groups] == [("A", "ipv6")]
    assert sim.core.readiness.ready
    sim.run(seconds=30)
    assert len(sim.active(ipv4.key)) == 4  # IPv4 compensates for IPv6.
    sim.recover(ipv6.key)
    sim.run(seconds=60)
    assert not take_snapshot(sim.core, sim.now).missing_groups
    sim.run(seconds=180)
    assert len(sim.active(ipv4.key)) == len(sim.active(ipv6.key)) == 2


def test_the_floor_follows_the_load_and_does_not_oscillate() -> None:
    sim = Simulation(PoolPolicy(reinit_interval_s=0), tick_s=5)
    connect_workers(sim, count=3)
    sim.run(seconds=1000)
    assert len(sim.active()) == 3  # The cell is idle.
    connects = sim.connects
    for _ in range(60):  # One request per minute keeps the cell from becoming idle.
        session = sim.bind(WorkerTarget("w0"))
        assert session is not None
        sim.run(seconds=1)
        assert len(sim.active()) == 6
        sim.finish(session)
        sim.run(seconds=59)
    assert sim.connects == connects + 3  # Each worker got its second tunnel once.
    long_session = sim.bind(WorkerTarget("w0"))
    assert long_session is not None
    sim.run(seconds=1000)
    assert len(sim.active()) == 6  # An open route counts as activity.
    assert long_session.route.closed is None
    sim.finish(long_session)
    sim.run(seconds=300)
    assert len(sim.active()) == 3
    sim.close()


def test_periodic_generations_replace_every_tunnel_and_lose_no_coverage() -> None:
    sim = Simulation(STATIC.updated(reinit_interval_s=900), tick_s=10)
    connect_workers(sim, count=3)
    original = {record.writer for record in sim.active()}
    commits = []
    for _ in range(4 * 60):
        sim.run(seconds=60)
        assert len(sim.active()) >= 3
        commits.append(sim.core.generations.active)
    assert 14 <= commits[-1] <= 19  # Four hours have about 16 intervals of 15 minutes, each with up to 10 % of jitter.
    # A minute has either no swap or one.
    assert all(after - before in (0, 1) for before, after in pairwise(commits))
    assert not original & {record.writer for record in sim.active()}
    sim.close()


def test_idle_close_by_the_peer_is_not_a_flap(sim: Simulation) -> None:
    connect_workers(sim, count=1)
    for record in sim.active():
        sim.end(record.writer, EndReason.IDLE, CloseReason.IDLE)
    sim.run(seconds=1)
    assert len(sim.active()) == 2
    assert sim.core.refill.counts.flaps == 0


@pytest.mark.usefixtures("spread_routes")
def test_shrinking_skips_writers_with_routes(sim: Simulation) -> None:
    connect_workers(sim, count=2)
    sim.run(seconds=200)
    sessions = [sim.bind(WorkerTarget("w0")) for _ in range(8)]
    assert all(record.open_routes for record in sim.active(endpoint(0).key))
    sim.feed(SetPolicy(STATIC.updated(writers_per_endpoint=1)))
    sim.run(seconds=1000)
    assert len(sim.active(endpoint(0).key)) == 2
    assert len(sim.active(endpoint(1).key)) == 1
    for session in sessions:
        assert session is not None
        assert session.route.closed is None
        sim.finish(session)
    sim.run(seconds=2)
    assert len(sim.active(endpoint(0).key)) == 1


def test_a_new_endpoint_serves_before_its_generation_is_committed(sim: Simulation) -> None:
    first = endpoint(0, "A")
    second = endpoint(1, "A")
    dead = endpoint(2, "B")
    sim.publish_map(first)
    sim.run(seconds=1)
    sim.up[dead.key] = False
    sim.publish_map(first, second, dead)
    sim.run(seconds=5)
    assert sim.core.generations.pending is not None  # The unreachable cell blocks the commit.
    session = sim.bind(WorkerTarget("w1"))
    assert session is not None
    assert sim.core.readiness.ready


def test_a_stale_commit_changes_nothing(sim: Simulation) -> None:
    connect_workers(sim, count=2)
    sim.auto_commit = False
    sim.feed(SwapGeneration())
    sim.run(seconds=1)
    stale = next(effects.commit for effects in reversed(sim.recent_effects) if effects.commit is not None)
    sim.publish_map(endpoint(0), endpoint(1), endpoint(5))
    sim.run(seconds=1)
    before = [(record.writer, record.contour, record.generation) for record in sim.records]
    sim.feed(CommitGeneration(stale))
    assert [(record.writer, record.contour, record.generation) for record in sim.records] == before
    assert sim.core.generations.active == 1
    current = sim.core.generations.pending
    assert current is not None
    sim.feed(CommitGeneration(replace(current.key, generation=current.key.generation - 1)))
    sim.feed(CommitGeneration(replace(current.key, revision=current.key.revision + 1)))
    assert sim.core.generations.active == 1
    # The key is still valid, but the generation has lost its coverage.
    for record in sim.records:
        if record.contour is Contour.WARM:
            sim.end(record.writer)
    sim.feed(CommitGeneration(current.key))
    assert sim.core.generations.active == 1


def test_dial_for_an_old_epoch_is_refused(sim: Simulation) -> None:
    sim.latency_s = 5.0
    sim.cancel_s = 60.0
    sim.publish_map(endpoint(0, epoch=1))
    sim.run(seconds=1)
    sim.publish_map(endpoint(0, epoch=2))
    sim.run(seconds=4.5)
    assert len(sim.refused_writers) == 2
    assert not [record for record in sim.records if record.epoch == 1]
    sim.run(seconds=20)
    assert len(sim.active()) == 2


def test_all_triggers_share_one_pending_generation(sim: Simulation) -> None:
    connect_workers(sim, count=2)
    sim.up[endpoint(0).key] = False
    sim.feed(SwapGeneration())
    pending = sim.core.generations.pending
    assert pending is not None
    sim.feed(SwapGeneration())
    sim.feed(SetPolicy(STATIC.updated(reinit_interval_s=5)))
    sim.run(seconds=8)
    again = sim.core.generations.pending
    assert again is not None
    assert again.key == pending.key
    assert again.triggers == {Trigger.OPERATOR, Trigger.PERIODIC}


def test_shadow_writers_of_a_sole_endpoint_are_rotated() -> None:
    sim = Simulation(STATIC.updated(shadow_writers=1))
    sim.publish_map(endpoint(0))
    sim.run(seconds=1)
    before = {record.writer for record in sim.active()}
    assert len(before) == 3  # The floor of two, and the shadow writer.
    sim.run(seconds=SHADOW_ROTATION_S + 5)
    after = {record.writer for record in sim.active()}
    assert len(after) == 3
    assert len(after - before) == 1
    assert sim.core.inventory.removals == {Transition.EMPTIED: 1}
    sim.close()


def test_a_probe_ends_a_quarantine() -> None:
    sim = Simulation(STATIC.updated(quarantine_s=4000))
    connect_workers(sim, count=2)
    sim.fail(endpoint(0).key)
    sim.run(seconds=300)
    assert sim.core.refill.quarantined(endpoint(0).key, sim.now)
    assert sim.probes >= 3
    sim.recover(endpoint(0).key)
    sim.run(seconds=PROBE_INTERVAL_S + 5)
    assert not sim.core.refill.quarantined(endpoint(0).key, sim.now)
    assert len(sim.active(endpoint(0).key)) == 2
    sim.close()


@pytest.mark.slow
def test_cell_without_writers_is_redialed_quickly(sim: Simulation) -> None:
    listed = connect_workers(sim, count=3)
    for entry in listed:
        sim.fail(entry.key)
    sim.run(seconds=900)  # This is long enough to reach quarantine and the maximum backoff outside outage mode.
    for entry in listed:
        sim.up[entry.key] = True
    sim.run(seconds=2.5)
    assert all(sim.active(entry.key) for entry in listed)


def test_quarantine_is_ignored_once_the_cell_has_no_writer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_router.tunnel_pool.core.probes.PROBE_INTERVAL_S", 4000)
    sim = Simulation(STATIC.updated(quarantine_s=4000))
    first, second = connect_workers(sim, count=2)
    sim.fail(first.key)
    sim.run(seconds=300)
    assert sim.core.refill.quarantined(first.key, sim.now)
    sim.up[first.key] = True
    sim.run(seconds=300)
    assert not sim.active(first.key)
    sim.fail(second.key)
    sim.run(seconds=3)
    assert sim.active(first.key)
    sim.close()


@pytest.mark.slow
def test_day_of_varying_load_loses_no_request_and_bounds_churn(soak: bool) -> None:
    requests_per_hour = [0] * 8 + [2, 30, 200, 700, 900, 500, 800, 1000, 700, 400, 500, 300, 120, 40, 8, 4]
    hour_s = 3_600 if soak else 300
    rng = Random(1)
    with closing(Simulation(PoolPolicy(), tick_s=5)) as sim:
        connect_workers(sim, count=3)
        InvariantChecker(sim)
        arrivals = [sim.now]
        writers_by_hour = []
        idle_states = []
        check_invariants = sim.around_event

        def record_idle_state(event: PoolEvent, handle: Callable[[], Effects]) -> Effects:
            effects = check_invariants(event, handle)
            (activity,) = sim.core.floors.cells.values()
            idle_states.append(activity.idle)
            return effects

        sim.around_event = record_idle_state

        def request() -> None:
            arrivals.append(sim.now)
            session = sim.bind(WorkerTarget(f"w{rng.randrange(3)}"))
            assert session is not None
            sim.after(rng.uniform(0.1, 20), lambda: sim.finish(session))

        for rate in requests_per_hour:
            for _ in range(rate * hour_s // 3_600):
                sim.after(rng.uniform(0, hour_s), request)
            sim.run(seconds=hour_s)
            writers_by_hour.append(len(sim.active()))
        sim.run(seconds=60)

        assert (writers_by_hour[4], writers_by_hour[12]) == (3, 6)  # One per worker at night, and two at noon.
        assert {session.closes[0].reason for session in sim.sessions} == {CloseReason.DONE}
        quiet_periods = sum(later - earlier >= IDLE_S for earlier, later in pairwise(arrivals))
        assert 0 < sum(before != after for before, after in pairwise(idle_states)) <= 2 * quiet_periods + 1
        # Each generation dials up to six writers, and each return from idle dials three.
        assert sim.connects <= 6 * sim.core.generations.active + 3 * quiet_periods
        sim.assert_no_leaks()


def test_map_that_changes_back_discards_its_pending_generation(sim: Simulation) -> None:
    listed = connect_workers(sim, count=2)
    sim.auto_commit = False
    sim.publish_map(*listed, endpoint(2))
    sim.run(seconds=1)
    assert sim.contours() == {Contour.ACTIVE: 5, Contour.WARM: 1}
    sim.publish_map(*listed)
    sim.run(seconds=1)
    assert sim.core.generations.pending is None
    assert {(record.contour, record.generation) for record in sim.records} == {(Contour.ACTIVE, 1)}


def test_swap_before_the_first_map_is_refused(sim: Simulation) -> None:
    sim.feed(SwapGeneration())
    assert sim.notices == {NoticeKind.SWAP_REFUSED: 1}
    assert sim.core.generations.pending is None


@pytest.mark.slow
def test_expired_periodic_generation_is_not_retried(sim: Simulation) -> None:
    (only,) = connect_workers(sim, count=1)
    sim.up[only.key] = False
    sim.feed(SetPolicy(STATIC.updated(reinit_interval_s=30)))
    sim.run(seconds=40)
    assert sim.core.generations.pending is not None
    sim.feed(SetPolicy(STATIC))
    sim.run(seconds=PENDING_TTL_S)
    assert (sim.notices[NoticeKind.PENDING_EXPIRED], sim.core.generations.pending) == (1, None)


def test_replacement_is_cancelled_when_its_victim_is_lost(sim: Simulation) -> None:
    sim.feed(SetPolicy(STATIC.updated(shadow_writers=1)))
    sim.publish_map(endpoint(0))
    sim.run(seconds=1)
    sim.latency_s = 5
    sim.run(seconds=SHADOW_ROTATION_S + 1)
    ((new_writer, victim),) = sim.core.replacements.victims().items()
    sim.end(victim)
    sim.run(seconds=10)
    assert new_writer not in sim.tunnels and not sim.core.replacements.phases()
    assert len(sim.active()) == 3


def test_an_unreachable_worker_is_reported_once_until_it_recovers(sim: Simulation) -> None:
    victim = connect_workers(sim)[0]
    for outages in (1, 2):
        sim.fail(victim.key)
        sim.run(seconds=120)
        assert sim.core.refill.failures(victim.key) > 20
        assert sim.notices[NoticeKind.UNREACHABLE] == outages
        sim.recover(victim.key)
        sim.run(seconds=90)
        assert sim.active(victim.key)


@pytest.mark.parametrize("departure", ["closes its tunnels", "leaves the map"])
def test_a_departing_worker_is_not_reported_as_unreachable(sim: Simulation, departure: str) -> None:
    leaving, *others = connect_workers(sim)
    if departure == "closes its tunnels":
        for record in sim.active(leaving.key):
            sim.end(record.writer, EndReason.WORKER_SHUTDOWN, CloseReason.SHUTDOWN)
    else:
        sim.publish_map(*others)
        sim.run(seconds=1)
    sim.fail(leaving.key)
    sim.run(seconds=10)
    assert sim.core.refill.failures(leaving.key) > 3
    assert not sim.notices[NoticeKind.UNREACHABLE]
