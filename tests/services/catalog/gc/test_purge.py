"""A purge either leaves nothing of a tenant in the bucket and the records, or says so."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from unittest.mock import patch

import pytest

from segue.contracts.v1 import maintenance_pb2
from segue.s3.client import Upload
from segue.s3.errors import StoreDeniedError
from segue_catalog.errors import BackgroundConflictError
from segue_catalog.etcd.transaction import DeletePrefix
from segue_catalog.gc.ownership import OWNERSHIP_KEY
from tests.services.catalog.support.background import Calls, output, tokens
from tests.services.catalog.support.factories import make_tokens, object_keys
from tests.services.catalog.support.memory_catalog import (
    FINGERPRINT,
    TENANTS,
    BeforeRequest,
    MemoryCatalog,
    RequestCounter,
    SimulatedCrash,
    chain_of,
    crash,
)
from tests.services.catalog.support.memory_stores import EtcdState, Hook, MemoryEtcd, MemoryObject, MemoryStore, no_hook

OWNER, OTHER_OWNER = (tenant.owner for tenant in TENANTS)
OWN = chain_of("main")
OTHERS = chain_of("main", tenant=1)

Job = Callable[[MemoryCatalog, Hook], Awaitable[object]]


async def two_tenants() -> MemoryCatalog:
    cluster = MemoryCatalog()
    await cluster.checkpoint(OWN)
    await cluster.checkpoint(OTHERS)
    return cluster


async def purge(cluster: MemoryCatalog, hook: Hook = no_hook) -> None:
    """Purge the first tenant, and assert that nothing is left at the moment at which the purge says so."""
    result = await cluster.purge(tenant=0, hook=hook)
    assert not result.data_left and not result.pending
    assert not [key for key in cluster.objects if OWNER in key]
    assert not cluster.etcd.under(cluster.keys.chunk(OWNER)) and OWNER not in cluster.counted_usage()


async def evict(cluster: MemoryCatalog, hook: Hook) -> None:
    await cluster.evict(hook, keep=4)


@pytest.mark.parametrize("fault", ["empty etcd", "foreign bucket", "lost usage counter", "stray keys"])
async def test_a_purge_does_not_depend_on_what_etcd_knows(fault: str) -> None:
    cluster = await two_tenants()
    if fault == "empty etcd":  # No worker registers the model again.
        cluster.etcd = EtcdState()
    elif fault == "foreign bucket":
        cluster.objects[OWNERSHIP_KEY] = MemoryObject(b"another 0", modified_ms=0)
    elif fault == "lost usage counter":
        cluster.etcd.transact(success=[DeletePrefix(cluster.keys.usage_deltas(OWNER))])
    else:
        for folder in (f"v1/{FINGERPRINT}", "v1/no-model", "responses"):
            cluster.objects[f"{folder}/{OWNER}/copy.bak"] = MemoryObject(b"tokens", modified_ms=0)
    await purge(cluster)
    assert set(cluster.objects) == object_keys(OTHERS) | {OWNERSHIP_KEY}


async def test_a_purge_finishes_what_a_crashed_one_has_marked() -> None:
    left_marked = False
    for number in count(1):
        cluster = await two_tenants()
        with suppress(SimulatedCrash):
            await cluster.purge(tenant=0, hook=BeforeRequest(number, crash))
            break
        left_marked |= any(record.chunk.deleting for record in cluster.records().values())
        await purge(cluster)
        cluster.assert_clean()
    assert left_marked


@pytest.mark.parametrize(("outer", "inner"), [(purge, purge), (purge, evict), (evict, purge)])
async def test_a_purge_needs_no_lock(outer: Job, inner: Job) -> None:
    async def run_inner() -> None:
        await inner(cluster, no_hook)

    for number in count(1):
        cluster = await two_tenants()
        hook = BeforeRequest(number, run_inner)
        await outer(cluster, hook)
        if not hook.fired:
            break
        cluster.assert_clean()
        assert all(chunk.owner == OTHER_OWNER for chunk in cluster.chunks().values())
        if evict not in (outer, inner):  # An eviction may also take the other tenant's chunks.
            assert len(cluster.chunks()) == len(OTHERS)
    assert number > 10


async def test_a_tenant_that_keeps_storing_is_reported() -> None:
    cluster = await two_tenants()

    async def upload() -> None:
        cluster.upload(OWN[:1])

    assert (await cluster.purge(tenant=0, hook=upload)).data_left


@pytest.mark.parametrize("denied", ["", "uploads", "abort"])
async def test_unfinished_uploads_are_aborted_or_reported(denied: str) -> None:
    own = [Upload(key, "id", 0) for key in (OWN[0].receipts[0].key, f"v1/{FINGERPRINT}/{OWNER}/copy.bak")]
    others = Upload(OTHERS[0].receipts[0].key, "id", 0)
    unfinished = [*own, others]

    async def uploads(_store: MemoryStore, _prefix: str):
        if denied == "uploads":
            raise StoreDeniedError("memory", "AccessDenied")
        yield tuple(unfinished)

    async def abort(_store: MemoryStore, upload: Upload) -> None:
        if denied == "abort":
            raise StoreDeniedError("memory", "AccessDenied")
        unfinished.remove(upload)

    cluster = await two_tenants()
    with patch.multiple(MemoryStore, uploads=uploads, abort=abort, create=True):
        result = await cluster.purge(tenant=0)
    assert result.data_left == bool(denied)
    assert unfinished == ([*own, others] if denied else [others])
    assert result.totals.chunks_removed == len(OWN)


async def shared_journal() -> tuple[Calls, str]:
    """Return a leaseholder whose journal and spills have tokens of response 1, and of another tenant's response 2."""
    calls = Calls(MemoryCatalog())
    holder = await calls.new_leaseholder(1)
    await calls.start(holder, 2, OTHER_OWNER)
    await calls.sync(holder, output(1, end=2), output(2, end=2))
    await calls.spill(holder, output(1, end=3), output(2, end=3))
    await calls.sync(holder, output(1, end=4), output(2, end=4))
    assert calls.traces_of(1) & calls.spills() and calls.traces_of(1) & calls.keys("journals/")
    return calls, holder


@pytest.mark.parametrize("state", ["idle", "dead", "deleted", "empty etcd"])
async def test_a_purge_clears_the_journals_without_an_ingress(state: str) -> None:
    calls, holder = await shared_journal()
    if state in ("dead", "deleted"):
        await calls.release(holder)
    if state == "deleted":
        await calls.delete(1)
    if state == "empty etcd":
        calls.catalog.etcd = EtcdState()
    before = dict(calls.catalog.objects)
    request = maintenance_pb2.PurgeRequest(owner=OWNER, dry_run=True)
    assert [message async for message in calls.process.collector.purge(request)] and calls.catalog.objects == before
    await purge(calls.catalog)
    assert not calls.traces_of(1)
    if state != "empty etcd":
        holder = holder if state == "idle" else await calls.new_leaseholder()
        assert list(await calls.sync(holder, claims=2)) == [2]
        await calls.sync(holder, output(2, end=5, start=4))
        assert (await calls.read(2, owner=OTHER_OWNER)).outputs[0].tokens == tokens(2, end=5)


@pytest.mark.parametrize("purge_is_outer", [True, False])
async def test_a_write_of_a_journal_does_not_undo_a_purge(purge_is_outer: bool) -> None:
    async def write(hook: Hook) -> None:
        with suppress(BackgroundConflictError):
            await calls.hooked(hook).spill(holder, output(1, end=5), output(2, end=5))

    async def run_inner() -> None:
        await (write(calls.hook) if purge_is_outer else purge(calls.catalog))

    for number in count(1):
        calls, holder = await shared_journal()
        hook = BeforeRequest(number, run_inner)
        await (purge(calls.catalog, hook) if purge_is_outer else write(hook))
        if not hook.fired:
            break
        assert not calls.traces_of(1) and not any(
            tokens(1, end=5, start=4) in it.body for it in calls.catalog.objects.values()
        )
        await calls.sync(holder, output(2, end=6))
        assert (await calls.read(2, owner=OTHER_OWNER)).outputs[0].tokens == tokens(2, end=6)
    assert number > 5


async def test_the_cost_of_a_purge_does_not_depend_on_other_tenants_chunks() -> None:
    transact = MemoryEtcd.transact
    list_objects = MemoryStore.list
    costs: list[Counter[str]] = []

    async def counted_transact(etcd: MemoryEtcd, **operations):
        result = await transact(etcd, **operations)
        costs[-1].update(etcd_requests=1, keys_read=sum(map(len, result.reads)))
        return result

    async def counted_list(store: MemoryStore, *arguments):
        async for page in list_objects(store, *arguments):
            costs[-1].update(objects_listed=len(page))
            yield page

    for other_prompts in (0, 20):
        cluster = await two_tenants()
        for number in range(other_prompts):
            await cluster.checkpoint(TENANTS[1].chain(make_tokens([100 + number, 1])))
        costs.append(Counter())
        with patch.object(MemoryEtcd, "transact", counted_transact), patch.object(MemoryStore, "list", counted_list):
            hook = RequestCounter()
            await purge(cluster, hook)
        costs[-1].update(all_requests=hook.requests)
    assert costs[0] == costs[1] and costs[0]["keys_read"] >= len(OWN)
