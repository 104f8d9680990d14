"""The state that all phases of one garbage collection, purge or repair share.

A *purge* removes one tenant's chunks, and a *repair* removes the chunks whose objects are missing.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto

from segue.continuation.errors import IdentityError
from segue.continuation.keys import parse_key
from segue.contracts.v1 import maintenance_pb2
from segue.s3.async_client import AsyncS3Client
from segue_catalog.errors import CollectionInterruptedError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Comparison, Get, Operation, TxnResult
from segue_catalog.facts.schema import Keys, day_of
from segue_catalog.gc.lock import HeldLock
from segue_catalog.metrics import CatalogMetrics

GRACE_MS = 3_600_000
"""How long an unreferenced object stays. It far exceeds the timeouts of restores and checkpoints."""

Phase = AsyncIterator[None]
"""A phase does its work while it is iterated, and yields whenever a progress message should be sent."""


class Step(Enum):
    """The points between the side effects of a run. Crash tests kill the process at each of them."""

    LOCKED = auto()
    MARKED = auto()
    CHUNKS_REMOVED = auto()
    ORPHANS_RECORDED = auto()
    DELETION_ANNOUNCED = auto()
    OBJECT_DELETED = auto()
    DELETION_RECORDED = auto()
    TOMBSTONE_DROPPED = auto()
    DECISIONS_UNINDEXED = auto()
    DECISIONS_DELETED = auto()
    UPLOAD_ABORTED = auto()


@dataclass(frozen=True, slots=True)
class GcPolicy:
    """Time limits of garbage collection.

    Attributes:
        decision_days: How long routing decisions are kept.
        response_ms: How long stored responses are kept.
    """

    decision_days: int
    response_ms: int


@dataclass(slots=True)
class Run:
    """The dependencies and the progress of one run.

    Attributes:
        lock: The collection lock, or `None` in a dry run, which writes nothing.
        now_ms: Unix time at the start of the run. All ages are measured against it.
        totals: Running totals for progress messages.
    """

    etcd: EtcdClient
    keys: Keys
    store: AsyncS3Client
    metrics: CatalogMetrics
    policy: GcPolicy
    lock: HeldLock | None
    now_ms: int
    totals: maintenance_pb2.CollectTotals = field(default_factory=maintenance_pb2.CollectTotals)
    _unreported: list[maintenance_pb2.Collected] = field(default_factory=list)

    @property
    def dry_run(self) -> bool:
        return self.lock is None

    @property
    def today(self) -> int:
        return day_of(self.now_ms)

    def grace_ended(self, since_ms: int) -> bool:
        """Return whether a grace period that began at Unix time `since_ms` has ended."""
        return since_ms + GRACE_MS <= self.now_ms

    def reached(self, step: Step) -> None:
        """Mark a crash point. This does nothing unless a test replaces it."""

    def report(self, item: maintenance_pb2.Collected) -> None:
        """Queue a removed item for the next progress message."""
        self._unreported.append(item)
        if not self.dry_run:
            self.metrics.count_collected(item)

    def report_object(self, key: str, size: int, reason: maintenance_pb2.CollectReason) -> None:
        """Count and report a deleted chunk object of `size` bytes."""
        self.totals.objects_removed += 1
        self.totals.bytes_removed += size
        item = maintenance_pb2.Collected(reason=reason, key=key, bytes=size)
        with suppress(IdentityError):
            parsed = parse_key(key)
            item.fingerprint, item.owner, item.hash = parsed.fingerprint, parsed.owner, parsed.hash
        self.report(item)

    def take_reported(self) -> list[maintenance_pb2.Collected]:
        """Return the items reported since the previous call."""
        items, self._unreported = self._unreported, []
        return items

    def check_lock(self) -> None:
        """Raise `CollectionInterruptedError` if the lock may have expired."""
        if self.lock is not None:
            self.lock.check()

    async def write(self, compare: Sequence[Comparison], writes: Sequence[Operation]) -> TxnResult:
        """Run a transaction that is conditional on the lock as well as on `compare`.

        Raises:
            CollectionInterruptedError: If the lock was lost. Any other failed comparison is reported in the result.
        """
        assert self.lock is not None, "a dry run must not write"
        self.lock.check()
        fence = self.lock.fence
        result = await self.etcd.transact(compare=[fence, *compare], success=writes, failure=[Get(fence.key)])
        if not result.succeeded and [kv.mod_revision for kv in result.reads[0]] != [fence.mod_revision]:
            raise CollectionInterruptedError("the lock expired or was taken by another process")
        return result
