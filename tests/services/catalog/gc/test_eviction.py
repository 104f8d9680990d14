"""Eviction keeps both budgets, takes from the largest tenants, and removes what is least useful."""

from __future__ import annotations

from functools import partial
from itertools import count
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from segue.contracts.v1 import maintenance_pb2
from segue.s3.errors import StoreUnavailableError
from segue_catalog.bundles import BUNDLES_PREFIX
from segue_catalog.chunks.records import ChunkRecords
from segue_catalog.gc.eviction import fair_cuts
from tests.services.catalog.support.background import Calls
from tests.services.catalog.support.factories import FULL, Tenant, hashes, make_tokens, object_keys
from tests.services.catalog.support.memory_catalog import TENANTS, BeforeRequest, MemoryCatalog, chain_of
from tests.services.catalog.support.memory_stores import EtcdState, MemoryObject, MemoryStore

STATE = "state-raw-p256-b1"


@settings(max_examples=60)
@given(amounts=st.dictionaries(st.sampled_from("abcde"), st.integers(1, 30)), limit=st.integers(0, 80))
def test_cuts_lower_the_largest_amounts_to_the_highest_level_that_fits(amounts: dict[str, int], limit: int) -> None:
    level = max(level for level in range(31) if sum(min(amount, level) for amount in amounts.values()) <= limit)
    assert fair_cuts(amounts, limit) == {owner: amount - level for owner, amount in amounts.items() if amount > level}


@pytest.mark.parametrize("resource", ["bytes", "chunks"])
async def test_either_budget_is_kept_at_the_expense_of_the_largest_tenants(resource: str) -> None:
    cluster = MemoryCatalog()
    tenants = [Tenant() for _ in range(3)]
    stored = [await cluster.store_prompts(tenant, count) for tenant, count in zip(tenants, (2, 7, 11), strict=True)]
    unit = stored[0][0][0].receipts[0].size if resource == "bytes" else 1

    assert not await cluster.process(**{f"cache_budget_{resource}": 20 * unit}).collector.evict()
    assert await cluster.process(**{f"cache_budget_{resource}": 13 * unit}).collector.evict()
    # The target is 99 % of 13. The smallest tenant keeps its 2 chunks, and the other two are cut to 5 each.
    assert set(cluster.chunks()) == {chunk.hash for prompts in stored for (chunk,) in prompts[-5:]}
    cluster.assert_clean()


async def test_least_recently_used_leaves_go_first() -> None:
    cluster = MemoryCatalog()
    used, unused, newest = await cluster.store_prompts(TENANTS[0], count=3, length=3)
    await cluster.use(used[:2])
    predicted, actual = [await cluster.collect(dry_run=dry_run, cache_budget_chunks=5) for dry_run in (True, False)]
    assert hashes(actual.collected) == hashes([used[2], *reversed(unused), newest[2]])
    assert {item.reason for item in actual.collected} == {maintenance_pb2.COLLECT_REASON_EVICTED}
    assert predicted.collected == actual.collected
    cluster.assert_clean()


async def test_one_scan_serves_several_evictions_and_later_uses_still_count() -> None:
    cluster = MemoryCatalog()
    prompts = await cluster.store_prompts(TENANTS[0], count=20)
    servicer = cluster.process(cache_budget_chunks=19)
    with patch.object(ChunkRecords, "scan", autospec=True, side_effect=ChunkRecords.scan) as scan:
        assert await servicer.collector.evict()
        await cluster.use(prompts[2])
        await cluster.checkpoint(TENANTS[0].chain(make_tokens([3, 1, 1]))[1:])
        assert await servicer.collector.evict()
    assert scan.call_count == 1
    # Each eviction removes two chunks. The second skips prompt 2, which was used, and prompt 3, which has a child.
    assert [number for number, (chunk,) in enumerate(prompts) if chunk.hash not in cluster.chunks()] == [0, 1, 4, 5]
    cluster.assert_clean()


async def test_superseded_states_go_before_any_chunk_but_free_no_record() -> None:
    async def hybrid_cluster() -> MemoryCatalog:
        cluster = MemoryCatalog()
        await cluster.store_prompts(tenant, count=1)
        await cluster.write_records(tenant, chat)
        return cluster

    tenant = Tenant()
    chat = tenant.chain(make_tokens([5] * 7), groups=[FULL, STATE])
    cluster = await hybrid_cluster()
    before = cluster.chunks()
    size = cluster.counted_usage()[tenant.owner].bytes
    result = await cluster.collect(cache_budget_bytes=size - 2 * chat[0].receipts[1].size)
    assert {(item.key, item.reason) for item in result.collected} == {
        (chunk.receipts[1].key, maintenance_pb2.COLLECT_REASON_SUPERSEDED) for chunk in chat[:3]
    }
    assert set(cluster.chunks()) == set(before)
    cluster.assert_clean()

    cluster = await hybrid_cluster()
    await cluster.evict(keep=6)
    assert object_keys(cluster.chunks().values()) == object_keys(chat[:6])

    cluster = await hybrid_cluster()  # The states are not enough.
    await cluster.process(cache_budget_bytes=size // 2).collector.evict()
    assert 0 < cluster.counted_usage()[tenant.owner].bytes <= size // 2
    cluster.assert_clean()


async def test_responses_and_bundles_are_neither_counted_nor_evicted() -> None:
    cluster = MemoryCatalog()
    calls = Calls(cluster)
    await calls.new_leaseholder(1)
    cluster.objects[BUNDLES_PREFIX + "ab" * 32] = MemoryObject(b"a tokenizer", modified_ms=0)
    others = dict(cluster.objects)
    assert calls.keys("responses/") and not cluster.counted_usage()
    await cluster.checkpoint(chain_of("main"))
    assert await cluster.process(cache_budget_bytes=1).collector.evict()
    await cluster.collect(cache_budget_bytes=1)
    assert cluster.objects == others and not cluster.records()


async def test_store_that_refuses_deletions_does_not_drain_the_cache() -> None:
    cluster = MemoryCatalog()
    prompts = await cluster.store_prompts(Tenant(), count=20)
    collector = cluster.process(cache_budget_chunks=19).collector
    with patch.object(MemoryStore, "remove_many", side_effect=StoreUnavailableError("store:1", "SlowDown")):
        for _ in range(4):
            with pytest.raises(StoreUnavailableError):
                await collector.evict()
    await collector.evict()
    assert set(cluster.chunks()) == {chunk.hash for (chunk,) in prompts[2:]}
    cluster.assert_clean()


async def test_two_evictions_at_once_do_not_remove_the_excess_twice() -> None:
    """An operator lowers the budget, and runs `segue cache gc` while the periodic eviction is at work."""
    for request in count(1):
        cluster = MemoryCatalog()
        await cluster.store_prompts(TENANTS[0], count=12)
        hook = BeforeRequest(request, partial(cluster.evict, keep=6))
        await cluster.evict(hook, keep=6)
        # Depending on the interleaving, the chunks that one run has marked for deletion still count in the other's
        # usage, which can cost one more chunk. Removing the excess twice would leave none.
        assert len(cluster.chunks()) in (5, 6)
        cluster.assert_clean()
        if not hook.fired:
            break


async def test_many_tenants_share_one_request_to_delete() -> None:
    cluster = MemoryCatalog()
    for _ in range(10):
        await cluster.store_prompts(Tenant(), count=3)
    with patch.object(MemoryStore, "remove_many", autospec=True, side_effect=MemoryStore.remove_many) as remove:
        await cluster.evict(keep=20)
    assert remove.call_count == 1 and len(cluster.records()) == 20


async def test_removal_queue_from_before_the_loss_of_etcd_is_not_used() -> None:
    """The revisions of the new etcd are lower, so every chunk would seem unused since the queue's scan."""
    cluster = MemoryCatalog(etcd=EtcdState(revision=1_000))
    prompts = await cluster.store_prompts(TENANTS[0], count=20)
    servicer = cluster.process(cache_budget_chunks=19)
    await servicer.upkeep.refresh_ownership()
    await servicer.collector.evict()
    cluster.etcd.keys = {}
    cluster.etcd.revision = 1
    await servicer.upkeep.refresh_ownership()
    await cluster.rebuild(adopt=True)
    cluster.now_ms += 1
    in_use = TENANTS[0].chain(make_tokens([2, 1, 1]), groups=[FULL])
    await cluster.checkpoint(in_use)
    await servicer.collector.evict()
    assert in_use[0].hash == prompts[2][0].hash and set(hashes(in_use)) <= set(cluster.chunks())


@pytest.mark.parametrize(("keep", "passes"), [(116, 1), (60, 3)])
async def test_among_many_tenants_a_few_lose_up_to_a_tenth_of_their_share(keep: int, passes: int) -> None:
    cluster = MemoryCatalog()
    for _ in range(6):
        await cluster.store_prompts(Tenant(), count=1, length=20)
    with patch("segue_catalog.gc.eviction._MAX_TENANTS_PER_PASS", 2):
        for number in range(1, passes + 1):
            assert await cluster.evict(keep=keep)
            assert sum(used.chunks < 20 for used in cluster.counted_usage().values()) == 2 * number
    assert len(cluster.chunks()) <= keep + 2
    assert min(used.chunks for used in cluster.counted_usage().values()) >= int(keep // 6 * 0.9)
    cluster.assert_clean()
