"""Find published chunks whose objects are missing or corrupt, for `Collector.repair` to remove.

This happens when objects are deleted by hand, or when etcd is restored from a backup that predates a garbage
collection. An object counts as missing if it is not found or has the wrong size, as one does that a worker has found
corrupt and emptied. Any other failure raises `StoreError` and ends the repair.

The catalog downloads nothing, so the caller names the corrupt objects. They are deleted at once, because a worker that
computes the same bytes would otherwise find its object in place and publish it again.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import dataclass

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue_catalog.gc.run import Run
from segue_catalog.parallel import batched, gather

# The S3 client's thread pool limits how many of these requests are actually in flight.
_OBJECTS_PER_BATCH = 256


@dataclass(frozen=True, slots=True)
class _Reference:
    """One object of a chunk, with the etcd revision of the chunk's record."""

    chunk_hash: str
    revision: int
    group: str
    key: str
    size: int


class MissingObjectSearch:
    """Checks every object of one model with a HEAD request. A non-empty `owner` limits the search to that tenant."""

    def __init__(self, run: Run, fingerprint: str, owner: str, corrupt_keys: Collection[str]) -> None:
        self._run = run
        self._fingerprint = fingerprint
        self._owner = owner
        self._corrupt_keys = frozenset(corrupt_keys)
        self._suspects: list[_Reference] = []

    async def scan(self) -> AsyncIterator[list[maintenance_pb2.MissingObject]]:
        """Yield the missing objects of each page of chunk records."""
        run = self._run
        async for page in run.etcd.scan(run.keys.records("chunks", self._fingerprint)):
            references: list[_Reference] = []
            for kv in page:
                chunk = chunks_pb2.Chunk.FromString(kv.value)
                if not self._owner or chunk.owner == self._owner:
                    references += [
                        _Reference(chunk.hash, kv.mod_revision, receipt.group, receipt.key, receipt.size)
                        for receipt in chunk.receipts
                    ]
            run.totals.objects_examined += len(references)
            if not run.dry_run:
                run.check_lock()
                await gather(run.store.remove(item.key) for item in references if item.key in self._corrupt_keys)
            missing = await self._filter_missing(references)
            self._suspects += missing
            yield [
                maintenance_pb2.MissingObject(
                    fingerprint=self._fingerprint, hash=item.chunk_hash, group=item.group, key=item.key
                )
                for item in missing
            ]

    async def confirm(self) -> dict[bytes, int]:
        """Check the objects that `scan` reported again, because a worker may have uploaded them since.

        Returns:
            The record's revision, by raw hash, for each chunk that still lacks an object.
        """
        return {bytes.fromhex(item.chunk_hash): item.revision for item in await self._filter_missing(self._suspects)}

    async def _filter_missing(self, references: Sequence[_Reference]) -> list[_Reference]:
        missing: list[_Reference] = []
        for batch in batched(references, _OBJECTS_PER_BATCH):
            self._run.check_lock()
            stats = await gather(self._run.store.stat(reference.key) for reference in batch)
            for reference, stat in zip(batch, stats, strict=True):
                would_be_deleted = self._run.dry_run and reference.key in self._corrupt_keys
                if stat is None or stat.size != reference.size or would_be_deleted:
                    missing.append(reference)
        return missing
