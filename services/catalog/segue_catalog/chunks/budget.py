"""Count the bytes and chunks that each tenant has in the bucket, and refuse more chunks when there is no space.

A single counter key would make all of a tenant's writers conflict. Instead, each transaction that changes chunk
records also adds a delta under a new random key, and the tenant's usage is the sum of its deltas:

    cache/ledger/<owner>/5be1...    +3,000 bytes   +3 chunks    Three chunks were published.
    cache/ledger/<owner>/c07a...    -1,000 bytes   -1 chunk     One was evicted.

The usage thus matches the records even after a crash. Every few seconds, `gc/upkeep.py` merges a tenant's deltas
into one, here +2,000 bytes and +2 chunks.
"""

from __future__ import annotations

import asyncio
import secrets
import struct
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from segue_catalog.errors import CacheFullError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import (
    MAX_OPERATIONS,
    Delete,
    DeletePrefix,
    GetPrefix,
    GetRange,
    KeyValue,
    NoneWrittenAfter,
    Put,
    Unchanged,
    prefix_end,
)
from segue_catalog.facts.schema import Keys
from segue_catalog.parallel import batched

ETCD_BYTES_PER_CHUNK = 1_024
"""The quota that etcd needs for each chunk. A record takes about a third, and the rest is for history and headroom."""
MAX_BUDGET_RATIO = 1.05
"""Eviction starts at the budget. Chunks are refused only above this multiple of it, when eviction cannot keep up."""
MAX_ETCD_RATIO = 0.7
"""Chunks are refused above this fraction of etcd's quota, so that workers can still register."""

_DELTA = struct.Struct("<qq")  # A delta: the change in bytes, and the change in chunks.
_DELTAS_PER_PAGE = 1_000


@dataclass(frozen=True, slots=True)
class Usage:
    """Bytes in the bucket and records in etcd, or a change of both. An object counts until it is actually deleted."""

    bytes: int = 0
    chunks: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.bytes + other.bytes, self.chunks + other.chunks)

    def __sub__(self, other: Usage) -> Usage:
        return Usage(self.bytes - other.bytes, self.chunks - other.chunks)

    def __bool__(self) -> bool:
        return bool(self.bytes or self.chunks)


class Budget:
    """This process's view of the space for chunks. `gc/upkeep.py` refreshes it every few seconds.

    Attributes:
        limit: The usage beyond which chunks are evicted.
        total: The usage of all tenants when it was last read from etcd, plus this process's changes since.
        exceeded: Set whenever `total` is found to be over the limit. The eviction task waits for it, and clears it.
        etcd_ratio: The fraction of etcd's quota that is in use.
        owns_bucket: Whether etcd describes this bucket (`gc/ownership.py`). If not, the true usage is unknown, and
            uploads and collection stop.
    """

    def __init__(self, limit: Usage) -> None:
        self.limit = limit
        self.total = Usage()
        self.exceeded = asyncio.Event()
        self.etcd_ratio = 0.0
        self.owns_bucket = True

    @property
    def ratio(self) -> float:
        """The used fraction of whichever limit is closer."""
        return max(self.total.bytes / self.limit.bytes, self.total.chunks / self.limit.chunks)

    def set_total(self, total: Usage) -> None:
        """Replace the total, and wake the eviction task if it is over the limit."""
        self.total = total
        if self.ratio > 1:
            self.exceeded.set()

    def check_space(self) -> None:
        """Raise `CacheFullError` unless workers may store more chunks."""
        self.check_etcd()
        if not self.owns_bucket:
            raise CacheFullError("it does not own the bucket", "see the runbook for SegueBucketUnowned")
        if self.ratio > MAX_BUDGET_RATIO:
            raise CacheFullError(f"the cache takes {self.ratio:.0%} of its budget", "wait for eviction to catch up")

    def check_etcd(self) -> None:
        """Raise `CacheFullError` if the rest of etcd must be left to epochs and leases."""
        if self.etcd_ratio > MAX_ETCD_RATIO:
            cause = f"etcd takes {self.etcd_ratio:.0%} of etcd_quota_bytes"
            raise CacheFullError(cause, "see the runbook for SegueEtcdFilling")


class UsageCounter:
    """Reads, writes and merges the tenants' usage deltas in etcd."""

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys

    def writes(self, changes: Mapping[str, Usage]) -> list[Put]:
        """Return the deltas for `changes`, which are keyed by owner id. The caller adds them to its own transaction."""
        return [
            Put(
                self._keys.usage_deltas(owner) + secrets.token_hex(8).encode(), _DELTA.pack(change.bytes, change.chunks)
            )
            for owner, change in changes.items()
            if change
        ]

    async def scan(self, owner: str = "", *, first: str = "") -> AsyncIterator[tuple[str, Sequence[KeyValue]]]:
        """Yield each tenant's owner id with all of its deltas, ordered by owner id.

        Args:
            owner: If set, only this tenant is read.
            first: If set, tenants with a lower owner id are skipped.
        """
        start = self._keys.usage_deltas(owner or first)
        end = prefix_end(self._keys.usage_deltas(owner))
        while start < end:
            (page,) = (await self._etcd.read([GetRange(start, end, _DELTAS_PER_PAGE)])).reads
            by_owner = {tenant: tuple(deltas) for tenant, deltas in groupby(page, self._owner_of)}

            if len(page) < _DELTAS_PER_PAGE:
                start = end
            else:
                # The page may end within a tenant. That tenant is read again in one request, because a merge between
                # two pages could count its deltas twice or not at all.
                last_owner = self._owner_of(page[-1])
                prefix = self._keys.usage_deltas(last_owner)
                (by_owner[last_owner],) = (await self._etcd.read([GetPrefix(prefix)])).reads
                start = prefix_end(prefix)

            for item in by_owner.items():
                yield item

    def _owner_of(self, delta: KeyValue) -> str:
        return self._keys.split(delta.key)[2]  # The parts are "cache", "ledger", the owner id and a random name.

    async def read(self, owner: str = "", *, merge: bool = False) -> dict[str, Usage]:
        """Return the usage by owner id, in that order. Tenants without any usage are left out.

        Args:
            owner: If set, only this tenant is read.
            merge: Whether to also replace each tenant's deltas with their sum. A merge that conflicts is skipped.
        """
        usage: dict[str, Usage] = {}
        compare: list[Unchanged] = []
        writes: list[Put | Delete] = []
        async for tenant, deltas in self.scan(owner):
            total = _sum(deltas)
            if total:
                usage[tenant] = total
            if not merge or len(deltas) <= 1:
                continue

            # The merges of several tenants share a transaction. Each batch needs one more write, for its sum.
            for batch in batched(deltas, MAX_OPERATIONS - 1):
                if len(writes) + len(batch) >= MAX_OPERATIONS:
                    await self._etcd.transact(compare=compare, success=writes)
                    compare = []
                    writes = []
                compare += (Unchanged(delta.key, delta.mod_revision) for delta in batch)
                writes += (Delete(delta.key) for delta in batch)
                writes += self.writes({tenant: _sum(batch)})

        if writes:
            await self._etcd.transact(compare=compare, success=writes)
        return usage

    async def correct(self, owner: str, counted: Usage, revision: int) -> None:
        """Replace a tenant's usage with the result of a scan of its records, unless the usage has changed since.

        The two differ only if records or deltas were corrupted or changed by hand.

        Args:
            owner: The tenant's owner id.
            counted: The sum of the scanned records.
            revision: etcd's revision when the scan began.
        """
        recorded = (await self.read(owner)).get(owner)
        if recorded is None:
            # The tenant has no usage, perhaps because all its chunks were removed during the scan. `counted` would then
            # be outdated. The comparison below could not detect that, because it checks only existing keys, and merging
            # deltas that add up to zero leaves no key.
            return

        if recorded != counted:
            prefix = self._keys.usage_deltas(owner)
            writes = self.writes({owner: counted - recorded}) if counted else [DeletePrefix(prefix)]
            await self._etcd.transact(compare=[NoneWrittenAfter(prefix, revision)], success=writes)


def _sum(deltas: Sequence[KeyValue]) -> Usage:
    """Add up stored deltas, and ignore corrupt values."""
    changes = [_DELTA.unpack(delta.value) for delta in deltas if len(delta.value) == _DELTA.size]
    return Usage(bytes=sum(size for size, _ in changes), chunks=sum(chunks for _, chunks in changes))
