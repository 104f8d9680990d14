"""The state that all phases of one eviction, garbage collection, purge, repair or rebuild share.

`collector.py` creates a `Run` for each job. Phases delete objects through it, so that dry runs, the check of the
bucket's ownership and objects that the store refuses to delete are handled in one place.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field

from segue.contracts.v1 import maintenance_pb2
from segue.s3.async_client import AsyncS3Client
from segue.s3.errors import StoreError
from segue_catalog.chunks.records import ChunkRecords
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Comparison, Operation, TxnResult
from segue_catalog.facts.retention import RetentionLimits
from segue_catalog.facts.schema import Keys
from segue_catalog.gc.ownership import BucketOwnership
from segue_catalog.metrics import CatalogMetrics

CONCURRENT_REQUESTS = 12
"""The most requests that a run makes to the bucket at once. Publications and responses wait for the same threads."""

Phase = AsyncIterator[None]
"""A phase does its work while it is iterated, and yields whenever a progress message should be sent."""


@dataclass(frozen=True, slots=True)
class GcPolicy:
    """Limits of garbage collection.

    Attributes:
        decision_days: How long routing decisions are kept.
        response_ms: How long stored responses are kept.
        retention: The limits of tenants without an override.
        temporary_image_bytes: The space for each tenant's images outside stored responses.
    """

    decision_days: int
    response_ms: int
    retention: RetentionLimits
    temporary_image_bytes: int


@dataclass(slots=True)
class Run:
    """The dependencies and the progress of one run.

    Attributes:
        records: The chunks' records, on an etcd client that retries.
        store: The bucket.
        metrics: Counts the removed items.
        policy: The limits from the catalog's settings.
        ownership: Confirms before each deletion that etcd describes this bucket. It is None in a purge, which deletes
            the tenant's data regardless, and in a rebuild, which deletes nothing.
        scan_lock: Limits the process to one scan at a time, because each takes memory for all of a tenant's chunks.
        dry_run: Whether the run changes nothing.
        now_ms: Unix time at the start of the run. All ages are measured against it.
        totals: Running totals for progress messages.
        failure: An error that the run has continued past, and that `raise_failure` raises at its end.
        has_deleted: Whether the store has deleted any object.
        responses_listed: The number of stored responses, images and pins that the run has listed.
    """

    records: ChunkRecords
    store: AsyncS3Client
    metrics: CatalogMetrics
    policy: GcPolicy
    ownership: BucketOwnership | None
    scan_lock: asyncio.Lock
    dry_run: bool
    now_ms: int
    totals: maintenance_pb2.CollectTotals = field(default_factory=maintenance_pb2.CollectTotals)
    failure: Exception | None = None
    has_deleted: bool = False
    responses_listed: int = 0
    _unreported: list[maintenance_pb2.Collected] = field(default_factory=list)

    @property
    def etcd(self) -> EtcdClient:
        return self.records.etcd

    @property
    def keys(self) -> Keys:
        return self.records.keys

    def report(self, item: maintenance_pb2.Collected) -> None:
        """Queue a removed item for the next progress message."""
        self._unreported.append(item)
        if not self.dry_run:
            self.metrics.count_collected(item)

    def take_reported(self) -> list[maintenance_pb2.Collected]:
        """Return the items reported since the previous call."""
        items = self._unreported
        self._unreported = []
        return items

    async def require_ownership(self) -> None:
        """Raise `BucketNotOwnedError` if etcd may not describe the bucket."""
        if self.ownership is not None:
            await self.ownership.require()

    async def delete(self, object_keys: Sequence[str]) -> frozenset[str]:
        """Delete objects, except in a dry run.

        Returns:
            The keys that the store has refused to delete. If there are any, `failure` is set to the store's error.
        """
        if self.dry_run or not object_keys:
            return frozenset()
        await self.require_ownership()  # etcd may have been replaced since the run began.
        undeleted: frozenset[str] = frozenset()
        try:
            await self.store.remove_many(object_keys)
        except StoreError as error:
            if not error.undeleted_keys:
                raise
            self.failure = error
            undeleted = error.undeleted_keys
        self.has_deleted |= len(undeleted) < len(object_keys)
        return undeleted

    def raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure

    async def write(self, compare: Sequence[Comparison], writes: Sequence[Operation]) -> TxnResult:
        """Run a transaction, which must be safe to repeat."""
        assert not self.dry_run, "a dry run must not write"
        return await self.etcd.transact(compare=compare, success=writes)
