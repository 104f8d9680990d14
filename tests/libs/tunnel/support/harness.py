"""Connected tunnels for tests, either in memory or over gRPC through a fault proxy.

In the tests, `near` is a route's dialing end and `far` is its accepting end.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

import grpc.aio

from segue.tunnel import (
    ChannelLimits,
    Closed,
    CloseReason,
    Handlers,
    HealthLimits,
    Merge,
    Registry,
    Route,
    RouteClosedError,
    Side,
    Tunnel,
    TunnelConfig,
    never_merge,
)
from segue.tunnel.grpc_carrier import Carrier, Context, dial, serve_tunnel
from tests.libs.tunnel.support.carriers import MemoryCarrier, pair
from tests.support.attach_server import SERVICE, attach_server
from tests.support.fault_proxy import FaultProxy

TIMEOUT_S = 30.0

# Short timers, for tests in virtual time.
FAST = TunnelConfig(
    ping_interval_s=0.05,
    ping_jitter_s=0.01,
    close_timeout_s=1.0,
    route=ChannelLimits(max_items=64, max_bytes=1 << 20, high_items=32, high_bytes=1 << 19, congested_s=0.2),
    health=HealthLimits(stall_s=0.2, pong_timeout_s=0.6),
)
# For tests in real time: however busy the machine is, no tunnel is degraded or lost because of it.
TOLERANT = TunnelConfig(
    ping_interval_s=0.05,
    ping_jitter_s=0.01,
    close_timeout_s=TIMEOUT_S / 2,
    health=HealthLimits(ping_floor_s=600, stall_s=600, pong_timeout_s=600),
)


async def until_done(route: Route) -> AsyncIterator[bytes]:
    """Yield the route's payloads. Raises RouteClosedError unless the route ends with DONE."""
    try:
        while True:
            yield await route.receive()
    except RouteClosedError as error:
        if error.closed.reason is not CloseReason.DONE:
            raise


def concatenate(first: bytes, second: bytes) -> bytes | None:
    """Merge two payloads by joining them."""
    return first + second


@dataclass
class TunnelEnd:
    """One end of a tunnel, with a record of every call to its handlers."""

    registry: Registry
    tunnel: Tunnel = field(init=False)
    run: asyncio.Task[Closed] = field(init=False)
    accepted: asyncio.Queue[tuple[Route, bytes]] = field(default_factory=asyncio.Queue)
    controls: asyncio.Queue[bytes] = field(default_factory=asyncio.Queue)
    # Every `on_closed` notification, by conn_id.
    closes: dict[int, list[Closed]] = field(default_factory=dict)
    lost: list[Closed] = field(default_factory=list)

    def on_closed(self, route: Route, closed: Closed) -> None:
        self.closes.setdefault(route.conn_id, []).append(closed)

    def accept(self, route: Route, payload: bytes) -> None:
        route.on_closed = self.on_closed
        self.accepted.put_nowait((route, payload))

    def handlers(self, merge: Merge, accepts: bool) -> Handlers:
        return Handlers(
            merge=merge,
            accept=self.accept if accepts else None,
            on_control=lambda _tunnel, payload: self.controls.put_nowait(payload),
            on_tunnel_lost=lambda _tunnel, closed: self.lost.append(closed),
        )

    async def accepted_route(self) -> Route:
        async with asyncio.timeout(TIMEOUT_S):
            route, _ = await self.accepted.get()
            return route

    def assert_no_leaks(self) -> None:
        usage = self.registry.snapshot()
        assert (usage.routes, usage.bindings, usage.permits, usage.cleanups) == (0, 0, 0, 0)


@dataclass
class TunnelPair:
    """Both ends of an in-memory tunnel."""

    dialing: TunnelEnd
    accepting: TunnelEnd
    dialing_carrier: MemoryCarrier
    accepting_carrier: MemoryCarrier

    async def open(self, payload: bytes = b"hello") -> tuple[Route, Route]:
        near = await self.dialing.tunnel.open(payload, self.dialing.on_closed)
        return near, await self.accepting.accepted_route()


@asynccontextmanager
async def memory_tunnels(
    config: TunnelConfig = FAST,
    merge: Merge = never_merge,
    depth: int = 64,
    max_connections: int = 0,
) -> AsyncIterator[TunnelPair]:
    """Run both ends of a tunnel on the event loop's clock. On exit, close them and check for leaks."""
    async with asyncio.timeout(3 * TIMEOUT_S), Registry() as near, Registry(max_connections=max_connections) as far:
        carriers = pair(depth)
        ends = TunnelEnd(near), TunnelEnd(far)
        sides = Side.DIALING, Side.ACCEPTING
        for end, carrier, side in zip(ends, carriers, sides, strict=True):
            handlers = end.handlers(merge, side is Side.ACCEPTING)
            end.tunnel = Tunnel(carrier, end.registry, side, handlers, config, clock=asyncio.get_running_loop().time)
            end.run = asyncio.create_task(end.tunnel.run())
        try:
            for end in ends:
                await end.tunnel.ready(TIMEOUT_S)
            yield TunnelPair(*ends, *carriers)
            ends[0].tunnel.close()
            for end in ends:
                await asyncio.wait({end.run}, timeout=TIMEOUT_S)
                await end.registry.wait_idle(TIMEOUT_S)
                end.assert_no_leaks()
                assert len(end.lost) == 1
        finally:
            for end in ends:
                end.run.cancel()
            await asyncio.gather(*(end.run for end in ends), return_exceptions=True)


@dataclass
class Server:
    """A gRPC server that accepts tunnels into one registry."""

    registry: Registry
    port: int
    server: grpc.aio.Server
    ends: list[TunnelEnd] = field(default_factory=list)
    arrived: asyncio.Queue[TunnelEnd] = field(default_factory=asyncio.Queue)


@asynccontextmanager
async def grpc_server(
    config: TunnelConfig = TOLERANT, merge: Merge = never_merge, on_accept: Callable[[Route, bytes], None] | None = None
) -> AsyncIterator[Server]:
    """Serve the worker's Attach method on a free loopback port."""
    async with Registry() as registry:
        running: Server

        async def attach(carrier: Carrier, context: Context) -> None:
            end = TunnelEnd(registry)
            handlers = end.handlers(merge, True)
            if on_accept is not None:
                handlers = Handlers(merge=merge, accept=on_accept)
            end.tunnel = Tunnel(carrier, registry, Side.ACCEPTING, handlers, config)
            running.ends.append(end)
            running.arrived.put_nowait(end)
            await serve_tunnel(end.tunnel, context)

        server = attach_server(attach)
        port = server.add_insecure_port("127.0.0.1:0")
        running = Server(registry, port, server)
        await server.start()
        try:
            yield running
        finally:
            await server.stop(0.2)


@asynccontextmanager
async def grpc_dial(
    address: str, registry: Registry, config: TunnelConfig = TOLERANT, merge: Merge = never_merge
) -> AsyncIterator[TunnelEnd]:
    """Dial a tunnel and wait until the peer has answered."""
    options = [("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(address, options=options) as channel:
        end = TunnelEnd(registry)
        carrier = dial(channel, address, SERVICE)
        end.tunnel = Tunnel(carrier, registry, Side.DIALING, end.handlers(merge, False), config)
        end.run = asyncio.create_task(end.tunnel.run())
        try:
            await end.tunnel.ready(TIMEOUT_S)
            yield end
        finally:
            end.tunnel.close()
            done, _ = await asyncio.wait({end.run}, timeout=TIMEOUT_S)
            end.run.cancel()
            await asyncio.gather(end.run, return_exceptions=True)
            assert done, "the tunnel did not end by itself"


@asynccontextmanager
async def proxied_tunnel(
    config: TunnelConfig = TOLERANT, merge: Merge = never_merge
) -> AsyncIterator[tuple[TunnelEnd, Server, FaultProxy]]:
    """Start a server and dial it through a fault proxy."""
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(3 * TIMEOUT_S))
        server = await stack.enter_async_context(grpc_server(config, merge))
        proxy = await stack.enter_async_context(FaultProxy("127.0.0.1", server.port))
        registry = await stack.enter_async_context(Registry())
        end = await stack.enter_async_context(grpc_dial(proxy.address, registry, config, merge))
        yield end, server, proxy
