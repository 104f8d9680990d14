"""Repair removes chunks whose objects are missing, but never because the bucket is wrong or unavailable."""

from __future__ import annotations

import itertools
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock

import pytest

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.s3.client import ObjectStat
from segue.s3.errors import StoreUnavailableError
from segue_catalog.gc.ownership import OWNERSHIP_KEY
from tests.services.catalog.support.factories import (
    FULL,
    OTHER_TOKENS,
    TOKENS,
    Tenant,
    hashes,
    make_tokens,
    object_keys,
)
from tests.services.catalog.support.memory_catalog import (
    TENANTS,
    BeforeRequest,
    MemoryCatalog,
    SimulatedCrash,
    chain_of,
    crash,
)
from tests.services.catalog.support.server import RunningCatalog, expect_error, invalid_field, job_result


async def repair(catalog: RunningCatalog, **options: Any) -> maintenance_pb2.RepairResponse:
    return await job_result(catalog.stub.Repair(maintenance_pb2.RepairRequest(**options)))


async def test_intact_cache_is_not_changed(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunks = await catalog.checkpoint(tenant, TOKENS)
    result = await repair(catalog)
    assert not result.collected and not result.missing and result.totals.objects_examined == len(object_keys(chunks))
    assert len(await catalog.chunks()) == len(chunks)


async def test_chunk_with_a_missing_object_is_removed_with_its_descendants(
    catalog: RunningCatalog, tenant: Tenant
) -> None:
    chunks = await catalog.checkpoint(tenant, TOKENS)
    unrelated = await catalog.checkpoint(tenant, OTHER_TOKENS)
    lost_key = chunks[1].receipts[1].key
    await catalog.store.remove(lost_key)

    for dry_run in (True, False):
        assert len(await catalog.chunks()) == len(chunks + unrelated)
        result = await repair(catalog, dry_run=dry_run)
        assert [item.key for item in result.missing] == [lost_key]
        assert hashes(result.collected) == hashes(reversed(chunks[1:]))
    assert set(await catalog.chunks()) == {chunks[0].hash, *hashes(unrelated)}
    await catalog.assert_consistent()
    assert catalog.metric("segue_catalog_collected_total", reason="object_missing") == len(chunks[1:])

    await catalog.checkpoint(tenant, TOKENS)
    assert len(await catalog.chunks()) == len(chunks + unrelated) and not (await repair(catalog)).collected


async def test_emptied_object_counts_as_missing(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunks = await catalog.checkpoint(tenant, TOKENS)
    await catalog.store.put(chunks[-1].receipts[0].key, b"")
    assert hashes((await repair(catalog)).collected) == hashes(chunks[-1:])


async def test_only_objects_of_included_chunks_are_deleted_as_corrupt(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunks = await catalog.checkpoint(tenant, TOKENS)
    await repair(catalog, owner="ab" * 16, corrupt_keys=[OWNERSHIP_KEY, *object_keys(chunks)])
    assert not (await repair(catalog)).missing


async def test_filters_limit_the_repair(catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]) -> None:
    assert not (await repair(catalog, owner="ab" * 16)).collected
    assert not (await repair(catalog, fingerprint="ab" * 32)).collected
    result = await repair(catalog, fingerprint=tenant.fingerprint, owner=tenant.owner)
    assert {item.key for item in result.missing} == object_keys(chain) and not await catalog.chunks()
    assert await invalid_field(repair(catalog, owner="not hex")) == "owner"


async def test_repair_requires_a_matching_ownership_record(
    catalog: RunningCatalog, chain: list[chunks_pb2.Chunk]
) -> None:
    await catalog.store.remove(OWNERSHIP_KEY)
    assert (await expect_error(repair(catalog), "FAILED_PRECONDITION")).reason == "BUCKET_NOT_OWNED"
    await catalog.store.put(OWNERSHIP_KEY, b"another cluster")
    await expect_error(repair(catalog, dry_run=True), "FAILED_PRECONDITION")
    assert len(await catalog.chunks()) == len(chain)


async def test_bucket_that_disappears_during_the_search_removes_nothing(
    catalog: RunningCatalog, chain: list[chunks_pb2.Chunk], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stat_in_deleted_bucket(_key: str) -> None:
        await catalog.store.remove(OWNERSHIP_KEY)

    monkeypatch.setattr(catalog.store, "stat", stat_in_deleted_bucket)
    await expect_error(repair(catalog), "FAILED_PRECONDITION")
    assert len(await catalog.chunks()) == len(chain)


async def test_object_that_reappears_is_not_lost(
    catalog: RunningCatalog, chain: list[chunks_pb2.Chunk], monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = {receipt.key: receipt.size for chunk in chain for receipt in chunk.receipts}
    stats = {key: [None, ObjectStat(size)] for key, size in sizes.items()}
    count = len(stats)
    monkeypatch.setattr(catalog.store, "stat", AsyncMock(side_effect=lambda key: stats[key].pop(0)))
    result = await repair(catalog)
    assert len(result.missing) == count and not result.collected


async def test_unavailable_store_ends_the_repair(
    catalog: RunningCatalog, chain: list[chunks_pb2.Chunk], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalog.store, "stat", AsyncMock(side_effect=StoreUnavailableError("store:1", "InternalError")))
    await expect_error(repair(catalog), "UNAVAILABLE")
    assert len(await catalog.chunks()) == len(chain)


async def test_chunks_without_a_parent_are_removed() -> None:
    cluster = MemoryCatalog()
    chunks = chain_of("main")
    cluster.upload(chunks[:1] + chunks[2:])
    await cluster.rebuild()
    assert hashes((await cluster.repair()).collected) == hashes(reversed(chunks[2:]))
    cluster.assert_clean()


@pytest.mark.usefixtures("small_batches")
async def test_crash_at_any_request_of_a_repair_leaves_a_prefix_of_the_chain() -> None:
    chunks = TENANTS[0].chain(make_tokens(range(7)), groups=[FULL])
    lengths = set()
    for request in itertools.count(1):
        cluster = MemoryCatalog()
        await cluster.checkpoint(chunks)
        del cluster.objects[chunks[2].receipts[0].key]
        with suppress(SimulatedCrash):
            await cluster.repair(BeforeRequest(request, crash))
            break
        length = len(cluster.chunks())
        lengths.add(length)
        assert set(cluster.chunks()) == set(hashes(chunks[:length]))
        await cluster.repair()
        assert set(cluster.chunks()) == set(hashes(chunks[:2]))
        cluster.assert_clean()
    assert lengths == {7, 5, 4, 2}  # Five chunks go, in steps of three and transactions of two.
