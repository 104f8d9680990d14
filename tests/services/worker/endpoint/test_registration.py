"""Epochs and leases, against a real catalog."""

from __future__ import annotations

import asyncio
import signal
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest

from segue.contracts.v1 import registration_pb2
from segue.models.bundle import pack
from segue.protocol.catalog_facts import Endpoint
from segue.s3.async_client import AsyncS3Client
from segue.service.channel import open_channel
from segue.service.transport import Transport
from segue_catalog.etcd.errors import EtcdFullError
from segue_catalog.etcd.transaction import Put
from segue_catalog.facts.schema import Keys
from segue_cli.embedded.polling import poll
from segue_worker.endpoint.registration import (
    CatalogUnreachableError,
    DuplicateWorkerError,
    Registration,
    RegistrationRefusedError,
)
from segue_worker.engines.echo.model import echo_model
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogUnavailableError
from tests.services.catalog.support.etcd_servers import disposable_etcd, etcd_client
from tests.services.catalog.support.server import catalog_settings, running_catalog
from tests.services.worker.harness import TIMEOUT_S
from tests.services.worker.processes import Process, catalog_process, wait_for_endpoint
from tests.support.polling import until

MODEL = echo_model("echo", max_context=100, vocab_size=100)


async def register(registration: Registration, timeout_s: float = TIMEOUT_S) -> int:
    endpoint = Endpoint(
        registration.worker_id, epoch=0, address="127.0.0.1:1", family="ipv4", models=(MODEL.fingerprint,)
    )
    return await registration.register(endpoint, [MODEL], ["echo"], timeout_s)


@pytest.mark.slow
async def test_the_epoch_survives_a_catalog_outage(etcd_server, s3_server, launch) -> None:
    catalog = await launch(catalog_process(etcd_server.endpoint, s3_server.service_settings, lease_ttl_s=3))
    async with open_channel(catalog.target, Transport()) as channel, asyncio.TaskGroup() as tasks:
        registration = Registration(channel, catalog.target, "survivor")
        epoch = await register(registration)
        renewing = tasks.create_task(registration.run())
        await catalog.exit_code(signal.SIGKILL)
        await until(lambda: not registration.registered)
        async with etcd_client(etcd_server.endpoint) as etcd:
            async for _ in poll("the lease has expired in etcd too"):
                if await etcd.get(Keys(catalog.settings["etcd_prefix"]).endpoint("survivor")) is None:
                    break
        assert not renewing.done()
        await launch(catalog)
        await until(lambda: registration.registered)
        assert registration.reregistrations >= 1
        assert (await wait_for_endpoint(catalog, "survivor")).epoch == epoch
        await registration.deregister()
        assert not registration.registered


@pytest.mark.slow
async def test_a_lease_that_seems_expired_is_renewed_after_a_full_etcd_restarts(s3_server, tmp_path: Path) -> None:
    async with (
        disposable_etcd(tmp_path, f"--quota-backend-bytes={1 << 20}") as etcd,
        running_catalog(catalog_settings(etcd.endpoint, s3_server, "segue/", lease_ttl_s=300)) as catalog,
        open_channel(catalog.target, Transport()) as channel,
        asyncio.TaskGroup() as tasks,
    ):
        registration = Registration(channel, catalog.target, "survivor")
        await register(registration)
        with pytest.raises(EtcdFullError):
            async for _ in poll("etcd is full", interval_s=0.01):
                await catalog.etcd.transact(success=[Put(b"other", bytes(256 << 10))])
        await etcd.kill()
        # By the worker's clock, the restart has taken the lease's whole lifetime.
        lease = registration._lease
        registration._lease = replace(lease, requested_at=lease.requested_at - lease.ttl_s)
        assert not registration.registered

        renewing = tasks.create_task(registration.run())
        await until(lambda: registration.registered)
        renewing.cancel()
        assert (await catalog.etcd.get(catalog.keys.endpoint("survivor"))).lease == lease.lease_id
        with pytest.raises(EtcdFullError):
            await catalog.etcd.grant_lease(10)
        resolved = await catalog.stub.ResolveName(registration_pb2.ResolveNameRequest(name="echo"))
        assert [model.max_context for model in resolved.models] == [MODEL.max_context]


async def test_a_renewal_keeps_its_place_at_a_slow_catalog(catalog: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_channel(catalog.target, Transport()) as channel, asyncio.TaskGroup() as tasks:
        registration = Registration(channel, catalog.target, "renewing")
        await register(registration)
        first = registration._lease
        # Any real catalog is slower than this.
        monkeypatch.setattr("segue_worker.endpoint.registration._CALL_TIMEOUT_S", 1e-6)
        renewing = tasks.create_task(registration.run())
        await until(lambda: registration._lease is not first)
        renewing.cancel()
        assert registration.registered


async def test_a_lost_bundle_is_published_again(catalog: Process, s3_config, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_worker.endpoint.registration._BUNDLE_CHECK_INTERVAL_S", 0.01)
    bundle = pack({"tokenizer.json": b"{}"})
    store = AsyncS3Client(s3_config)
    key = f"models/{bundle.digest}"
    async with open_channel(catalog.target, Transport()) as channel, asyncio.TaskGroup() as tasks:
        registration = Registration(channel, catalog.target, "publisher", bundle)
        await register(registration)
        assert await store.read(key) == bundle.data
        await store.remove(key)
        keeping = tasks.create_task(registration.keep_bundle())
        async for _ in poll("the bundle is back"):
            if await store.read(key) == bundle.data:
                break
        keeping.cancel()
    await store.close()


async def test_one_worker_checks_each_bundle_and_another_takes_over(monkeypatch: pytest.MonkeyPatch) -> None:
    bundle = pack({"tokenizer.json": b"{}"})
    registration = Registration(Mock(), "catalog", "b", bundle)
    check = AsyncMock()
    monkeypatch.setattr(registration, "_publish_bundle", check)
    for first_bundle, is_checked in ((bundle.digest, False), ("another", True)):
        endpoints = [{"worker": "a", "bundle": first_bundle}, {"worker": "b", "bundle": bundle.digest}]
        registration.note_endpoints(registration_pb2.EndpointMap(endpoints=endpoints))
        with patch("asyncio.sleep", side_effect=[None, asyncio.CancelledError]), pytest.raises(asyncio.CancelledError):
            await registration.keep_bundle()  # It runs for exactly one interval.
        assert check.called == is_checked


async def test_a_renewal_announces_the_version_of_the_cleanup_rules(catalog: Process) -> None:
    async with open_channel(catalog.target, Transport()) as channel, asyncio.TaskGroup() as tasks:
        registration = Registration(channel, catalog.target, "unwatched")
        versions: list[str] = []
        registration.on_cleanup_version = versions.append
        await register(registration)
        renewing = tasks.create_task(registration.run())
        rules = await CatalogClient(channel, TIMEOUT_S).cleanup_rules("")
        await until(lambda: rules.version in versions)
        renewing.cancel()


async def test_a_newer_epoch_ends_lease_renewal(catalog: Process) -> None:
    async with open_channel(catalog.target, Transport()) as channel:
        older, newer = (Registration(channel, catalog.target, "twin") for _ in range(2))
        assert await register(older) < await register(newer)
        with pytest.raises(DuplicateWorkerError, match="twin"):
            await asyncio.wait_for(older.run(), TIMEOUT_S)


async def test_a_rejected_registration_is_not_retried(catalog: Process) -> None:
    async with open_channel(catalog.target, Transport()) as channel:
        with pytest.raises(RegistrationRefusedError, match="INVALID_ARGUMENT"):
            await register(Registration(channel, catalog.target, worker_id=""))


async def test_an_unreachable_catalog_fails_startup_with_its_address() -> None:
    async with open_channel("127.0.0.1:1", Transport()) as channel:
        with pytest.raises(CatalogUnreachableError, match=r"127\.0\.0\.1:1"):
            await register(Registration(channel, "127.0.0.1:1", "w"), timeout_s=0.3)


async def test_a_worker_that_lost_its_lease_returns_only_after_applying_purges(
    catalog: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("segue_worker.endpoint.registration._FIRST_RETRY_S", 0.001)
    async with open_channel(catalog.target, Transport()) as channel, asyncio.TaskGroup() as tasks:
        registration = Registration(channel, catalog.target, "cut-off")
        epoch = await register(registration)
        await registration._stub.Deregister(registration_pb2.DeregisterRequest(worker="cut-off", epoch=epoch))
        returns_so_far = []

        async def apply_purges() -> None:
            returns_so_far.append(registration.reregistrations)
            if len(returns_so_far) == 1:
                raise CatalogUnavailableError("connection refused", None)

        registration.before_reregister = apply_purges
        renewing = tasks.create_task(registration.run())
        await until(lambda: registration.reregistrations)
        assert returns_so_far == [0, 0], "both the failed call and its retry came before the registration"
        renewing.cancel()
        await registration.deregister()
