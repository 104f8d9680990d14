"""Read a snapshot of a model's chunk records, and remove those that garbage collection has marked.

Serving continues meanwhile, so each removal is conditional on the records that the decision was based on. A chunk that
is used, pinned, changed or given a child after the snapshot is kept, and so are its ancestors.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import dataclass

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue_catalog.errors import CollectionInterruptedError
from segue_catalog.etcd.errors import EtcdCompactedError
from segue_catalog.etcd.transaction import (
    MAX_OPERATIONS,
    Comparison,
    Delete,
    Get,
    KeyValue,
    Operation,
    Read,
    Unchanged,
)
from segue_catalog.facts.garbage import GarbageObject, decode_garbage, garbage_write
from segue_catalog.facts.retention import ChunkUsage
from segue_catalog.facts.schema import ChunkRecordKind, day_of, last_part
from segue_catalog.gc.marking import ChunkInfo, MarkedChunk
from segue_catalog.gc.run import Phase, Run, Step
from segue_catalog.parallel import batched

# Each chunk needs up to four comparisons.
_CHUNKS_PER_TRANSACTION = 15


async def list_fingerprints(run: Run) -> list[str]:
    """Return the fingerprints of all registered models. No chunk can exist without its model."""
    return [last_part(kv.key) async for page in run.etcd.scan(run.keys.models) for kv in page]


async def snapshot_chunks(run: Run, fingerprint: str, owner: str = "") -> list[ChunkInfo]:
    """Read a model's chunks, or only those of `owner`, with their usage and pins at a single etcd revision.

    Raises:
        CollectionInterruptedError: If etcd compacts that revision during the scan.
    """
    revision = await run.etcd.revision()

    async def scan(kind: ChunkRecordKind) -> AsyncIterator[tuple[bytes, KeyValue]]:
        try:
            async for page in run.etcd.scan(run.keys.records(kind, fingerprint), at_revision=revision):
                run.check_lock()
                for kv in page:
                    yield bytes.fromhex(last_part(kv.key)), kv
        except EtcdCompactedError as error:
            raise CollectionInterruptedError(str(error)) from error

    chunks: dict[bytes, ChunkInfo] = {}
    async for raw_hash, kv in scan("chunks"):
        run.totals.chunks_examined += 1
        chunk = chunks_pb2.Chunk.FromString(kv.value)
        if not owner or chunk.owner == owner:
            chunks[raw_hash] = ChunkInfo(
                hash=raw_hash,
                parent=bytes.fromhex(chunk.parent),
                start=chunk.start,
                owner=chunk.owner,
                created_day=day_of(chunk.created_ms),
                revision=kv.mod_revision,
                tail=chunk.tail,
            )
    async for raw_hash, kv in scan("uses"):
        if raw_hash in chunks:
            chunks[raw_hash].last_use_day = ChunkUsage.decode(kv.value).last_day
            chunks[raw_hash].use_revision = kv.mod_revision
    async for raw_hash, _ in scan("pins"):
        if raw_hash in chunks:
            chunks[raw_hash].pinned = True
    return list(chunks.values())


@dataclass(frozen=True, slots=True)
class _Removal:
    """The part of a transaction that removes one chunk."""

    chunk: chunks_pb2.Chunk
    reason: maintenance_pb2.CollectReason
    compare: list[Comparison]
    writes: list[Operation]


class ChunkRemover:
    """Removes chunk records and moves their objects into garbage records.

    Args:
        run: The current run.
        fingerprint: The model to which the chunks belong.
        keep_pinned: Whether a pin prevents a removal. Otherwise the pin is removed with its chunk.
        skip_grace: Whether the objects may be deleted immediately.
    """

    def __init__(self, run: Run, fingerprint: str, *, keep_pinned: bool = True, skip_grace: bool = False) -> None:
        self._run = run
        self._fingerprint = fingerprint
        self._keep_pinned = keep_pinned
        self._skip_grace = skip_grace
        self._has_kept_child: set[bytes] = set()

    async def remove(self, marked: Sequence[MarkedChunk]) -> Phase:
        """Remove the chunks, which must be ordered children first. Yield after each batch."""
        for batch in batched(marked, _CHUNKS_PER_TRANSACTION):
            await self._remove_batch(batch)
            yield

    async def _remove_batch(self, batch: Sequence[MarkedChunk]) -> None:
        removals = await self._plan_batch(batch)
        all_removable = len(removals) == len(batch) and self._has_kept_child.isdisjoint(removals)
        fits = sum(len(removal.writes) for removal in removals.values()) <= MAX_OPERATIONS
        if all_removable and fits and await self._commit(removals.values()):
            return
        # Fall back to one transaction per chunk, which keeps only the changed chunks and their ancestors.
        for marked in batch:
            info = marked.info
            if info.hash in self._has_kept_child:
                self._has_kept_child.add(info.parent)
            elif info.hash not in removals or not await self._commit([removals[info.hash]]):
                self._run.totals.raced += 1
                self._has_kept_child.add(info.parent)

    async def _plan_batch(self, batch: Sequence[MarkedChunk]) -> dict[bytes, _Removal]:
        """Return a removal, by raw hash, for each chunk whose record is unchanged since the snapshot."""
        keys = self._run.keys
        reads: list[Read] = []
        for marked in batch:
            chunk_id = (self._fingerprint, marked.info.hash.hex())
            reads += [Get(keys.chunk(*chunk_id)), Get(keys.garbage(*chunk_id))]
        result = await self._run.etcd.read(reads)
        removals: dict[bytes, _Removal] = {}
        for marked, (stored, garbage) in zip(batch, batched(result.reads, 2), strict=True):
            if stored and stored[0].mod_revision == marked.info.revision:
                chunk = chunks_pb2.Chunk.FromString(stored[0].value)
                garbage_record = garbage[0] if garbage else None
                removals[marked.info.hash] = self._plan(marked, chunk, garbage_record)
        return removals

    def _plan(self, marked: MarkedChunk, chunk: chunks_pb2.Chunk, garbage_record: KeyValue | None) -> _Removal:
        keys, chunk_id = self._run.keys, (self._fingerprint, marked.info.hash.hex())
        since_ms = 0 if self._skip_grace else self._run.now_ms
        garbage = decode_garbage(garbage_record)
        lost = marked.reason == maintenance_pb2.COLLECT_REASON_OBJECT_MISSING
        garbage |= {receipt.key: GarbageObject(since_ms, receipt.size, lost=lost) for receipt in chunk.receipts}
        compare: list[Comparison] = [
            Unchanged(keys.chunk(*chunk_id), marked.info.revision),
            # Publishing a child rewrites the parent's usage record, so this also detects new children.
            Unchanged(keys.use(*chunk_id), marked.info.use_revision),
            Unchanged.since_read(keys.garbage(*chunk_id), garbage_record),
        ]
        writes: list[Operation] = [
            Delete(keys.chunk(*chunk_id)),
            Delete(keys.use(*chunk_id)),
            garbage_write(keys.garbage(*chunk_id), garbage),
        ]
        if self._keep_pinned:
            compare.append(Unchanged(keys.pin(*chunk_id), 0))
        else:
            writes.append(Delete(keys.pin(*chunk_id)))
        return _Removal(chunk, marked.reason, compare, writes)

    async def _commit(self, removals: Collection[_Removal]) -> bool:
        """Apply and report the removals atomically. Return `False` if a record has changed."""
        if not self._run.dry_run:
            compare = [comparison for removal in removals for comparison in removal.compare]
            writes = [write for removal in removals for write in removal.writes]
            if not (await self._run.write(compare, writes)).succeeded:
                return False
            self._run.reached(Step.CHUNKS_REMOVED)
        for removal in removals:
            self._report(removal)
        return True

    def _report(self, removal: _Removal) -> None:
        run, chunk, reason = self._run, removal.chunk, removal.reason
        size = sum(receipt.size for receipt in chunk.receipts)
        run.totals.chunks_removed += 1
        run.totals.bytes_pending_delete += size
        run.report(
            maintenance_pb2.Collected(
                reason=reason, fingerprint=self._fingerprint, hash=chunk.hash, owner=chunk.owner, bytes=size
            )
        )
        if run.dry_run and self._skip_grace:
            # The later phases cannot see this removal in etcd, so its consequences are accounted for here.
            for receipt in chunk.receipts:
                run.report_object(receipt.key, receipt.size, reason)
