"""A worker deletes its copies of the chunks that the catalog has removed."""

from unittest.mock import AsyncMock

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue_catalog.etcd.transaction import GetPrefix
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogUnavailableError
from tests.services.catalog.support.server import job_result, until
from tests.services.worker.kv_transfer.support.harness import RAM_BYTES, until_equal


async def test_a_purge_empties_ram_and_ssd_and_is_confirmed(start_worker, catalog, model):
    async def pending_removals():
        return (await catalog.etcd.read([GetPrefix(catalog.keys.removals())])).by_key()

    worker = await start_worker(ram_bytes=RAM_BYTES)
    await worker.register()
    await worker.save()
    await until_equal(worker.replica_counts, [2] * 5)
    assert len(worker.ssd.objects()) == len(worker.ram.objects()) == 10
    result = await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=model.owner)))
    assert result.volume_ids == [worker.storage.volume_id]
    await until_equal(pending_removals, {})
    assert not worker.files() and not worker.ram.objects()


async def test_only_removed_chunks_are_deleted_and_the_confirmation_is_retried(start_worker, model, monkeypatch):
    confirm_removals, confirmed = CatalogClient.confirm_removals, []
    failures = [CatalogUnavailableError("unavailable", None)]

    async def fail_once(self, volume_id, chunks):
        if failures:
            raise failures.pop()
        await confirm_removals(self, volume_id, chunks)
        confirmed.extend(chunks)

    monkeypatch.setattr(CatalogClient, "confirm_removals", fail_once)
    monkeypatch.setattr(CatalogClient, "watch_removals", AsyncMock())  # It would overwrite the list below.
    worker = await start_worker(ram_bytes=RAM_BYTES)
    tail = (await worker.save())[-1].chunk
    others = {key for key in worker.ssd.objects() if key.hash != tail.hash}
    assert len(worker.ssd.objects()) == len(worker.ram.objects()) == len(others) + 2
    removal = chunks_pb2.Removal(fingerprint=model.fingerprint, owner=tail.owner, hash=tail.hash)
    worker.storage.remover.update(chunks_pb2.PendingRemovals(removals=[removal]))
    await until(lambda: confirmed == [(model.fingerprint, tail.hash)])
    assert set(worker.ssd.objects()) == set(worker.ram.objects()) == others
