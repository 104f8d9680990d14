"""A call that one catalog does not answer is repeated on another, and an outage of all of them still fails it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest

from segue.contracts.v1 import catalog_pb2_grpc, maintenance_pb2, registration_pb2
from segue.service import channel as channels
from segue.service import failover, repeating_channel, telemetry
from segue.service.access import Role
from segue.service.channel import open_catalog_channel
from segue.service.errors import ServiceError, read_error
from segue.service.transport import Transport
from segue.service.version import checked_response
from tests.libs.service.test_failover import TIMEOUT_S, NumberedCatalog, Replica, answering, listed, renew, two_replicas
from tests.support.certificates import Pki
from tests.support.otlp import otlp_receiver
from tests.support.polling import until


class StoreDownError(ServiceError):
    code = grpc.StatusCode.UNAVAILABLE


@pytest.fixture(autouse=True)
def only_failed_calls_cause_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "_PROBE_INTERVAL_S", 3_600)
    monkeypatch.setattr(channels, "_CATALOG_PROBE_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(repeating_channel, "_CHECK_AFTER_S", 3_600)
    monkeypatch.setattr(failover, "_CANDIDATE_INTERVAL_S", 0.01)


async def stop(replica: Replica) -> None:
    await replica.server.begin_shutdown()
    await replica.server.stop(0)


async def start_held_call(channel: Any, replica: Replica) -> asyncio.Future[Any]:
    """Start a call that the replica has received, but does not answer."""
    replica.catalog.renewing.clear()
    received = replica.catalog.renewals
    call = asyncio.ensure_future(checked_response(renew(channel), "catalog"))
    await until(lambda: replica.catalog.renewals > received)
    return call


@pytest.mark.parametrize("tls", [False, True])
async def test_running_and_new_calls_go_to_another_catalog(tmp_path: Path, tls: bool) -> None:
    transport = Pki(tmp_path) if tls else lambda _role: Transport()
    async with (
        two_replicas(transport(Role.CATALOG)) as replicas,
        open_catalog_channel(listed(replicas), transport(Role.WORKER)) as channel,
    ):
        first = await answering(channel)
        running = await start_held_call(channel, replicas[first])
        await stop(replicas[first])
        assert await asyncio.gather(*(answering(channel) for _ in range(20))) == [1 - first] * 20
        assert (await running).latest_epoch == 1 - first


async def test_a_service_may_lead_to_the_dead_catalog_several_times() -> None:
    async with two_replicas() as (dead, working), open_catalog_channel(dead.proxy.address, Transport()) as channel:
        running = await start_held_call(channel, dead)
        # The proxy takes its targets in turn.
        dead.proxy.targets[:] = [*[("127.0.0.1", dead.server.port)] * 7, ("127.0.0.1", working.server.port)]
        await stop(dead)
        assert (await running).latest_epoch == 1


async def test_a_call_survives_the_reset_of_its_connection_to_the_only_catalog() -> None:
    async with two_replicas() as (only, _), open_catalog_channel(only.proxy.address, Transport()) as channel:
        running = await start_held_call(channel, only)
        only.proxy.reset()
        await until(lambda: only.catalog.renewals == 2)
        only.catalog.renewing.set()
        assert (await running).latest_epoch == 0


@pytest.mark.parametrize("traced", [False, True], ids=["untraced", "traced"])
async def test_a_call_leaves_a_silent_catalog(traced: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repeating_channel, "_CHECK_AFTER_S", 0.01)
    monkeypatch.setattr(channels, "_CATALOG_PROBE_TIMEOUT_S", 1.0)
    async with two_replicas() as replicas, otlp_receiver() as receiver, AsyncExitStack() as stack:
        if traced:
            stack.push_async_callback(telemetry.shutdown)
            assert telemetry.configure("test", receiver.endpoint)
            stack.enter_context(telemetry.span("request"))
        channel = await stack.enter_async_context(open_catalog_channel(listed(replicas), Transport(keepalive_s=3_600)))
        first = await answering(channel)
        replicas[first].proxy.blackhole()
        assert await answering(channel) == 1 - first


async def test_a_slow_call_on_a_working_catalog_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repeating_channel, "_CHECK_AFTER_S", 0.01)
    async with two_replicas() as replicas, open_catalog_channel(listed(replicas), Transport()) as channel:
        slow = replicas[await answering(channel)]
        running = await start_held_call(channel, slow)
        for _ in range(3):
            previous = channel._check
            await until(lambda previous=previous: channel._check is not previous)
        slow.catalog.renewing.set()
        assert (await running).latest_epoch == slow.catalog.number
        assert sum(replica.catalog.renewals for replica in replicas) == 2


async def test_a_catalogs_own_error_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(catalog: NumberedCatalog, request: Any, context: Any) -> None:
        catalog.renewals += 1
        raise StoreDownError("etcd is down", remedy="retry later")

    monkeypatch.setattr(NumberedCatalog, "KeepAlive", refuse)
    async with two_replicas() as replicas, open_catalog_channel(listed(replicas), Transport()) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await renew(channel)
        assert read_error(raised.value).reason == "STORE_DOWN"
        assert sum(replica.catalog.renewals for replica in replicas) == 1


async def test_an_outage_is_searched_once_and_a_later_loss_again() -> None:
    async with two_replicas() as replicas, open_catalog_channel(listed(replicas), Transport()) as channel:
        first = await answering(channel)
        for replica in replicas:
            replica.proxy.refuse = True
            replica.proxy.reset()
        checks = set()
        for _ in range(3):
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await renew(channel)
            assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
            checks.add(channel._check)
        assert len(checks) == 1

        for replica in replicas:
            replica.proxy.refuse = False
        await catalog_pb2_grpc.CatalogStub(channel).KeepAlive(registration_pb2.KeepAliveRequest(), wait_for_ready=True)
        await stop(replicas[first])
        assert await answering(channel) == 1 - first


async def test_the_search_ends_at_the_calls_timeout() -> None:
    async with two_replicas() as replicas, open_catalog_channel(listed(replicas), Transport()) as channel:
        first = await answering(channel)
        replicas[1 - first].proxy.blackhole()
        await stop(replicas[first])
        with pytest.raises(grpc.aio.AioRpcError):
            await catalog_pb2_grpc.CatalogStub(channel).KeepAlive(registration_pb2.KeepAliveRequest(), timeout=0.1)


async def test_a_cancelled_call_is_not_repeated() -> None:
    async with two_replicas() as replicas, open_catalog_channel(listed(replicas), Transport()) as channel:
        held = replicas[await answering(channel)]
        running = await start_held_call(channel, held)
        running.cancel()
        await asyncio.wait([running])
        assert running.cancelled() and channel._check is None


async def test_a_download_continues_where_it_broke_off(monkeypatch: pytest.MonkeyPatch) -> None:
    async def get_bundle(catalog: NumberedCatalog, request: Any, context: Any) -> AsyncIterator[Any]:
        yield registration_pb2.GetBundleResponse(data=b"a")
        await catalog.renewing.wait()
        yield registration_pb2.GetBundleResponse(data=b"b")

    monkeypatch.setattr(NumberedCatalog, "GetBundle", get_bundle)
    async with two_replicas() as replicas, open_catalog_channel(listed(replicas), Transport()) as channel:
        first = replicas[await answering(channel)]
        first.catalog.renewing.clear()
        pieces = aiter(catalog_pb2_grpc.CatalogStub(channel).GetBundle(registration_pb2.GetBundleRequest()))
        assert (await anext(pieces)).data == b"a"
        await stop(first)
        assert [piece.data async for piece in pieces] == [b"b"]


async def test_a_job_is_repeated_only_before_its_first_message(monkeypatch: pytest.MonkeyPatch) -> None:
    async def purge(catalog: NumberedCatalog, request: Any, context: Any) -> AsyncIterator[Any]:
        yield maintenance_pb2.PurgeResponse(phase=str(catalog.number))
        await asyncio.Event().wait()

    monkeypatch.setattr(NumberedCatalog, "Purge", purge)
    async with two_replicas() as replicas, open_catalog_channel(listed(replicas), Transport()) as channel:
        first = await answering(channel)
        await stop(replicas[first])
        messages = aiter(catalog_pb2_grpc.CatalogStub(channel).Purge(maintenance_pb2.PurgeRequest()))
        assert (await anext(messages)).phase == str(1 - first)

        replicas[1 - first].proxy.reset()
        with pytest.raises(grpc.aio.AioRpcError):
            await anext(messages)
