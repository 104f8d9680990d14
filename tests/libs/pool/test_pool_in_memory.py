"""`TunnelPool` over in-memory tunnels in virtual time: hooks, tunnel health, reconfiguration and idle routes."""

import asyncio
import os
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import pytest

from segue.pool.model import Endpoint, PoolBugError, WorkerTarget
from segue.pool.policy import PickMode, PoolPolicy
from segue.pool.pool import Hooks, TunnelPool
from segue.pool.readiness import Readiness, ReadinessState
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
from tests.libs.pool.support.harness import TEST_POLICY
from tests.libs.tunnel.support.carriers import MemoryCarrier, pair
from tests.libs.tunnel.support.harness import TIMEOUT_S, until
from tests.libs.tunnel.support.virtual_time import virtual_time

RARE_PINGS = TEST_POLICY.updated(keepalive_s=30)


@dataclass
class MemoryHarness:
    """A pool connected to one in-memory worker. Dials fail while `down` is set."""

    pool: TunnelPool
    registry: Registry
    worker_registry: Registry
    accepted: list[Route] = field(default_factory=list)
    carriers: list[MemoryCarrier] = field(default_factory=list)
    readiness_changes: list[Readiness] = field(default_factory=list)
    down: bool = False


@asynccontextmanager
async def memory_pool(policy: PoolPolicy, config: TunnelConfig | None = None) -> AsyncIterator[MemoryHarness]:
    harness: MemoryHarness
    clock = asyncio.get_running_loop().time
    async with Registry() as worker_registry, Registry() as registry:

        @asynccontextmanager
        async def dial(_endpoint: Endpoint) -> AsyncIterator[Carrier]:
            if harness.down:
                raise OSError("connection refused")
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
            pool.observe([Endpoint("w0", "memory:1", ("A",))], 1)
            await until(lambda: len(pool.writers()) == policy.writers_per_endpoint)
            yield harness


@virtual_time
async def test_readiness_changes_are_reported() -> None:
    async with memory_pool(RARE_PINGS) as harness:
        assert [readiness.state for readiness in harness.readiness_changes] == [
            ReadinessState.STARTING,
            ReadinessState.READY,
        ]
        assert await harness.pool.wait_ready(TIMEOUT_S)
        await harness.pool.shutdown(0.1)
        assert harness.readiness_changes[-1].state is ReadinessState.CLOSING
        assert not await harness.pool.wait_ready(0.01)


@virtual_time
async def test_bind_skips_a_writer_with_a_full_queue() -> None:
    config = TunnelConfig(command_items=1)
    async with memory_pool(RARE_PINGS.updated(pick_mode=PickMode.ROUND_ROBIN), config) as harness:
        # Round robin offers every other bind to the blocked tunnel, whose send queue soon fills.
        harness.carriers[0].flowing.clear()
        routes = []
        for _ in range(6):
            routes.append(await harness.pool.bind(WorkerTarget("w0"), b"x"))
            await asyncio.sleep(0.01)
        harness.carriers[1].flowing.clear()
        routes.append(await harness.pool.bind(WorkerTarget("w0"), b"x"))
        with pytest.raises(ChannelFullError):
            await harness.pool.bind(WorkerTarget("w0"), b"x")
        assert len({route.tunnel_id for route in routes}) == 2
        for route in routes:
            route.close()
        await harness.registry.wait_idle(TIMEOUT_S)
        assert harness.pool.status().pool.bound == 0


@virtual_time
async def test_degraded_writer_is_reported_and_avoided() -> None:
    async with memory_pool(RARE_PINGS) as harness:
        degraded, healthy = harness.pool.writers()
        degraded.tunnel.health.mark(Degraded.PING_SLOW)
        await until(lambda: harness.pool.status().pool.degraded == {"ping_slow": 1})
        for _ in range(10):
            route = await harness.pool.bind(WorkerTarget("w0"), b"x")
            assert route.tunnel_id == healthy.tunnel.tunnel_id
            route.close()
        await harness.registry.wait_idle(TIMEOUT_S)


@virtual_time
async def test_policy_change_reconfigures_live_tunnels() -> None:
    async with memory_pool(RARE_PINGS) as harness:
        harness.pool.set_policy(
            RARE_PINGS.updated(keepalive_s=0.02, keepalive_jitter_s=0, route_items=16, max_connections=5)
        )
        writer = harness.pool.writers()[0]
        assert writer.tunnel.config.ping_interval_s == 0.02
        assert writer.tunnel.config.route.max_items == 16
        assert harness.registry.max_connections == 5
        before = len(harness.carriers[0].written)
        await asyncio.sleep(2)
        assert len(harness.carriers[0].written) > before + 20
        with pytest.raises(ValueError, match="frame limits"):
            writer.tunnel.reconfigure(replace(writer.tunnel.config, max_items=1))


@virtual_time
async def test_failing_hook_does_not_break_the_pool() -> None:
    async with memory_pool(RARE_PINGS) as harness:

        def raises(_readiness: Readiness) -> None:
            raise ZeroDivisionError

        harness.pool._hooks = replace(harness.pool._hooks, on_readiness=raises)
        await harness.pool.shutdown(0.1)
        assert harness.registry.counters.handler_errors >= 1
        assert not harness.pool.writers()


@virtual_time
async def test_a_probe_brings_a_quarantined_endpoint_back() -> None:
    policy = RARE_PINGS.updated(
        outage_mode=False,
        quarantine_failures=2,
        quarantine_s=1000,
        fast_retries=0,
        reconnect_min_s=0.01,
        reconnect_max_s=0.01,
        probe_interval_s=0.01,
    )
    async with memory_pool(policy) as harness:
        harness.down = True
        for carrier in harness.carriers:
            carrier.cancel()
        await until(lambda: harness.pool.status().pool.quarantined == 1)
        await until(lambda: harness.pool.status().pool.probes >= 1)
        assert not harness.pool.writers()
        harness.down = False
        await until(lambda: len(harness.pool.writers()) == 2)
        assert harness.pool.status().pool.quarantined == 0


@pytest.mark.parametrize("closer", ["router", "worker"])
@virtual_time
async def test_idle_route_stays_open_until_either_end_closes_it(closer: str) -> None:
    async with memory_pool(PoolPolicy()) as harness:
        near = await harness.pool.bind(WorkerTarget("w0"), b"x")
        await asyncio.sleep(600)
        assert harness.registry.counters.frames_received > 2 * 600 / 10, "the tunnels keep pinging"
        (far,) = harness.accepted
        far.post(b"down")
        assert await near.receive(1) == b"down"
        near.try_send(b"up")
        assert await far.receive(1) == b"up"

        closing, other = (near, far) if closer == "router" else (far, near)
        closing.close(CloseReason.CANCELLED)
        with pytest.raises(RouteClosedError) as caught:
            await other.receive(5)
        assert caught.value.closed.reason is CloseReason.CANCELLED
        for registry in (harness.registry, harness.worker_registry):
            await registry.wait_idle(5)
            usage = registry.snapshot()
            assert (usage.routes, usage.bindings, usage.permits) == (0, 0, 0)


@virtual_time
async def test_per_core_cap_uses_the_detected_cores() -> None:
    async with memory_pool(PoolPolicy()) as harness:
        assert harness.pool.policy.cores == len(os.sched_getaffinity(0))
        harness.pool.set_policy(PoolPolicy(cores=3, writers_per_core_max=5))
        assert harness.pool.policy.cap == 15


@virtual_time
async def test_broken_invariant_is_reported_once() -> None:
    crashes: list[BaseException] = []
    async with memory_pool(RARE_PINGS) as harness:
        harness.pool._hooks = Hooks(crashed=crashes.append)
        harness.pool._core.generations.active = 99
        with pytest.raises(PoolBugError) as caught:
            harness.pool.drain("unknown")
        harness.pool.swap()
    assert crashes == [caught.value]
