"""An object that cannot be deleted, or a record that cannot be read, holds up no other work."""

from __future__ import annotations

from collections.abc import Sequence
from unittest.mock import patch

import pytest

from segue.contracts.v1 import decisions_pb2, maintenance_pb2
from segue.images import DIGEST_BYTES, image_key
from segue.s3.errors import StoreDeniedError
from segue_catalog.bundles import BUNDLES_PREFIX
from segue_catalog.etcd.transaction import Put
from segue_catalog.facts.tenant_bytes import Count
from segue_catalog.gc.models import UNUSED_BUNDLE_MS
from segue_catalog.gc.orphans import OrphanSearch
from segue_catalog.images import MIN_COUNTED_BYTES, PINS
from segue_catalog.responses.store import response_key
from tests.services.catalog.support.background import Calls, response_id
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS, hashes, object_keys
from tests.services.catalog.support.memory_catalog import TENANTS, MemoryCatalog, chain_of
from tests.services.catalog.support.memory_stores import MemoryObject, MemoryStore

MAIN = chain_of("main")


@pytest.fixture
def undeletable(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The keys that the store refuses to delete."""
    refused: set[str] = set()
    remove_many = MemoryStore.remove_many

    async def remove_others(store: MemoryStore, keys: Sequence[str]) -> None:
        await remove_many(store, [key for key in keys if key not in refused])
        if refused.intersection(keys):
            error = StoreDeniedError("store:1", "AccessDenied")
            error.undeleted_keys = frozenset(refused.intersection(keys))
            raise error

    monkeypatch.setattr(MemoryStore, "remove_many", remove_others)
    return refused


async def test_eviction_continues_past_an_undeletable_object(undeletable: set[str]) -> None:
    cluster = MemoryCatalog()
    (oldest,), *_ = await cluster.store_prompts(TENANTS[0], count=20)
    undeletable |= object_keys([oldest])
    for keep in (18, 12, 6):
        assert await cluster.evict(keep=keep)
        assert len(cluster.chunks()) == keep and cluster.orphans() == undeletable
        assert len(cluster.records()) == keep + 1
        cluster.assert_consistent()
    undeletable.clear()
    await cluster.collect()
    cluster.assert_clean()


async def test_store_that_refuses_every_key_does_not_drain_the_cache(undeletable: set[str]) -> None:
    cluster = MemoryCatalog()
    await cluster.store_prompts(TENANTS[0], count=20)
    undeletable.update(cluster.objects)
    collector = cluster.process(cache_budget_chunks=19).collector
    for _ in range(4):
        with pytest.raises(StoreDeniedError):
            await collector.evict()
    assert len(cluster.chunks()) == 18, "only the two chunks of the first eviction are unpublished"


async def test_collection_removes_everything_else_and_then_fails(undeletable: set[str]) -> None:
    cluster = MemoryCatalog()
    calls = Calls(cluster)
    await calls.new_leaseholder(1)
    await cluster.checkpoint(MAIN + chain_of("main", tenant=1))
    undeletable.add(MAIN[0].receipts[0].key)
    cluster.now_ms += 40 * DAY_MS
    with pytest.raises(StoreDeniedError):
        await cluster.collect()
    assert cluster.orphans() == undeletable and set(cluster.records()) == {MAIN[0].hash}
    assert not calls.keys("responses/")
    cluster.assert_consistent()


async def test_failing_phase_stops_neither_the_later_ones_nor_the_search_for_orphans(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("segue_catalog.gc.upkeep._LISTED_OBJECTS_PER_COLLECTION", 3)
    monkeypatch.setattr("segue_catalog.gc.upkeep._COLLECTION_RETRY_S", 0)
    cluster = MemoryCatalog()
    await cluster.checkpoint(MAIN)
    cluster.upload(chain_of("main", seed=1))
    upkeep = cluster.process().upkeep
    await upkeep.lock.renew()
    await upkeep.measure_cache()
    cluster.now_ms += HOUR_MS
    list_objects = MemoryStore.list

    def list_or_fail(store: MemoryStore, prefix: str, after: str | None = None):
        if prefix == "decisions/":
            raise StoreDeniedError("store:1", "AccessDenied")
        return list_objects(store, prefix, after)

    with patch.object(MemoryStore, "list", list_or_fail):
        for _ in range(6):
            with pytest.raises(StoreDeniedError):
                await upkeep.collect_if_due()
    cluster.assert_clean()


async def test_undeletable_chunk_does_not_have_many_responses_listed_at_each_retry(
    undeletable: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("segue_catalog.gc.collector._LISTED_RESPONSES_PER_HOUR", 1)
    cluster = MemoryCatalog()
    await Calls(cluster).new_leaseholder(1)
    await cluster.checkpoint(MAIN)
    undeletable.add(MAIN[0].receipts[0].key)
    cluster.now_ms += 4 * DAY_MS
    collector = cluster.process().collector
    with patch.object(MemoryStore, "list", autospec=True, side_effect=MemoryStore.list) as spy:
        for _ in range(3):
            with pytest.raises(StoreDeniedError):
                await collector.collect_periodically(OrphanSearch())
    assert [call.args[1] for call in spy.call_args_list].count("responses/") == 1


async def test_purge_removes_everything_else_and_then_fails(undeletable: set[str]) -> None:
    cluster = MemoryCatalog()
    calls = Calls(cluster)
    await calls.new_leaseholder(1)
    await cluster.checkpoint(MAIN)
    undeletable.add(MAIN[0].receipts[0].key)
    with pytest.raises(StoreDeniedError):
        await cluster.purge(tenant=0)
    assert {key for key in cluster.objects if TENANTS[0].owner in key} == undeletable


async def test_undeletable_batch_does_not_stop_the_log_of_decisions(undeletable: set[str]) -> None:
    cluster = MemoryCatalog(claimed=False)
    log = cluster.process(decision_bytes=1_000).decisions
    for number in range(200):
        await log.append([decisions_pb2.DecisionRecord(request_id=f"r{number}", decided_ms=1 + number)])
        undeletable.add(min(cluster.objects))
    assert (await log.get("r199")).records and len(undeletable) == 1
    assert sum(len(stored.body) for key, stored in cluster.objects.items() if key not in undeletable) <= 1_000


async def test_store_that_refuses_every_key_stops_the_log_of_decisions(undeletable: set[str]) -> None:
    cluster = MemoryCatalog(claimed=False)
    log = cluster.process(decision_bytes=5_000).decisions
    with pytest.raises(StoreDeniedError):
        for number in range(1_000):
            await log.append([decisions_pb2.DecisionRecord(request_id=f"r{number}", decided_ms=1 + number)])
            undeletable.update(cluster.objects)
    assert sum(len(stored.body) for stored in cluster.objects.values()) <= 5_000


@pytest.mark.parametrize("job", ["collect", "evict", "purge", "publish"])
async def test_unreadable_record_counts_as_absent_and_is_removed(job: str) -> None:
    cluster = MemoryCatalog()
    leaf = MAIN[-1]
    await cluster.checkpoint(MAIN)
    writes = [
        Put(cluster.keys.chunk(leaf.owner, leaf.hash), b"\xff"),
        Put(cluster.keys.usage_deltas(leaf.owner) + b"x", b""),
    ]
    cluster.etcd.transact(success=writes)
    if job == "purge":
        assert not (await cluster.purge(tenant=0)).data_left and not cluster.records()
    elif job == "evict":
        await cluster.evict(keep=2)
        assert set(cluster.records()) == set(hashes(MAIN[:2]))
    elif job == "publish":
        assert await cluster.publish(MAIN) and len(cluster.chunks()) == len(MAIN)
    await cluster.process().records.usage_counter.read(merge=True)
    cluster.now_ms += HOUR_MS
    await cluster.collect()
    cluster.assert_clean()


@pytest.mark.parametrize("job", ["collect", "purge"])
async def test_refused_deletions_are_not_reported_and_stay_in_the_quotas(undeletable: set[str], job: str) -> None:
    cluster = MemoryCatalog()
    owner = TENANTS[0].owner
    await cluster.checkpoint(MAIN)
    await cluster.process().decisions.append([decisions_pb2.DecisionRecord(request_id="r", decided_ms=cluster.now_ms)])
    pinned_image = image_key(owner, "aa" * DIGEST_BYTES)
    sizes = {
        response_key(owner, response_id(1)): 100,
        pinned_image: MIN_COUNTED_BYTES,
        f"{pinned_image}{PINS}{cluster.now_ms + 1}": 0,
        image_key(owner, "bb" * DIGEST_BYTES): 2 * MIN_COUNTED_BYTES,
    }
    cluster.objects.update({key: MemoryObject(bytes(size), cluster.now_ms) for key, size in sizes.items()})
    undeletable.update(cluster.objects)
    cluster.now_ms += 400 * DAY_MS

    collector = cluster.process().collector
    if job == "purge":
        messages = collector.purge(maintenance_pb2.PurgeRequest(owner=owner))
    else:
        messages = collector.collect(maintenance_pb2.CollectGarbageRequest())
    with pytest.raises(StoreDeniedError):
        async for message in messages:
            assert not message.collected
            assert not [field.name for field, _ in message.totals.ListFields() if field.name.endswith("_removed")]
    stored = Count.decode(cluster.etcd.keys.get(cluster.keys.response_byte_count(owner)))
    temporary = Count.decode(cluster.etcd.keys.get(cluster.keys.image_byte_counts + owner.encode()))
    assert stored.used == 100 + MIN_COUNTED_BYTES
    assert temporary.used == 2 * MIN_COUNTED_BYTES

    undeletable.clear()
    totals = (await cluster.collect()).totals
    assert totals.responses_removed == totals.decisions_removed == 1
    assert totals.objects_removed == len(object_keys(MAIN))


async def test_refused_deletion_of_a_bundle_is_repeated_by_the_next_collection(undeletable: set[str]) -> None:
    cluster = MemoryCatalog()
    key = BUNDLES_PREFIX + "ab" * 32
    cluster.objects[key] = MemoryObject(b"bundle", cluster.now_ms)
    await cluster.collect()
    cluster.now_ms += UNUSED_BUNDLE_MS
    undeletable.add(key)
    with pytest.raises(StoreDeniedError):
        await cluster.collect()
    undeletable.clear()
    await cluster.collect()
    assert key not in cluster.objects
