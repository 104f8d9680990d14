"""The `segue cache` commands against a running catalog, in an 80-column terminal.

TOKENS makes a chain of four chunks: three full ones and a tail of 32 tokens. OTHER_TOKENS makes two full chunks.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import AsyncIterator
from typing import Any

import pytest

from segue.continuation import tenancy
from segue.contracts.v1 import cleanup_pb2, maintenance_pb2
from segue.s3.errors import StoreError
from segue_catalog.etcd.transaction import Delete, DeletePrefix
from segue_catalog.gc.ownership import OWNERSHIP_KEY
from segue_catalog.gc.removal import Remover
from segue_catalog.settings import CatalogSettings
from segue_cli.cache import verify
from segue_cli.cache.client import iter_pages
from segue_cli.embedded.minio import MinioServer
from tests.services.catalog.support.factories import FULL, OTHER_TOKENS, TOKENS, WINDOWED, Tenant, hashes
from tests.services.catalog.support.server import TIMEOUT_S, VOLUME, RunningCatalog, job_result
from tests.support.processes import run_command

pytestmark = pytest.mark.slow

EXIT_USAGE = 2
EXIT_PENDING = 3


class CacheCommand:
    """Runs `segue cache` as a process that is configured for the test's catalog and bucket."""

    def __init__(self, catalog: RunningCatalog, s3: MinioServer) -> None:
        settings = s3.service_settings | {"s3_bucket": catalog.settings.s3_bucket}
        self.env = os.environ | {CatalogSettings.variable(name): value for name, value in settings.items()}
        self.env |= {"SEGUE_CATALOG": catalog.target, "COLUMNS": "80"}

    async def __call__(self, *arguments: str, exit_code: int = 0) -> str:
        """Assert the exit code, and return standard output or, if that is empty, standard error."""
        result = await run_command([sys.executable, "-m", "segue_cli", "cache", *arguments], TIMEOUT_S, env=self.env)
        assert result.code == exit_code, result.output
        return result.stdout or result.stderr

    async def json(self, *arguments: str, exit_code: int = 0) -> Any:
        return json.loads(await self(*arguments, "--json", exit_code=exit_code))


@pytest.fixture
def segue(catalog: RunningCatalog, s3_server: MinioServer) -> CacheCommand:
    return CacheCommand(catalog, s3_server)


@pytest.mark.long
async def test_ls_and_show_describe_the_stored_chunks(
    catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand
) -> None:
    chunks = await catalog.checkpoint(tenant, TOKENS)
    (row,) = await segue.json("ls")
    size = sum(map(len, tenant.bodies.values()))
    assert (row["chunks"], row["tails"], row["tokens"], row["bytes"]) == (3, 1, 3 * 256 + 32, size)
    assert row["owner"] == tenant.owner
    assert row["used_ms"] == max(listed.used_ms for listed in (await catalog.chunks()).values())
    assert {row["hash"] for row in await segue.json("ls", "--chunks", "--owner", tenant.owner)} == set(hashes(chunks))
    assert tenant.owner in await segue("ls")
    assert chunks[2].hash[:16] in await segue("ls", "--chunks")

    details = await segue.json("show", chunks[3].hash[:12])
    assert details["chain"] == hashes(chunks)
    assert {item["group"] for item in details["objects"]} == {FULL, WINDOWED}
    assert "chain" in await segue("show", chunks[3].hash)


@pytest.mark.long
async def test_purge_asks_for_confirmation_and_waits_for_workers(
    catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand
) -> None:
    await catalog.checkpoint(tenant, TOKENS)
    assert (await segue.json("purge", tenant.owner, "--dry-run"))["totals"]["chunks_removed"] == 4
    await segue("purge", tenant.owner, exit_code=1)
    assert len(await catalog.chunks()) == 4
    result = await segue.json("purge", tenant.owner, "--yes", "--wait", "0", exit_code=EXIT_PENDING)
    assert result["totals"]["chunks_removed"] == 4
    assert result["pending"] == [{"worker": "w", "volume_id": VOLUME, "reason": "unconfirmed"}]
    assert f"pending: worker w, volume {VOLUME}" in await segue(
        "purge", tenant.owner, "--dry-run", exit_code=EXIT_PENDING
    )
    version = (await catalog.servicer.cleanup.rules("")).version
    await catalog.stub.ConfirmPurges(cleanup_pb2.ConfirmPurgesRequest(worker="w", volume_id=VOLUME, version=version))
    assert "pending" not in await segue("purge", tenant.owner, "--dry-run")
    assert (await segue("ls")).startswith("no chunks found;") and not await catalog.objects()


async def test_a_first_purge_that_finds_nothing_does_not_claim_a_deletion(
    catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand
) -> None:
    # No worker keeps the purge pending.
    await catalog.etcd.transact(success=[DeletePrefix(catalog.keys.serving_workers)])
    await catalog.checkpoint(tenant, TOKENS)
    misspelt = await segue("purge", "f" * 32, "--yes")
    assert "found nothing of this owner" in misspelt and "deleted their copies" not in misspelt

    for _purge in ("finds the chunks", "finds nothing, as when it is repeated until the workers have finished"):
        output = await segue("purge", tenant.owner, "--yes")
        assert "deleted their copies" in output and "found nothing" not in output


async def test_purge_fails_while_the_tenant_keeps_storing_data(
    catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No worker keeps the purge pending.
    await catalog.etcd.transact(success=[DeletePrefix(catalog.keys.serving_workers)])
    purge = Remover.purge

    async def store_and_purge(remover: Remover, owner: str) -> AsyncIterator[None]:
        await catalog.upload(tenant, tenant.chain(OTHER_TOKENS))
        async for _ in purge(remover, owner):
            yield

    monkeypatch.setattr(Remover, "purge", store_and_purge)
    result = await segue.json("purge", tenant.owner, "--yes", "--wait", "0", exit_code=EXIT_PENDING)
    assert (result["pending"], result["data_left"]) == ([], True)


@pytest.mark.long
async def test_owner_is_derived_from_the_tenants_name_and_the_secret(segue: CacheCommand) -> None:
    segue.env["SEGUE_TENANT_SECRET"] = ""
    assert "set SEGUE_TENANT_SECRET" in await segue("owner", "acme", exit_code=1)
    segue.env["SEGUE_TENANT_SECRET"] = "ab" * 32
    assert await segue("owner", "acme") == tenancy.owner(tenancy.salt("acme", b"\xab" * 32)) + "\n"


@pytest.mark.long
async def test_rebuild_and_gc_report_their_results(
    catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand
) -> None:
    await catalog.upload(tenant, tenant.chain(OTHER_TOKENS))
    predicted = await segue.json("rebuild", "--dry-run")
    assert (predicted["published"], predicted["unusable"]) == (2, [])
    assert "2 chunks published" in await segue("rebuild")
    assert (await segue.json("rebuild"))["already_present"] == 2
    result = await segue.json("gc")
    assert result["collected"] == [] and result["totals"]["chunks_examined"] == 2
    assert "nothing to remove" in await segue("gc", "--dry-run")


@pytest.mark.long
async def test_rebuild_fails_until_it_has_read_and_adopted_the_bucket(
    catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunks = tenant.chain(OTHER_TOKENS)
    await catalog.upload(tenant, chunks)
    await catalog.store.put(OWNERSHIP_KEY, b"another-cluster 1")
    assert "segue cache rebuild --adopt" in await segue("gc", exit_code=1)
    assert not (await segue.json("rebuild", "--dry-run"))["owns_bucket"]
    read = catalog.store.read

    async def fail_one_read(key: str, *span: int) -> bytes | None:
        if key == chunks[1].receipts[0].key:
            raise StoreError("the disk has failed", remedy="replace it")
        return await read(key, *span)

    with monkeypatch.context() as patch:
        patch.setattr(catalog.store, "read", fail_one_read)
        result = await segue.json("rebuild", "--adopt", exit_code=1)
    assert not result["owns_bucket"] and "unreadable" in {item["reason"] for item in result["unusable"]}
    assert (await segue.json("rebuild", "--adopt"))["owns_bucket"]


@pytest.mark.long
async def test_verify_reports_each_kind_of_fault(catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand) -> None:
    parent, child = await catalog.checkpoint(tenant, OTHER_TOKENS)
    chunks = await catalog.checkpoint(tenant, TOKENS)
    intact = await segue.json("verify")
    assert intact == {"chunks": 6, "bytes": sum(map(len, tenant.bodies.values())), "faults": []}

    full, windowed = ([chunk.receipts[index].key for chunk in chunks] for index in (0, 1))
    # Damage the chains in six ways: flip a bit, cut an object short, store another object's bytes, delete an object,
    # change a record's token range, and delete a parent's record.
    flipped = bytearray(tenant.bodies[full[0]])
    flipped[len(flipped) // 2] ^= 1
    await catalog.store.put(full[0], bytes(flipped))
    await catalog.store.put(windowed[0], tenant.bodies[windowed[0]][:-4])
    await catalog.store.put(full[1], tenant.bodies[full[2]])
    await catalog.store.remove(windowed[1])
    chunks[3].end += 1
    await catalog.write_records(tenant, [chunks[3]])
    await catalog.etcd.transact(success=[Delete(catalog.keys.chunk(tenant.owner, parent.hash))])

    faults = (await segue.json("verify", exit_code=1))["faults"]
    assert {(fault["hash"], fault["group"], fault["reason"]) for fault in faults} == {
        (chunks[0].hash, FULL, "content_mismatch"),
        (chunks[0].hash, WINDOWED, "size"),
        (chunks[0].hash, WINDOWED, "truncated"),
        (chunks[1].hash, FULL, "swapped"),
        (chunks[1].hash, WINDOWED, "missing"),
        (chunks[3].hash, FULL, "fact_mismatch"),
        (chunks[3].hash, WINDOWED, "fact_mismatch"),
        (child.hash, "", "parent_missing"),
    }
    output = await segue("verify", "--hash", chunks[1].hash[:10], exit_code=1)
    assert "swapped" in output and "missing" in output and "content_mismatch" not in output


@pytest.mark.long
async def test_verify_repair_removes_chunks_with_missing_objects(
    catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand
) -> None:
    chunks = await catalog.checkpoint(tenant, TOKENS)
    await catalog.store.remove(chunks[1].receipts[0].key)
    predicted = await segue.json("verify", "--facts-only", "--repair", "--dry-run", exit_code=1)
    assert (predicted["faults"], predicted["repair"]["dry_run"]) == ([], True)
    assert [item["key"] for item in predicted["repair"]["missing"]] == [chunks[1].receipts[0].key]
    # The second chunk would go, and with it its two descendants.
    assert predicted["repair"]["totals"]["chunks_removed"] == 3 and len(await catalog.chunks()) == 4
    result = await segue.json("verify", "--repair")
    assert [fault["reason"] for fault in result["faults"]] == ["missing"]
    assert result["repair"]["collected"] == predicted["repair"]["collected"]
    assert set(await catalog.chunks()) == {chunks[0].hash}
    output = await segue("verify", "--facts-only", "--repair")
    assert "faults: 0" in output and "lost objects: 0" in output


@pytest.mark.long
async def test_verify_repair_removes_chunks_without_a_parent(
    catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand
) -> None:
    chunks = await catalog.checkpoint(tenant, TOKENS)
    await catalog.etcd.transact(success=[Delete(catalog.keys.chunk(tenant.owner, chunks[1].hash))])
    faults = (await segue.json("verify", "--facts-only", "--repair"))["faults"]
    assert [(fault["hash"], fault["reason"]) for fault in faults] == [(chunks[2].hash, "parent_missing")]
    assert set(await catalog.chunks()) == {chunks[0].hash}


@pytest.mark.long
async def test_verify_does_not_report_a_chunk_that_is_removed_meanwhile(
    catalog: RunningCatalog, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    await catalog.checkpoint(tenant, TOKENS)

    async def purge_after_listing(stub: Any, **filters: str) -> AsyncIterator[Any]:
        async for page in iter_pages(stub, **filters):
            await job_result(stub.Purge(maintenance_pb2.PurgeRequest(owner=tenant.owner)))
            yield page

    monkeypatch.setattr(verify, "iter_pages", purge_after_listing)
    bucket = catalog.settings.s3_config()
    result = await verify.verify_chunks(catalog.stub, bucket, fingerprint="", owner="", hash_prefix="", silent=True)
    assert result == verify.Verification(chunks=4, bytes=0, faults=[])


@pytest.mark.long
async def test_verify_repair_deletes_corrupt_objects(
    catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand
) -> None:
    chunks = await catalog.checkpoint(tenant, TOKENS)
    key = chunks[1].receipts[0].key
    flipped = bytearray(tenant.bodies[key])
    flipped[len(flipped) // 2] ^= 1
    await catalog.store.put(key, bytes(flipped))
    predicted = await segue.json("verify", "--repair", "--dry-run", exit_code=1)
    assert key in await catalog.objects() and len(await catalog.chunks()) == 4
    result = await segue.json("verify", "--repair")
    assert [(fault["key"], fault["reason"]) for fault in result["faults"]] == [(key, "content_mismatch")]
    assert result["repair"]["collected"] == predicted["repair"]["collected"]
    assert key not in await catalog.objects() and set(await catalog.chunks()) == {chunks[0].hash}
    await catalog.checkpoint(tenant, TOKENS)
    repaired = await segue.json("verify")
    assert (repaired["chunks"], repaired["faults"]) == (4, [])


@pytest.mark.long
async def test_errors_name_their_cause(catalog: RunningCatalog, tenant: Tenant, segue: CacheCommand) -> None:
    output = await segue("ls", "--catalog", "127.0.0.1:1", exit_code=1)
    assert output.startswith("segue: catalog at 127.0.0.1:1") and output.count("\n") == 1
    assert "no chunk hash starts with abcd" in await segue("show", "abcd", exit_code=1)
    assert "`segue cache owner TENANT`" in await segue("purge", "xyz", "--yes", exit_code=1)
    await segue("verify", "--dry-run", exit_code=EXIT_USAGE)
    await segue("verify", "--repair", "--hash", "ab", exit_code=EXIT_USAGE)
    await catalog.checkpoint(tenant, OTHER_TOKENS)
    segue.env["SEGUE_CATALOG_S3_SECRET_KEY"] = "wrong"
    assert "secret key" in await segue("verify", exit_code=1)
