"""Compare a tunnel with a bare gRPC stream: payload throughput and round-trip time between two processes.

The server sends 100-byte payloads on request, `batch` of them per event loop iteration, as a worker sends one token for
each running request per step. The tunnel spreads them over 1,000 routes and batches them into frames, while the bare
stream sends one message each. A third variant never reads one of its routes, to show what that costs the others.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from itertools import cycle
from typing import Any

import grpc
import uvloop

from benchmarks.support.report import spread, write_report
from segue.tunnel import Carrier, Handlers, Registry, Route, RouteClosedError, Side, Tunnel
from segue.tunnel.grpc_carrier import Context, dial, serve_tunnel
from tests.support.attach_server import SERVICE, attach_server

PAYLOAD = b"x" * 100
ROUTES = 1_000
TIMEOUT_S = 60.0


async def serve_bare(_requests: object, context: Context) -> None:
    """Answer each "COUNT BATCH" request with COUNT messages."""
    while request := await context.read():
        for _ in range(int(request.split()[0])):
            await context.write(PAYLOAD)


async def serve_routes(carrier: Carrier, context: Context) -> None:
    """Answer each "COUNT BATCH" control message with COUNT payloads, spread over the client's routes."""
    routes: dict[bytes, list[Route]] = defaultdict(list)

    async def send(count: int, batch: int) -> None:
        for index, route in zip(range(1, count + 1), cycle(routes[b"read"])):
            route.post(PAYLOAD)
            if index % batch == 0:
                for stalled in routes[b"stalled"][-1:]:
                    stalled.post(PAYLOAD)
                await asyncio.sleep(0)

    async with Registry() as registry, asyncio.TaskGroup() as group:

        def on_control(_tunnel: Tunnel, request: bytes) -> None:
            group.create_task(send(*map(int, request.split())))

        handlers = Handlers(accept=lambda route, role: routes[role].append(route), on_control=on_control)
        await serve_tunnel(Tunnel(carrier, registry, Side.ACCEPTING, handlers), context)


async def serve() -> None:
    """Print the server's port, and serve until standard input is closed."""
    server: Any = attach_server(serve_routes)
    server.add_registered_method_handlers("segue.Bench", {"Bare": grpc.stream_stream_rpc_method_handler(serve_bare)})
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(1)


class BareClient:
    """Receives payloads as individual gRPC messages."""

    def __init__(self, channel: Any) -> None:  # The type stubs of gRPC require arguments that are optional.
        self.call = channel.stream_stream("/segue.Bench/Bare")()

    async def fetch(self, count: int, batch: int) -> None:
        """Request `count` payloads and wait for all of them."""
        await self.call.write(b"%d %d" % (count, batch))
        for _ in range(count):
            await self.call.read()


class TunnelClient:
    """Receives payloads through interceptors, as the router does."""

    def __init__(self, tunnel: Tunnel, stall: bool) -> None:
        self._tunnel = tunnel
        self._stall = stall
        self._stalled: Route | None = None
        self._remaining = 0
        self._done = asyncio.Event()

    async def open_routes(self, group: asyncio.TaskGroup) -> None:
        """Wait for the tunnel and open the routes that are read."""
        await self._tunnel.ready(TIMEOUT_S)
        for _ in range(ROUTES):
            group.create_task(self._read(await self._tunnel.open(b"read")))

    async def fetch(self, count: int, batch: int) -> None:
        """Request `count` payloads and wait for all of them. A stalled route that was dropped is reopened first."""
        if self._stall and (self._stalled is None or self._stalled.closed is not None):
            self._stalled = await self._tunnel.open(b"stalled")
        self._remaining = count
        self._done.clear()
        self._tunnel.try_control(b"%d %d" % (count, batch))
        await self._done.wait()

    async def _read(self, route: Route) -> None:
        with suppress(RouteClosedError):
            while True:
                self._count(await route.receive(intercept=self._count))

    def _count(self, _payload: bytes) -> bool:
        self._remaining -= 1
        if not self._remaining:
            self._done.set()
        return True


async def measure(client: BareClient | TunnelClient, payloads: int) -> dict[str, float]:
    """Run one round of all measurements on one client."""

    async def seconds(count: int, batch: int) -> float:
        async with asyncio.timeout(TIMEOUT_S):
            started = time.perf_counter()
            await client.fetch(count, batch)
            return time.perf_counter() - started

    results = {f"payloads_per_s_batch_{batch}": payloads / await seconds(payloads, batch) for batch in (1, 8)}
    round_trips = [await seconds(1, 1) for _ in range(max(1, payloads // 20))]
    return results | {"round_trip_p50_ms": 1_000 * statistics.median(round_trips)}


async def run(rounds: int, payloads: int) -> None:
    """Start the server process and measure every variant in each round, after one warm-up round."""
    async with AsyncExitStack() as stack:
        pipe = asyncio.subprocess.PIPE
        server = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "benchmarks.tunnel", "--serve", stdin=pipe, stdout=pipe
        )
        assert server.stdin is not None and server.stdout is not None
        stack.push_async_callback(server.wait)
        stack.callback(server.stdin.close)
        address = f"127.0.0.1:{int(await asyncio.wait_for(server.stdout.readline(), TIMEOUT_S))}"
        channel = await stack.enter_async_context(grpc.aio.insecure_channel(address))
        registry = await stack.enter_async_context(Registry())
        group = await stack.enter_async_context(asyncio.TaskGroup())
        clients: dict[str, BareClient | TunnelClient] = {"bare_stream": BareClient(channel)}
        for name, stall in (("tunnel", False), ("tunnel_with_stalled_route", True)):
            tunnel = Tunnel(dial(channel, address, SERVICE), registry, Side.DIALING, Handlers())
            group.create_task(tunnel.run())
            stack.callback(tunnel.close)
            clients[name] = client = TunnelClient(tunnel, stall)
            await client.open_routes(group)
        samples: dict[str, list[dict[str, float]]] = defaultdict(list)
        for round_index in range(rounds + 1):
            for name in sorted(clients, reverse=bool(round_index % 2)):
                samples[name].append(await measure(clients[name], payloads))
    results = {name: {key: spread(row[key] for row in rows[1:]) for key in rows[0]} for name, rows in samples.items()}
    write_report("tunnel", results)


def main() -> None:
    """Run the benchmark, or its server process."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7, help="Measured rounds.")
    parser.add_argument("--payloads", type=int, default=6_000, help="Payloads per throughput measurement.")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    uvloop.run(serve() if args.serve else run(args.rounds, args.payloads))


if __name__ == "__main__":
    main()
