"""Rebuild recreates the record of every intact chunk in the bucket and reports all other objects."""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

from segue.contracts.v1 import maintenance_pb2
from segue.s3.errors import StoreUnavailableError
from segue_catalog.etcd.transaction import DeletePrefix
from segue_catalog.gc.rebuild import Rebuild
from segue_catalog.server import unix_ms
from tests.services.catalog.support.factories import (
    DAY_MS,
    OTHER_TOKENS,
    TOKENS,
    Tenant,
    hashes,
    hex_id,
    make_tokens,
    object_keys,
)
from tests.services.catalog.support.memory_catalog import TENANTS, MemoryCatalog, SimulatedCrash, chain_of
from tests.services.catalog.support.memory_stores import MemoryStore
from tests.services.catalog.support.server import RunningCatalog, job_result


async def rebuild(catalog: RunningCatalog, **options: Any) -> maintenance_pb2.RebuildResponse:
    return await job_result(catalog.stub.Rebuild(maintenance_pb2.RebuildRequest(**options)))


def rejections(result: maintenance_pb2.RebuildResponse) -> dict[str, str]:
    return {item.key: item.reason for item in result.unusable}


@pytest.mark.parametrize("first_read_bytes", [64, 16 << 10])
async def test_rebuild_restores_identical_records_and_is_idempotent(
    catalog: RunningCatalog, tenant: Tenant, monkeypatch: pytest.MonkeyPatch, first_read_bytes: int
) -> None:
    monkeypatch.setattr("segue_catalog.gc.rebuild._HEADER_READ_BYTES", first_read_bytes)
    catalog.clock.fixed_ms = unix_ms()
    await catalog.checkpoint(tenant, TOKENS)
    await catalog.checkpoint(tenant, OTHER_TOKENS)
    before = await catalog.chunks()  # Four chunks of the first prompt, and two of the second.
    await catalog.etcd.transact(success=[DeletePrefix(catalog.keys.chunks), DeletePrefix(catalog.keys.usage_deltas())])
    assert (await rebuild(catalog, dry_run=True)).published == 6 and not await catalog.chunks()
    result = await rebuild(catalog)
    assert (result.published, result.already_present, rejections(result)) == (6, 0, {})
    modified_ms = {listed.key: listed.modified_ms async for page in catalog.store.list("v1/") for listed in page}
    for listed in before.values():
        listed.chunk.created_ms = modified_ms[listed.chunk.receipts[0].key]
    assert await catalog.chunks() == before
    await catalog.assert_consistent()
    result = await rebuild(catalog)
    assert (result.published, result.already_present, result.read) == (0, 6, 0)


async def test_damaged_objects_are_reported_and_skipped(catalog: RunningCatalog, tenant: Tenant) -> None:
    intact = tenant.chain(OTHER_TOKENS)
    damaged = tenant.chain(TOKENS)
    await catalog.upload(tenant, intact + damaged)
    full, windowed = ([chunk.receipts[index].key for chunk in damaged] for index in (0, 1))
    wrong_token = bytearray(tenant.bodies[windowed[0]])
    wrong_token[-1] ^= 1
    damage = {
        windowed[0]: (bytes(wrong_token), "token_mismatch"),
        full[1]: (tenant.bodies[full[1]][:-1], "truncated"),
        windowed[2]: (tenant.bodies[windowed[0]], "swapped"),
        windowed[3]: (b"\xff" * 64, "malformed"),
        full[0].replace(tenant.fingerprint, hex_id()): (tenant.bodies[full[0]], "swapped"),
        "v1/not-a-chunk": (b"x", "invalid_key"),
    }
    for key, (body, _) in damage.items():
        await catalog.store.put(key, body)
    await catalog.store.remove(full[3])

    result = await rebuild(catalog)
    consequences = {windowed[1]: "incomplete"}
    assert rejections(result) == {key: reason for key, (_, reason) in damage.items()} | consequences
    assert result.published == len(intact) + 2  # Damaged chunks 0 and 2 still have their full-attention objects.
    repair = await job_result(catalog.stub.Repair(maintenance_pb2.RepairRequest()))
    assert hashes(repair.collected) == [damaged[2].hash], "it has no parent"
    chunks = await catalog.chunks()
    assert set(chunks) == {damaged[0].hash, *hashes(intact)}
    assert object_keys([chunks[damaged[0].hash].chunk]) == {full[0]}
    await catalog.assert_consistent()


async def test_marked_objects_are_not_restored() -> None:
    cluster = MemoryCatalog()
    await cluster.checkpoint(chain_of("main"))
    cluster.now_ms += 4 * DAY_MS
    with patch.object(MemoryStore, "remove_many", side_effect=SimulatedCrash), suppress(SimulatedCrash):
        await cluster.collect()
    assert (await cluster.rebuild()).objects == len(object_keys(chain_of("main"))) and not cluster.chunks()


async def test_chunks_of_an_unregistered_model_are_kept(catalog: RunningCatalog) -> None:
    tenant = Tenant(valid_objects=True)
    await catalog.upload(tenant, tenant.chain(OTHER_TOKENS))
    result = await rebuild(catalog)
    assert (result.published, rejections(result)) == (2, {})


async def test_unreadable_object_prevents_adoption_and_is_all_that_the_next_rebuild_reads() -> None:
    original = MemoryCatalog()
    chunks = chain_of("main")
    await original.checkpoint(chunks)
    cluster = MemoryCatalog(objects=original.objects, claimed=False)
    unreadable = chunks[1].receipts[1].key
    read = MemoryStore.read
    read_keys = list[str]()
    failing = {unreadable}

    async def read_or_fail(store: MemoryStore, key: str, *span: int) -> bytes | None:
        read_keys.append(key)
        if key in failing:
            raise StoreUnavailableError("store:1", "InternalError")
        return await read(store, key, *span)

    with patch.object(MemoryStore, "read", read_or_fail):
        result = await cluster.rebuild(adopt=True)
        assert rejections(result) == {unreadable: "unreadable"} and not result.owns_bucket
        await original.collect()  # It still owns the bucket.
        failing.clear()
        read_keys.clear()
        assert (await cluster.rebuild(adopt=True)).owns_bucket
    assert set(read_keys) & object_keys(chunks) == {unreadable}
    assert cluster.chunks() == original.chunks()
    cluster.assert_clean()


async def test_rebuild_gives_up_when_no_object_can_be_read() -> None:
    cluster = MemoryCatalog()
    cluster.upload(TENANTS[0].chain(make_tokens(range(15))))
    failure = StoreUnavailableError("store:1", "InternalError")
    with patch.object(Rebuild, "_read_header", side_effect=failure), pytest.raises(StoreUnavailableError):
        await cluster.rebuild()
