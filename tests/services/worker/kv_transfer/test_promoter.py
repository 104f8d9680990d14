"""The promoter copies demanded chunks to SSD and deletes the chunks that the catalog has removed."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from segue.chunks.errors import AbortedError
from segue.contracts.v1 import chunks_pb2
from segue.controller.protocol import Tier
from segue.controller.wire.convert import to_proto
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogUnavailableError
from segue_worker.kv_transfer.settings import PromoterSettings
from tests.services.catalog.support.server import until
from tests.services.worker.kv_transfer.support.faults import corrupt, stalled
from tests.services.worker.kv_transfer.support.harness import RAM_BYTES, TIMEOUT_S, until_equal


async def demand(worker, entries, priority: int = 0) -> None:
    common = {"fingerprint": worker.model.fingerprint, "volume_id": worker.storage.volume_id, "priority": priority}
    demands = [chunks_pb2.Demand(hash=entry.chunk.hash, **common) for entry in entries]
    await worker.catalog.SetDemands(chunks_pb2.SetDemandsRequest(demands=demands), timeout=TIMEOUT_S)


@pytest.fixture
def no_watch(monkeypatch):
    """Keep the catalog from overwriting the lists that a test passes to `Promoter.update`."""
    monkeypatch.setattr(CatalogClient, "watch_demands", AsyncMock())


async def test_demanded_chunks_are_copied_once_and_their_demands_withdrawn(start_worker, stored):
    worker = await start_worker()
    counts = worker.counts.placement
    await worker.register()
    await demand(worker, stored)
    await until(lambda: counts.met == 5)
    assert counts.copied == worker.ssd.counts.files == 10
    assert counts.copied_bytes == worker.ssd.used
    assert counts.copying == counts.copying_bytes == 0
    await until_equal(worker.demanded_hashes, [])
    await until_equal(worker.replica_counts, [2] * 5)
    assert set(await worker.restore(stored)) == {Tier.SSD}

    already_present = counts.already_present
    await demand(worker, stored[:1])
    await until(lambda: counts.already_present > already_present)
    assert (counts.copied, counts.met) == (10, 5)


async def test_ram_is_preferred_to_s3_as_the_source(start_worker):
    worker = await start_worker(ram_bytes=RAM_BYTES)
    entries = await worker.save()
    for key in worker.ssd.objects():
        worker.ssd.remove(key, timeout_s=TIMEOUT_S)
    worker.ram.remove(worker.ram.objects()[0], timeout_s=TIMEOUT_S)
    await demand(worker, entries)
    await until(lambda: worker.counts.placement.met == 5)
    assert (worker.counts.placement.copied, worker.store.counts.gets) == (10, 1)


@pytest.mark.parametrize("fault", ["flip", "truncate", "delete"])
async def test_a_failed_copy_is_never_ready_and_is_retried(start_worker, stored, bucket, fault):
    originals = {receipt.key: bucket.read(receipt.key) for receipt in stored[1].chunk.receipts}
    for key, data in originals.items():
        if fault == "delete":
            bucket.delete(key)
        else:
            bucket.write(key, corrupt(data, fault))
    worker = await start_worker(promoter=PromoterSettings(retry_s=0.1))
    counts = worker.counts.placement
    await worker.register()
    await demand(worker, stored[:3])
    await until(lambda: counts.met == 2 and counts.failed)
    assert (counts.corrupt > 0) is (fault == "flip")
    assert worker.ssd.counts.files == 4
    await until_equal(worker.demanded_hashes, [stored[1].chunk.hash])
    await until_equal(worker.replica_counts, [2, 0, 2, 0, 0])

    for key, data in originals.items():
        bucket.write(key, data)
    await until(lambda: counts.met == 3)
    assert worker.ssd.counts.files == 6


async def test_stalled_copies_stay_within_the_byte_limit_and_are_aborted_on_close(start_worker, stored):
    def stall(key, size, *, timeout_s, abort):
        abort.wait(2 * TIMEOUT_S)
        raise AbortedError("cancelled")

    worker = await start_worker(promoter=PromoterSettings(max_copies=2, max_bytes=100_000))
    worker.store.get = stall
    counts = worker.counts.placement
    await demand(worker, stored[:4])
    await until(lambda: counts.demands == 4 and counts.copying)
    await asyncio.sleep(0)
    assert counts.copying == 1, "any two objects exceed the limit"
    await worker.aclose()
    assert counts.copying == counts.copying_bytes == 0


async def test_higher_priority_demands_are_copied_first(start_worker, stored):
    worker = await start_worker(promoter=PromoterSettings(max_copies=1))
    worker.ssd.put = put = Mock(wraps=worker.ssd.put)
    with stalled(worker.store, "get") as reading:
        await demand(worker, stored[:1], priority=1)
        await until(reading.is_set)
        await demand(worker, stored[1:2], priority=1)
        await demand(worker, stored[2:3], priority=9)
        await until(lambda: worker.counts.placement.demands == 3)
    await until(lambda: worker.counts.placement.met == 3)
    assert [call.args[0].hash for call in put.call_args_list[::2]] == [stored[index].chunk.hash for index in (0, 2, 1)]


async def test_obsolete_and_malformed_demands_copy_nothing(start_worker, model, stored, no_watch):
    worker = await start_worker()
    malformed = to_proto(stored[0].chunk)
    malformed.receipts[0].key = "not a key"
    malformed.receipts[1].key = stored[1].chunk.receipts[1].key
    demands = [
        chunks_pb2.Demand(fingerprint=model.fingerprint, hash=malformed.hash, chunk=malformed),
        chunks_pb2.Demand(fingerprint=model.fingerprint, hash="ab" * 32),
    ]
    worker.storage.promoter.update(chunks_pb2.DemandMap(demands=demands))
    await until(lambda: worker.counts.placement.failed == worker.counts.placement.obsolete == 1)
    assert not worker.ssd.objects()


async def test_only_removed_chunks_are_deleted_and_the_confirmation_is_retried(
    start_worker, model, no_watch, monkeypatch
):
    confirm_removals, confirmed = CatalogClient.confirm_removals, []
    failures = [CatalogUnavailableError("unavailable", None)]

    async def fail_once(self, volume_id, chunks):
        if failures:
            raise failures.pop()
        await confirm_removals(self, volume_id, chunks)
        confirmed.extend(chunks)

    monkeypatch.setattr(CatalogClient, "confirm_removals", fail_once)
    worker = await start_worker(ram_bytes=RAM_BYTES)
    tail = (await worker.save())[-1].chunk
    others = {key for key in worker.ssd.objects() if key.hash != tail.hash}
    removal = chunks_pb2.Removal(fingerprint=model.fingerprint, owner=tail.owner, hash=tail.hash)
    worker.storage.promoter.update(chunks_pb2.DemandMap(removals=[removal]))
    await until(lambda: confirmed == [(model.fingerprint, tail.hash)])
    assert set(worker.ssd.objects()) == set(worker.ram.objects()) == others
    assert worker.counts.placement.removed == 4
