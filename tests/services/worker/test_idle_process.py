"""An idle worker calls the catalog only to renew its lease, and purges still reach it."""

from __future__ import annotations

import asyncio
import signal
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest
from prometheus_client.parser import text_string_to_metric_families

from segue.contracts.v1 import catalog_pb2_grpc, maintenance_pb2
from segue.service.channel import open_channel
from segue.service.transport import Transport
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.polling import poll
from tests.services.catalog.support.factories import hex_id
from tests.services.catalog.support.server import job_result
from tests.services.worker.harness import TIMEOUT_S
from tests.services.worker.processes import Process, catalog_process, worker_process

pytestmark = [pytest.mark.slow, pytest.mark.long]

Launch = Callable[[Process], Awaitable[Process]]
OWNER = "ab" * 16


async def calls_after(catalog: Process, method: str, count: int) -> Counter[str]:
    """Return the catalog's finished calls by method, once `method` has `count` of them."""
    async for _ in poll(f"the catalog has had {count} calls of {method}"):
        calls: Counter[str] = Counter()
        for family in text_string_to_metric_families(await asyncio.to_thread(catalog.http_get, "/metrics")):
            for sample in family.samples:
                if sample.name == "segue_catalog_rpc_seconds_count":
                    calls[sample.labels["method"]] += int(sample.value)
        if calls[method] >= count:
            break
    return calls


async def test_an_idle_worker_does_not_poll(etcd_server: EtcdServer, s3_server: MinioServer, launch: Launch) -> None:
    catalog = await launch(catalog_process(etcd_server.endpoint, s3_server.service_settings, lease_ttl_s=15))
    await launch(worker_process(catalog))
    await calls_after(catalog, "ConfirmPurges", count=1)
    # The first announcements can overtake the rules, and then cost one more call.
    before = await calls_after(catalog, "KeepAlive", count=2)
    after = await calls_after(catalog, "KeepAlive", count=before["KeepAlive"] + 1)
    assert not (after - before).keys() & {"GetCleanupRules", "ConfirmPurges", "RecordUse", "WatchEndpoints"}


@pytest.mark.parametrize("engine", ["echo", "native"])
async def test_the_watch_brings_a_purge_also_after_a_catalog_restart(
    etcd_server: EtcdServer, s3_server: MinioServer, launch: Launch, engine: str
) -> None:
    store = s3_server.service_settings | {"s3_bucket": f"idle-{hex_id(8)}"}
    # With such a lease, no keepalive can announce a purge.
    catalog = catalog_process(etcd_server.endpoint, store | {"s3_create_bucket": "true"}, lease_ttl_s=3_600)
    await launch(catalog)
    worker = await launch(worker_process(catalog, engine=engine, model="tiny", **store))
    await calls_after(catalog, "KeepAlive", count=1)
    for count in (1, 2):
        async with open_channel(catalog.target, Transport()) as channel:
            request = maintenance_pb2.PurgeRequest(owner=OWNER, wait_ms=int(TIMEOUT_S * 1_000))
            assert not (await job_result(catalog_pb2_grpc.CatalogStub(channel).Purge(request))).pending
        async for _ in poll("the worker logs the purge"):
            if worker.output.count("purged a tenant's cache") == count:
                break
        if count == 1:
            await catalog.exit_code(signal.SIGKILL)
            await launch(catalog)
