"""An etcd that does not own the bucket must not delete the objects that it has no record of."""

from __future__ import annotations

from functools import partial

import pytest

from segue.contracts.v1 import decisions_pb2, maintenance_pb2
from segue_catalog.gc.ownership import MARKER_KEY, BucketOwnership
from tests.services.catalog.support.factories import DAY_MS
from tests.services.catalog.support.memory_catalog import (
    FINGERPRINT,
    BeforeRequest,
    MemoryCatalog,
    SimulatedCrash,
    chain_of,
    crash,
)
from tests.services.catalog.support.memory_stores import Hook, no_hook
from tests.services.catalog.support.server import job_result


@pytest.fixture
async def original() -> MemoryCatalog:
    """A cluster that owns its bucket, which holds a published chain, a decision batch and old orphans."""
    cluster = MemoryCatalog()
    await cluster.checkpoint(chain_of("main"))
    await cluster.process().decisions.append([decisions_pb2.DecisionRecord(request_id="r", decided_ms=cluster.now_ms)])
    assert await owns_bucket(cluster)
    cluster.upload(chain_of("early_fork", seed=1))
    cluster.now_ms += DAY_MS
    return cluster


def with_empty_etcd(cluster: MemoryCatalog) -> MemoryCatalog:
    """Return another cluster on the same bucket."""
    return MemoryCatalog(now_ms=cluster.now_ms, objects=cluster.objects)


async def owns_bucket(cluster: MemoryCatalog) -> bool:
    """Collect garbage and return whether the collection found the markers matching."""
    return not (await cluster.collect()).bucket_owner_mismatch


async def claim(cluster: MemoryCatalog, hook: Hook = no_hook) -> bool:
    servicer = cluster.process(hook)
    return await BucketOwnership(servicer.etcd, servicer.keys, servicer.store).claim()


async def test_second_cluster_on_the_same_bucket_deletes_nothing(original: MemoryCatalog) -> None:
    before = dict(original.objects)
    assert not await owns_bucket(with_empty_etcd(original))
    assert original.objects == before
    assert await owns_bucket(original)
    assert original.chunks() and not original.orphans()


async def test_only_a_full_rebuild_adopts_the_bucket(original: MemoryCatalog) -> None:
    replacement = with_empty_etcd(original)
    for request, adopts in (
        (maintenance_pb2.RebuildRequest(fingerprint=FINGERPRINT), False),
        (maintenance_pb2.RebuildRequest(dry_run=True), False),
        (maintenance_pb2.RebuildRequest(), True),
    ):
        await job_result(replacement.process().Rebuild(request, None))
        assert await owns_bucket(replacement) == adopts
    assert set(original.chunks()) <= set(replacement.chunks())
    replacement.assert_consistent()
    assert not await owns_bucket(original)


@pytest.mark.parametrize("request_number", range(1, 6))
async def test_claim_succeeds_after_a_crash_at_any_request(request_number: int) -> None:
    cluster = MemoryCatalog()
    with pytest.raises(SimulatedCrash):
        await claim(cluster, BeforeRequest(request_number, crash))
    assert await claim(cluster) and MARKER_KEY in cluster.objects


@pytest.mark.parametrize("request_number", range(1, 6))
async def test_concurrent_claims_within_one_cluster_agree(request_number: int) -> None:
    cluster = MemoryCatalog()
    assert await claim(cluster, BeforeRequest(request_number, partial(claim, cluster)))


@pytest.mark.parametrize("request_number", range(1, 6))
async def test_concurrent_claims_of_two_clusters_have_one_winner(request_number: int) -> None:
    first = MemoryCatalog()
    second = with_empty_etcd(first)
    await claim(first, BeforeRequest(request_number, partial(claim, second)))
    assert await claim(first) != await claim(second)


async def test_dry_run_writes_no_marker() -> None:
    cluster = MemoryCatalog()
    revision = cluster.etcd.revision
    assert not (await cluster.collect(dry_run=True)).bucket_owner_mismatch
    assert not cluster.objects and cluster.etcd.revision == revision


async def test_deleted_marker_is_written_again(original: MemoryCatalog) -> None:
    del original.objects[MARKER_KEY]
    assert await owns_bucket(original) and MARKER_KEY in original.objects
