"""The usage counter adds up to the records, and the catalog refuses chunks for which it has no space."""

from __future__ import annotations

from functools import partial
from unittest.mock import AsyncMock

import pytest

from segue_catalog.chunks.budget import Usage, UsageCounter
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Delete
from segue_catalog.facts.schema import Keys
from tests.services.catalog.support.factories import OTHER_TOKENS, TOKENS, Tenant, registration
from tests.services.catalog.support.memory_catalog import BeforeRequest, MemoryCatalog, chain_of
from tests.services.catalog.support.server import RunningCatalog, expect_error, found_hashes

FIRST = "11" * 16
SECOND = "22" * 16


async def test_merging_keeps_the_totals_and_forgets_empty_tenants(etcd: EtcdClient, prefix: str) -> None:
    keys = Keys(prefix)
    counter = UsageCounter(etcd, keys)
    # These make more entries than fit into one transaction.
    for change in (
        Usage(bytes=7, chunks=2),
        Usage(bytes=7, chunks=2),
        Usage(bytes=-3, chunks=-1),
    ):
        await etcd.transact(success=[write for _ in range(50) for write in counter.writes({FIRST: change})])
    for change in (Usage(bytes=5, chunks=1), Usage(bytes=-5, chunks=-1)):
        await etcd.transact(success=counter.writes({SECOND: change}))
    # The first merge drops the second tenant, and leaves one sum for each of the first tenant's two transactions.
    for merge, entries in ((False, 3 * 50 + 2), (True, 2), (True, 1), (True, 1)):
        assert await counter.read(merge=merge) == {FIRST: Usage(bytes=50 * (7 + 7 - 3), chunks=50 * (2 + 2 - 1))}
        assert sum([len(page) async for page in etcd.scan(keys.usage_deltas())]) == entries


@pytest.mark.parametrize("safeguarded", [True, False])
async def test_concurrent_merges_count_each_entry_once(safeguarded: bool) -> None:
    cluster = MemoryCatalog(unchecked=() if safeguarded else ["usage_deltas"])
    for sequence in ("main", "early_fork"):
        await cluster.checkpoint(chain_of(sequence))
    before = cluster.counted_usage()
    hook = BeforeRequest(2, partial(cluster.process().records.usage_counter.read, merge=True))
    await cluster.process(hook).records.usage_counter.read(merge=True)
    assert hook.fired and (cluster.counted_usage() == before) == safeguarded


async def test_merge_between_two_pages_does_not_change_a_reading() -> None:
    """A tenant that is counted twice would lose its whole cache to eviction."""
    cluster = MemoryCatalog()
    counter = cluster.process().records.usage_counter
    for _ in range(21):
        cluster.etcd.transact(
            success=[write for _ in range(100) for write in counter.writes({FIRST: Usage(bytes=1, chunks=1)})]
        )
    cluster.etcd.transact(success=counter.writes({SECOND: Usage(bytes=1, chunks=1)}))
    hook = BeforeRequest(2, partial(counter.read, merge=True))
    assert await cluster.process(hook).records.usage_counter.read() == {
        FIRST: Usage(bytes=2_100, chunks=2_100),
        SECOND: Usage(bytes=1, chunks=1),
    }
    assert hook.fired


async def test_tenants_share_the_transactions_of_a_merge() -> None:
    cluster = MemoryCatalog()
    changes = {f"{number:032x}": Usage(bytes=1, chunks=1) for number in range(66)}
    counter = cluster.process().records.usage_counter
    for _ in range(2):
        cluster.etcd.transact(success=counter.writes(changes))
    revision = cluster.etcd.revision
    assert await counter.read(merge=True) == cluster.counted_usage() == dict.fromkeys(changes, Usage(bytes=2, chunks=2))
    # A tenant takes two deletions and one write, so 33 tenants fit into a transaction of 100 operations.
    assert cluster.etcd.revision - revision == 2
    assert len(cluster.etcd.under(cluster.keys.usage_deltas())) == 66


@pytest.mark.parametrize("kept", [0, 3])
async def test_collection_corrects_the_usage_counter_after_records_were_deleted_by_hand(kept: int) -> None:
    cluster = MemoryCatalog()
    chunks = chain_of("main")
    await cluster.checkpoint(chunks)
    cluster.etcd.transact(success=[Delete(cluster.keys.chunk(chunk.owner, chunk.hash)) for chunk in chunks[kept:]])
    await cluster.collect(dry_run=True)
    assert cluster.counted_usage()[chunks[0].owner].chunks == len(chunks)
    await cluster.collect()
    cluster.assert_consistent()


async def assert_uploads_are_refused(catalog: RunningCatalog, tenant: Tenant, cause: str) -> None:
    """Also assert that what is stored stays usable, and that workers can still register."""
    lookup = tenant.lookup(TOKENS)
    assert len(found_hashes(await catalog.stub.Lookup(lookup))) == 4
    lookup.verify_objects = True
    for call in (partial(catalog.stub.Lookup, lookup), partial(catalog.checkpoint, tenant, OTHER_TOKENS)):
        error = await expect_error(call(), "RESOURCE_EXHAUSTED")
        assert error.reason == "CACHE_FULL" and cause in error.message and error.retry_after_s
    await catalog.stub.Register(registration("another"))


@pytest.mark.parametrize("resource", ["bytes", "chunks"])
async def test_uploads_are_refused_above_105_percent_of_either_budget(
    catalog: RunningCatalog, tenant: Tenant, resource: str
) -> None:
    await catalog.checkpoint(tenant, TOKENS)
    records = catalog.servicer.records
    limit = 1_000_000
    async with catalog.second_instance(**{f"cache_budget_{resource}": limit}) as other:
        padding = Usage(**{resource: 1_050_000 - getattr(records.budget.total, resource)})
        await catalog.etcd.transact(success=records.usage_counter.writes({FIRST: padding}))
        await other.servicer.upkeep.measure_cache()
        assert other.metric("segue_catalog_budget_ratio", resource=resource) == 1.05
        await other.checkpoint(tenant, OTHER_TOKENS[:256])  # A process counts its own chunks at once.
        await assert_uploads_are_refused(other, tenant, "% of its budget")

        await catalog.etcd.transact(success=records.usage_counter.writes({FIRST: Usage() - padding}))
        await other.servicer.upkeep.measure_cache()
        await other.checkpoint(tenant, OTHER_TOKENS)


async def test_uploads_are_refused_above_70_percent_of_etcds_quota(
    catalog: RunningCatalog, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    threshold = int(catalog.settings.etcd_quota_bytes * 0.7)
    monkeypatch.setattr(catalog.etcd, "used_bytes", AsyncMock(side_effect=[threshold, threshold + 1, None, threshold]))
    await catalog.servicer.upkeep.measure_etcd()
    await catalog.checkpoint(tenant, TOKENS)
    for cause in ("etcd takes 70%", "etcd takes 100%"):
        await catalog.servicer.upkeep.measure_etcd()
        await assert_uploads_are_refused(catalog, tenant, cause)
    await catalog.servicer.upkeep.measure_etcd()
    await catalog.checkpoint(tenant, OTHER_TOKENS)


def test_small_etcd_lowers_the_budget_in_chunks() -> None:
    assert MemoryCatalog().process(etcd_quota_bytes=8 << 20).records.budget.limit.chunks == 8_192  # One per KiB.
