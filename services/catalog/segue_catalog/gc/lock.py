"""The etcd lock that allows one garbage collection, purge or repair at a time in the cluster.

The lock is a key under a lease. Every etcd write of the holder is conditional on that key, which fences a holder that
was paused until its lease expired. Object deletions cannot be conditional, so the holder also checks a local deadline
that ends before the lease does. Tombstones (`facts/garbage.py`) cover a deletion that arrives late nevertheless.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from segue.supervision import spawn
from segue_catalog.errors import CollectionInterruptedError, CollectionRunningError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError, EtcdLeaseError
from segue_catalog.etcd.transaction import Get, Put, Unchanged
from segue_catalog.facts.schema import Keys

LEASE_TTL_S = 15


@dataclass(slots=True)
class HeldLock:
    """An acquired lock.

    Attributes:
        fence: The comparison that every transaction of the holder must include.
        deadline: The earliest `time.monotonic` value at which the lease could expire.
    """

    fence: Unchanged
    deadline: float

    def check(self) -> None:
        """Raise `CollectionInterruptedError` if the lease may have expired."""
        if time.monotonic() >= self.deadline:
            raise CollectionInterruptedError("the lock's lease could not be extended in time")


@asynccontextmanager
async def collection_lock(etcd: EtcdClient, keys: Keys, holder: str) -> AsyncIterator[HeldLock]:
    """Hold the lock and keep extending its lease. `holder` describes this process in other processes' errors.

    Raises:
        CollectionRunningError: If the lock is already held.
    """
    requested_at = time.monotonic()
    lease, ttl_s = await etcd.grant_lease(LEASE_TTL_S)
    key = keys.collection_lock
    try:
        result = await etcd.transact(
            compare=[Unchanged(key, 0)], success=[Put(key, holder.encode(), lease)], failure=[Get(key)]
        )
        if not result.succeeded:
            raise CollectionRunningError(result.reads[0][0].value.decode())
        lock = HeldLock(Unchanged(key, result.revision), requested_at + ttl_s)
        keep_alive = spawn(_keep_alive(etcd, lease, lock, ttl_s), name="collection lease")
        try:
            yield lock
        finally:
            keep_alive.cancel()
            await asyncio.wait({keep_alive})
    finally:
        with suppress(EtcdError):  # If this fails, the lock is released when the lease expires.
            await etcd.revoke_lease(lease)


async def _keep_alive(etcd: EtcdClient, lease: int, lock: HeldLock, ttl_s: int) -> None:
    remaining_s = ttl_s
    while remaining_s > 0:
        await asyncio.sleep(ttl_s / 4)
        requested_at = time.monotonic()
        try:
            remaining_s = await etcd.extend_lease(lease)
        except EtcdLeaseError:
            remaining_s = 0
        except EtcdError:
            continue
        lock.deadline = requested_at + remaining_s
