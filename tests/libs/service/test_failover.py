"""A channel to several catalogs leaves one that cannot work, and stays where it is if none can."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest

from segue.backoff import Backoff
from segue.contracts.v1 import catalog_pb2_grpc, registration_pb2
from segue.service import channel as channels
from segue.service import failover, repeating_channel, telemetry
from segue.service.access import Role
from segue.service.channel import open_catalog_channel, open_channel
from segue.service.failover import FailoverChannel
from segue.service.grpc_server import GrpcServer
from segue.service.transport import Transport
from segue.service.version import checked_stream
from segue.service.watch import watch_forever
from tests.support.certificates import Pki
from tests.support.fault_proxy import FaultProxy
from tests.support.otlp import otlp_receiver
from tests.support.polling import until

TIMEOUT_S = 60.0
NO_DELAY = Backoff(initial_s=0.001, max_s=0.001)


class NumberedCatalog(catalog_pb2_grpc.CatalogServicer):
    """Answers with its own number. Renewals wait while `renewing` is clear."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.renewals = 0
        self.renewing = asyncio.Event()
        self.renewing.set()

    async def KeepAlive(self, request: Any, context: Any) -> Any:
        self.renewals += 1
        await self.renewing.wait()
        return registration_pb2.KeepAliveResponse(latest_epoch=self.number)

    async def WatchEndpoints(self, request: Any, context: Any) -> AsyncIterator[Any]:
        yield registration_pb2.EndpointMap(revision=self.number)
        await asyncio.Event().wait()


@dataclass
class Replica:
    catalog: NumberedCatalog
    server: GrpcServer
    proxy: FaultProxy


@pytest.fixture(autouse=True)
def quick_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "_PROBE_INTERVAL_S", 0.01)
    monkeypatch.setattr(channels, "_CATALOG_SEARCH_BACKOFF", NO_DELAY)
    monkeypatch.setattr(channels, "_CATALOG_PROBE_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(repeating_channel, "_CHECK_AFTER_S", TIMEOUT_S)


@asynccontextmanager
async def two_replicas(transport: Transport | None = None) -> AsyncIterator[list[Replica]]:
    async with asyncio.timeout(TIMEOUT_S), AsyncExitStack() as stack:
        replicas = []
        for number in range(2):
            catalog = NumberedCatalog(number)
            server = GrpcServer("127.0.0.1:0", transport or Transport())
            server.add(catalog, catalog_pb2_grpc.add_CatalogServicer_to_server, "segue.v1.Catalog")
            await server.start()
            stack.push_async_callback(server.stop, 0)
            await server.set_serving(True)
            proxy = await stack.enter_async_context(FaultProxy("127.0.0.1", server.port))
            replicas.append(Replica(catalog, server, proxy))
        yield replicas


def listed(replicas: list[Replica]) -> str:
    return ",".join(replica.proxy.address for replica in replicas)


def renew(channel: Any) -> Any:
    return catalog_pb2_grpc.CatalogStub(channel).KeepAlive(registration_pb2.KeepAliveRequest(), timeout=TIMEOUT_S)


async def answering(channel: Any) -> int:
    """Return the number of the catalog that new calls reach."""
    return (await renew(channel)).latest_epoch


@asynccontextmanager
async def watching(channel: Any) -> AsyncIterator[asyncio.Queue[int]]:
    """Follow the endpoint map as a router does, and yield the numbers of the catalogs that send one."""
    stub = catalog_pb2_grpc.CatalogStub(channel)
    numbers: asyncio.Queue[int] = asyncio.Queue()
    async with asyncio.TaskGroup() as tasks:
        watch = tasks.create_task(
            watch_forever(
                lambda: checked_stream(stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest()), "catalog"),
                lambda message: numbers.put_nowait(message.revision),
                on_disconnect=lambda _reason: None,
                backoff=NO_DELAY,
            )
        )
        yield numbers
        assert not watch.done()
        watch.cancel()


@pytest.mark.parametrize("tls", [False, True])
async def test_calls_and_watches_move_while_a_running_call_finishes(tmp_path: Path, tls: bool) -> None:
    transport = Pki(tmp_path) if tls else lambda _role: Transport()
    async with (
        two_replicas(transport(Role.CATALOG)) as replicas,
        open_catalog_channel(listed(replicas), transport(Role.WORKER)) as channel,
        watching(channel) as maps,
    ):
        first = await maps.get()
        left = replicas[first]
        left.catalog.renewing.clear()
        running = renew(channel)

        await left.server.set_serving(False)
        assert await maps.get() == 1 - first
        assert await answering(channel) == 1 - first

        left.catalog.renewing.set()
        assert (await running).latest_epoch == first
        del running  # gRPC keeps the connection of a closed channel for as long as one of its calls exists.
        await until(lambda: left.proxy.connections == 0)


@pytest.mark.parametrize("fault", ["silent", "refused"])
async def test_a_broken_link_is_left(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channels, "_CATALOG_PROBE_TIMEOUT_S", 0.2)
    async with (
        two_replicas() as replicas,
        open_catalog_channel(listed(replicas), Transport(keepalive_s=3_600)) as channel,
        watching(channel) as maps,
    ):
        first = await maps.get()
        proxy = replicas[first].proxy
        if fault == "silent":
            proxy.blackhole()
        else:
            proxy.refuse = True
            proxy.reset()
        assert await maps.get() == 1 - first


@pytest.mark.parametrize("kind", ["load balancer", "several addresses"])
async def test_one_target_can_stand_for_several_catalogs(kind: str) -> None:
    async with two_replicas() as replicas:
        # gRPC treats this list as it does the addresses of a DNS name.
        target = f"ipv4:{listed(replicas)}"
        if kind == "load balancer":
            replicas[0].proxy.targets.append(("127.0.0.1", replicas[1].server.port))
            target = replicas[0].proxy.address

        def connect(_name: str) -> grpc.aio.Channel:
            return open_channel(target, Transport(), Role.CATALOG)

        channel = FailoverChannel("name", connect, channels._is_serving, probe_timeout_s=TIMEOUT_S, backoff=NO_DELAY)
        async with channel, watching(channel) as maps:
            current = await maps.get()
            for _ in range(2):
                await replicas[1 - current].server.set_serving(True)
                await replicas[current].server.set_serving(False)
                current = 1 - current
                assert await maps.get() == current


async def test_nothing_moves_while_no_catalog_works() -> None:
    async with (
        two_replicas() as replicas,
        open_catalog_channel(listed(replicas), Transport()) as channel,
        watching(channel) as maps,
    ):
        first = await maps.get()
        other = replicas[1 - first]
        await other.server.set_serving(False)
        await replicas[first].server.set_serving(False)
        await until(lambda: other.proxy.accepted >= 5)
        assert channel.failing_s > 0
        assert await answering(channel) == first
        assert maps.empty(), "the watch was interrupted"

        await replicas[first].server.set_serving(True)
        await until(lambda: channel.failing_s == 0)
        await until(lambda: [replicas[first].proxy.connections, other.proxy.connections] == [1, 0])


async def test_single_failed_probes_open_no_connection_and_lasting_ones_back_off() -> None:
    results = iter([False, True] * 5)
    connections = 0
    attempts: list[int] = []

    class RecordedBackoff:
        def delay_s(self, failures: int, _sample: float) -> float:
            attempts.append(failures)
            return 0.0 if failures < 4 else TIMEOUT_S

    def connect(address: str) -> grpc.aio.Channel:
        nonlocal connections
        connections += 1
        return open_channel(address, Transport())

    async def probe(_channel: grpc.aio.Channel) -> bool:
        return next(results, False)

    channel = FailoverChannel("a:1,b:1", connect, probe, probe_timeout_s=TIMEOUT_S, backoff=RecordedBackoff())
    async with asyncio.timeout(TIMEOUT_S), channel:
        await until(lambda: 4 in attempts)
    assert attempts == [1] * 5 + [1, 2, 3, 4]  # Five single failures, and then one that lasts.
    # The first connection, and a search of both addresses after each of the failures 2, 3 and 4.
    assert connections == 1 + 3 * 2


@pytest.mark.parametrize("addresses", ["a:1,b:1", "a:1,b:1,c:1"])
async def test_a_server_that_missed_one_search_is_found_by_the_next(addresses: str) -> None:
    """The backoff grows with each search, and a worker's lease lapses if it takes many."""
    address_of: dict[grpc.aio.Channel, str] = {}
    searches = 0

    class CountingBackoff:
        def delay_s(self, failures: int, _sample: float) -> float:
            nonlocal searches
            searches = failures
            return 0.0

    def connect(address: str) -> grpc.aio.Channel:
        opened = open_channel(address, Transport())
        address_of[opened] = address
        return opened

    async def probe(candidate: grpc.aio.Channel) -> bool:
        return address_of[candidate] == working and searches > 1

    channel = FailoverChannel(addresses, connect, probe, probe_timeout_s=TIMEOUT_S, backoff=CountingBackoff())
    working = next(address for address in addresses.split(",") if address != channel.address)
    async with channel:
        await until(lambda: channel.address == working)
    assert searches == 2


async def test_a_command_chooses_a_working_catalog_before_its_first_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "_PROBE_INTERVAL_S", 3_600)
    monkeypatch.setattr(failover.random, "shuffle", lambda _targets: None)
    async with two_replicas() as replicas:
        await replicas[0].server.set_serving(False)
        async with open_catalog_channel(f"127.0.0.1:1, {listed(replicas)}", Transport()) as channel:
            await channel.choose_server()
            assert await answering(channel) == 1


async def test_a_watch_that_is_still_connecting_is_interrupted_in_its_first_write() -> None:
    """A restarting etcd accepts connections before it answers on them, and its watches begin with a write."""
    async with two_replicas() as (starting, working):
        starting.proxy.blackhole()
        targets = iter([starting.proxy.address, working.proxy.address])
        opened: list[grpc.aio.Channel] = []
        may_probe = asyncio.Event()

        def connect(_name: str) -> grpc.aio.Channel:
            # This option is the timeout of a connection attempt, which must not end the write instead.
            opened.append(grpc.aio.insecure_channel(next(targets), [("grpc.min_reconnect_backoff_ms", 3_600_000)]))
            return opened[-1]

        async def is_second(candidate: grpc.aio.Channel) -> bool:
            await may_probe.wait()
            return candidate is not opened[0]

        channel = FailoverChannel("name", connect, is_second, probe_timeout_s=TIMEOUT_S, backoff=NO_DELAY)
        async with channel:
            watch = channel.stream_stream("/etcdserverpb.Watch/Watch")()
            write = asyncio.create_task(watch.write(b""))
            await until(lambda: starting.proxy.accepted == 1)
            assert not write.done()

            may_probe.set()
            with pytest.raises(grpc.aio.AioRpcError, match="moved to another server"):
                await write


@pytest.mark.parametrize("traced", [False, True], ids=["untraced", "traced"])
async def test_a_channel_closes_at_any_point_of_a_probe(traced: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "_PROBE_INTERVAL_S", 0)
    async with two_replicas() as replicas, otlp_receiver() as receiver, AsyncExitStack() as stack:
        if traced:
            stack.push_async_callback(telemetry.shutdown)
            assert telemetry.configure("test", receiver.endpoint)
        for loop_iterations in range(20):
            async with open_catalog_channel(listed(replicas), Transport()) as channel:
                for _ in range(loop_iterations):
                    await asyncio.sleep(0)
            assert channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN
