"""A tunnel pool connected to in-process echo workers over real gRPC sockets."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from unittest.mock import patch

import grpc.aio

from segue.tunnel import (
    Carrier,
    Closed,
    CloseReason,
    Handlers,
    Registry,
    Route,
    RouteClosedError,
    Side,
    Tunnel,
    TunnelConfig,
)
from segue.tunnel.grpc_carrier import Context, dial, serve_tunnel
from segue_router.tunnel_pool.core.inventory import Contour
from segue_router.tunnel_pool.core.model import Endpoint
from segue_router.tunnel_pool.core.policy import FloorMode, PoolPolicy
from segue_router.tunnel_pool.pool import Hooks, TunnelPool, Writer, WriterLoss
from tests.libs.tunnel.support.callbacks import callback_failures
from tests.libs.tunnel.support.harness import TIMEOUT_S, TOLERANT, concatenate, until_done
from tests.support.attach_server import SERVICE, attach_server
from tests.support.polling import until

# A fixed number of tunnels and no periodic swaps.
TEST_POLICY = PoolPolicy(floor_mode=FloorMode.STATIC, reinit_interval_s=0, endpoint_grace_s=0.3)


@contextmanager
def short_timers() -> Iterator[None]:
    """Make the pool react quickly, and keep a slow machine or a test's restarts from counting against an endpoint."""
    with (
        patch.multiple("segue_router.tunnel_pool.core.refill", FAST_RETRY_S=0.05, RECONNECT_MIN_S=0.05, FLAP_S=0),
        patch.multiple("segue_router.tunnel_pool.core.refill", RECONNECT_MAX_S=0.1, OUTAGE_RECONNECT_MAX_S=0.1),
        patch("segue_router.tunnel_pool.core.debouncer.MAP_COALESCE_S", 0.02),
        patch("segue_router.tunnel_pool.core.floor.RECOVERY_GRACE_S", 0),
        patch("segue_router.tunnel_pool.pool.CONNECT_TIMEOUT_S", TIMEOUT_S),
    ):
        yield


def writers_of(pool: TunnelPool) -> list[Writer]:
    """Return the pool's tunnels that have not ended."""
    return list(pool._writers.values())


class EchoWorker:
    """Echoes each route's payloads until b"bye". A first payload of b"stream N" gets N one-byte tokens instead."""

    def __init__(self, name: str, host: str = "127.0.0.1") -> None:
        self.name = name
        self.host = host
        self.port = 0
        self.epoch = 0
        self.tunnels: list[Tunnel] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: grpc.aio.Server | None = None
        self._registry: Registry | None = None

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    def endpoint(self, *cells: str) -> Endpoint:
        return Endpoint(self.name, self.address, cells or ("A",), self.epoch)

    async def start(self) -> None:
        """Start listening with a new epoch, on the same port as before."""
        self.epoch += 1
        registry = Registry()
        self._registry = registry
        await registry.__aenter__()

        async def attach(carrier: Carrier, context: Context) -> None:
            tunnel = Tunnel(
                carrier, registry, Side.ACCEPTING, Handlers(merge=concatenate, accept=self._accept), TOLERANT
            )
            self.tunnels.append(tunnel)
            await serve_tunnel(tunnel, context)

        server = attach_server(attach)
        self.port = server.add_insecure_port(self.address)
        await server.start()
        self._server = server

    async def kill(self) -> None:
        """Stop without closing tunnels gracefully, like a crash."""
        server = self._server
        self._server = None
        if server is not None:
            await server.stop(None)
        for task in tuple(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        registry = self._registry
        self._registry = None
        if registry is not None:
            await registry.__aexit__(None, None, None)
        self.tunnels.clear()

    async def leave(self) -> None:
        """Close all tunnels gracefully and stop."""
        for tunnel in self.tunnels:
            tunnel.close(CloseReason.SHUTDOWN, "the worker leaves")
        assert self._server is not None
        await self._server.stop(TIMEOUT_S)
        await self.kill()

    def _accept(self, route: Route, payload: bytes) -> None:
        task = asyncio.create_task(self._serve(route, payload))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, route: Route, payload: bytes) -> None:
        try:
            if payload.startswith(b"stream "):
                for number in range(int(payload.split()[1])):
                    route.post(bytes([number % 251]))
                    await asyncio.sleep(0)
                route.close(CloseReason.DONE)
                return
            route.post(payload)
            async for message in until_done(route):
                if message == b"bye":
                    route.close(CloseReason.DONE)
                    return
                route.post(message)
        except RouteClosedError:
            return


@dataclass
class HookRecorder:
    """Records the pool's callbacks."""

    lost: list[tuple[Writer, WriterLoss]] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    crashes: list[BaseException] = field(default_factory=list)
    closes: dict[int, list[Closed]] = field(default_factory=dict)

    def on_closed(self, route: Route, closed: Closed) -> None:
        self.closes.setdefault(route.conn_id, []).append(closed)

    def hooks(self) -> Hooks:
        return Hooks(
            merge=concatenate,
            on_writer_lost=lambda writer, loss: self.lost.append((writer, loss)),
            on_notice=lambda notice: self.notices.append(notice.kind.value),
            crashed=self.crashes.append,
        )


@asynccontextmanager
async def dial_endpoint(endpoint: Endpoint) -> AsyncIterator[Carrier]:
    """Open an Attach stream on its own TCP connection."""
    options = [("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(endpoint.address, options=options) as channel:
        yield dial(channel, endpoint.address, SERVICE)


@dataclass
class Harness:
    pool: TunnelPool
    registry: Registry
    workers: list[EchoWorker]
    events: HookRecorder
    revision: int = 0

    def observe(self, *endpoints: Endpoint) -> None:
        self.revision += 1
        self.pool.observe(endpoints, self.revision)

    def observe_all(self) -> None:
        self.observe(*(worker.endpoint() for worker in self.workers))

    async def wait_connected(self, per_worker: int = 2) -> None:
        """Wait until every worker has `per_worker` active tunnels."""
        await until(lambda: all(self.active(worker) == per_worker for worker in self.workers))

    def active(self, worker: EchoWorker) -> int:
        return sum(view.active for view in self.pool.status().pool.endpoints if view.key.worker == worker.name)

    def active_by_family(self) -> Counter[str]:
        return Counter(view.family for view in self.pool.status().pool.writers if view.contour is Contour.ACTIVE)

    async def assert_no_leaks(self) -> None:
        await self.registry.wait_idle(TIMEOUT_S)
        status = self.pool.status()
        assert (status.routes, status.bindings, status.cleanup_permits, status.pool.open_routes) == (0, 0, 0, 0)
        assert not self.events.crashes


@asynccontextmanager
async def running_pool(
    worker_count: int = 2,
    policy: PoolPolicy = TEST_POLICY,
    *,
    hosts: tuple[str, ...] = ("127.0.0.1",),
    observed: bool = True,
    registry: Registry | None = None,
    config: TunnelConfig = TOLERANT,
    **changes: object,
) -> AsyncIterator[Harness]:
    """Start workers and a pool. `changes` override the policy, and `observed` publishes the endpoint map."""
    workers = [EchoWorker(f"w{index}", host) for index in range(worker_count) for host in hosts]
    registry = registry or Registry()
    events = HookRecorder()
    async with asyncio.timeout(3 * TIMEOUT_S):
        for worker in workers:
            await worker.start()
        try:
            with short_timers(), callback_failures() as failures:
                policy = policy.updated(**changes)
                pool = TunnelPool(registry, dial_endpoint, events.hooks(), policy, config=config, rng=random.Random(7))
                async with registry, pool:
                    harness = Harness(pool, registry, workers, events)
                    if observed:
                        harness.observe_all()
                    yield harness
            assert not events.crashes and not failures.called
        finally:
            for worker in workers:
                await worker.kill()
