"""`TunnelPool` over in-memory tunnels in virtual time: hooks, tunnel health, probes and idle routes."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import pytest

from segue.tunnel import (
    Carrier,
    ChannelFullError,
    CloseReason,
    Degraded,
    Handlers,
    Registry,
    Route,
    RouteClosedError,
    Side,
    Tunnel,
    TunnelConfig,
)
from segue_router.tunnel_pool.core.model import Endpoint, PoolBugError, WorkerTarget
from segue_router.tunnel_pool.core.policy import PoolPolicy
from segue_router.tunnel_pool.core.readiness import Readiness, ReadinessState
from segue_router.tunnel_pool.core.telemetry import EndpointView
from segue_router.tunnel_pool.pool import CONNECT_TIMEOUT_S, Hooks, TunnelPool
from tests.libs.tunnel.support.callbacks import callback_failures
from tests.libs.tunnel.support.carriers import MemoryCarrier, pair
from tests.libs.tunnel.support.harness import TIMEOUT_S
from tests.libs.tunnel.support.virtual_time import block_loop, settle, virtual_time
from tests.services.router.tunnel_pool.support.harness import TEST_POLICY, writers_of
from tests.support.polling import until


@dataclass
class MemoryHarness:
    """A pool connected to one in-memory worker.

    Attributes:
        down: The workers whose dials fail.
        dial_s: The time that a dial takes before the worker begins to answer.
        answering: Set when that time has passed.
    """

    pool: TunnelPool
    registry: Registry
    worker_registry: Registry
    accepted: list[Route] = field(default_factory=list)
    carriers: list[MemoryCarrier] = field(default_factory=list)
    readiness_changes: list[Readiness] = field(default_factory=list)
    down: set[str] = field(default_factory=set)
    dial_s: float = 0.0
    answering: asyncio.Event = field(default_factory=asyncio.Event)


@asynccontextmanager
async def memory_pool(policy: PoolPolicy, config: TunnelConfig | None = None) -> AsyncIterator[MemoryHarness]:
    harness: MemoryHarness
    clock = asyncio.get_running_loop().time
    async with Registry() as worker_registry, Registry() as registry:

        @asynccontextmanager
        async def dial(endpoint: Endpoint) -> AsyncIterator[Carrier]:
            if endpoint.worker in harness.down:
                raise OSError("connection refused")
            if harness.dial_s:
                await asyncio.sleep(harness.dial_s)
                harness.answering.set()
            near, other = pair()
            harness.carriers.append(near)
            handlers = Handlers(accept=lambda route, _payload: harness.accepted.append(route))
            peer = Tunnel(other, worker_registry, Side.ACCEPTING, handlers, clock=clock)
            running = asyncio.create_task(peer.run())
            try:
                yield near
            finally:
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)

        hooks = Hooks(on_readiness=lambda readiness: harness.readiness_changes.append(readiness))
        pool = TunnelPool(registry, dial, hooks, policy, config=config, clock=clock, rng=random.Random(1))
        harness = MemoryHarness(pool, registry, worker_registry)
        async with pool:
            pool.observe([Endpoint("w0", "memory:w0", ("A",))], 1)
            await until(lambda: len(writers_of(pool)) == policy.writers_per_endpoint)
            yield harness


@virtual_time
async def test_readiness_changes_are_reported() -> None:
    async with memory_pool(TEST_POLICY) as harness:
        assert [readiness.state for readiness in harness.readiness_changes] == [
            ReadinessState.STARTING,
            ReadinessState.READY,
        ]
        assert harness.pool.readiness.ready
        await harness.pool.shutdown(0.1)
        assert harness.readiness_changes[-1].state is ReadinessState.CLOSING
        assert not harness.pool.readiness.ready


@pytest.mark.usefixtures("spread_routes")
@virtual_time
async def test_bind_skips_a_writer_with_a_full_queue() -> None:
    config = TunnelConfig(command_items=1)
    async with memory_pool(TEST_POLICY, config) as harness:
        # The second tunnel has more routes, so the blocked one is tried first although its send queue is full.
        blocked, busy = writers_of(harness.pool)
        routes = []
        for _ in range(10):
            routes.append(await busy.tunnel.open(b"x"))
            await asyncio.sleep(0.001)
        harness.carriers[0].flowing.clear()
        for expected in (blocked, blocked, busy):
            routes.append(await harness.pool.bind(WorkerTarget("w0"), b"x"))
            assert routes[-1].tunnel_id == expected.tunnel.tunnel_id
            await asyncio.sleep(0.001)
        assert harness.pool.status().dropped["channel_full"] == 1
        routes.append(await harness.pool.bind(WorkerTarget("w0"), b"x"))
        with pytest.raises(ChannelFullError):
            await harness.pool.bind(WorkerTarget("w0"), b"x")
        assert len({route.tunnel_id for route in routes}) == 2
        for route in routes:
            route.close()
        await harness.registry.wait_idle(TIMEOUT_S)
        assert harness.pool.status().pool.open_routes == 0


@virtual_time
async def test_a_dial_that_is_answered_at_its_timeout_fails_or_keeps_its_tunnel(
    caplog: pytest.LogCaptureFixture,
) -> None:
    outcomes = set()
    # The timeout expires in each iteration of the event loop in turn, from before the worker's answer until after it.
    for iterations in range(20):
        async with memory_pool(TEST_POLICY) as harness:
            harness.dial_s = CONNECT_TIMEOUT_S - 0.001
            writers_of(harness.pool)[0].tunnel.close()
            await harness.answering.wait()
            for _ in range(iterations):
                await asyncio.sleep(0)
            block_loop(0.002)
            await settle()

            was_replaced = len(writers_of(harness.pool)) == TEST_POLICY.writers_per_endpoint
            outcomes.add("connected" if was_replaced else "timed out")
            # The pool logs an error if a tunnel fails after it was added.
            assert not [record.message for record in caplog.records if record.levelname == "ERROR"]
    assert outcomes == {"timed out", "connected"}


@virtual_time
async def test_degraded_writer_is_reported_and_avoided() -> None:
    async with memory_pool(TEST_POLICY) as harness:
        degraded, healthy = writers_of(harness.pool)
        degraded.tunnel.health.mark(Degraded.PING_SLOW)
        await until(lambda: [view.degraded for view in harness.pool.status().pool.writers] == [("ping_slow",), ()])
        for _ in range(10):
            route = await harness.pool.bind(WorkerTarget("w0"), b"x")
            assert route.tunnel_id == healthy.tunnel.tunnel_id
            route.close()
        await harness.registry.wait_idle(TIMEOUT_S)


@virtual_time
async def test_failing_hook_does_not_break_the_pool() -> None:
    async with memory_pool(TEST_POLICY) as harness:

        def raises(_readiness: Readiness) -> None:
            raise ZeroDivisionError

        harness.pool._hooks = replace(harness.pool._hooks, on_readiness=raises)
        with callback_failures() as failures:
            await harness.pool.shutdown(0.1)
        assert failures.called
        assert not writers_of(harness.pool)


@virtual_time
async def test_a_probe_brings_a_quarantined_endpoint_back() -> None:
    async with memory_pool(TEST_POLICY.updated(quarantine_s=1000)) as harness:
        harness.down.add("w1")
        harness.pool.observe([Endpoint(worker, f"memory:{worker}", ("A",)) for worker in ("w0", "w1")], 2)

        def second() -> EndpointView:
            return harness.pool.status().pool.endpoints[1]

        await asyncio.sleep(300)  # The first probes fail.
        assert second().quarantined and not second().active
        harness.down.clear()
        await asyncio.sleep(65)
        assert not second().quarantined and second().active == 2


@pytest.mark.parametrize("closer", ["router", "worker"])
@virtual_time
async def test_idle_route_stays_open_until_either_end_closes_it(closer: str) -> None:
    async with memory_pool(PoolPolicy()) as harness:
        near = await harness.pool.bind(WorkerTarget("w0"), b"x")
        await asyncio.sleep(600)
        assert sum(len(carrier.written) for carrier in harness.carriers) > 2 * 600 / 10, "the tunnels keep pinging"
        (far,) = harness.accepted
        far.post(b"down")
        assert await asyncio.wait_for(near.receive(), 1) == b"down"
        near.try_send(b"up")
        assert await asyncio.wait_for(far.receive(), 1) == b"up"

        closing, other = (near, far) if closer == "router" else (far, near)
        closing.close(CloseReason.CANCELLED)
        with pytest.raises(RouteClosedError) as caught:
            await asyncio.wait_for(other.receive(), 5)
        assert caught.value.closed.reason is CloseReason.CANCELLED
        for registry in (harness.registry, harness.worker_registry):
            await registry.wait_idle(5)
            usage = registry.snapshot()
            assert (usage.routes, usage.bindings, usage.permits) == (0, 0, 0)


@pytest.mark.parametrize(("cpus", "floor"), [({0}, 64), ({0, 1}, 128)])
@virtual_time
async def test_default_cap_uses_the_detected_cores(monkeypatch: pytest.MonkeyPatch, cpus: set[int], floor: int) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _pid: cpus)
    async with memory_pool(TEST_POLICY) as harness:
        harness.down.add("w0")
        harness.pool.set_policy(TEST_POLICY.updated(writers_per_endpoint=1000))
        assert [view.floor for view in harness.pool.status().pool.endpoints] == [floor]


@virtual_time
async def test_broken_invariant_is_reported_once() -> None:
    crashes: list[BaseException] = []
    async with memory_pool(TEST_POLICY) as harness:
        harness.pool._hooks = Hooks(crashed=crashes.append)
        harness.pool._core.generations.active = 99
        with pytest.raises(PoolBugError) as caught:
            harness.pool.drain("unknown")
        harness.pool.swap()
    assert crashes == [caught.value]


@virtual_time
async def test_a_swap_closes_its_old_tunnels_a_few_at_a_time() -> None:
    async with memory_pool(TEST_POLICY.updated(writers_per_endpoint=20)) as harness:
        old = [writer.tunnel for writer in writers_of(harness.pool)]
        harness.pool.swap()
        await until(lambda: any(tunnel.closed for tunnel in old))
        assert sum(tunnel.closed is not None for tunnel in old) == 8
        await until(lambda: all(tunnel.closed for tunnel in old))
