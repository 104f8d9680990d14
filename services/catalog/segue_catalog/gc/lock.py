"""The etcd lock that lets one catalog process do the periodic work, so that the others do not repeat it.

The lock only saves work. Eviction and garbage collection stay correct if two processes run them at the same time, so a
process that loses the lock finishes its current run. `upkeep.py` renews the lock every few seconds.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress

from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError
from segue_catalog.etcd.transaction import Put, Unchanged
from segue_catalog.facts.schema import Keys

LEASE_TTL_S = 10


class CollectionLock:
    """A key under a lease. Call `renew` well within `LEASE_TTL_S`.

    Attributes:
        held: Set if this process had the lock at the last renewal that etcd answered.
    """

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self.held = asyncio.Event()
        self._etcd = etcd
        self._key = keys.collection_lock
        self._lease = 0

    async def renew(self) -> None:
        """Extend the lock, or take it if it is free. This can raise `EtcdError`."""
        stored = await self._etcd.get(self._key)
        if stored is None:
            self._lease, _ = await self._etcd.grant_lease(LEASE_TTL_S)
            write = Put(self._key, f"{socket.gethostname()} (pid {os.getpid()})".encode(), self._lease)
            is_free = Unchanged.absent(self._key)
            is_held = (await self._etcd.transact(compare=[is_free], success=[write])).succeeded
        else:
            is_held = stored.lease == self._lease and await self._etcd.extend_lease(self._lease) > 0
        if is_held:
            self.held.set()
        else:
            self.held.clear()

    async def release(self) -> None:
        """Let another process take over at once."""
        if self.held.is_set():
            self.held.clear()
            with suppress(EtcdError):  # The lease also expires.
                await self._etcd.revoke_lease(self._lease)
