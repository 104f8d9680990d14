"""Which chunks and objects garbage collection and purge remove, and when."""

from __future__ import annotations

import pytest
from segue_catalog.facts.garbage import TOMBSTONE_MS
from segue_catalog.gc.marking import ChunkInfo, expire_owner, mark

from segue.contracts.v1 import maintenance_pb2
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS, hashes, object_keys
from tests.services.catalog.support.memory_catalog import TENANTS, MemoryCatalog, chain_of
from tests.services.catalog.support.memory_stores import MemoryObject

MAIN = chain_of("main")
FORK = chain_of("early_fork")


def test_marking_keeps_the_ancestors_of_a_pin_and_lists_children_first() -> None:
    def chunk(name: bytes, parent: bytes, start: int, pinned: bool = False) -> ChunkInfo:
        return ChunkInfo(name, parent, start, "owner", created_day=0, revision=1, pinned=pinned)

    chunks = [
        chunk(b"a", b"root", 0),
        chunk(b"b", b"a", 256),
        chunk(b"c", b"b", 512, pinned=True),
        chunk(b"d", b"b", 512),
        chunk(b"e", b"d", 768),
    ]
    assert [marked.info.hash for marked in mark(chunks, expire_owner("owner"))] == [b"e", b"d"]
    assert len(mark(chunks, expire_owner("owner"), keep_pinned=False)) == 5


async def test_objects_survive_the_grace_period_and_can_be_published_again_during_it() -> None:
    cluster = MemoryCatalog()
    await cluster.checkpoint(MAIN)
    for elapsed_ms in (4 * DAY_MS, HOUR_MS - 1):
        cluster.now_ms += elapsed_ms
        await cluster.collect()
        assert not cluster.chunks() and cluster.orphans() == object_keys(MAIN)
    assert await cluster.publish(MAIN[:1])
    cluster.now_ms += 1
    await cluster.collect()
    assert not cluster.orphans() and set(cluster.chunks()) == {MAIN[0].hash}
    cluster.assert_consistent()


async def test_deleted_object_cannot_be_published_until_its_tombstone_expires() -> None:
    """A collector that lost its lock may still have a DELETE request in flight."""
    cluster = MemoryCatalog()
    await cluster.checkpoint(MAIN[:1])
    for elapsed_ms in (4 * DAY_MS, HOUR_MS):
        cluster.now_ms += elapsed_ms
        await cluster.collect()
    assert not cluster.orphans()
    cluster.upload(MAIN[:1])
    assert not await cluster.publish(MAIN[:1])
    await cluster.checkpoint(chain_of("main", seed=1)[:1])  # Different bytes have a different key.
    await cluster.purge(0)
    cluster.now_ms += TOMBSTONE_MS
    await cluster.checkpoint(MAIN[:1])
    cluster.assert_consistent()


async def test_tail_is_superseded_only_by_a_chunk_that_starts_with_its_tokens() -> None:
    cluster = MemoryCatalog()
    await cluster.checkpoint(chain_of("short"))
    await cluster.checkpoint(chain_of("late_fork"))
    assert not (await cluster.collect()).collected
    await cluster.checkpoint(MAIN)
    (item,) = (await cluster.collect()).collected
    assert (item.hash, item.reason) == (chain_of("short")[-1].hash, maintenance_pb2.COLLECT_REASON_SUPERSEDED)


@pytest.mark.parametrize("truncated", [False, True])
async def test_corrupt_chunk_supersedes_no_tail(truncated: bool) -> None:
    cluster = MemoryCatalog()
    await cluster.checkpoint(chain_of("short"))
    await cluster.checkpoint(MAIN)
    for receipt in MAIN[2].receipts:
        cluster.objects[receipt.key] = MemoryObject(bytes(1 if truncated else receipt.size), cluster.now_ms)
    assert not (await cluster.collect()).collected


async def test_maximum_age_removes_younger_descendants_and_applies_to_one_owner() -> None:
    cluster, other_owners_chunk = MemoryCatalog(), chain_of("early_fork", tenant=1)[0]
    await cluster.checkpoint([FORK[0], other_owners_chunk])
    retention = maintenance_pb2.Retention(owner=TENANTS[0].owner, max_age_days=2)
    await cluster.process().retentions.set(maintenance_pb2.SetRetentionRequest(retention=retention))
    cluster.now_ms += DAY_MS
    await cluster.checkpoint(FORK)
    assert not (await cluster.collect()).collected
    cluster.now_ms += DAY_MS
    items = (await cluster.collect()).collected
    assert {(item.hash, item.reason) for item in items} == {
        (chunk.hash, maintenance_pb2.COLLECT_REASON_AGE) for chunk in FORK
    }
    assert set(cluster.chunks()) == {other_owners_chunk.hash}


async def test_purge_removes_one_owners_chunks_and_orphans_immediately() -> None:
    cluster = MemoryCatalog()
    other_owners = chain_of("main", tenant=1) + chain_of("early_fork", tenant=1)
    await cluster.checkpoint(MAIN + FORK + other_owners)
    cluster.upload(chain_of("late_fork", seed=1))
    await cluster.pin(FORK[1])

    result = await cluster.purge(0)
    assert result.pinned == 2
    assert set(cluster.chunks()) == set(hashes(FORK[:2] + other_owners)) and not cluster.orphans()

    assert (await cluster.purge(0, include_pinned=True)).pinned == 0
    assert set(cluster.chunks()) == set(hashes(other_owners)) and not cluster.hashes_with("pins")
    assert set(cluster.objects) == object_keys(other_owners)
    cluster.assert_consistent()
