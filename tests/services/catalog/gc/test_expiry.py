"""Which chunks and objects garbage collection and purge remove, and when."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import patch

import pytest

from segue.contracts.v1 import maintenance_pb2
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS, hashes, object_keys
from tests.services.catalog.support.memory_catalog import MemoryCatalog, SimulatedCrash, chain_of
from tests.services.catalog.support.memory_stores import MemoryStore

MAIN = chain_of("main")
FORK = chain_of("early_fork")


@pytest.mark.parametrize(("limit", "reason"), [("idle_hours", "IDLE"), ("max_age_hours", "AGE")])
async def test_chunk_expires_exactly_at_its_limit(limit: str, reason: str) -> None:
    cluster = MemoryCatalog()
    await cluster.set_retention(tenant=0, **{limit: 2})
    await cluster.checkpoint(MAIN)
    cluster.now_ms += 2 * HOUR_MS - 1
    assert not (await cluster.collect()).collected
    cluster.now_ms += 1
    items = (await cluster.collect()).collected
    assert hashes(items) == hashes(reversed(MAIN))
    assert {maintenance_pb2.CollectReason.Name(item.reason) for item in items} == {f"COLLECT_REASON_{reason}"}
    assert not cluster.records() and not cluster.orphans()


async def test_limits_of_zero_keep_chunks_forever() -> None:
    cluster = MemoryCatalog()
    await cluster.set_retention(tenant=0, idle_hours=0, max_age_hours=0)
    await cluster.checkpoint(MAIN + chain_of("main", tenant=1))
    cluster.now_ms += 10_000 * DAY_MS
    await cluster.collect()
    assert set(cluster.chunks()) == set(hashes(MAIN))


async def test_use_keeps_the_ancestors_but_neither_descendants_nor_other_branches() -> None:
    cluster = MemoryCatalog()
    await cluster.checkpoint(MAIN + FORK)
    cluster.now_ms += 2 * DAY_MS
    await cluster.use(MAIN[:2])
    cluster.now_ms += 2 * DAY_MS
    await cluster.collect()
    assert set(cluster.chunks()) == set(hashes(MAIN[:2]))
    cluster.assert_clean()


async def test_marked_object_counts_and_cannot_be_published_until_it_is_deleted() -> None:
    cluster = MemoryCatalog()
    other_bytes = chain_of("main", seed=1)[:1]
    await cluster.checkpoint(MAIN[:1])
    usage = cluster.counted_usage()
    cluster.now_ms += 4 * DAY_MS
    with patch.object(MemoryStore, "remove_many", side_effect=SimulatedCrash), suppress(SimulatedCrash):
        await cluster.collect()
    assert not cluster.chunks() and cluster.counted_usage() == usage
    assert not await cluster.publish(MAIN[:1])
    await cluster.checkpoint(other_bytes)  # They have different keys.
    await cluster.collect()
    assert object_keys(cluster.chunks().values()) == object_keys(other_bytes)
    cluster.assert_clean()


async def test_maximum_age_removes_younger_and_used_descendants_and_applies_to_one_owner() -> None:
    cluster = MemoryCatalog()
    other_owners_chunk = chain_of("early_fork", tenant=1)[0]
    await cluster.checkpoint([FORK[0], other_owners_chunk])
    await cluster.set_retention(tenant=0, max_age_hours=48)
    cluster.now_ms += DAY_MS
    await cluster.checkpoint(FORK)
    assert not (await cluster.collect()).collected
    cluster.now_ms += DAY_MS
    await cluster.use(FORK)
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
    assert not (await cluster.purge(tenant=0)).data_left
    assert set(cluster.chunks()) == set(hashes(other_owners))
    cluster.assert_clean()
