"""An etcd that does not own the bucket must not delete the objects that it has no record of."""

from __future__ import annotations

from functools import partial
from unittest.mock import patch

import pytest

from segue.contracts.v1 import chunks_pb2, decisions_pb2
from segue_catalog.errors import BucketNotOwnedError, CacheFullError
from segue_catalog.gc.ownership import OWNERSHIP_KEY, BucketOwnership
from tests.services.catalog.support.factories import DAY_MS
from tests.services.catalog.support.memory_catalog import (
    FINGERPRINT,
    BeforeRequest,
    MemoryCatalog,
    SimulatedCrash,
    chain_of,
    crash,
)
from tests.services.catalog.support.memory_stores import EtcdState, Hook, no_hook


@pytest.fixture
async def original() -> MemoryCatalog:
    """A cluster that owns its bucket, which holds a published chain, a decision batch and old orphans."""
    cluster = MemoryCatalog()
    await cluster.checkpoint(chain_of("main"))
    await cluster.process().decisions.append([decisions_pb2.DecisionRecord(request_id="r", decided_ms=cluster.now_ms)])
    await cluster.process().upkeep.refresh_ownership()
    cluster.upload(chain_of("early_fork", seed=1))
    cluster.now_ms += DAY_MS
    return cluster


def with_empty_etcd(cluster: MemoryCatalog) -> MemoryCatalog:
    """Return another cluster on the same bucket."""
    return MemoryCatalog(now_ms=cluster.now_ms, objects=cluster.objects, claimed=False)


async def owns_bucket(cluster: MemoryCatalog) -> bool:
    """Collect garbage and return whether the collection found the ownership records matching."""
    try:
        await cluster.collect()
    except BucketNotOwnedError:
        return False
    return True


async def claim(cluster: MemoryCatalog, hook: Hook = no_hook) -> bool:
    servicer = cluster.process(hook)
    try:
        await BucketOwnership(servicer.etcd, servicer.keys, servicer.store).claim()
    except BucketNotOwnedError:
        return False
    return True


async def test_second_cluster_on_the_same_bucket_deletes_nothing(original: MemoryCatalog) -> None:
    before = dict(original.objects)
    second = with_empty_etcd(original)
    assert not await claim(second) and not await owns_bucket(second)
    assert original.objects == before
    assert await owns_bucket(original)
    assert original.chunks() and not original.orphans()


async def test_only_a_real_rebuild_with_adopt_takes_the_bucket_over(original: MemoryCatalog) -> None:
    replacement = with_empty_etcd(original)
    with pytest.raises(BucketNotOwnedError):
        await replacement.rebuild()
    for dry_run in (True, False):
        assert not replacement.records()
        assert (await replacement.rebuild(adopt=True, dry_run=dry_run)).owns_bucket != dry_run
        assert await owns_bucket(replacement) != dry_run
    assert set(original.chunks()) <= set(replacement.chunks())
    replacement.assert_consistent()
    assert not await owns_bucket(original)


@pytest.mark.parametrize("request_number", range(1, 10))
async def test_claim_succeeds_after_a_crash_at_any_request(request_number: int) -> None:
    cluster = MemoryCatalog(claimed=False)
    with pytest.raises(SimulatedCrash):
        await claim(cluster, BeforeRequest(request_number, crash))
    assert await claim(cluster) and OWNERSHIP_KEY in cluster.objects


@pytest.mark.parametrize("request_number", range(1, 10))
async def test_concurrent_claims_within_one_cluster_agree(request_number: int) -> None:
    cluster = MemoryCatalog(claimed=False)
    assert await claim(cluster, BeforeRequest(request_number, partial(claim, cluster)))


@pytest.mark.parametrize("request_number", range(1, 10))
async def test_concurrent_claims_of_two_clusters_have_one_winner(request_number: int) -> None:
    first = MemoryCatalog(claimed=False)
    second = with_empty_etcd(first)
    await claim(first, BeforeRequest(request_number, partial(claim, second)))
    assert await claim(first) != await claim(second)


async def test_dry_run_writes_nothing(original: MemoryCatalog) -> None:
    original.now_ms += 4 * DAY_MS
    before = dict(original.objects), original.etcd.revision
    assert (await original.collect(dry_run=True)).totals.chunks_removed
    assert (original.objects, original.etcd.revision) == before


async def test_deleted_ownership_record_is_written_again_only_by_its_cluster(original: MemoryCatalog) -> None:
    del original.objects[OWNERSHIP_KEY]
    assert not await claim(with_empty_etcd(original))
    assert await claim(original) and await owns_bucket(original)


async def test_etcd_from_before_a_publication_stops_uploads_and_collection(original: MemoryCatalog) -> None:
    servicer = original.process()
    chunks = chain_of("late_fork")
    await servicer.upkeep.refresh_ownership()
    snapshot = dict(original.etcd.keys)
    original.upload(chunks)
    request = chunks_pb2.PublishRequest(fingerprint=FINGERPRINT, chunks=chunks)
    await servicer.publisher.publish(request)
    await servicer.upkeep.refresh_ownership()
    original.etcd.keys = snapshot
    await servicer.upkeep.refresh_ownership()
    with pytest.raises(CacheFullError, match="does not own"):
        await servicer.publisher.publish(request)
    assert not await owns_bucket(original)


async def test_etcd_from_before_a_purge_is_noticed(original: MemoryCatalog) -> None:
    """It would no longer tell workers and volumes about the purge, so the operator must repeat that."""
    upkeep = original.process().upkeep
    await upkeep.refresh_ownership()
    snapshot = dict(original.etcd.keys)
    await original.purge(tenant=0)
    await upkeep.refresh_ownership()
    original.etcd.keys = snapshot
    assert not await owns_bucket(original)


async def test_retention_overrides_are_read_only_after_a_change(original: MemoryCatalog) -> None:
    servicer = original.process()
    await original.set_retention(tenant=0, idle_hours=5)
    await servicer.upkeep.refresh_ownership()
    with patch.object(EtcdState, "_read", autospec=True, side_effect=EtcdState._read) as read:
        await servicer.upkeep.refresh_ownership()
    assert read.called and not any("retentions/" in str(call.args[1]) for call in read.call_args_list)
