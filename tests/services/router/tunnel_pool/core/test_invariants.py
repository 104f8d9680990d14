"""The pool's invariants hold under random map changes, network faults, operator actions and traffic."""

from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from segue_router.tunnel_pool.core.events import (
    BeginShutdown,
    CommitGeneration,
    DrainWorker,
    EndReason,
    HealthChanged,
    HeartbeatReceived,
    Identified,
    SetPolicy,
    SwapGeneration,
    Tick,
)
from segue_router.tunnel_pool.core.generation import GenerationKey
from segue_router.tunnel_pool.core.model import Endpoint, WorkerTarget
from segue_router.tunnel_pool.core.policy import FloorMode, PoolPolicy, StaleMode
from tests.services.router.tunnel_pool.support.invariants import InvariantChecker
from tests.services.router.tunnel_pool.support.simulation import Session, Simulation, endpoint

# Shadow writers are enabled and all timers are short, so that few steps reach many states.
EAGER_POLICY = PoolPolicy(
    shadow_writers=1,
    quarantine_s=8,
    drain_ttl_s=5,
    force_close_s=10,
    drain_threshold=3,
    reinit_interval_s=40,
    endpoint_grace_s=10,
)
# The cells overlap, and worker 0 listens on both IPv4 and IPv6.
ENDPOINTS = (
    endpoint(0, "A"),
    endpoint(1, "A", "B"),
    endpoint(2, "B"),
    endpoint(3, "C"),
    endpoint(0, "A", host="[::1]"),
    endpoint(4, "A", "C"),
)
WORKERS = st.sampled_from([f"w{index}" for index in range(5)])
INDEXES = st.sampled_from(range(len(ENDPOINTS)))


@pytest.fixture(autouse=True)
def eager_constants() -> Iterator[None]:
    with (
        patch.multiple(
            "segue_router.tunnel_pool.core.refill", FAST_RETRIES=1, QUARANTINE_FAILURES=3, RECONNECT_MAX_S=2
        ),
        patch("segue_router.tunnel_pool.core.refill.FLAP_S", 5),
        patch("segue_router.tunnel_pool.core.probes.PROBE_INTERVAL_S", 5),
        patch.multiple("segue_router.tunnel_pool.core.floor", IDLE_S=5, RECOVERY_GRACE_S=5),
        patch("segue_router.tunnel_pool.core.replacement.SHADOW_ROTATION_S", 5),
        patch("segue_router.tunnel_pool.core.machine.STALE_TTL_S", 5),
        patch("segue_router.tunnel_pool.core.generation.PENDING_TTL_S", 30),
        patch("segue_router.tunnel_pool.core.debouncer.MAP_MAX_UNSTABLE_S", 2),
    ):
        yield


class PoolMachine(RuleBasedStateMachine):
    """Applies random events to a simulated pool, and finally checks that the pool recovers or shuts down."""

    @initialize(listed=st.sets(INDEXES, min_size=2))
    def start(self, listed: set[int]) -> None:
        self.sim = Simulation(EAGER_POLICY)
        self.checker = InvariantChecker(self.sim)
        self.epochs = {entry.worker: 1 for entry in ENDPOINTS}
        self.keys: list[GenerationKey] = []
        self.shutting_down = False
        self.publish_map(listed)
        self.sim.run(seconds=0.5)

    # --- the map ---

    def listed(self, indexes: set[int]) -> list[Endpoint]:
        return [replace(ENDPOINTS[index], epoch=self.epochs[ENDPOINTS[index].worker]) for index in sorted(indexes)]

    def publish_map(self, indexes: set[int]) -> None:
        self.sim.publish_map(*self.listed(indexes))

    @rule(indexes=st.sets(INDEXES))
    def map_read(self, indexes: set[int]) -> None:
        self.publish_map(indexes)

    @rule(indexes=st.sets(INDEXES, min_size=3))
    def map_settles(self, indexes: set[int]) -> None:
        self.publish_map(indexes)
        self.sim.run(seconds=1)

    @rule()
    def map_is_empty(self) -> None:
        self.publish_map(set())

    @rule(index=INDEXES)
    def process_replaced(self, index: int) -> None:
        """Restart a worker: its tunnels break, and it is listed with a new epoch."""
        self.epochs[ENDPOINTS[index].worker] += 1
        key = ENDPOINTS[index].key
        self.sim.fail(key)
        self.sim.up[key] = True
        self.publish_map({i for i, e in enumerate(ENDPOINTS) if any(e.key == m.key for m in self.sim.map)} | {index})

    # --- the network ---

    @rule(index=INDEXES, up=st.booleans())
    def endpoint_changes(self, index: int, up: bool) -> None:
        if up:
            self.sim.recover(ENDPOINTS[index].key)
        else:
            self.sim.fail(ENDPOINTS[index].key)

    @rule(
        data=st.data(), end=st.sampled_from([EndReason.LOST, EndReason.LOST, EndReason.IDLE, EndReason.WORKER_SHUTDOWN])
    )
    def writer_ends(self, data: st.DataObject, end: EndReason) -> None:
        if self.sim.tunnels:
            self.sim.end(data.draw(st.sampled_from(sorted(self.sim.tunnels))), end)

    @rule(data=st.data())
    def dial_abandoned(self, data: st.DataObject) -> None:
        if self.sim.dials:
            self.sim.abandon_dial(data.draw(st.sampled_from(sorted(self.sim.dials))))

    @rule(data=st.data(), degraded=st.booleans())
    def health(self, data: st.DataObject, degraded: bool) -> None:
        if self.sim.tunnels:
            writer = data.draw(st.sampled_from(sorted(self.sim.tunnels)))
            self.sim.feed(HealthChanged(writer, frozenset({"ping_slow"} if degraded else ())))

    @rule(data=st.data())
    def identified(self, data: st.DataObject) -> None:
        if self.sim.tunnels:
            writer = data.draw(st.sampled_from(sorted(self.sim.tunnels)))
            self.sim.feed(Identified(writer, self.sim.tunnels[writer].endpoint.epoch))

    @rule(worker=WORKERS)
    def heartbeat(self, worker: str) -> None:
        self.sim.feed(HeartbeatReceived(worker))

    # --- time ---

    @rule(seconds=st.sampled_from([0.01, 0.05, 0.5, 2.0, 7.0, 25.0]))
    def time_passes(self, seconds: float) -> None:
        self.sim.run(seconds=seconds)

    # --- operators ---

    @rule()
    def swap(self) -> None:
        self.sim.feed(SwapGeneration())

    @rule(index=INDEXES, mode=st.sampled_from([StaleMode.TTL, StaleMode.ALWAYS]), ratio=st.sampled_from([0.0, 0.5]))
    def swap_with_unreachable_endpoint(self, index: int, mode: StaleMode, ratio: float) -> None:
        """Swap while one endpoint keeps its old tunnels but refuses new ones, which creates fallback writers."""
        self.sim.up[ENDPOINTS[index].key] = False
        self.sim.feed(SetPolicy(self.sim.core.policy.updated(min_fresh_ratio=ratio, stale_mode=mode)))
        self.sim.feed(SwapGeneration())
        self.sim.run(seconds=1)

    @rule(worker=WORKERS, drained=st.booleans())
    def drain(self, worker: str, drained: bool) -> None:
        self.sim.feed(DrainWorker(worker, drained=drained))

    @rule(
        change=st.fixed_dictionaries(
            {},
            optional={
                "floor_mode": st.sampled_from(FloorMode),
                "stale_mode": st.sampled_from(StaleMode),
                "close_covered": st.booleans(),
                "writers_per_endpoint": st.integers(1, 3),
                "survivability_min": st.integers(1, 2),
                "writers_max": st.sampled_from([0, 4]),
                "min_fresh_ratio": st.sampled_from([0.0, 0.5, 0.8, 1.0]),
                "shadow_writers": st.integers(0, 2),
            },
        )
    )
    def policy(self, change: dict[str, object]) -> None:
        self.sim.feed(SetPolicy(self.sim.core.policy.updated(**change)))

    @rule(automatic=st.booleans())
    def delay_commits(self, automatic: bool) -> None:
        """Simulate a long wait for the `WriterSetGuard`, and remember keys to commit late."""
        self.sim.auto_commit = automatic
        self.keys += [effects.commit for effects in self.sim.recent_effects if effects.commit is not None][-3:]

    @precondition(lambda self: self.keys)
    @rule(data=st.data())
    def late_commit(self, data: st.DataObject) -> None:
        self.sim.feed(CommitGeneration(data.draw(st.sampled_from(self.keys))))

    # --- routes ---

    @rule(times=st.integers(1, 4), worker=WORKERS)
    def bind(self, times: int, worker: str) -> None:
        for _ in range(times):
            self.sim.bind(WorkerTarget(worker))

    def draw_session(self, data: st.DataObject) -> Session | None:
        live = [session for session in self.sim.sessions if session.route.closed is None]
        return live[data.draw(st.integers(0, len(live) - 1))] if live else None

    @rule(data=st.data())
    def finish(self, data: st.DataObject) -> None:
        session = self.draw_session(data)
        if session is not None:
            self.sim.consume(session)
            self.sim.finish(session)

    @rule(data=st.data())
    def consumer_stops(self, data: st.DataObject) -> None:
        session = self.draw_session(data)
        if session is not None:
            session.stopped = True

    @rule(tokens=st.sampled_from([1, 5, 40]), lags=st.booleans())
    def stream_tokens(self, tokens: int, lags: bool) -> None:
        """Send tokens to every open route. With `lags`, consumers skip the first few reads."""
        for number in range(tokens):
            live = [session for session in self.sim.sessions if session.route.closed is None]
            self.sim.deliver((session, bytes([number])) for session in live)
            for session in live:
                if not lags or number == min(tokens, 7) - 1 or number > 7:
                    self.sim.consume(session)

    @rule(worker=WORKERS)
    def flood(self, worker: str) -> None:
        """Stream to three routes of one worker, whose consumers stall, lag and keep up, respectively."""
        bound = [self.sim.bind(WorkerTarget(worker)) for _ in range(3)]
        sessions = [session for session in bound if session is not None]
        if len(sessions) < 3:
            return
        sessions[0].stopped = True
        for number in range(45):
            self.sim.deliver((session, bytes([number])) for session in sessions)
            is_lagging_consumer_due = number % 12 == 11
            for session in sessions[1:] if is_lagging_consumer_due else sessions[2:]:
                self.sim.consume(session)
        assert sessions[0].route.closed is not None
        # Catch up before time advances; otherwise the lagging consumer would count as stalled.
        for session in sessions[1:]:
            self.sim.consume(session)

    @rule(seconds=st.sampled_from([0.0, 0.02]))
    def cancels_take_time(self, seconds: float) -> None:
        self.sim.cancel_s = seconds

    @precondition(lambda self: not self.shutting_down)
    @rule(grace=st.sampled_from([0.0, 5.0]), roll=st.integers(0, 9))
    def shutdown(self, grace: float, roll: int) -> None:
        if not roll:
            self.shutting_down = True
            self.sim.feed(BeginShutdown(grace))
            assert not any(self.sim.bind(WorkerTarget(entry.worker)) for entry in ENDPOINTS)

    # --- invariants ---

    @invariant()
    def invariants_hold(self) -> None:
        self.sim.settle()
        self.checker.check_bindings()
        self.checker.check_route_counts()
        self.checker.check_lost_writers()
        self.checker.check_tokens()

    def teardown(self) -> None:
        if not hasattr(self, "sim"):
            return
        sim = self.sim
        try:
            for session in sim.sessions:
                session.stopped = False
                sim.consume(session)
                sim.finish(session)
            sim.assert_no_leaks()
            if self.shutting_down:
                sim.run(seconds=60)
                assert not sim.records
                assert any(effects.shutdown_complete for effects in sim.recent_effects)
            else:
                self.assert_recovers()
        finally:
            sim.close()

    def assert_recovers(self) -> None:
        """Remove all faults and assert that the pool converges to its map and policy."""
        sim = self.sim
        sim.auto_commit = True
        for key in list(sim.up):
            sim.up[key] = True
        for worker in range(5):
            sim.feed(DrainWorker(f"w{worker}", drained=False))
        sim.feed(SetPolicy(EAGER_POLICY.updated(floor_mode=FloorMode.STATIC, reinit_interval_s=0, shadow_writers=0)))
        self.publish_map(set(range(len(ENDPOINTS))))
        sim.run(seconds=60)
        sim.feed(Tick())
        assert sim.core.readiness.ready
        assert sim.core.generations.pending is None
        for entry in ENDPOINTS:
            assert len(sim.active(entry.key)) >= 2  # This is the floor, towards which degraded writers count too.
        sim.assert_no_leaks()


@pytest.mark.slow
@pytest.mark.parametrize("endpoints_per_deferred_event", [100, 1])
def test_invariants_hold_under_random_events(
    soak: bool, endpoints_per_deferred_event: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "segue_router.tunnel_pool.core.machine.ENDPOINTS_PER_DEFERRED_EVENT", endpoints_per_deferred_event
    )
    budget = settings(
        max_examples=4_000 if soak else 60,
        stateful_step_count=60 if soak else 40,
        suppress_health_check=list(HealthCheck),
        phases=(Phase.explicit, Phase.generate),
    )
    run_state_machine_as_test(PoolMachine, settings=budget)
