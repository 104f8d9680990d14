"""Interrupt publishing and garbage collection before each of their storage requests, with a race or a crash."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest

from segue_catalog.errors import CollectionInterruptedError, CollectionRunningError
from segue_catalog.gc.lock import collection_lock
from tests.services.catalog.support.factories import DAY_MS, FULL, HOUR_MS, hashes, make_tokens
from tests.services.catalog.support.memory_catalog import (
    TENANTS,
    BeforeRequest,
    MemoryCatalog,
    SimulatedCrash,
    chain_of,
    crash,
)
from tests.services.catalog.support.memory_stores import Hook, no_hook

MAIN = chain_of("main")
PARENTS, LEAF, CHILD = MAIN[:2], MAIN[1], MAIN[2]


async def expired_chain(cluster: MemoryCatalog) -> None:
    """PARENTS have expired, and the objects of CHILD are old orphans."""
    cluster.upload(MAIN)
    assert await cluster.publish(PARENTS)
    cluster.now_ms += 4 * DAY_MS


async def old_orphan(cluster: MemoryCatalog) -> None:
    """PARENTS are in use, and the objects of CHILD are old orphans."""
    await expired_chain(cluster)
    await cluster.use(LEAF)


async def expired_parent(cluster: MemoryCatalog) -> None:
    """PARENTS have expired, and CHILD has just been uploaded."""
    await cluster.checkpoint(PARENTS)
    cluster.now_ms += 4 * DAY_MS
    cluster.upload(MAIN)


async def publish_child(cluster: MemoryCatalog, hook: Hook = no_hook) -> None:
    await cluster.publish([CHILD], hook=hook)


async def pin_leaf(cluster: MemoryCatalog) -> None:
    await cluster.pin(LEAF)


@dataclass(frozen=True)
class Race:
    """Two operations on a prepared cluster, and the kinds of etcd keys whose comparison makes them safe."""

    prepare: Callable[[MemoryCatalog], Awaitable[None]]
    interrupted: Callable[[MemoryCatalog, Hook], Awaitable[object]]
    interrupting: Callable[[MemoryCatalog], Awaitable[object]]
    guarded_by: tuple[str, ...]

    async def run_all_interleavings(self, unchecked: Collection[str] = ()) -> None:
        for request in itertools.count(1):
            cluster = MemoryCatalog(unchecked=unchecked)
            await self.prepare(cluster)
            hook = BeforeRequest(request, partial(self._interrupt, cluster))
            await self.interrupted(cluster, hook)
            cluster.assert_consistent()
            if not hook.fired:
                assert request > 3
                return

    async def _interrupt(self, cluster: MemoryCatalog) -> None:
        await self.interrupting(cluster)
        cluster.assert_consistent()


collect = MemoryCatalog.collect
RACES = {
    "leaf gets a child during collection": Race(expired_chain, collect, publish_child, ("uses",)),
    "leaf is pinned during collection": Race(expired_chain, collect, pin_leaf, ("pins",)),
    "orphan is published during collection": Race(old_orphan, collect, publish_child, ("chunks", "garbage")),
    "orphan is collected during publishing": Race(old_orphan, publish_child, collect, ("garbage",)),
    "parent is collected during publishing": Race(expired_parent, publish_child, collect, ("chunks",)),
}


@pytest.mark.parametrize("race", RACES.values(), ids=RACES.keys())
async def test_transaction_conditions_make_every_interleaving_safe(race: Race) -> None:
    await race.run_all_interleavings()
    with pytest.raises(AssertionError, match="inconsistent"):
        await race.run_all_interleavings(unchecked=race.guarded_by)


async def test_used_leaf_keeps_ancestors_that_are_removed_in_later_transactions() -> None:
    chunks = TENANTS[0].chain(make_tokens([6] * 20), groups=[FULL])

    async def prepare(cluster: MemoryCatalog) -> None:
        await cluster.checkpoint(chunks)
        cluster.now_ms += 4 * DAY_MS

    await Race(prepare, collect, lambda cluster: cluster.use(chunks[-1]), ("uses",)).run_all_interleavings()


async def test_collection_that_loses_its_lock_writes_nothing_more() -> None:
    cluster = MemoryCatalog()
    await expired_chain(cluster)

    async def expire_lock() -> None:
        cluster.etcd.expire_leases()

    with pytest.raises(CollectionInterruptedError):
        await cluster.collect(BeforeRequest(9, expire_lock))
    assert set(cluster.chunks()) == set(hashes(PARENTS))
    await cluster.collect()
    assert not cluster.chunks()


async def test_held_lock_blocks_a_collection_but_not_a_dry_run() -> None:
    cluster = MemoryCatalog()
    await expired_chain(cluster)
    async with collection_lock(cluster.process().etcd, cluster.keys, "other-host"):
        with pytest.raises(CollectionRunningError, match="other-host"):
            await cluster.collect()
        assert (await cluster.collect(dry_run=True)).collected


@pytest.mark.slow
async def test_publish_can_be_repeated_after_a_crash_at_any_request() -> None:
    chunks = TENANTS[0].chain(make_tokens([5] * 70, extra=32), groups=[FULL])  # They need several transactions.
    for request in itertools.count(1):
        cluster, hook = MemoryCatalog(), BeforeRequest(request, crash)
        cluster.upload(chunks)
        with suppress(SimulatedCrash):
            assert await cluster.publish(chunks, hook)
            break
        cluster.assert_consistent()
        assert await cluster.publish(chunks)
        cluster.assert_consistent()
        assert len(cluster.chunks()) == len(chunks)
    assert request > 75


@pytest.mark.slow
async def test_next_collection_finishes_the_work_after_a_crash_at_any_request() -> None:
    for request in itertools.count(1):
        cluster = MemoryCatalog()
        for tenant, sequence in itertools.product((0, 1), ("main", "early_fork", "short")):
            await cluster.checkpoint(chain_of(sequence, tenant))
        cluster.upload(chain_of("late_fork", seed=1))
        await cluster.pin(chain_of("early_fork", tenant=1)[1])
        cluster.now_ms += 2 * DAY_MS
        await cluster.use(LEAF)
        cluster.now_ms += 2 * DAY_MS
        await cluster.collect()
        cluster.now_ms += 2 * DAY_MS

        with suppress(SimulatedCrash):
            await cluster.collect(BeforeRequest(request, crash))
            break
        cluster.assert_consistent()
        cluster.etcd.expire_leases()
        for _ in range(2):
            await cluster.collect()
            cluster.assert_consistent()
            cluster.now_ms += HOUR_MS
        assert not cluster.orphans()
    assert request > 60
