"""Stored responses: isolation between owners, retention, purge and corruption."""

from __future__ import annotations

import pytest

from segue.contracts.v1 import maintenance_pb2, responses_pb2
from segue_catalog.responses import MAX_BODY_BYTES
from tests.services.catalog.support.factories import DAY_MS, TOKENS, Tenant
from tests.services.catalog.support.server import RunningCatalog, expect_error, invalid_field, job_result

OWNER, OTHER_OWNER = "a" * 32, "b" * 32
ID = "resp_" + "1" * 32
KEY, OTHER_KEY = f"responses/{OWNER}/{ID}", f"responses/{OTHER_OWNER}/{ID}"


async def put(catalog: RunningCatalog, owner: str = OWNER, response_id: str = ID, body: bytes = b"text") -> bool:
    return (
        await catalog.stub.PutResponse(responses_pb2.PutResponseRequest(owner=owner, id=response_id, body=body))
    ).stored


async def get(catalog: RunningCatalog, owner: str = OWNER) -> bytes:
    return (await catalog.stub.GetResponse(responses_pb2.GetResponseRequest(owner=owner, id=ID))).body


async def delete(catalog: RunningCatalog, owner: str = OWNER) -> bool:
    return (await catalog.stub.DeleteResponse(responses_pb2.DeleteResponseRequest(owner=owner, id=ID))).removed


async def test_only_the_owner_can_read_and_delete(catalog: RunningCatalog) -> None:
    assert await put(catalog) and await catalog.objects() == {KEY}
    await expect_error(get(catalog, OTHER_OWNER), "NOT_FOUND")
    assert not await delete(catalog, OTHER_OWNER)
    assert await get(catalog) == b"text"
    assert await delete(catalog) and not await delete(catalog)
    assert not await catalog.objects()


async def test_responses_do_not_need_etcd(catalog: RunningCatalog) -> None:
    async with catalog.second_instance(etcd_endpoint="127.0.0.1:1") as without_etcd:
        assert await put(without_etcd)
        assert await get(without_etcd) == await get(catalog) == b"text"
        assert await delete(without_etcd)


async def test_an_expired_response_is_hidden_at_once_and_then_collected(catalog: RunningCatalog) -> None:
    await put(catalog)
    await catalog.store.put("responses/notes.txt", b"not written by Segue")
    catalog.clock.advance(29 * DAY_MS)
    assert not (await catalog.collect()).collected and await get(catalog)

    catalog.clock.advance(2 * DAY_MS)
    await expect_error(get(catalog), "NOT_FOUND")
    assert (await catalog.collect(dry_run=True)).totals.responses_removed == 1 and KEY in await catalog.objects()
    (item,) = (await catalog.collect()).collected
    assert (item.reason, item.key, item.owner) == (maintenance_pb2.COLLECT_REASON_OLD_RESPONSE, KEY, OWNER)
    assert await catalog.objects() == {"responses/notes.txt"}


async def test_zero_retention_stores_nothing(catalog: RunningCatalog) -> None:
    async with catalog.second_instance(response_days=0) as disabled:
        assert not await put(disabled) and not await catalog.objects()


async def test_purge_removes_the_responses_of_one_owner(catalog: RunningCatalog) -> None:
    await put(catalog)
    await put(catalog, OTHER_OWNER)
    for dry_run, remaining in ((True, {KEY, OTHER_KEY}), (False, {OTHER_KEY})):
        result = await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=OWNER, dry_run=dry_run)))
        assert result.totals.responses_removed == 1 and await catalog.objects() == remaining


async def test_chunk_maintenance_ignores_responses(catalog: RunningCatalog, tenant: Tenant) -> None:
    await catalog.checkpoint(tenant, TOKENS)
    await put(catalog, tenant.owner)
    catalog.clock.advance(DAY_MS)  # The grace period of unreferenced objects has ended.
    collected = await catalog.collect()
    rebuilt = await job_result(catalog.stub.Rebuild(maintenance_pb2.RebuildRequest()))
    repaired = await job_result(catalog.stub.Repair(maintenance_pb2.RepairRequest()))
    assert not (collected.collected or collected.totals.foreign_objects or rebuilt.unusable or repaired.collected)
    assert await get(catalog, tenant.owner) == b"text"


async def test_corrupt_and_misplaced_objects_are_not_served(catalog: RunningCatalog) -> None:
    await put(catalog)
    await put(catalog, OTHER_OWNER)
    data, other_data = await catalog.store.read(KEY), await catalog.store.read(OTHER_KEY)
    assert data and other_data
    for damaged in (data[:-1], data.replace(b"text", b"test"), b"x", other_data):
        await catalog.store.put(KEY, damaged)
        await expect_error(get(catalog), "NOT_FOUND")
    assert not await delete(catalog) and await catalog.objects() == {OTHER_KEY}


@pytest.mark.parametrize("response_id", ["", f"../{OTHER_OWNER}/{ID}", f"{ID}\n"])
async def test_an_id_cannot_name_another_object(catalog: RunningCatalog, response_id: str) -> None:
    assert await invalid_field(put(catalog, response_id=response_id)) == "id"


async def test_the_size_of_a_response_is_bounded(catalog: RunningCatalog) -> None:
    assert await invalid_field(put(catalog, body=bytes(MAX_BODY_BYTES + 1))) == "size of body"
