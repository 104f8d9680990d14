"""The index of routing decisions in etcd: one summary for each batch in the bucket, and the total of their sizes.

Every transaction that adds or removes summaries is conditional on the total and rewrites it, so the total is exact.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Literal, NamedTuple

from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import MAX_OPERATIONS, Delete, Get, GetRange, KeyValue, Put, Unchanged
from segue_catalog.facts.retry import retry_on_conflict
from segue_catalog.facts.schema import Keys

_HEADER = struct.Struct("<QQII")  # The fields of a `BatchSummary` before its tags.
_SIZE = struct.Struct("<qq")  # The fields of a `Size`.
_ENTRY_OVERHEAD_BYTES = 160  # The key, and what etcd stores with it.


class Size(NamedTuple):
    """The space that some batches take in etcd and in the bucket."""

    index_bytes: int
    object_bytes: int

    def plus(self, other: Size) -> Size:
        return Size(self.index_bytes + other.index_bytes, self.object_bytes + other.object_bytes)

    def minus(self, other: Size) -> Size:
        return Size(self.index_bytes - other.index_bytes, self.object_bytes - other.object_bytes)

    def exceeds(self, limit: Size, share: float = 1.0) -> bool:
        """Return whether either size is above the fraction `share` of its limit."""
        return self.index_bytes > share * limit.index_bytes or self.object_bytes > share * limit.object_bytes


class BatchSummary(NamedTuple):
    """The index entry of one batch.

    Attributes:
        first_ms: The Unix time of the batch's oldest decision.
        last_ms: The Unix time of its newest decision.
        records: The number of its decisions.
        object_bytes: The size of its object in the bucket.
        tags: A 4-byte hash of each filter that matches any of its decisions, such as `model=qwen`, concatenated.
    """

    first_ms: int
    last_ms: int
    records: int
    object_bytes: int
    tags: bytes

    @classmethod
    def decode(cls, value: bytes) -> BatchSummary:
        return cls._make((*_HEADER.unpack_from(value), value[_HEADER.size :]))

    def encode(self) -> bytes:
        return _HEADER.pack(self.first_ms, self.last_ms, self.records, self.object_bytes) + self.tags

    @property
    def size(self) -> Size:
        return Size(_ENTRY_OVERHEAD_BYTES + _HEADER.size + len(self.tags), self.object_bytes)


class DecisionIndex:
    """Adds and removes summaries. Every method can raise `EtcdError`."""

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys

    async def total(self) -> Size:
        return _decode_size(await self._etcd.get(self._keys.decisions_size))

    async def oldest(self, end: bytes) -> Sequence[KeyValue]:
        """Return the oldest entries whose keys precede `end`, but no more than one call of `remove` accepts."""
        # The transaction of `remove` needs one more operation, to rewrite the total.
        return (await self._etcd.read([GetRange(self._keys.decisions, end, MAX_OPERATIONS - 1)])).reads[0]

    async def add(self, key: bytes, summary: BatchSummary) -> None:
        await self._write([Put(key, summary.encode())], added=summary.size)

    async def remove(self, entries: Sequence[KeyValue]) -> None:
        await self._write([Delete(entry.key) for entry in entries], added=Size(index_bytes=0, object_bytes=0))

    async def _write(self, writes: Sequence[Put | Delete], added: Size) -> None:
        """Apply `writes` and update the total, which gains `added` and loses the entries that the writes replace."""
        size_key = self._keys.decisions_size

        async def attempt() -> Literal[True] | None:
            """Return True when done, or None after a conflicting write, which makes `retry_on_conflict` call again."""
            stored = (await self._etcd.read([Get(size_key), *(Get(write.key) for write in writes)])).by_key()
            unchanged = Unchanged.since_read(size_key, stored.get(size_key))
            total = _decode_size(stored.pop(size_key, None)).plus(added)
            for replaced in stored.values():  # These entries are deleted, or overwritten by a retried append.
                total = total.minus(BatchSummary.decode(replaced.value).size)
            new_total = Put(size_key, _SIZE.pack(*total))
            result = await self._etcd.transact(compare=[unchanged], success=[*writes, new_total])
            return True if result.succeeded else None

        await retry_on_conflict("the index of routing decisions", attempt)


def _decode_size(stored: KeyValue | None) -> Size:
    return Size._make(_SIZE.unpack(stored.value)) if stored else Size(index_bytes=0, object_bytes=0)
