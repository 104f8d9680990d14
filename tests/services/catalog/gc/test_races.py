"""Interrupt publishing and garbage collection before each of their storage requests, with a race or a crash."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest

from tests.services.catalog.support.factories import DAY_MS, FULL, make_tokens, object_keys
from tests.services.catalog.support.memory_catalog import (
    TENANTS,
    BeforeRequest,
    MemoryCatalog,
    RequestCounter,
    SimulatedCrash,
    chain_of,
    crash,
)
from tests.services.catalog.support.memory_stores import Hook, no_hook

pytestmark = pytest.mark.usefixtures("small_batches")

MAIN = chain_of("main")
PARENTS = MAIN[:2]
LEAF = MAIN[1]
CHILD = MAIN[2]


async def expired_chain(cluster: MemoryCatalog) -> None:
    """PARENTS have expired, and the objects of CHILD are old orphans."""
    cluster.upload(MAIN[:3])
    assert await cluster.publish(PARENTS)
    cluster.now_ms += 4 * DAY_MS


async def old_orphan(cluster: MemoryCatalog) -> None:
    """PARENTS are in use, and the objects of CHILD are old orphans."""
    await expired_chain(cluster)
    await cluster.use(PARENTS)


async def expired_parent(cluster: MemoryCatalog) -> None:
    """PARENTS have expired, and CHILD has just been uploaded."""
    await cluster.checkpoint(PARENTS)
    cluster.now_ms += 4 * DAY_MS
    cluster.upload([CHILD])


async def publish_child(cluster: MemoryCatalog, hook: Hook = no_hook) -> bool:
    return await cluster.publish([CHILD], hook=hook)


async def use_leaf(cluster: MemoryCatalog, hook: Hook = no_hook) -> bool:
    await cluster.use(PARENTS, hook)
    return LEAF.hash in cluster.chunks()


async def evict(cluster: MemoryCatalog, hook: Hook = no_hook) -> None:
    await cluster.evict(hook, keep=0)


async def purge(cluster: MemoryCatalog, hook: Hook = no_hook) -> None:
    await cluster.purge(tenant=0, hook=hook)


@dataclass(frozen=True)
class Race:
    """Two operations on a prepared cluster.

    Attributes:
        interrupting: Returns True if it has used or continued LEAF. If a collection has bumped the GC version by then,
            LEAF must stay.
        guarded_by: The safeguards of which each one is necessary (see `MemoryEtcd`).
    """

    prepare: Callable[[MemoryCatalog], Awaitable[None]]
    interrupted: Callable[[MemoryCatalog, Hook], Awaitable[object]]
    interrupting: Callable[[MemoryCatalog], Awaitable[object]]
    guarded_by: tuple[str, ...]

    async def run_all_interleavings(self, unchecked: Collection[str] = ()) -> None:
        for request in itertools.count(1):
            cluster = MemoryCatalog(unchecked=unchecked)
            protected = set[str]()
            await self.prepare(cluster)
            hook = BeforeRequest(request, partial(self._interrupt, cluster, protected))
            await self.interrupted(cluster, hook)
            cluster.assert_consistent()
            assert protected <= set(cluster.chunks()), "inconsistent: a chunk was removed in spite of its use"
            if not hook.fired:
                assert request > 3
                return

    async def _interrupt(self, cluster: MemoryCatalog, protected: set[str]) -> None:
        if await self.interrupting(cluster) is True and cluster.keys.gc_version(LEAF.owner) in cluster.etcd.keys:
            protected.add(LEAF.hash)
        cluster.assert_consistent()


collect = MemoryCatalog.collect
RACES = {
    "leaf gets a child during collection": Race(expired_chain, collect, publish_child, ("chunks", "rewrites")),
    "leaf is used during collection": Race(expired_chain, collect, use_leaf, ("chunks",)),
    "leaf is collected during its use": Race(expired_chain, use_leaf, collect, ("chunks",)),
    "orphan is published during collection": Race(old_orphan, collect, publish_child, ("chunks",)),
    "orphan is collected during publishing": Race(old_orphan, publish_child, collect, ("gc_version",)),
    "parent is collected during publishing": Race(expired_parent, publish_child, collect, ("gc_version",)),
    "parent is evicted during publishing": Race(expired_parent, publish_child, evict, ("gc_version",)),
    "tenant is purged during publishing": Race(expired_parent, publish_child, purge, ("gc_version",)),
    "two collections": Race(expired_chain, collect, collect, ("chunks",)),
}


@pytest.mark.matrix
@pytest.mark.parametrize("race", RACES.values(), ids=RACES.keys())
async def test_transaction_conditions_make_every_interleaving_safe(race: Race) -> None:
    await race.run_all_interleavings()
    for safeguard in race.guarded_by:
        with pytest.raises(AssertionError, match="inconsistent"):
            await race.run_all_interleavings(unchecked=[safeguard])


@pytest.mark.parametrize(("interrupting", "safeguard"), [(publish_child, "rewrites"), (use_leaf, "chunks")])
async def test_eviction_spares_a_leaf_that_is_used_or_continued_after_its_scan(
    interrupting: Callable[[MemoryCatalog], Awaitable[bool]], safeguard: str
) -> None:
    async def prepare(cluster: MemoryCatalog) -> None:
        await expired_parent(cluster)
        await cluster.checkpoint(TENANTS[0].chain(make_tokens([6] * 4), groups=[FULL]))
        cluster.now_ms += 1

    race = Race(prepare, partial(MemoryCatalog.evict, keep=4), interrupting, (safeguard,))
    await test_transaction_conditions_make_every_interleaving_safe(race)


async def test_used_leaf_keeps_ancestors_that_are_removed_in_later_transactions() -> None:
    chunks = TENANTS[0].chain(make_tokens([6] * 7), groups=[FULL])

    async def prepare(cluster: MemoryCatalog) -> None:
        await cluster.checkpoint(chunks)
        cluster.now_ms += 4 * DAY_MS

    await Race(prepare, collect, lambda cluster: cluster.use(chunks), ()).run_all_interleavings()


class Suspended:
    """Runs an operation up to one of its storage requests, so that two others can overlap with its parts."""

    def __init__(self, operation: Callable[[Hook], Awaitable[object]], request: int) -> None:
        self._reached = asyncio.Event()
        self._resumed = asyncio.Event()
        self.hook = BeforeRequest(request, self._suspend)
        self._task = asyncio.ensure_future(operation(self.hook))
        self._task.add_done_callback(lambda _: self._reached.set())

    async def start(self) -> None:
        await self._reached.wait()

    async def finish(self) -> None:
        self._resumed.set()
        await self._task

    async def _suspend(self) -> None:
        self._reached.set()
        await self._resumed.wait()


async def last_request_of_publishing() -> int:
    cluster = MemoryCatalog()
    counter = RequestCounter()
    await expired_parent(cluster)
    assert await publish_child(cluster, counter)
    return counter.requests


async def test_publication_notices_that_an_earlier_collection_has_removed_its_parent() -> None:
    async def run_all_interleavings(unchecked: Collection[str]) -> None:
        commit = await last_request_of_publishing()
        for request in itertools.count(1):
            cluster = MemoryCatalog(unchecked=unchecked)
            await expired_parent(cluster)
            eviction = Suspended(partial(evict, cluster), request)
            await eviction.start()
            await publish_child(cluster, BeforeRequest(commit, eviction.finish))
            await eviction.finish()
            cluster.assert_consistent()
            if not eviction.hook.fired:
                return

    await run_all_interleavings(())
    with pytest.raises(AssertionError, match="inconsistent"):
        await run_all_interleavings(["chunks"])


async def test_publication_notices_that_its_chunk_was_published_and_removed_for_its_age() -> None:
    """The record is absent before and after, and a parent that is newer than the GC version is not compared."""
    commit = await last_request_of_publishing()
    removals = 0

    async def publish_and_finish(cluster: MemoryCatalog, collection: Suspended) -> None:
        await publish_child(cluster)
        await collection.finish()

    for request in range(1, 12):
        cluster = MemoryCatalog()
        await cluster.set_retention(tenant=0, max_age_hours=1)
        await expired_parent(cluster)
        collection = Suspended(cluster.collect, request)
        await collection.start()
        await cluster.use(PARENTS)
        await publish_child(cluster, BeforeRequest(commit, partial(publish_and_finish, cluster, collection)))
        await collection.finish()
        cluster.assert_consistent(parents=False)
        removals += object_keys([CHILD]).isdisjoint(cluster.objects)
    assert removals


@pytest.mark.parametrize("removed", [False, True])
async def test_count_of_a_scan_never_replaces_a_usage_counter_that_has_changed_meanwhile(removed: bool) -> None:
    async def change_and_merge(cluster: MemoryCatalog) -> None:
        await (purge(cluster) if removed else cluster.checkpoint(chain_of("early_fork")))
        await cluster.process().records.usage_counter.read(merge=True)

    race = Race(partial(MemoryCatalog.checkpoint, chunks=PARENTS), collect, change_and_merge, ())
    await race.run_all_interleavings()
    if not removed:
        with pytest.raises(AssertionError, match="usage counter differs"):
            await race.run_all_interleavings(["usage_deltas"])


async def test_publish_can_be_repeated_after_a_crash_at_any_request() -> None:
    chunks = TENANTS[0].chain(make_tokens([5] * 5, extra=32), groups=[FULL])
    counts = set()
    for request in itertools.count(1):
        cluster = MemoryCatalog()
        hook = BeforeRequest(request, crash)
        cluster.upload(chunks)
        with suppress(SimulatedCrash):
            assert await cluster.publish(chunks, hook)
            break
        cluster.assert_consistent()
        counts.add(len(cluster.chunks()))
        assert await cluster.publish(chunks)
        cluster.assert_consistent()
        assert len(cluster.chunks()) == len(chunks)
    assert counts == {0, 2, 4}  # The six chunks are written in transactions of two.


@pytest.mark.slow
@pytest.mark.parametrize(
    "operation", [collect, partial(MemoryCatalog.evict, keep=4), purge], ids=["collect", "evict", "purge"]
)
async def test_next_run_finishes_the_work_after_a_crash_at_any_request(
    operation: Callable[..., Awaitable[object]],
) -> None:
    async def prepared() -> MemoryCatalog:
        cluster = MemoryCatalog()
        for tenant, sequence in itertools.product((0, 1), ("main", "early_fork", "short")):
            await cluster.checkpoint(chain_of(sequence, tenant))
        cluster.upload(chain_of("late_fork", seed=1))
        cluster.now_ms += 2 * DAY_MS
        for tenant in (0, 1):
            await cluster.use(chain_of("main", tenant)[:2])
        cluster.now_ms += 2 * DAY_MS
        return cluster

    expected = await prepared()
    await operation(expected)
    await expected.collect()
    for request in itertools.count(1):
        cluster = await prepared()
        with suppress(SimulatedCrash):
            await operation(cluster, BeforeRequest(request, crash))
            break
        cluster.assert_consistent(parents=operation is not purge)
        await operation(cluster)
        cluster.assert_consistent()
        await cluster.collect()
        cluster.assert_clean()
        assert cluster.chunks() == expected.chunks()
    assert request > 60
