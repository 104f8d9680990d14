"""Rebuild recreates the record of every intact chunk in the bucket and reports all other objects."""

from __future__ import annotations

from typing import Any

import pytest
from segue_catalog.facts.garbage import GarbageObject, garbage_write

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.etcd.transaction import DeletePrefix
from segue_catalog.server import unix_ms
from tests.services.catalog.support.factories import OTHER_TOKENS, TOKENS, Tenant, hashes, hex_id, object_keys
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
    before = await catalog.chunks()
    await catalog.etcd.transact(success=[DeletePrefix(catalog.keys.records("chunks"))])
    assert (await rebuild(catalog, dry_run=True)).published == 6 and not await catalog.chunks()
    result = await rebuild(catalog)
    assert (result.published, result.already_present, rejections(result)) == (6, 0, {})
    assert await catalog.chunks() == before
    result = await rebuild(catalog, fingerprint=tenant.fingerprint)
    assert (result.published, result.already_present) == (0, 6)


async def test_damaged_objects_are_reported_and_skipped(catalog: RunningCatalog, tenant: Tenant) -> None:
    intact, damaged = tenant.chain(OTHER_TOKENS), tenant.chain(TOKENS)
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
    consequences = {windowed[1]: "incomplete", full[2]: "missing_parent"}
    assert rejections(result) == {key: reason for key, (_, reason) in damage.items()} | consequences
    chunks = await catalog.chunks()
    assert set(chunks) == {damaged[0].hash, *hashes(intact)} and result.published == 3
    assert object_keys([chunks[damaged[0].hash].chunk]) == {full[0]}
    await catalog.assert_consistent()


async def test_collected_chunks_are_not_restored(catalog: RunningCatalog, tenant: Tenant) -> None:
    kept, collected = chunks = tenant.chain(OTHER_TOKENS)
    await catalog.upload(tenant, chunks)
    garbage = {receipt.key: GarbageObject(since_ms=1, size=receipt.size) for receipt in collected.receipts}
    await catalog.etcd.transact(
        success=[garbage_write(catalog.keys.garbage(tenant.fingerprint, collected.hash), garbage)]
    )
    assert rejections(await rebuild(catalog)) == dict.fromkeys(garbage, "pending_delete")
    assert set(await catalog.chunks()) == {kept.hash}


async def test_chunks_of_an_unregistered_model_are_reported(catalog: RunningCatalog) -> None:
    tenant = Tenant(valid_objects=True)
    chunks = tenant.chain(OTHER_TOKENS)
    await catalog.upload(tenant, chunks)
    result = await rebuild(catalog)
    assert result.published == 0
    assert rejections(result) == {chunk.receipts[0].key: "unknown_model" for chunk in chunks}
