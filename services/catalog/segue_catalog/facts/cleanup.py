"""Tell workers what to delete from their own caches, and track how far each has carried out a purge.

The catalog does not know which chunks a worker has in RAM or on its SSD, so it publishes cleanup rules instead: the
latest purge of each tenant, and the retention limits. A purge goes like this:

1. `order_purge` records it, and gives the rules a new version.
2. Workers see the version in the endpoint map or in a keepalive, and fetch the `rules`.
3. Each worker deletes the tenant's chunks, and reports its progress to `confirm`.
4. The Purge call polls `pending` until all running workers have finished.

A purge's record is permanent, so a worker that starts on an old SSD volume still applies it. The record has a random
`serial`, by which a worker recognizes a purge that it has applied before.

No clocks are compared. A confirmation is newer than a purge if its etcd revision is higher. To measure a purge's age,
`order_purge` grants an etcd lease of 24 hours that is never renewed. If 23 hours remain, the purge is an hour old.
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

_AGE_LEASE_TTL_S = 86_400  # A purge's age is known only up to this limit.
_MAX_AGE_READS = 32  # Each age takes a request to etcd, so only the newest purges are measured.


class Cleanup:
    """Implements the calls in cleanup.proto. `now_ms` returns the Unix time in milliseconds."""

    def __init__(self, etcd: EtcdClient, keys: Keys, retentions: Retentions, *, now_ms: Callable[[], int]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._retentions = retentions
        self._now_ms = now_ms
        # All workers fetch new rules at the same time, so one call reads them and the others use its result.
        self._reading = asyncio.Lock()
        self._rules = cleanup_pb2.CleanupRules()
        self._age_leases: list[int] = []  # The lease of each purge in `_rules`, newest first.

    async def rules(self, known_version: str) -> cleanup_pb2.CleanupRules:
        """Return the rules, or only their version if the caller has them.

        A worker that has just started sends an empty `known_version`, and also gets the age of each purge.
        """
        # The version is read first, so that a concurrent change makes the caller read the rules again.
        version = cleanup_version(await self._etcd.get(self._keys.cleanup_version))
        if version == known_version:
            return cleanup_pb2.CleanupRules(version=version)
        async with self._reading:
            if version != self._rules.version:
                await self._read_rules(version)
        if known_version:
            return self._rules
        return await self._rules_with_ages()

    async def _rules_with_ages(self) -> cleanup_pb2.CleanupRules:
        """Return the rules with each purge's minimum age, for a worker that has just started."""
        rules = copy.deepcopy(self._rules)
        age_s = 0
        # The purges are ordered newest first, so the last measured age is a lower bound for the unmeasured ones.
        for purge, lease in zip_longest(rules.purges, self._age_leases[:_MAX_AGE_READS]):
            if lease is not None:
                remaining_s = await self._etcd.lease_remaining_s(lease) + 1  # etcd rounds down.
                age_s = max(age_s, _AGE_LEASE_TTL_S - remaining_s)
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

    async def was_purged(self, owner: str) -> bool:
        """Return whether a purge of the owner has ever been ordered."""
        return await self._etcd.get(self._keys.purge(owner)) is not None

    async def order_purge(self, owner: str) -> None:
        """Record a new purge, which the workers then carry out."""
        lease, _ = await self._etcd.grant_lease(_AGE_LEASE_TTL_S)
        # Unlike a counter, a random serial is not issued again after etcd has lost its data.
        record = cleanup_pb2.PurgeRecord(owner=owner, serial=secrets.randbits(63), lease=lease)
        write = Put(self._keys.purge(owner), encode_proto(record))
        await self._etcd.transact(success=[write, new_cleanup_version(self._keys)])

    async def confirm(self, request: cleanup_pb2.ConfirmPurgesRequest) -> None:
        """Store a worker's progress, unless its rules are outdated.

        A stored confirmation therefore covers every purge with an earlier etcd revision.
        """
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
        """Return the serving workers and the SSD volumes that have not finished the owner's latest purge.

        A worker is serving while routers may send it requests, which they do for a while after its lease has expired.
        """
        keys = self._keys
        purges, confirmations = (await self._etcd.read([Get(keys.purge(owner)), GetPrefix(keys.confirmations)])).reads
        if not purges:
            return []
        (purge,) = purges
        by_key = {kv.key: kv for kv in confirmations}

        def pending_reason(confirmation: KeyValue | None) -> maintenance_pb2.PendingReason | None:
            """Return why the purge is unfinished according to a confirmation, or None if it is finished."""
            if confirmation is None or confirmation.mod_revision < purge.mod_revision:
                return maintenance_pb2.PENDING_REASON_UNCONFIRMED
            return _progress(confirmation).unfinished.get(owner)

        pending = []
        serving_keys = set()
        for endpoint in await read_serving_workers(self._etcd, keys):
            key = keys.confirmation(endpoint.worker, endpoint.volume_id)
            serving_keys.add(key)
            reason = pending_reason(by_key.get(key))
            if reason:
                item = maintenance_pb2.PendingPurge(worker=endpoint.worker, volume_id=endpoint.volume_id, reason=reason)
                pending.append(item)

        # The other confirmations are from stopped workers. Their caches survive only on a persistent volume.
        for confirmation in confirmations:
            if confirmation.key in serving_keys:
                continue
            stopped = _progress(confirmation)
            if stopped.volume_id and pending_reason(confirmation):
                reason = maintenance_pb2.PENDING_REASON_WORKER_DOWN
                item = maintenance_pb2.PendingPurge(worker=stopped.worker, volume_id=stopped.volume_id, reason=reason)
                pending.append(item)
        return pending


def _progress(confirmation: KeyValue) -> cleanup_pb2.ConfirmPurgesRequest:
    return cleanup_pb2.StoredConfirmation.FromString(confirmation.value).progress
