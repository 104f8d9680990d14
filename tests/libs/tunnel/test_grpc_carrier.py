"""Tunnels over real gRPC streams and a fault proxy: every route is closed exactly once and nothing leaks."""

import asyncio
import random
from contextlib import AsyncExitStack
from dataclasses import replace

import grpc
import grpc.aio
import pytest

from segue.contracts.v1 import tunnel_pb2, worker_pb2_grpc
from segue.tunnel import (
    CarrierLostError,
    Closed,
    CloseReason,
    FrameKind,
    Registry,
    Route,
    RouteClosedError,
    TunnelClosedError,
)
from segue.tunnel.frames import encode, encode_u64
from segue.tunnel.grpc_carrier import dial
from tests.libs.tunnel.support.harness import (
    TIMEOUT_S,
    TOLERANT,
    Server,
    TunnelEnd,
    grpc_dial,
    grpc_server,
    proxied_tunnel,
    until_done,
)
from tests.support.attach_server import SERVICE
from tests.support.fault_proxy import Direction, FaultProxy
from tests.support.polling import until


def set_health(end: TunnelEnd, **limits: float) -> None:
    end.tunnel.health._limits = replace(TOLERANT.health, **limits)


async def open_routes(end: TunnelEnd, server_end: TunnelEnd, count: int) -> list[Route]:
    routes = [await end.tunnel.open(b"open", end.on_closed) for _ in range(count)]
    for _ in routes:
        await server_end.accepted_route()
    return routes


async def assert_lost(end: TunnelEnd, server: Server, server_end: TunnelEnd, routes: list[Route]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        closed = await end.run
    assert closed.reason is CloseReason.PEER_LOST and not closed.by_peer
    for registry in (end.registry, server.registry):
        await registry.wait_idle(TIMEOUT_S)
        assert registry.snapshot().bindings == 0
    for side in (end, server_end):
        assert {conn_id: [closed.reason for closed in ends] for conn_id, ends in side.closes.items()} == {
            route.conn_id: [CloseReason.PEER_LOST] for route in routes
        }
        assert len(side.lost) == 1


async def test_round_trip_over_grpc() -> None:
    async with proxied_tunnel() as (end, server, _):
        server_end = await server.arrived.get()
        near = await end.tunnel.open(b"hello")
        far = await server_end.accepted_route()
        payload = bytes(range(256)) * 4096
        far.post(payload)
        near.try_send(b"up")
        assert await asyncio.wait_for(near.receive(), TIMEOUT_S) == payload
        assert await asyncio.wait_for(far.receive(), TIMEOUT_S) == b"up"
        far.close()
        assert [piece async for piece in until_done(near)] == []


@pytest.mark.parametrize("fault", ["reset", "cut", "half_close_up", "half_close_down"])
async def test_broken_connection_is_detected_without_pings(fault: str) -> None:
    async with proxied_tunnel() as (end, server, proxy):
        server_end = await server.arrived.get()
        routes = await open_routes(end, server_end, 20)
        if fault == "reset":
            proxy.reset()
        elif fault == "cut":
            proxy.cut_after(10)
        elif fault == "half_close_up":
            proxy.half_close(Direction.UP)
        else:
            proxy.half_close(Direction.DOWN)
        await assert_lost(end, server, server_end, routes)


@pytest.mark.parametrize("directions", [{Direction.UP}, {Direction.DOWN}, set(Direction)])
async def test_packet_loss_is_detected_by_pings(directions: set[Direction]) -> None:
    async with proxied_tunnel() as (end, server, proxy):
        server_end = await server.arrived.get()
        routes = await open_routes(end, server_end, 20)
        proxy.blackhole(directions=frozenset(directions))
        for side in (end, server_end):
            set_health(side, pong_timeout_s=0.3)
        await assert_lost(end, server, server_end, routes)


async def test_latency_degrades_the_tunnel_until_it_ends() -> None:
    async with proxied_tunnel() as (end, _, proxy):
        health = end.tunnel.health
        await until(lambda: len(health._samples) >= 5)
        set_health(end, ping_floor_s=0.05)
        proxy.delay(0.15 + 4 * max(health._samples))
        await until(lambda: bool(health.reasons))
        proxy.heal()
        await until(lambda: not health.reasons)
        assert end.tunnel.closed is None


async def test_server_shutdown_reason_reaches_the_client() -> None:
    async with proxied_tunnel() as (end, server, _):
        server_end = await server.arrived.get()
        near = await end.tunnel.open(b"x", end.on_closed)
        await server_end.accepted_route()
        server_end.tunnel.close(CloseReason.SHUTDOWN, "leaving")
        async with asyncio.timeout(TIMEOUT_S):
            assert await end.run == Closed(CloseReason.SHUTDOWN, "leaving", by_peer=True)
        with pytest.raises(RouteClosedError) as caught:
            await asyncio.wait_for(near.receive(), TIMEOUT_S)
        assert caught.value.closed.reason is CloseReason.SHUTDOWN


@pytest.mark.parametrize("closer", ["client", "server"])
async def test_graceful_close_delivers_queued_payloads(closer: str) -> None:
    async with proxied_tunnel() as (end, server, proxy):
        server_end = await server.arrived.get()
        near = await end.tunnel.open(b"x")
        far = await server_end.accepted_route()
        proxy.delay(0.05)
        this, sender, receiver = (end, near, far) if closer == "client" else (server_end, far, near)
        payloads = [bytes([index]) * 20_000 for index in range(20)]
        for payload in payloads:
            sender.try_send(payload)
        this.tunnel.close(CloseReason.RETIRED)
        received: list[bytes] = []
        with pytest.raises(RouteClosedError) as caught:
            while True:
                received.append(await asyncio.wait_for(receiver.receive(), TIMEOUT_S))
        assert b"".join(received) == b"".join(payloads)
        assert caught.value.closed == Closed(CloseReason.RETIRED, "", by_peer=True)


async def test_a_client_that_writes_before_it_reads_the_close_still_gets_it() -> None:
    async with grpc_server() as server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        carrier = dial(channel, "server", SERVICE)
        tunnel = (await server.arrived.get()).tunnel
        tunnel.try_control(b"the last result")
        tunnel.close(CloseReason.SHUTDOWN)
        for sequence in range(1, 51):
            await carrier.write(encode(FrameKind.PING, sequence, [(0, encode_u64(sequence))]))
            await asyncio.sleep(0.002)
        await carrier.finish()
        frames = []
        async with asyncio.timeout(TIMEOUT_S):
            while (data := await carrier.read()) is not None:
                frames.append(tunnel_pb2.Frame.FromString(data))
        assert b"the last result" in [item.payload for frame in frames for item in frame.items]
        assert [close.conn_id for close in frames[-1].closes] == [0]


async def test_a_handler_killed_by_server_stop_leaks_nothing() -> None:
    async with proxied_tunnel() as (end, server, _):
        server_end = await server.arrived.get()
        await open_routes(end, server_end, 10)
        await server.server.stop(0)
        async with asyncio.timeout(TIMEOUT_S):
            assert (await end.run).reason is CloseReason.PEER_LOST
        await server.registry.wait_idle(TIMEOUT_S)
        assert [len(ends) for ends in server_end.closes.values()] == [1] * 10


async def test_refused_connection_fails_the_first_read() -> None:
    async with Registry() as registry, FaultProxy("127.0.0.1", 1) as proxy:
        proxy.refuse = True
        async with grpc.aio.insecure_channel(proxy.address) as channel:
            carrier = dial(channel, proxy.address, SERVICE)
            with pytest.raises(CarrierLostError, match="UNAVAILABLE"):
                async with asyncio.timeout(TIMEOUT_S):
                    await carrier.read()
            assert registry.snapshot().tunnels == 0


@pytest.mark.slow
async def test_every_route_ends_once_under_random_faults() -> None:
    rng = random.Random(1)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(3 * TIMEOUT_S))

        def serve(route: Route, payload: bytes) -> None:
            for index in range(8):
                route.post(b"%d" % index)
            route.close(CloseReason.DONE)

        server = await stack.enter_async_context(grpc_server(on_accept=serve))
        registry = await stack.enter_async_context(Registry())
        ends: dict[int, int] = {}
        outcomes = {"done": 0, "lost": 0}

        def on_closed(route: Route, _closed: Closed) -> None:
            ends[route.conn_id] = ends.get(route.conn_id, 0) + 1

        async def run_client(end: TunnelEnd) -> None:
            while end.tunnel.closed is None:
                try:
                    route = await end.tunnel.open(b"go", on_closed)
                except TunnelClosedError:
                    return
                opened.append(route.conn_id)
                received: list[bytes] = []
                try:
                    async for payload in until_done(route):
                        received.append(payload)  # noqa: PERF401 - kept when the iteration raises
                except RouteClosedError:
                    outcomes["lost"] += 1
                    assert received == [b"%d" % index for index in range(len(received))]
                else:
                    outcomes["done"] += 1
                    assert received == [b"%d" % index for index in range(8)]

        opened: list[int] = []

        async def dial_and_break(proxy: FaultProxy) -> None:
            for _ in range(4):
                async with grpc_dial(proxy.address, registry) as end:
                    clients = [asyncio.create_task(run_client(end)) for _ in range(25)]
                    await asyncio.sleep(rng.uniform(0.05, 0.15))
                    fault = rng.choice(["reset", "blackhole", "cut", "half", "cancel"])
                    if fault == "reset":
                        proxy.reset()
                    elif fault == "blackhole":
                        proxy.blackhole()
                        set_health(end, pong_timeout_s=0.3)
                    elif fault == "cut":
                        proxy.cut_after(rng.randrange(2000))
                    elif fault == "half":
                        proxy.half_close(rng.choice(list(Direction)))
                    else:
                        end.run.cancel()
                    await asyncio.wait({end.run}, timeout=TIMEOUT_S)
                    assert end.run.done(), fault
                    await asyncio.gather(*clients)
                    proxy.heal()
                    proxy.reset()

        proxies = [await stack.enter_async_context(FaultProxy("127.0.0.1", server.port)) for _ in range(4)]
        async with asyncio.TaskGroup() as group:
            for proxy in proxies:
                group.create_task(dial_and_break(proxy))
        await registry.wait_idle(TIMEOUT_S)
        await server.registry.wait_idle(TIMEOUT_S)
        assert ends == dict.fromkeys(opened, 1)
        assert outcomes["done"] + outcomes["lost"] == len(opened) > 100
        assert registry.snapshot().tunnels == 0


class TestInterop:
    """The raw Attach handler is wire-compatible with the generated gRPC stub."""

    async def test_a_generated_stub_talks_to_a_tunnel(self) -> None:
        async with grpc_server() as server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
            call = worker_pb2_grpc.WorkerStub(channel).Attach()
            nonce = encode_u64(7)
            await call.write(tunnel_pb2.Frame.FromString(encode(FrameKind.PING, 1, [(0, nonce)])))
            async with asyncio.timeout(TIMEOUT_S):
                while True:
                    frame = await call.read()
                    if frame.kind == tunnel_pb2.FRAME_KIND_PONG:
                        break
            assert frame.items[0].payload == nonce
            call.cancel()

    async def test_corrupt_frame_aborts_the_call_with_data_loss(self) -> None:
        async with grpc_server() as server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
            call = worker_pb2_grpc.WorkerStub(channel).Attach()
            await call.write(tunnel_pb2.Frame(kind=1, seq=1, crc32=1, items=[tunnel_pb2.Item(conn_id=1, payload=b"x")]))
            async with asyncio.timeout(TIMEOUT_S):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    while await call.read() is not grpc.aio.EOF:
                        pass
            assert caught.value.code() is grpc.StatusCode.DATA_LOSS
            assert "corrupt frame (checksum)" in (caught.value.details() or "")
            assert server.ends[0].accepted.empty()
