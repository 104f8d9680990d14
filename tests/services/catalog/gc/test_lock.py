"""The collection lock's local deadline follows its lease."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from segue_catalog.errors import CollectionInterruptedError
from segue_catalog.etcd.errors import EtcdLeaseError, EtcdUnavailableError
from segue_catalog.facts.schema import Keys
from segue_catalog.gc.lock import collection_lock
from tests.services.catalog.support.memory_stores import EtcdState, MemoryEtcd
from tests.services.catalog.support.server import until


@pytest.mark.parametrize("expiry", [0, EtcdLeaseError("not found")])
async def test_deadline_moves_with_each_renewal_and_ends_with_the_lease(expiry: int | Exception) -> None:
    etcd = MemoryEtcd(EtcdState())
    etcd.grant_lease = AsyncMock(return_value=(1, 0.02))
    etcd.extend_lease = AsyncMock(side_effect=EtcdUnavailableError("etcd:1", "connection refused"))
    async with collection_lock(etcd, Keys("segue/"), "test") as lock:
        await until(lambda: etcd.extend_lease.await_count > 5)
        with pytest.raises(CollectionInterruptedError):
            lock.check()

        etcd.extend_lease = AsyncMock(return_value=600)
        await until(lambda: etcd.extend_lease.await_count)
        lock.check()

        etcd.extend_lease = AsyncMock(side_effect=[expiry])
        await until(lambda: etcd.extend_lease.await_count)
        with pytest.raises(CollectionInterruptedError):
            lock.check()
