"""Tell workers what to delete from their own caches, and track how far each has carried out a purge.

The catalog does not know what workers hold. They poll the *cleanup rules*, which are the purge records and the
retention limits, and confirm their progress. A purge record is permanent, so a volume applies it whenever it returns.
"""

from __future__ import annotations

from collections.abc import Callable

from segue.contracts.v1 import cleanup_pb2, maintenance_pb2, registration_pb2
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Get, GetPrefix, Put, Unchanged
from segue_catalog.facts.access import retry_on_conflict
from segue_catalog.facts.retention import Retentions, new_cleanup_version
from segue_catalog.facts.schema import Keys, encode_proto, last_part
from segue_catalog.facts.validation import check_volume_id, check_worker_id


class Cleanup:
    """Implements the calls in cleanup.proto. `now_ms` returns the Unix time in milliseconds."""

    def __init__(self, etcd: EtcdClient, keys: Keys, retentions: Retentions, *, now_ms: Callable[[], int]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._retentions = retentions
        self._now_ms = now_ms

    async def rules(self, known_version: str) -> cleanup_pb2.CleanupRules:
        """Return the rules, or only their version if the caller has them."""
        # The version is read first, so that a concurrent change makes the caller read the rules again.
        version = await self._version()
        if version == known_version:
            return cleanup_pb2.CleanupRules(version=version)
        return cleanup_pb2.CleanupRules(
            version=version, purges=await self._purges(), retentions=await self._retentions.list_all()
        )

    async def _version(self) -> str:
        stored = await self._etcd.get(self._keys.cleanup_version)
        return stored.value.decode() if stored else "initial"

    async def _purges(self) -> list[cleanup_pb2.PurgeRecord]:
        pages = self._etcd.scan(self._keys.purges)
        return [cleanup_pb2.PurgeRecord.FromString(kv.value) async for page in pages for kv in page]

    async def order_purge(self, owner: str) -> None:
        """Record a new purge, which the workers then carry out."""
        keys = self._keys

        async def attempt() -> bool | None:
            version = await self._etcd.get(keys.cleanup_version)
            # The time keeps a serial from being issued again after etcd has lost its data.
            serial = max([self._now_ms(), *(purge.serial + 1 for purge in await self._purges())])
            record = cleanup_pb2.PurgeRecord(owner=owner, serial=serial)
            result = await self._etcd.transact(
                compare=[Unchanged.since_read(keys.cleanup_version, version)],
                success=[Put(keys.purge(owner), encode_proto(record)), new_cleanup_version(keys)],
            )
            return result.succeeded or None

        await retry_on_conflict(f"purge of {owner}", attempt)

    async def confirm(self, request: cleanup_pb2.ConfirmPurgesRequest) -> None:
        """Store a worker's progress."""
        check_worker_id(request.worker)
        if request.volume_id:
            check_volume_id(request.volume_id)
        stored = cleanup_pb2.StoredConfirmation(progress=request, confirmed_ms=self._now_ms())
        key = self._keys.confirmation(request.worker, request.volume_id)
        await self._etcd.transact(success=[Put(key, encode_proto(stored))])

    async def pending(self, owner: str) -> list[maintenance_pb2.PendingPurge]:
        """Return the registered workers and the volumes that have not finished the owner's latest purge."""
        keys = self._keys
        purges, confirmations = (await self._etcd.read([Get(keys.purge(owner)), GetPrefix(keys.confirmations)])).reads
        if not purges:
            return []
        serial = cleanup_pb2.PurgeRecord.FromString(purges[0].value).serial
        progress = {kv.key: cleanup_pb2.StoredConfirmation.FromString(kv.value).progress for kv in confirmations}

        def reason(confirmed: cleanup_pb2.ConfirmPurgesRequest | None) -> maintenance_pb2.PendingReason | None:
            if confirmed is None or confirmed.serial < serial:
                return maintenance_pb2.PENDING_REASON_UNCONFIRMED
            return confirmed.unfinished.get(owner)

        pending = []
        async for page in self._etcd.scan(keys.workers):
            for kv in page:
                if last_part(kv.key) == "endpoint":
                    endpoint = registration_pb2.Endpoint.FromString(kv.value)
                    worker, volume_id = endpoint.worker, endpoint.volume_id
                    if found := reason(progress.pop(keys.confirmation(worker, volume_id), None)):
                        pending.append(maintenance_pb2.PendingPurge(worker=worker, volume_id=volume_id, reason=found))
        # A stopped worker without a volume has lost its cache, or loses it with its ephemeral directory.
        down = maintenance_pb2.PENDING_REASON_WORKER_DOWN
        return pending + [
            maintenance_pb2.PendingPurge(worker=stopped.worker, volume_id=stopped.volume_id, reason=down)
            for stopped in progress.values()
            if stopped.volume_id and reason(stopped)
        ]
