"""The pool's readiness and the shutdown stages."""

from segue_router.tunnel_pool.core.coverage import count_coverage
from segue_router.tunnel_pool.core.policy import PoolPolicy
from segue_router.tunnel_pool.core.readiness import Readiness, ReadinessGate, ReadinessState, Shutdown, ShutdownStage
from tests.services.router.tunnel_pool.support.simulation import endpoint, record

POLICY = PoolPolicy()


def test_readiness_follows_coverage() -> None:
    gate = ReadinessGate()
    a = endpoint(0, "A")
    b = endpoint(1, "B")
    assert gate.current.state is ReadinessState.NO_MAP
    gate.update(POLICY, (), count_coverage([]), has_map=True, now=0.0)
    assert gate.current.state is ReadinessState.EMPTY_MAP
    gate.update(POLICY, {"A", "B"}, count_coverage([record(1, a)]), has_map=True, now=1.0)
    assert gate.current == Readiness(ReadinessState.STARTING, ("B",))
    gate.update(POLICY, {"A", "B"}, count_coverage([record(1, a)]), has_map=True, now=11.0)
    assert gate.current.state is ReadinessState.DEGRADED  # An unreachable cell delays readiness only temporarily.
    gate.update(POLICY, {"A", "B"}, count_coverage([record(1, a), record(2, b)]), has_map=True, now=12.0)
    assert gate.current.state is ReadinessState.READY
    gate.update(POLICY.updated(serve_partial=False), {"A", "B"}, count_coverage([record(1, a)]), has_map=True, now=13.0)
    assert gate.current.state is ReadinessState.LOST
    gate.update(POLICY.updated(serve_partial=False), {"A"}, count_coverage([record(1, a)]), has_map=True, now=14.0)
    assert gate.current.state is ReadinessState.READY
    gate.update(POLICY, {"A", "B"}, count_coverage([]), has_map=True, now=15.0)
    assert gate.current.state is ReadinessState.LOST


def test_shutdown_only_moves_forward() -> None:
    shutdown = Shutdown()
    assert shutdown.begin(grace_s=10.0, now=0.0)
    assert not shutdown.begin(grace_s=5.0, now=1.0)
    assert shutdown.deadline == 6.0
    assert shutdown.step(bound=1, remaining=3, now=5.0) is ShutdownStage.DRAINING
    assert shutdown.step(bound=1, remaining=3, now=6.0) is ShutdownStage.CLOSING
    assert shutdown.step(bound=0, remaining=0, now=7.0) is ShutdownStage.RELEASED
    assert shutdown.step(bound=0, remaining=0, now=8.0) is ShutdownStage.RELEASED
