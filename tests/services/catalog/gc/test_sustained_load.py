"""Offer ten times the cache's budget to a catalog whose etcd has a small quota, with all background work running."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.service.errors import read_error
from segue_catalog.gc import upkeep
from segue_cli.embedded.children import Supervisor
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.polling import poll
from tests.services.catalog.support.factories import FULL, Tenant, hashes, make_model, make_tokens, registration
from tests.services.catalog.support.server import (
    RunningCatalog,
    catalog_settings,
    found_hashes,
    job_result,
    running_catalog,
)

QUOTA_BYTES = 2 << 20
BUDGET_CHUNKS = 240
CONVERSATION_CHUNKS = 8
OBJECT_BYTES = len(f"0 {FULL}")


@pytest.fixture
async def catalog(
    tmp_path: Path, s3_server: MinioServer, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[RunningCatalog]:
    monkeypatch.setattr(upkeep, "TICK_S", 0.2)
    etcd = EtcdServer.in_dir(tmp_path / "etcd")
    spec = etcd.spec()
    settings = catalog_settings(
        etcd.endpoint,
        s3_server,
        prefix,
        s3_bucket=prefix.rstrip("/"),
        etcd_quota_bytes=QUOTA_BYTES,
        etcd_compaction=True,
        cache_budget_bytes=BUDGET_CHUNKS * OBJECT_BYTES,
        gc_interval_s=5,
    )
    async with Supervisor() as supervisor:
        await supervisor.start(dataclasses.replace(spec, argv=(*spec.argv, f"--quota-backend-bytes={QUOTA_BYTES}")))
        async with running_catalog(settings) as running:
            await running.store.ensure_bucket(create=True)
            await running.servicer.upkeep.refresh_ownership()
            task = asyncio.create_task(running.servicer.upkeep.run())
            yield running
            assert not task.done(), task.exception()
            task.cancel()
            await asyncio.wait([task])


async def when_there_is_space(call: Callable[[], Awaitable[Any]]) -> Any:
    async for _ in poll("the catalog takes chunks again"):
        try:
            return await call()
        except grpc.aio.AioRpcError as error:
            assert read_error(error).reason == "CACHE_FULL"
    raise AssertionError("`poll` ends only with an error")


async def converse(catalog: RunningCatalog, tenant: Tenant, tokens: Sequence[int]) -> list[chunks_pb2.Chunk]:
    """Store a conversation as a worker does, which asks the catalog before it uploads."""
    chunks = tenant.chain(tokens, groups=[FULL])
    lookup = tenant.lookup(tokens)
    lookup.verify_objects = True
    await when_there_is_space(lambda: catalog.stub.Lookup(lookup))
    await catalog.upload(tenant, chunks)
    await when_there_is_space(lambda: catalog.publish(tenant, chunks))
    return chunks


async def bucket_bytes(catalog: RunningCatalog) -> int:
    return sum([listed.size async for page in catalog.store.list("v1/") for listed in page])


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(400)
async def test_ten_times_the_budget_fills_neither_the_bucket_nor_etcd(catalog: RunningCatalog) -> None:
    fingerprint = (await catalog.register_tenant()).fingerprint
    heavy, light = (Tenant(fingerprint, bucket=catalog.settings.s3_bucket) for _ in range(2))
    light_tokens = make_tokens([1] * 60)
    used_tokens = make_tokens([2] * 20)
    idle_tokens = make_tokens([3] * 20)
    light_chunks = await converse(catalog, light, light_tokens)
    used_chunks = await converse(catalog, heavy, used_tokens)
    await converse(catalog, heavy, idle_tokens)
    first_collection = await catalog.etcd.get(catalog.keys.last_collection)

    bucket_sizes = []
    etcd_sizes = []
    for number in range(10 * BUDGET_CHUNKS // CONVERSATION_CHUNKS):
        await converse(catalog, heavy, make_tokens([100 + number] * CONVERSATION_CHUNKS))
        # Each turn of the conversation in use is found on the device, so its report is all that the catalog sees.
        await catalog.stub.RecordUse(heavy.use(used_chunks))
        await catalog.servicer.upkeep.measure_etcd()  # The timer alone would make the result depend on our speed.
        etcd_sizes.append(await catalog.etcd.used_bytes() or QUOTA_BYTES)
        if number % 20 == 19:
            bucket_sizes.append(await bucket_bytes(catalog))

    budget_bytes = catalog.settings.cache_budget_bytes
    assert 0.9 * budget_bytes < max(bucket_sizes) <= 1.1 * budget_bytes
    assert catalog.metric("segue_catalog_collected_total", reason="evicted") > 8 * BUDGET_CHUNKS
    quarter = len(etcd_sizes) // 4
    # The size is a sawtooth, because history is compacted whenever it has grown by a tenth of the quota.
    assert min(etcd_sizes[-quarter:]) < max(etcd_sizes[quarter : 2 * quarter])
    assert max(etcd_sizes) < 0.5 * QUOTA_BYTES
    assert await catalog.etcd.get(catalog.keys.last_collection) != first_collection

    assert found_hashes(await catalog.stub.Lookup(heavy.lookup(used_tokens))) == hashes(used_chunks)
    assert found_hashes(await catalog.stub.Lookup(light.lookup(light_tokens))) == hashes(light_chunks)
    assert found_hashes(await catalog.stub.Lookup(heavy.lookup(idle_tokens))) == []
    assert (await catalog.stub.Register(registration("new", make_model(fingerprint)))).epoch
    purged = await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=heavy.owner)))
    assert purged.totals.chunks_removed and not purged.data_left
    assert await bucket_bytes(catalog) == len(light_chunks) * OBJECT_BYTES
    await catalog.assert_consistent()
