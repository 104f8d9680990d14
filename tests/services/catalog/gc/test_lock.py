"""One catalog process holds the collection lock, and another takes over when it stops or stalls."""

from __future__ import annotations

import pytest

from segue_catalog.etcd.client import EtcdClient
from segue_catalog.facts.schema import Keys
from segue_catalog.gc.lock import CollectionLock
from tests.services.catalog.support.memory_catalog import BeforeRequest, MemoryCatalog


async def test_lock_passes_on_after_its_release_and_after_its_lease_ends(etcd: EtcdClient, prefix: str) -> None:
    keys = Keys(prefix)
    first = CollectionLock(etcd, keys)
    second = CollectionLock(etcd, keys)

    async def holders(*order: CollectionLock) -> list[CollectionLock]:
        for lock in order:
            await lock.renew()
        return [lock for lock in (first, second) if lock.held.is_set()]

    assert await holders(first, second, first) == [first]
    await second.release()
    assert await holders(second) == [first]
    await first.release()
    assert await holders(second, first) == [second]
    await etcd.revoke_lease((await etcd.get(keys.collection_lock)).lease)
    assert await holders(first, second) == [first]


@pytest.mark.parametrize("request_number", range(1, 4))
async def test_concurrent_attempts_have_one_winner(request_number: int) -> None:
    cluster = MemoryCatalog()
    winner = cluster.process().upkeep.lock
    loser = cluster.process(BeforeRequest(request_number, winner.renew)).upkeep.lock
    await loser.renew()
    assert winner.held.is_set() and not loser.held.is_set()
