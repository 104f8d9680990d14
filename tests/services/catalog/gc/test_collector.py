"""Garbage collection and purge against real etcd and MinIO, including a killed process."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from segue.contracts.v1 import decisions_pb2, maintenance_pb2
from segue.s3.client import Upload
from segue.s3.errors import StoreDeniedError
from segue_catalog.server import unix_ms
from tests.services.catalog.support.crashing_collector import collect_until_killed
from tests.services.catalog.support.factories import (
    DAY_MS,
    FULL,
    HOUR_MS,
    OTHER_TOKENS,
    TOKENS,
    Tenant,
    hashes,
    hex_id,
    make_tokens,
    object_keys,
)
from tests.services.catalog.support.server import RunningCatalog, expect_error, job_result


async def start_upload(catalog: RunningCatalog, key: str) -> Upload:
    """Start a multipart upload and abandon it after one part."""
    client = catalog.store._client
    upload = await asyncio.to_thread(client.create_upload, key)
    await asyncio.to_thread(client.upload_part, upload, 1, memoryview(b"part"))
    return upload


async def unfinished_uploads(catalog: RunningCatalog, prefix: str = "") -> list[str]:
    return sorted([upload.key async for page in catalog.store.uploads(prefix) for upload in page])


async def test_dry_run_reports_what_the_real_run_removes(catalog: RunningCatalog, tenant: Tenant) -> None:
    await catalog.checkpoint(tenant, TOKENS)
    await catalog.upload(tenant, tenant.chain(make_tokens([4])))
    await catalog.store.put("v1/not-a-chunk", b"x")
    catalog.clock.advance(40 * DAY_MS)
    predicted = await catalog.collect(dry_run=True)
    assert len(await catalog.chunks()) == 4
    actual = await catalog.collect()
    assert sorted(predicted.collected, key=str) == sorted(actual.collected, key=str)
    # Four chunks have expired. Each has two objects, and so has the chunk that was uploaded but never published.
    assert len(actual.collected) == 4 + 2
    totals = actual.totals
    assert (totals.chunks_removed, totals.objects_removed, totals.foreign_objects) == (4, 4 * 2 + 2, 1)
    assert not await catalog.chunks() and await catalog.objects() == {"v1/not-a-chunk"}
    assert catalog.metric("segue_catalog_collected_total", reason="idle") == 4
    assert catalog.metric("segue_catalog_collected_total", reason="orphaned") == 2


async def test_purge_leaves_no_object_or_upload_of_its_owner(catalog: RunningCatalog, tenant: Tenant) -> None:
    await catalog.checkpoint(tenant, TOKENS)
    own_key = tenant.chain(OTHER_TOKENS)[0].receipts[0].key
    others_key = own_key.replace(tenant.owner, hex_id(16))
    await catalog.store.put(own_key.replace(tenant.fingerprint, hex_id()), b"of a model that etcd has lost")
    for key in (own_key, others_key):
        await start_upload(catalog, key)
    for dry_run in (True, False):
        result = await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=tenant.owner, dry_run=dry_run)))
        assert result.totals.chunks_removed == 4
        assert result.totals.objects_removed == 4 * 2 + 1  # Two layer groups for each chunk, and the lost model's.
        assert result.totals.uploads_aborted == 1
    assert not await catalog.objects() and not await catalog.chunks()
    assert await unfinished_uploads(catalog) == [others_key]


async def test_only_old_uploads_of_chunks_are_aborted(catalog: RunningCatalog, tenant: Tenant) -> None:
    chunk = tenant.chain(OTHER_TOKENS)[0]
    key = chunk.receipts[0].key
    foreign_keys = ["backup.tar", "v1/-not-a-chunk"]
    upload = await start_upload(catalog, key)
    for foreign_key in foreign_keys:
        await start_upload(catalog, foreign_key)
    result = await catalog.collect()
    assert not result.collected and (result.totals.uploads_aborted, result.totals.uploads_waiting) == (0, 1)

    catalog.clock.advance(2 * HOUR_MS)
    predicted = await catalog.collect(dry_run=True)
    assert predicted.totals.uploads_aborted == 1 and await unfinished_uploads(catalog) == [*foreign_keys, key]
    (item,) = (await catalog.collect()).collected
    assert [item] == list(predicted.collected) and (item.key, item.hash) == (key, chunk.hash)
    assert await unfinished_uploads(catalog) == foreign_keys
    assert catalog.metric("segue_catalog_collected_total", reason="unfinished_upload") == 1

    await catalog.store.abort(upload)  # Aborting twice is not an error.
    await catalog.checkpoint(tenant, OTHER_TOKENS)
    assert not (await catalog.collect()).collected


async def test_uploads_of_other_buckets_and_prefixes_are_not_listed(catalog: RunningCatalog) -> None:
    async with catalog.second_instance(s3_bucket=f"other-{hex_id(8)}") as other:
        await other.store.ensure_bucket(create=True)
        await start_upload(other, "v1/key")
    await start_upload(catalog, "elsewhere/key")
    own = await start_upload(catalog, "v1/key")
    assert [upload.upload_id async for page in catalog.store.uploads("v1/") for upload in page] == [own.upload_id]


async def test_collection_succeeds_without_the_permission_to_list_uploads(
    catalog: RunningCatalog, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start_upload(catalog, tenant.chain(TOKENS)[0].receipts[0].key)
    denied = Mock(side_effect=StoreDeniedError("store:1", "AccessDenied"))
    monkeypatch.setattr(catalog.store._client, "list_uploads", denied)
    totals = (await catalog.collect()).totals
    assert denied.called and (totals.uploads_aborted, totals.uploads_waiting) == (0, 0)


@pytest.mark.slow
async def test_next_collection_finishes_the_work_of_a_killed_process(catalog: RunningCatalog, tenant: Tenant) -> None:
    # Every phase gets work: expired and used chunks, orphans, an upload and a decision.
    expired = await catalog.checkpoint(tenant, TOKENS)
    used = await catalog.checkpoint(tenant, OTHER_TOKENS)
    await catalog.upload(tenant, tenant.chain(make_tokens([4])) + tenant.chain(TOKENS[:256], seed=1))
    await start_upload(catalog, tenant.chain(make_tokens([5]))[0].receipts[0].key)
    record = decisions_pb2.DecisionRecord(request_id="r", decided_ms=unix_ms())
    await catalog.stub.AppendDecisions(decisions_pb2.AppendDecisionsRequest(records=[record]))

    catalog.clock.advance(40 * DAY_MS)
    await catalog.stub.RecordUse(tenant.use(used))
    await collect_until_killed(catalog)
    await catalog.assert_consistent()
    assert set(await catalog.chunks()) == set(hashes(used)) and len(object_keys(expired) - await catalog.objects()) == 1
    assert (await expect_error(catalog.publish(tenant, expired), "FAILED_PRECONDITION")).reason == "BEING_COLLECTED"

    await catalog.collect()
    await catalog.assert_consistent()
    assert await catalog.objects() == object_keys(used) and not await unfinished_uploads(catalog)
    await catalog.checkpoint(tenant, TOKENS)
    assert not (await catalog.stub.ListDecisions(decisions_pb2.ListDecisionsRequest())).records


@pytest.mark.slow
async def test_lookups_are_served_while_many_chunks_are_collected(catalog: RunningCatalog, tenant: Tenant) -> None:
    tenants = [Tenant(tenant.fingerprint) for _ in range(85)]
    tokens = make_tokens([1] * 120)
    for other in tenants:
        await catalog.write_records(other, other.chain(tokens, groups=[FULL]))
    catalog.clock.advance(40 * DAY_MS)
    collection = asyncio.create_task(catalog.collect(dry_run=True))
    lookups = 0
    while not collection.done():
        assert len((await catalog.stub.Lookup(tenants[0].lookup(tokens[:512]))).entries) == 2
        lookups += 1
    totals = collection.result().totals
    assert totals.chunks_examined == totals.chunks_removed == 85 * 120
    assert lookups > 3
