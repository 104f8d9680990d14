"""Tell workers what to delete from their own caches, and track how far each has carried out a purge.

The catalog does not know what workers hold. They read the *cleanup rules*, which are the purge records and the
retention limits, whenever the endpoint map or a keepalive shows a new version, and confirm their progress. A purge
record is permanent, so a volume applies it whenever it returns.

No clocks are compared. etcd's revisions order confirmations and purges, and an etcd lease measures a purge's age.
"""

from __future__ import annotations

import asyncio
import copy
import secrets
from collections.abc import Callable
from itertools import zip_longest

from segue.contracts.v1 import cleanup_pb2, maintenance_pb2
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Get, GetPrefix, KeyValue, Put, Unchanged
from segue_catalog.facts.retention import Retentions, cleanup_version, new_cleanup_version
from segue_catalog.facts.schema import Keys, encode_proto
from segue_catalog.facts.validation import check_volume_id, check_worker_id
from segue_catalog.facts.workers import read_serving_workers

_AGE_LEASE_TTL_S = 86_400
_MAX_AGE_READS = 32


class Cleanup:
    """Implements the calls in cleanup.proto. `now_ms` returns the Unix time in milliseconds."""

    def __init__(self, etcd: EtcdClient, keys: Keys, retentions: Retentions, *, now_ms: Callable[[], int]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._retentions = retentions
        self._now_ms = now_ms
        # All workers ask for new rules at the same time, so they share one reading.
        self._reading = asyncio.Lock()
        self._rules = cleanup_pb2.CleanupRules()
        self._age_leases: list[int] = []  # In the order of the purges, newest first.

    async def rules(self, known_version: str) -> cleanup_pb2.CleanupRules:
        """Return the rules, or only their version if the caller has them."""
        # The version is read first, so that a concurrent change makes the caller read the rules again.
        version = cleanup_version(await self._etcd.get(self._keys.cleanup_version))
        if version == known_version:
            return cleanup_pb2.CleanupRules(version=version)
        async with self._reading:
            if version != self._rules.version:
                await self._read_rules(version)
        if known_version:
            return self._rules
        rules = copy.deepcopy(self._rules)
        age_s = 0
        # Each purge is at least as old as the next one, which bounds the reads of leases.
        for purge, lease in zip_longest(rules.purges, self._age_leases[:_MAX_AGE_READS]):
            if lease is not None:
                age_s = max(age_s, _AGE_LEASE_TTL_S - await self._etcd.lease_remaining_s(lease) - 1)
            purge.min_age_s = age_s
        return rules

    async def _read_rules(self, version: str) -> None:
        rules = cleanup_pb2.CleanupRules(version=version, retentions=await self._retentions.list_all())
        stored = [kv async for page in self._etcd.scan(self._keys.purges) for kv in page]
        stored.sort(key=lambda kv: -kv.mod_revision)
        purges = [cleanup_pb2.PurgeRecord.FromString(kv.value) for kv in stored]
        for purge in purges:
            rules.purges.add(owner=purge.owner, serial=purge.serial)
        self._rules = rules
        self._age_leases = [purge.lease for purge in purges]

    async def order_purge(self, owner: str) -> None:
        """Record a new purge, which the workers then carry out."""
        lease, _ = await self._etcd.grant_lease(_AGE_LEASE_TTL_S)
        # Unlike a counter, a random serial is not issued again after etcd has lost its data.
        record = cleanup_pb2.PurgeRecord(owner=owner, serial=secrets.randbits(63), lease=lease)
        write = Put(self._keys.purge(owner), encode_proto(record))
        await self._etcd.transact(success=[write, new_cleanup_version(self._keys)])

    async def confirm(self, request: cleanup_pb2.ConfirmPurgesRequest) -> None:
        """Store a worker's progress if it has the current rules, so that it covers all purges of earlier revisions."""
        check_worker_id(request.worker)
        if request.volume_id:
            check_volume_id(request.volume_id)
        stored = cleanup_pb2.StoredConfirmation(progress=request, confirmed_ms=self._now_ms())
        key = self._keys.confirmation(request.worker, request.volume_id)
        version = await self._etcd.get(self._keys.cleanup_version)
        if request.version == cleanup_version(version):  # Otherwise the worker gets the new rules and confirms again.
            unchanged = Unchanged.since_read(self._keys.cleanup_version, version)
            await self._etcd.transact(compare=[unchanged], success=[Put(key, encode_proto(stored))])

    async def pending(self, owner: str) -> list[maintenance_pb2.PendingPurge]:
        """Return the serving workers and the volumes that have not finished the owner's latest purge."""
        keys = self._keys
        purges, confirmations = (await self._etcd.read([Get(keys.purge(owner)), GetPrefix(keys.confirmations)])).reads
        if not purges:
            return []
        by_key = {kv.key: kv for kv in confirmations}

        def reason(confirmation: KeyValue | None) -> maintenance_pb2.PendingReason | None:
            if confirmation is None or confirmation.mod_revision < purges[0].mod_revision:
                return maintenance_pb2.PENDING_REASON_UNCONFIRMED
            return _progress(confirmation).unfinished.get(owner)

        pending = []
        unused = dict(by_key)
        for endpoint in await read_serving_workers(self._etcd, keys):
            worker = endpoint.worker
            volume_id = endpoint.volume_id
            key = keys.confirmation(worker, volume_id)
            unused.pop(key, None)  # Another worker may have taken over the volume, so `by_key` keeps it.
            found = reason(by_key.get(key))
            if found:
                pending.append(maintenance_pb2.PendingPurge(worker=worker, volume_id=volume_id, reason=found))
        # A stopped worker without a volume has lost its cache, or loses it with its ephemeral directory.
        down = maintenance_pb2.PENDING_REASON_WORKER_DOWN
        return pending + [
            maintenance_pb2.PendingPurge(worker=stopped.worker, volume_id=stopped.volume_id, reason=down)
            for kv in unused.values()
            if (stopped := _progress(kv)).volume_id and reason(kv)
        ]


def _progress(confirmation: KeyValue) -> cleanup_pb2.ConfirmPurgesRequest:
    return cleanup_pb2.StoredConfirmation.FromString(confirmation.value).progress
