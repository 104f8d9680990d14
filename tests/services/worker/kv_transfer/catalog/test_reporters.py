"""The catalog learns which objects are on a worker's SSD and which chunks were restored."""

from dataclasses import replace
from unittest.mock import AsyncMock, patch

from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import chunks_pb2
from segue_catalog.etcd.transaction import Delete
from segue_worker.kv_transfer.catalog import replicas, usage
from segue_worker.kv_transfer.catalog.client import CatalogRefusedError, CatalogUnavailableError
from segue_worker.kv_transfer.metrics import ReplicaCounts
from tests.services.catalog.support.server import until
from tests.services.worker.kv_transfer.support.fake_engine import PROMPT
from tests.services.worker.kv_transfer.support.harness import TIMEOUT_S, until_equal

KEYS = [ObjectKey("00" * 32, "00" * 16, f"{index:064x}", "full", "00" * 32) for index in range(3)]
UNAVAILABLE = CatalogUnavailableError("unavailable", None)


async def test_replica_records_follow_the_ssd_across_restarts(start_worker):
    worker = await start_worker()
    await worker.register()
    entries = await worker.save()
    await until_equal(worker.replica_counts, [2] * 5)
    for key in worker.ssd.objects():
        if key.hash == entries[1].chunk.hash:
            worker.ssd.remove(key, timeout_s=TIMEOUT_S)
    await until_equal(worker.replica_counts, [2, 0, 2, 2, 2])

    # Lose the remaining records but keep their files.
    for key in worker.ssd.objects():
        worker.storage.tiers.local.report_replica(key, chunks_pb2.REPLICA_STATE_REMOVED)
    await until_equal(worker.replica_counts, [0] * 5)
    await worker.aclose()
    restarted = await start_worker()
    await until_equal(restarted.replica_counts, [2, 0, 2, 2, 2])
    await restarted.aclose()

    shrunk = await start_worker(ssd_bytes=1)
    await until_equal(shrunk.replica_counts, [0] * 5)


async def test_a_replica_stays_ready_while_another_computation_of_it_is_on_ssd(start_worker):
    worker = await start_worker()
    await worker.register()
    await worker.save()
    key = worker.ssd.objects()[0]
    worker.ssd.put(replace(key, content_id="ab" * 32), [memoryview(b"other bytes")], timeout_s=TIMEOUT_S)
    worker.ssd.remove(key, timeout_s=TIMEOUT_S)
    await until(lambda: worker.counts.replicas.updates["recorded"] == 1)
    assert "ab" * 32 in {replica.content_id for entry in await worker.lookup() for replica in entry.replicas}


async def test_files_of_an_unknown_chunk_are_recorded_only_once_it_is_published(start_worker, catalog, model):
    worker = await start_worker()
    entries = await worker.save(PROMPT[:512])
    await worker.aclose()
    await catalog.etcd.transact(success=[Delete(catalog.keys.chunk(model.fingerprint, entries[-1].chunk.hash))])

    restarted = await start_worker()
    counts = restarted.counts.replicas
    await until(lambda: sum(counts.updates.values()) == 4)
    assert (counts.waiting, counts.updates) == (0, {"recorded": 2, "unknown_chunk": 2, "dropped": 0})
    await restarted.register()
    await restarted.save(PROMPT[:512])
    await until_equal(restarted.replica_counts, [2, 2])


async def test_a_failed_replica_update_does_not_overwrite_a_newer_one():
    client = AsyncMock()
    reporter = replicas.ReplicaReporter(client, ReplicaCounts())

    def evict_and_fail(updates):
        reporter.report("volume", KEYS[0], chunks_pb2.REPLICA_STATE_REMOVED)
        raise UNAVAILABLE

    client.set_replicas.side_effect = evict_and_fail
    for key in KEYS[:2]:
        reporter.report("volume", key, chunks_pb2.REPLICA_STATE_READY)
    assert not await reporter.flush()
    client.set_replicas.side_effect = [frozenset()]
    assert await reporter.flush()
    sent = [(update.hash, update.replica.state) for update in client.set_replicas.call_args.args[0]]
    assert sent == [(KEYS[1].hash, chunks_pb2.REPLICA_STATE_READY), (KEYS[0].hash, chunks_pb2.REPLICA_STATE_REMOVED)]


async def test_replica_updates_are_dropped_on_overflow_and_refusal(monkeypatch):
    monkeypatch.setattr(replicas, "_MAX_PENDING", 2)
    client, counts = AsyncMock(), ReplicaCounts()
    client.set_replicas.side_effect = CatalogRefusedError("refused", "")
    reporter = replicas.ReplicaReporter(client, counts)
    for key in KEYS:
        reporter.report("volume", key, chunks_pb2.REPLICA_STATE_READY)
    assert (counts.waiting, counts.updates["dropped"]) == (2, 1)
    assert await reporter.flush()
    assert (counts.waiting, counts.updates) == (0, {"recorded": 0, "unknown_chunk": 0, "dropped": 3})


async def test_restored_chunks_are_reported_as_used(start_worker, stored):
    worker = await start_worker()
    await worker.restore(stored)
    client = worker.storage.usage._catalog
    with patch.object(client, "record_use", wraps=client.record_use) as record_use:
        for _ in range(2):  # A second call would mean that the catalog had not accepted the first.
            await worker.storage.usage.flush()
    (call,) = record_use.call_args_list
    assert {chunk_hash for _, chunk_hash in call.args[0]} == {entry.chunk.hash for entry in stored}


async def test_chunk_uses_are_bounded_and_survive_a_catalog_outage(monkeypatch):
    monkeypatch.setattr(usage, "_MAX_PENDING", 2)
    client = AsyncMock()
    client.record_use.side_effect = [UNAVAILABLE, None]
    reporter = usage.UsageReporter(client)
    for chunk_hash in "abac":
        reporter.record("model", chunk_hash)
    for _ in range(3):
        await reporter.flush()
    assert [set(call.args[0]) for call in client.record_use.call_args_list] == [{("model", "a"), ("model", "b")}] * 2
