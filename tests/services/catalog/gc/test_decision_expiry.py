"""Routing decisions expire by their day, at a cost that does not depend on those that stay."""

from __future__ import annotations

import pytest

from segue.contracts.v1.decisions_pb2 import DecisionRecord
from segue_catalog.etcd.transaction import DeletePrefix
from segue_catalog.facts.decision_index import DecisionIndex
from tests.services.catalog.support.factories import DAY_MS
from tests.services.catalog.support.memory_catalog import MemoryCatalog, RequestCounter


async def append(cluster: MemoryCatalog, batches: int) -> set[str]:
    """Append batches of one record, and return the keys of their objects."""
    before = set(cluster.objects)
    decisions = cluster.process().decisions
    for number in range(batches):
        await decisions.append([DecisionRecord(request_id=f"r{number}", decided_ms=cluster.now_ms)])
    return set(cluster.objects) - before


@pytest.mark.parametrize("index_lost", [False, True])
async def test_batches_are_deleted_when_they_expire_and_no_earlier(index_lost: bool) -> None:
    cluster = MemoryCatalog()
    await cluster.collect()
    older = await append(cluster, batches=120)
    cluster.now_ms += 2 * DAY_MS
    newer = await append(cluster, batches=1)
    if index_lost:
        cluster.etcd.transact(success=[DeletePrefix(cluster.keys.decisions.rstrip(b"/"))])

    for days, dry_run, removed, left in (
        (0, False, 0, older | newer),
        (1, True, 120, older | newer),
        (0, False, 120, newer),
        (2, False, 1, set()),
    ):
        cluster.now_ms += days * DAY_MS
        assert (await cluster.collect(dry_run=dry_run)).totals.decisions_removed == removed
        assert {key for key in cluster.objects if key.startswith("decisions/")} == left
        assert len(cluster.etcd.under(cluster.keys.decisions)) == (0 if index_lost else len(left))
    assert await DecisionIndex(cluster.process().etcd, cluster.keys).total() == (0, 0)


async def test_batches_that_stay_add_no_requests_to_a_collection() -> None:
    cluster = MemoryCatalog()
    requests = []
    await cluster.collect()
    for batches in (1, 100):
        await append(cluster, batches)
        counter = RequestCounter()
        await cluster.collect(counter)
        requests.append(counter.requests)
    assert requests[0] == requests[1]
