"""Tell each worker which chunks to delete from its SSD volume.

Garbage collection writes a *removal* for each replica of a chunk that it removes. The record stays until the volume's
worker confirms it, so a worker that was down deletes its copies when it returns.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing

from segue.contracts.v1 import chunks_pb2
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError, EtcdUnavailableError
from segue_catalog.etcd.transaction import KeyValue
from segue_catalog.etcd.watch import Changes, Lost, Resumed, Snapshot, watch_prefix
from segue_catalog.facts.access import delete_keys
from segue_catalog.facts.schema import Keys
from segue_catalog.facts.validation import check_at_most, check_chunk_id, check_volume_id

MAX_REMOVALS_PER_MESSAGE = 1_000


async def confirm_removals(etcd: EtcdClient, keys: Keys, request: chunks_pb2.ConfirmRemovalsRequest) -> None:
    """Delete the removals that a volume has carried out."""
    check_volume_id(request.volume_id)
    check_at_most("chunks", len(request.chunks), MAX_REMOVALS_PER_MESSAGE)
    for chunk in request.chunks:
        check_chunk_id(chunk.fingerprint, chunk.hash)
    removals = [keys.removal(request.volume_id, chunk.fingerprint, chunk.hash) for chunk in request.chunks]
    await delete_keys(etcd, removals)


class RemovalWatcher:
    """Mirrors all removals for as long as `run` is running, and streams each volume's share.

    Subscribers have no queues, so a slow one skips intermediate lists. While etcd is unavailable, the last known state
    is served.
    """

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys
        self._owners: dict[str, dict[bytes, str]] = {}  # The owner id of each removal, by volume and etcd key.
        self._versions: dict[str, int] = {}  # Counts the changes of each volume.
        self._has_snapshot = False
        self._changed = asyncio.Condition()
        self._closed = False
        self._last_error: EtcdError | None = None

    async def run(self) -> None:
        """Apply changes from etcd until cancelled."""
        try:
            async with aclosing(watch_prefix(self._etcd, self._keys.removals())) as events:
                async for event in events:
                    match event:
                        case Snapshot(kvs):
                            self._has_snapshot = True
                            forgotten = [(key, None) for owners in self._owners.values() for key in owners]
                            await self._apply([*forgotten, *((kv.key, kv) for kv in kvs)])
                        case Changes(changes):
                            await self._apply(changes)
                        case Lost(error):
                            self._last_error = error
                        case Resumed():
                            self._last_error = None
        finally:
            await self.close()

    async def close(self) -> None:
        """End all subscriptions."""
        self._closed = True
        async with self._changed:
            self._changed.notify_all()

    async def subscribe(self, volume_id: str) -> AsyncGenerator[chunks_pb2.PendingRemovals]:
        """Yield a volume's current removals and then the latest after each change, until `close` is called.

        Raises:
            EtcdError: If the first snapshot does not arrive within the etcd client's timeout.
        """
        check_volume_id(volume_id)
        try:
            async with asyncio.timeout(self._etcd.timeout_s), self._changed:
                await self._changed.wait_for(lambda: self._has_snapshot or self._closed)
        except TimeoutError:
            raise self._last_error or EtcdUnavailableError(self._etcd.endpoint, "removals not read yet") from None
        last_sent: chunks_pb2.PendingRemovals | None = None
        while not self._closed:
            version = self._versions.get(volume_id, 0)
            latest = self._pending(volume_id)
            if latest != last_sent:
                last_sent = latest
                yield latest
            await self._wait_for_change(volume_id, version)

    def _pending(self, volume_id: str) -> chunks_pb2.PendingRemovals:
        owners = self._owners.get(volume_id, {})
        pending = chunks_pb2.PendingRemovals()
        for key in sorted(owners)[:MAX_REMOVALS_PER_MESSAGE]:
            _, _, fingerprint, chunk_hash = self._keys.split(key)
            pending.removals.add(fingerprint=fingerprint, owner=owners[key], hash=chunk_hash)
        return pending

    async def _wait_for_change(self, volume_id: str, version: int) -> None:
        async with self._changed:
            await self._changed.wait_for(lambda: self._closed or self._versions.get(volume_id, 0) != version)

    async def _apply(self, changes: Iterable[tuple[bytes, KeyValue | None]]) -> None:
        for key, kv in changes:
            _, volume_id, _, _ = self._keys.split(key)
            self._versions[volume_id] = self._versions.get(volume_id, 0) + 1
            owners = self._owners.setdefault(volume_id, {})
            if kv is None:
                owners.pop(key, None)
            else:
                owners[key] = kv.value.decode()
            if not owners:
                del self._owners[volume_id]
        async with self._changed:
            self._changed.notify_all()
