"""`watch_prefix` misses no change. Scripted servers test each resume rule, and a real etcd tests them together."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import pytest
from aetcd import rpc
from aetcd.rpc import rpc_pb2_grpc

from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError
from segue_catalog.etcd.transaction import Delete, GetPrefix, Put
from segue_catalog.etcd.watch import Changes, Lost, Resumed, Snapshot, WatchEvent, watch_prefix
from segue_cli.embedded.etcd import EtcdServer
from tests.services.catalog.support.etcd_servers import DisposableEtcd, disposable_etcd, etcd_client
from tests.services.catalog.support.server import TIMEOUT_S
from tests.support.fault_proxy import FaultProxy
from tests.support.polling import until


def created(*, header: int) -> Any:
    """Return the confirmation of a watch. `header` is the store's current revision."""
    return rpc.WatchResponse(header=rpc.ResponseHeader(revision=header), created=True)


def changed(*revisions: int, header: int) -> Any:
    """Return one write at each of `revisions`. `header` is the store's current revision."""
    events = [rpc.Event(kv=rpc.KeyValue(key=b"p/k", mod_revision=revision)) for revision in revisions]
    return rpc.WatchResponse(header=rpc.ResponseHeader(revision=header), events=events)


@dataclass
class ScriptedEtcd(rpc_pb2_grpc.KVServicer, rpc_pb2_grpc.WatchServicer):
    """A fake etcd server.

    Attributes:
        listings: The revision of each successive listing.
        watches: The responses of each successive watch, which then fails. Further watches never respond.
        start_revisions: The revision from which the client requested each watch.
    """

    listings: list[int]
    watches: list[list[Any]]
    start_revisions: list[int] = field(default_factory=list)

    async def Txn(self, request: Any, context: Any) -> Any:
        header = rpc.ResponseHeader(revision=self.listings.pop(0))
        return rpc.TxnResponse(header=header, succeeded=True, responses=[rpc.ResponseOp()])

    async def Watch(self, requests: Any, context: Any) -> AsyncIterator[Any]:
        self.start_revisions.append((await anext(requests)).create_request.start_revision)
        if not self.watches:
            await asyncio.Event().wait()
        for response in self.watches.pop(0):
            yield response
        await context.abort(grpc.StatusCode.UNAVAILABLE, "end of script")

    async def first_events(self, count: int, watch_timeout_s: float = TIMEOUT_S) -> list[WatchEvent]:
        """Return the first events that `watch_prefix` yields against this server."""
        server = grpc.aio.server()
        rpc_pb2_grpc.add_KVServicer_to_server(self, server)
        rpc_pb2_grpc.add_WatchServicer_to_server(self, server)
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            async with etcd_client(f"127.0.0.1:{port}") as client, aclosing(watch_prefix(client, b"p/")) as stream:
                snapshot = await anext(stream)
                client.timeout_s = watch_timeout_s
                return [snapshot] + [await anext(stream) for _ in range(count - 1)]
        finally:
            await server.stop(None)


def write_revisions(events: list[WatchEvent]) -> list[int]:
    return [kv.mod_revision for event in events if isinstance(event, Changes) for _, kv in event.events if kv]


async def events_until(stream: AsyncIterator[WatchEvent], kind: type) -> list[Any]:
    """Return the events up to and including the next one of this kind."""
    events = [await anext(stream)]
    while not isinstance(events[-1], kind):
        events.append(await anext(stream))
    return events


async def test_watch_resumes_after_the_last_event_and_not_after_the_header_revision() -> None:
    server = ScriptedEtcd(
        listings=[10],
        watches=[[created(header=50), changed(11, 12, header=50)], [created(header=50), changed(13, header=50)]],
    )
    events = await server.first_events(count=6)
    assert server.start_revisions == [11, 13] and write_revisions(events) == [11, 12, 13]
    assert list(map(type, events)) == [Snapshot, Resumed, Changes, Lost, Resumed, Changes]


async def test_disconnect_before_the_first_event_resumes_after_the_listing() -> None:
    server = ScriptedEtcd(listings=[10], watches=[[created(header=40)], [created(header=60), changed(11, header=60)]])
    events = await server.first_events(count=5)
    assert server.start_revisions == [11, 11] and write_revisions(events) == [11]


async def test_compaction_causes_a_new_listing_without_reporting_a_disconnect() -> None:
    compacted = rpc.WatchResponse(canceled=True, compact_revision=80)
    server = ScriptedEtcd(
        listings=[10, 90], watches=[[created(header=90), compacted], [created(header=90), changed(91, header=91)]]
    )
    events = await server.first_events(count=5)
    assert server.start_revisions == [11, 91]
    assert list(map(type, events)) == [Snapshot, Resumed, Snapshot, Resumed, Changes]


async def test_revision_that_went_backwards_causes_a_new_listing() -> None:
    server = ScriptedEtcd(listings=[10, 5], watches=[[created(header=5)], [created(header=5), changed(6, header=6)]])
    events = await server.first_events(count=4)
    assert server.start_revisions == [11, 6]
    assert list(map(type, events)) == [Snapshot, Snapshot, Resumed, Changes]


async def test_disconnects_leak_no_tasks() -> None:
    before = asyncio.all_tasks()
    # A snapshot, and four watches that each resume and are lost.
    await ScriptedEtcd(listings=[10], watches=[[created(header=10)]] * 4).first_events(count=1 + 4 * 2)
    await until(lambda: asyncio.all_tasks() <= before)


async def test_watch_that_is_never_confirmed_times_out() -> None:
    events = await ScriptedEtcd(listings=[10], watches=[]).first_events(count=2, watch_timeout_s=0.1)
    assert list(map(type, events)) == [Snapshot, Lost]


async def test_watch_catches_up_after_disconnects_and_compaction(
    etcd: EtcdClient, etcd_server: EtcdServer, prefix: str
) -> None:
    keys = [f"{prefix}{index:03d}".encode() for index in range(22)]

    async def put(key: bytes) -> int:
        return (await etcd.transact(success=[Put(key, b"value")])).revision

    async with (
        FaultProxy("127.0.0.1", etcd_server.client_port) as proxy,
        etcd_client(proxy.address) as client,
        aclosing(watch_prefix(client, prefix.encode())) as stream,
    ):
        await put(keys[0])
        await events_until(stream, Resumed)
        proxy.refuse = True
        proxy.reset()
        await events_until(stream, Lost)
        missed = [await put(key) for key in keys[1:20]]
        proxy.heal()
        delivered: list[int] = []
        while missed[-1] not in delivered:
            delivered += write_revisions(await events_until(stream, Changes))
        assert delivered == missed

        proxy.refuse = True
        proxy.reset()
        await events_until(stream, Lost)
        await etcd.transact(success=[Delete(keys[0])])
        await etcd._kv.Compact(rpc.CompactionRequest(revision=await put(keys[20]), physical=True))
        proxy.heal()
        snapshot = (await events_until(stream, Snapshot))[-1]
        assert [kv.key for kv in snapshot.kvs] == keys[1:21]
        revision = await put(keys[21])
        assert write_revisions(await events_until(stream, Changes)) == [revision]


@pytest.mark.slow
async def test_every_acknowledged_write_is_delivered_once_and_in_order_across_etcd_kills(tmp_path: Path) -> None:
    acknowledged: list[int] = []
    delivered: list[int] = []
    stop = asyncio.Event()

    async def put_until_acknowledged(client: EtcdClient, key: bytes) -> int:
        while True:
            try:
                return (await client.transact(success=[Put(key, b"v")])).revision
            except EtcdError:
                await asyncio.sleep(0.02)

    async def write(client: EtcdClient) -> None:
        while not stop.is_set():
            acknowledged.append(await put_until_acknowledged(client, b"p/%06d" % len(acknowledged)))
        await put_until_acknowledged(client, b"p/last")

    async def wait_for_writes(count: int) -> None:
        goal = len(acknowledged) + count
        await until(lambda: len(acknowledged) >= goal)

    async def kill_twice(server: DisposableEtcd) -> None:
        for _ in range(2):
            await wait_for_writes(200)
            await server.kill()
        await wait_for_writes(50)
        stop.set()

    async with disposable_etcd(tmp_path) as server, etcd_client(server.endpoint) as client:
        async with aclosing(watch_prefix(client, b"p/")) as stream, asyncio.TaskGroup() as tasks:
            assert isinstance((await events_until(stream, Resumed))[0], Snapshot)
            tasks.create_task(write(client))
            tasks.create_task(kill_twice(server))
            async for event in stream:
                assert not isinstance(event, Snapshot)
                delivered += write_revisions([event])
                if isinstance(event, Changes) and event.events[-1][0] == b"p/last":
                    break
        (stored,) = (await client.read([GetPrefix(b"p/0")])).reads
    assert delivered == sorted(set(delivered))
    assert set(acknowledged) | {kv.mod_revision for kv in stored} <= set(delivered)
