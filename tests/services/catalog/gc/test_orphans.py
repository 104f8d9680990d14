"""The search for orphans spares new objects, and can cover the bucket in parts."""

from __future__ import annotations

from segue_catalog.gc.orphans import OrphanSearch
from tests.services.catalog.support.factories import HOUR_MS, object_keys
from tests.services.catalog.support.memory_catalog import FINGERPRINT, MemoryCatalog, chain_of


async def test_orphan_is_deleted_after_exactly_an_hour() -> None:
    cluster = MemoryCatalog()
    await cluster.checkpoint(chain_of("main"))
    duplicates = chain_of("late_fork", seed=1)
    cluster.upload(duplicates)
    cluster.now_ms += HOUR_MS - 1
    assert not (await cluster.collect()).collected
    cluster.now_ms += 1
    assert {item.key for item in (await cluster.collect()).collected} == object_keys(duplicates)
    assert object_keys(cluster.chunks().values()) == object_keys(chain_of("main"))
    cluster.assert_clean()


async def test_copy_under_another_model_is_deleted_and_the_chunk_is_kept() -> None:
    cluster = MemoryCatalog()
    chunk = chain_of("main")[0]
    await cluster.checkpoint([chunk])
    key = chunk.receipts[0].key
    cluster.objects[key.replace(FINGERPRINT, "cd" * 32)] = cluster.objects[key]
    cluster.now_ms += HOUR_MS
    await cluster.collect()
    assert object_keys(cluster.chunks().values()) == object_keys([chunk])
    cluster.assert_clean()


async def test_limited_search_continues_at_its_cursor_and_then_starts_over() -> None:
    cluster = MemoryCatalog()
    search = OrphanSearch(max_objects=3)
    cluster.upload(chain_of("main"))
    keys = sorted(cluster.orphans())
    await cluster.checkpoint(chain_of("main")[:1])
    orphans = cluster.orphans()
    cluster.now_ms += HOUR_MS
    for listed, end, cursor in ((3, 3, keys[2]), (3, 6, keys[5]), (2, 8, "")):
        totals = await cluster.process().collector.collect_periodically(search)
        assert (totals.objects_examined, search.cursor) == (listed, cursor)
        assert cluster.orphans() == orphans.intersection(keys[end:])
    cluster.assert_clean()
