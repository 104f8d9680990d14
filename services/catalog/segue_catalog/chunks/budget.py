"""Count the bytes and chunks that each tenant has in the bucket, and refuse more when there is no room.

A tenant's usage is the sum of its entries in the *ledger*. Each transaction that changes the usage adds an entry under
a new key, so writers never conflict and a crash loses nothing. The entries are merged in the background.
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
MAX_ETCD_RATIO = 0.7

_ENTRY = struct.Struct("<qq")
_ENTRIES_PER_PAGE = 1_000


@dataclass(frozen=True, slots=True)
class Usage:
    """Bytes in the bucket and records in etcd, or a change of both. Condemned objects count until they are deleted."""

    bytes: int = 0
    chunks: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.bytes + other.bytes, self.chunks + other.chunks)

    def __sub__(self, other: Usage) -> Usage:
        return Usage(self.bytes - other.bytes, self.chunks - other.chunks)

    def __bool__(self) -> bool:
        return bool(self.bytes or self.chunks)


class Budget:
    """This process's view of the room for chunks. `gc/upkeep.py` refreshes it every few seconds.

    Attributes:
        limit: The usage beyond which chunks are evicted.
        total: The usage of all tenants when the ledger was last read, plus this process's changes since.
        exceeded: Set whenever `total` is found to be over the limit. The evictor clears it.
        etcd_ratio: The fraction of etcd's quota that is in use.
        owns_bucket: Whether the ownership records matched. Otherwise nothing is evicted and the usage is unknown.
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
    """Reads and writes the entries in etcd."""

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys

    def writes(self, changes: Mapping[str, Usage]) -> list[Put]:
        """Return the entries that record changes, given by owner id."""
        return [
            Put(
                self._keys.usage_deltas(owner) + secrets.token_hex(8).encode(), _ENTRY.pack(change.bytes, change.chunks)
            )
            for owner, change in changes.items()
            if change
        ]

    async def scan(self, owner: str = "", *, first: str = "") -> AsyncIterator[tuple[str, Sequence[KeyValue]]]:
        """Yield the owner id and the entries of one tenant, or of all from the owner id `first` on."""
        start = self._keys.usage_deltas(owner or first)
        end = prefix_end(self._keys.usage_deltas(owner))
        while start < end:
            (page,) = (await self._etcd.read([GetRange(start, end, _ENTRIES_PER_PAGE)])).reads
            entries = {name: tuple(own) for name, own in groupby(page, lambda kv: self._keys.split(kv.key)[2])}
            start = end
            if len(page) == _ENTRIES_PER_PAGE:
                # A tenant is read in one request, or a merge between two pages could count it twice or not at all.
                prefix = self._keys.usage_deltas(last := next(reversed(entries)))
                (entries[last],) = (await self._etcd.read([GetPrefix(prefix)])).reads
                start = prefix_end(prefix)
            for item in entries.items():
                yield item

    async def read(self, owner: str = "", *, merge: bool = False) -> dict[str, Usage]:
        """Return the usage of one tenant or of all, ordered by owner id, and optionally merge the entries."""
        usage: dict[str, Usage] = {}
        compare: list[Unchanged] = []
        writes: list[Put | Delete] = []
        async for tenant, entries in self.scan(owner):
            total = _sum(entries)
            if total:
                usage[tenant] = total
            for batch in batched(entries, MAX_OPERATIONS - 1) if merge and len(entries) > 1 else ():
                if len(writes) + len(batch) >= MAX_OPERATIONS:
                    await self._etcd.transact(compare=compare, success=writes)
                    compare = []
                    writes = []
                compare += (Unchanged(entry.key, entry.mod_revision) for entry in batch)
                writes += [*(Delete(entry.key) for entry in batch), *self.writes({tenant: _sum(batch)})]
        if writes:
            await self._etcd.transact(compare=compare, success=writes)
        return usage

    async def correct(self, owner: str, counted: Usage, revision: int) -> None:
        """Replace a tenant's usage with a count that began at `revision`, unless the usage has changed since.

        The two differ only if records or entries were corrupted or changed by hand.
        """
        prefix = self._keys.usage_deltas(owner)
        recorded = (await self.read(owner)).get(owner)
        # Entries that add up to nothing are merged into none, so the comparison would not see that change.
        if recorded is not None and recorded != counted:
            writes = self.writes({owner: counted - recorded}) if counted else [DeletePrefix(prefix)]
            await self._etcd.transact(compare=[NoneWrittenAfter(prefix, revision)], success=writes)


def _sum(entries: Sequence[KeyValue]) -> Usage:
    changes = [_ENTRY.unpack(entry.value) for entry in entries if len(entry.value) == _ENTRY.size]
    return Usage(*map(sum, zip(*changes, strict=True)))
