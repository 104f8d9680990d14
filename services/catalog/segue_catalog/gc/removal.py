"""Remove chunks and objects while serving continues: condemn, delete in batches, and erase (`chunks/records.py`)."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from segue.continuation.hashing import HASH_BYTES
from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue_catalog.chunks.budget import Usage
from segue_catalog.chunks.records import Record, decode_chunk, has_object, remove_objects, stored_object
from segue_catalog.etcd.transaction import MAX_OPERATIONS
from segue_catalog.gc.ranking import SHORT_HASH_BYTES, ChunkForest, ShortHashes, short_hash, windows_of
from segue_catalog.gc.run import Phase, Run
from segue_catalog.parallel import batched, gather

T = TypeVar("T")

_RECORDS_PER_DELETION = 1_000
_CONCURRENT_DELETIONS = 4  # The store takes seconds for each.
_RECORDS_PER_STEP = 200
# A chunk's use does not protect it from these reasons.
_UNCONDITIONAL = frozenset({maintenance_pb2.COLLECT_REASON_AGE, maintenance_pb2.COLLECT_REASON_OBJECT_MISSING})


@dataclass(slots=True)
class RemovalQueue:
    """Chunks of one tenant that are to be removed.

    Attributes:
        revision: etcd's revision when the scan began. A chunk that was written later is kept, with its ancestors.
        ids: The remaining chunks, children first. With the reason SUPERSEDED, only their windows are removed.
        has_kept_child: The ids of the chunks that must stay for a child's sake.
    """

    owner: str
    revision: int
    reason: maintenance_pb2.CollectReason
    ids: ShortHashes
    has_kept_child: set[int] = field(default_factory=set)


class Remover:
    """The removals of one run. Call `flush` at the end, or the objects stay until their tenant's next scan."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._records = run.records
        self._condemned: dict[bytes, None] = {}  # The keys of the records that need erasing.
        # By record key, the items to report once their objects are deleted.
        self._unreported: defaultdict[bytes, list[maintenance_pb2.Collected]] = defaultdict(list)

    async def scan(self, owner: str, decide: Callable[[ChunkForest], T]) -> tuple[int, T]:
        """Begin a round and read a tenant's chunks. Return the round's revision, and what `decide` makes of them."""
        run = self._run
        records = self._records
        async with run.scan_lock:
            revision = await (records.etcd.revision() if run.dry_run else records.bump_gc_version(owner))
            forest = ChunkForest()
            condemned = Usage()
            async for page in records.scan(owner):
                run.totals.chunks_examined += len(page)
                for kv in page:
                    chunk = decode_chunk(kv.value)
                    if chunk.objects:
                        forest.add(kv.key[-HASH_BYTES:], chunk)
                    if chunk.deleting or not chunk.objects:  # The run that condemned them may have failed.
                        self._condemned[kv.key] = None
                        size = sum(stored.size for stored in chunk.deleting)
                        condemned += Usage(size, bool(chunk.deleting and not chunk.objects))
            if not run.dry_run:
                await records.usage_counter.correct(owner, Usage(forest.size, len(forest)) + condemned, revision)
            return revision, await asyncio.to_thread(decide, forest)

    async def carry_out(self, plan: RemovalQueue) -> Phase:
        """Remove all chunks of a plan."""
        while len(plan.ids):
            await self.advance(plan)
            yield

    async def advance(self, plan: RemovalQueue, enough: Usage | None = None) -> Usage:
        """Remove the next few chunks of a plan, and return what was freed.

        If `enough` is given, in either bytes or chunks, no more is removed than it takes to free that.
        """
        enough = enough or Usage()
        ids = plan.ids[:_RECORDS_PER_STEP][: enough.chunks or None]
        keys = [self._records.keys.chunk(plan.owner) + int(number).to_bytes(SHORT_HASH_BYTES) for number in ids]
        if enough.bytes:
            keys = keys[: _count_to_free(enough.bytes, plan, await self._records.read(keys))]
        # An unconditional plan also removes chunks of the current round, which a publication must not miss.
        bump_gc_version = plan.reason in _UNCONDITIONAL
        written = await self._records.update(
            keys, partial(self._condemn, plan), bump_gc_version=bump_gc_version, dry_run=self._run.dry_run
        )
        plan.ids = plan.ids[len(keys) :]
        return await self._finish(written, plan.reason)

    async def purge(self, owner: str) -> Phase:
        """Remove all records of a tenant, in the order of their keys."""

        def condemn(record: Record) -> list[chunks_pb2.StoredObject] | None:
            return self._take(record, record.chunk.objects)

        revision = await self._records.etcd.revision()
        is_empty = True
        async for page in self._records.scan(owner):
            is_empty = False
            self._run.totals.chunks_examined += len(page)
            for keys in batched([kv.key for kv in page], _RECORDS_PER_STEP):
                written = await self._records.update(keys, condemn, bump_gc_version=True, dry_run=self._run.dry_run)
                await self._finish(written, maintenance_pb2.COLLECT_REASON_PURGED)
                yield
        await self.flush()
        if is_empty and not self._run.dry_run:  # A ledger that had lost entries is negative by now.
            await self._records.usage_counter.correct(owner, Usage(), revision)

    async def discard(self, sizes: Mapping[ObjectKey, int], reason: maintenance_pb2.CollectReason) -> None:
        """Remove those of some objects, given with their sizes in bytes, that no chunk refers to."""
        by_owner: dict[str, dict[bytes, list[ObjectKey]]] = defaultdict(lambda: defaultdict(list))
        for key in sizes:
            by_owner[key.owner][self._records.keys.chunk(key.owner, key.hash)].append(key)
        misplaced: set[str] = set()

        def condemn(record: Record) -> list[chunks_pb2.StoredObject] | None:
            chunk = record.chunk
            unreferenced = []
            for key in by_owner[record.owner][record.key]:
                chunk.fingerprint = chunk.fingerprint or bytes.fromhex(key.fingerprint)
                stored = stored_object(key, sizes[key])
                if key.fingerprint != chunk.fingerprint.hex():  # A hash has one model, so nothing can publish this.
                    misplaced.add(key.text)
                elif not has_object([*chunk.objects, *chunk.deleting], stored):
                    unreferenced.append(stored)
            return self._take(record, unreferenced)

        for objects in by_owner.values():
            written = await self._records.update(
                list(objects), condemn, bump_gc_version=True, dry_run=self._run.dry_run
            )
            await self._finish(written, reason, whole_chunks=False)
        await self._run.delete(sorted(misplaced))

    async def flush(self) -> None:
        """Delete the condemned objects and erase them from their records. Any that the store refuses stay condemned."""
        keys = list(self._condemned)
        self._condemned = {}
        if not self._run.dry_run:
            await gather(map(self._delete, batched(keys, _RECORDS_PER_DELETION)), limit=_CONCURRENT_DELETIONS)

    async def _delete(self, keys: Sequence[bytes]) -> None:
        # The records are read again, because another run may have finished the work, and a worker published them anew.
        condemned: dict[bytes, dict[str, chunks_pb2.StoredObject]] = {}
        for batch in batched(keys, MAX_OPERATIONS):
            for record in await self._records.read(batch):
                if record.needs_erasing:
                    condemned[record.key] = {record.object_key(stored): stored for stored in record.chunk.deleting}
        undeleted = await self._run.delete([key for objects in condemned.values() for key in objects])
        for record_key in keys:
            objects = condemned.get(record_key, {})
            deleted = [stored for key, stored in objects.items() if key not in undeleted]
            self._report(record_key, deleted, refused=undeleted.intersection(objects))

        def erase(record: Record) -> bool | None:
            if not record.needs_erasing:
                return None
            deleted = [stored for key, stored in condemned[record.key].items() if key not in undeleted]
            remove_objects(record.chunk.deleting, deleted)
            return True

        await self._records.update(list(condemned), erase)

    def _report(self, record_key: bytes, deleted: Sequence[chunks_pb2.StoredObject], refused: frozenset[str]) -> None:
        """Count a record's deleted objects, and report its items except those of which an object remains."""
        totals = self._run.totals
        totals.objects_removed += len(deleted)
        totals.bytes_removed += sum(stored.size for stored in deleted)
        for item in self._unreported.pop(record_key, []):
            is_chunk = not item.key
            remains = bool(refused) if is_chunk else item.key in refused
            if not remains:
                totals.chunks_removed += is_chunk
                self._run.report(item)

    def _condemn(self, plan: RemovalQueue, record: Record) -> list[chunks_pb2.StoredObject] | None:
        if not record.published:
            return self._take(record, [])
        is_changed = record.revision > plan.revision
        has_kept_child = short_hash(record.key[-HASH_BYTES:]) in plan.has_kept_child
        if (is_changed or has_kept_child) and plan.reason not in _UNCONDITIONAL:
            self._run.totals.raced += is_changed
            if plan.reason != maintenance_pb2.COLLECT_REASON_SUPERSEDED:
                plan.has_kept_child.add(short_hash(record.chunk.parent))
            return None
        return self._take(record, _planned_objects(plan, record))

    def _take(self, record: Record, objects: Sequence[chunks_pb2.StoredObject]) -> list[chunks_pb2.StoredObject] | None:
        """Condemn objects in memory and return them, or None if there are none."""
        taken = list(objects)
        record.mark_for_deletion(taken)
        if record.needs_erasing:  # That includes objects of a transaction whose reply was lost.
            self._condemned[record.key] = None
        return taken or None

    async def _finish(
        self,
        written: Sequence[tuple[Record, list[chunks_pb2.StoredObject]]],
        reason: maintenance_pb2.CollectReason,
        *,
        whole_chunks: bool = True,
    ) -> Usage:
        """Note what was condemned, delete it once there is enough, and return the usage that it frees."""
        freed = Usage()
        for record, objects in written:
            size = sum(stored.size for stored in objects)
            is_chunk = whole_chunks and not record.published
            freed += Usage(size, is_chunk)
            item = partial(
                maintenance_pb2.Collected,
                reason=reason,
                fingerprint=record.chunk.fingerprint.hex(),
                owner=record.owner,
                hash=record.hash,
            )
            if is_chunk:
                self._unreported[record.key].append(item(bytes=size))
            for stored in () if is_chunk else objects:
                self._unreported[record.key].append(item(key=record.object_key(stored), bytes=stored.size))
            if self._run.dry_run:
                self._report(record.key, objects, refused=frozenset())
        if len(self._condemned) >= _CONCURRENT_DELETIONS * _RECORDS_PER_DELETION:
            await self.flush()
        return freed


def _planned_objects(plan: RemovalQueue, record: Record) -> Sequence[chunks_pb2.StoredObject]:
    return (
        windows_of(record.chunk) if plan.reason == maintenance_pb2.COLLECT_REASON_SUPERSEDED else record.chunk.objects
    )


def _count_to_free(size: int, plan: RemovalQueue, records: Sequence[Record]) -> int:
    """Return how many of a plan's next records free `size` bytes, or else all."""
    for count, record in enumerate(records, start=1):
        size -= sum(stored.size for stored in _planned_objects(plan, record))
        if size <= 0:
            return count
    return len(records)
