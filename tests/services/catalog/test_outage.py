"""While etcd or the object store is unavailable, calls fail with a retry hint. Afterwards the catalog recovers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from google.protobuf.message import Message

from segue.backoff import Backoff
from segue.contracts.v1 import chunks_pb2, cleanup_pb2, decisions_pb2, maintenance_pb2, registration_pb2
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.minio import MinioServer
from tests.services.catalog.support.etcd_servers import disposable_etcd
from tests.services.catalog.support.factories import DAY_MS, TOKENS, Tenant, registration
from tests.services.catalog.support.server import (
    TIMEOUT_S,
    RunningCatalog,
    expect_error,
    job_result,
    listed_epochs,
    read_until,
    retry_unavailable,
)
from tests.support.fault_proxy import FaultProxy
from tests.support.polling import until


@pytest.fixture
async def etcd_proxy(etcd_server: EtcdServer) -> AsyncIterator[FaultProxy]:
    async with FaultProxy("127.0.0.1", etcd_server.client_port) as proxy:
        yield proxy


@pytest.fixture
async def proxied(catalog: RunningCatalog, etcd_proxy: FaultProxy) -> AsyncIterator[RunningCatalog]:
    """A second instance of `catalog` that reaches etcd through `etcd_proxy`."""
    async with catalog.second_instance(etcd_endpoint=etcd_proxy.address) as instance:
        await instance.servicer.endpoint_watcher.current()
        yield instance


def refuse_connections(proxy: FaultProxy) -> None:
    proxy.refuse = True
    proxy.reset()


def valid_requests() -> list[Message]:
    """Return a request for every method that uses etcd, except the two watches."""
    tenant = Tenant()
    chunks = tenant.chain(TOKENS)
    return [
        registration("w"),
        registration_pb2.KeepAliveRequest(worker="w", epoch=1, lease_id=1),
        registration_pb2.DeregisterRequest(worker="w", epoch=1),
        registration_pb2.ResolveNameRequest(name="gemma"),
        registration_pb2.SetNameRequest(name="gemma"),
        registration_pb2.ListModelsRequest(),
        tenant.lookup(TOKENS),
        chunks_pb2.PublishRequest(fingerprint=tenant.fingerprint, chunks=chunks),
        cleanup_pb2.GetCleanupRulesRequest(),
        cleanup_pb2.ConfirmPurgesRequest(worker="w"),
        tenant.use(chunks),
        chunks_pb2.ListChunksRequest(),
        maintenance_pb2.SetRetentionRequest(retention=maintenance_pb2.Retention(owner=tenant.owner, idle_hours=1)),
        maintenance_pb2.CollectGarbageRequest(dry_run=True),
        maintenance_pb2.PurgeRequest(owner=tenant.owner),
        maintenance_pb2.RepairRequest(dry_run=True),
        maintenance_pb2.RebuildRequest(),
        decisions_pb2.AppendDecisionsRequest(records=[decisions_pb2.DecisionRecord(request_id="r", decided_ms=1)]),
        decisions_pb2.ListDecisionsRequest(),
        decisions_pb2.GetDecisionRequest(request_id="r"),
    ]


@pytest.mark.parametrize("fault", ["refused", "unresponsive"])
async def test_every_call_fails_with_a_retry_hint_until_etcd_returns(
    proxied: RunningCatalog, etcd_proxy: FaultProxy, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("segue_catalog.etcd.client._RETRY_BACKOFF", Backoff(initial_s=0.001, max_s=0.001))
    jobs_client = proxied.servicer.collector._records.etcd
    jobs_client._retries = 1
    if fault == "refused":
        refuse_connections(etcd_proxy)
    else:
        etcd_proxy.blackhole()
        proxied.etcd.timeout_s = jobs_client.timeout_s = 0.02
    for request in valid_requests():
        method = type(request).__name__.removesuffix("Request")
        # This deadline is below the default etcd timeout, so a refused call must fail without waiting for that.
        call = getattr(proxied.stub, method)(request, timeout=TIMEOUT_S / 2)
        error = await expect_error(job_result(call) if hasattr(call, "read") else call, "UNAVAILABLE")
        assert 0 < error.retry_after_s < 2, method
    proxied.etcd.timeout_s = TIMEOUT_S
    etcd_proxy.heal()
    etcd_proxy.reset()
    await retry_unavailable(proxied.stub.ListModels, registration_pb2.ListModelsRequest())


async def test_collection_outlasts_a_short_outage_of_etcd(
    catalog: RunningCatalog, tenant: Tenant, proxied: RunningCatalog, etcd_proxy: FaultProxy
) -> None:
    chunks = await catalog.checkpoint(tenant, TOKENS)
    proxied.clock.advance(40 * DAY_MS)
    refuse_connections(etcd_proxy)
    collection = asyncio.create_task(proxied.collect())
    await until(
        lambda: proxied.metric("segue_catalog_etcd_seconds_count", operation="transaction", answered="false") > 1
    )
    etcd_proxy.heal()
    assert (await collection).totals.chunks_removed == len(chunks) and not await catalog.objects()


async def test_endpoint_streams_keep_the_last_map_and_then_catch_up(
    catalog: RunningCatalog, proxied: RunningCatalog, etcd_proxy: FaultProxy
) -> None:
    stream = proxied.stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest())
    assert not (await stream.read()).endpoints
    await catalog.stub.Register(registration("w-1"))
    assert len((await stream.read()).endpoints) == 1
    assert proxied.metric("segue_catalog_watch_lag_seconds") == 0
    refuse_connections(etcd_proxy)
    await until(lambda: proxied.metric("segue_catalog_watch_lag_seconds") > 0)
    await catalog.stub.Register(registration("w-2"))
    await proxied.wait_for_workers("w-1")  # A new stream also receives the last known map.
    etcd_proxy.heal()
    await read_until(stream, lambda latest: set(listed_epochs(latest)) == {"w-1", "w-2"})
    await until(lambda: proxied.metric("segue_catalog_watch_lag_seconds") == 0)


async def test_watches_fail_if_etcd_was_never_reached(catalog: RunningCatalog) -> None:
    async with catalog.second_instance(etcd_endpoint="127.0.0.1:1", etcd_timeout_s=0.1) as isolated:
        stream = isolated.stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest())
        assert "127.0.0.1:1" in (await expect_error(stream.read(), "UNAVAILABLE")).message


async def test_object_store_outage_is_not_reported_as_a_missing_object(
    catalog: RunningCatalog, tenant: Tenant, s3_server: MinioServer
) -> None:
    """NOT_DURABLE would make the worker drop a chunk that it has uploaded successfully."""
    chunks = tenant.chain(TOKENS[:256])
    await catalog.upload(tenant, chunks)
    async with (
        FaultProxy("127.0.0.1", s3_server.s3_port) as proxy,
        catalog.second_instance(s3_endpoint=f"http://{proxy.address}", s3_timeout_s=0.3) as instance,
    ):
        for refused in (True, False):
            proxy.refuse = refused
            proxy.blackhole(not refused)
            assert (await expect_error(instance.publish(tenant, chunks), "UNAVAILABLE")).retry_after_s
        proxy.heal()
        proxy.reset()
        assert (await retry_unavailable(instance.publish, tenant, chunks))[0].created


async def test_wrong_s3_secret_is_not_reported_as_a_missing_object(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunks = tenant.chain(TOKENS[:256])
    await catalog.upload(tenant, chunks)
    async with catalog.second_instance(s3_secret_key="wrong") as instance:
        assert "denies access" in (await expect_error(instance.publish(tenant, chunks), "INTERNAL")).message


async def register(catalog: RunningCatalog, worker: str = "w", epoch: int = 0) -> registration_pb2.RegisterResponse:
    return await retry_unavailable(catalog.stub.Register, registration(worker, epoch=epoch))


@pytest.mark.slow
async def test_epochs_increase_across_lost_leases_etcd_kills_and_a_restore(
    catalog: RunningCatalog, tmp_path: Path
) -> None:
    epochs: list[int] = []
    async with (
        disposable_etcd(tmp_path) as server,
        catalog.second_instance(etcd_endpoint=server.endpoint) as normal,
        catalog.second_instance(etcd_endpoint=server.endpoint) as wrong_clock,
    ):
        wrong_clock.clock.fixed_ms = 1
        streams = [
            instance.stub.WatchEndpoints(registration_pb2.WatchEndpointsRequest()) for instance in (normal, wrong_clock)
        ]
        bystander = await register(normal, "bystander")
        for restart in range(50):
            response = await register(wrong_clock if restart % 3 == 1 else normal)
            epochs.append(response.epoch)
            if restart % 5 == 2:  # The worker loses its lease, and returns under its epoch.
                await retry_unavailable(normal.stub.ListModels, registration_pb2.ListModelsRequest())
                await normal.etcd.revoke_lease(response.lease_id)
                assert (await register(wrong_clock, epoch=response.epoch)).epoch == response.epoch
            if restart in (12, 30):
                await server.kill()
                assert (await register(normal, "bystander", bystander.epoch)).epoch == bystander.epoch
            if restart in (13, 31):  # Streams that were open during the kill receive the registration after it.
                for stream in streams:
                    await read_until(
                        stream, lambda latest: listed_epochs(latest) == {"bystander": bystander.epoch, "w": epochs[-1]}
                    )
            if restart == 20:
                await server.back_up()
            if restart == 40:
                await server.restore()
                assert (await register(normal, epoch=epochs[-1])).epoch == epochs[-1]
                assert int((await normal.etcd.get(normal.keys.epoch("w"))).value) == epochs[-1]
        assert epochs == sorted(set(epochs))
        error = await expect_error(normal.stub.Register(registration("w", epoch=epochs[-2])), "FAILED_PRECONDITION")
        assert error.reason == "DUPLICATE_WORKER"


@pytest.mark.slow
async def test_clock_keeps_epochs_increasing_when_a_restore_forgets_them(
    catalog: RunningCatalog, tmp_path: Path
) -> None:
    async with disposable_etcd(tmp_path) as server, catalog.second_instance(etcd_endpoint=server.endpoint) as instance:
        first = await register(instance)
        await server.back_up()
        forgotten = [(await register(instance)).epoch for _ in range(5)]
        await instance.wait_for_workers("w", epoch=forgotten[-1])
        await server.restore()
        last = await register(instance)
        assert first.epoch < min(forgotten) and max(forgotten) < last.epoch
        await instance.wait_for_workers("w", epoch=last.epoch)
