"""Write the chunks of one validated Publish call to etcd.

Each of a chunk's receipts is merged into its record:

    the record's object for that group   outcome
    none                                 The receipt's object is added.
    the same object                      Nothing changes.
    another object                       The first one stays, and the receipt's object is abandoned (deleted later).
    another object, which is lost        The receipt's object replaces it.

Another object is normal, because workers can compute slightly different bytes for the same tokens. An object is lost if
it is missing from the bucket or has the wrong size.

Publishing keeps two invariants: an object is recorded only if it exists in the bucket, and a chunk only if its parent
is published.

The records are written in one or more transactions, parents first. Each is conditional on the records that were read.
After a conflict the call starts over, and finds its earlier writes in place.

Garbage collection can run at the same time (`records.py` shows the races). A receipt is therefore refused if its object
is marked for deletion, and each transaction is conditional on the tenant's GC version.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from segue.contracts.v1 import chunks_pb2
from segue.s3.async_client import AsyncS3Client
from segue_catalog.chunks.budget import Usage
from segue_catalog.chunks.records import (
    RECORDS_PER_TRANSACTION,
    ChunkRecords,
    Record,
    has_object,
    remove_objects,
    stored_object,
)
from segue_catalog.errors import (
    BeingCollectedError,
    ChunkConflictError,
    MissingGroupError,
    MissingParentError,
    NotDurableError,
)
from segue_catalog.etcd.transaction import Get, Unchanged
from segue_catalog.parallel import batched, gather

CONCURRENT_STATS = 16  # The store has as many threads. More would queue ahead of all other calls.


class PublishCall:
    """The state of one Publish call. The caller repeats `try_commit` until it returns a response.

    `required_groups` are the model's full-attention layer groups, without which a chunk cannot be restored.

    Attributes:
        has_written: Whether a transaction has been sent.
        abandoned_keys: The keys of the objects that the last try found lost, or whose group had another object.
    """

    def __init__(
        self,
        records: ChunkRecords,
        store: AsyncS3Client,
        request: chunks_pb2.PublishRequest,
        required_groups: frozenset[str],
        now_ms: int,
    ) -> None:
        self.has_written = False
        self.abandoned_keys: list[str] = []
        self._records = records
        self._store = store
        self._fingerprint = bytes.fromhex(request.fingerprint)
        self._requested = request.chunks
        self._required_groups = required_groups
        self._now_ms = now_ms
        self._created: set[bytes] = set()  # The etcd keys of the chunks that any try has created.

        # The remaining state belongs to one try, and `_start_try` resets it.
        self._by_key: dict[bytes, Record] = {}  # The records of the chunks and their parents, by etcd key.
        self._gc_version_unchanged: dict[str, Unchanged] = {}  # A transaction's condition, by owner id.
        self._to_write: dict[bytes, Record] = {}  # The records to write, parents first.
        self._to_verify: list[tuple[Record, chunks_pb2.Receipt]] = []  # The receipts that were added.

    async def try_commit(self) -> chunks_pb2.PublishResponse | None:
        """Read, plan, verify and write. Return `None` if a transaction conflicted with another write."""
        await self._start_try()
        usage_before = {key: record.usage for key, record in self._by_key.items()}
        unpublished = {key for key, record in self._by_key.items() if not record.published}

        await self._verify_parent_objects()
        # These two steps change the records in memory, and fill `_to_write`, `_to_verify` and `abandoned_keys`.
        await self._drop_lost_objects()
        for chunk in self._requested:
            self._merge(chunk)
        # Nothing is written until every added object is known to exist.
        checks = (self._verify_object(record, receipt) for record, receipt in self._to_verify)
        await gather(checks, limit=CONCURRENT_STATS)

        for batch in batched(list(self._to_write.values()), RECORDS_PER_TRANSACTION):
            growth: dict[str, Usage] = defaultdict(Usage)
            for record in batch:
                growth[record.owner] += record.usage - usage_before[record.key]
            conditions = [self._gc_version_unchanged[owner] for owner in growth]
            self.has_written = True
            if not await self._records.commit(batch, growth, compare=conditions):
                return None
            self._created |= unpublished.intersection(record.key for record in batch)

        response = chunks_pb2.PublishResponse()
        for chunk in self._requested:
            response.chunks.add(hash=chunk.hash, created=self._record(chunk).key in self._created)
        return response

    async def _start_try(self) -> None:
        """Read the records of the chunks and their parents, and the GC versions. Forget the previous try."""
        keys = self._records.keys
        version_keys = {chunk.owner: keys.gc_version(chunk.owner) for chunk in self._requested}
        chunk_keys = {keys.chunk(chunk.owner, name) for chunk in self._requested for name in (chunk.hash, chunk.parent)}
        found = (await self._records.etcd.read([Get(key) for key in (*version_keys.values(), *chunk_keys)])).by_key()
        self._gc_version_unchanged = {
            owner: Unchanged.since_read(key, found.get(key)) for owner, key in version_keys.items()
        }
        self._by_key = {key: Record.decode(key, found.get(key)) for key in chunk_keys}
        self._to_write = {}
        self._to_verify = []
        self.abandoned_keys = []

    def _record(self, chunk: chunks_pb2.Chunk) -> Record:
        return self._by_key[self._records.keys.chunk(chunk.owner, chunk.hash)]

    def _parent(self, chunk: chunks_pb2.Chunk) -> Record:
        return self._by_key[self._records.keys.chunk(chunk.owner, chunk.parent)]

    async def _find_lost(
        self, record: Record, objects: Iterable[chunks_pb2.StoredObject]
    ) -> list[chunks_pb2.StoredObject]:
        """Return the `objects` that are missing from the bucket or have the wrong size."""
        stats = [(stored, await self._store.stat(record.object_key(stored))) for stored in objects]
        return [stored for stored, stat in stats if stat is None or stat.size != stored.size]

    async def _verify_parent_objects(self) -> None:
        """Report a parent that lost a required object as missing, which makes the worker upload the chain again."""

        async def verify(child: chunks_pb2.Chunk) -> None:
            parent = self._parent(child)
            required = (stored for stored in parent.chunk.objects if stored.group in self._required_groups)
            if await self._find_lost(parent, required):
                raise MissingParentError(child.hash, child.parent, child.start)

        # Only parents outside this call need the check. One child of each is enough for the error message.
        hashes = {chunk.hash for chunk in self._requested}
        child_by_parent = {chunk.parent: chunk for chunk in self._requested if chunk.parent not in hashes}
        await gather(map(verify, child_by_parent.values()), limit=CONCURRENT_STATS)

    async def _drop_lost_objects(self) -> None:
        """Remove lost objects from the records in memory, so that this call's receipts can replace them.

        Only the recorded objects for which this call has no identical receipt are looked up in the bucket.
        """
        uploaded: dict[bytes, list[chunks_pb2.StoredObject]] = defaultdict(list)  # By the etcd key of their chunk.
        for chunk in self._requested:
            record = self._record(chunk)
            if record.published:
                uploaded[record.key] += (stored_object(receipt, receipt.size) for receipt in chunk.receipts)

        async def drop(record: Record) -> None:
            others = (stored for stored in record.chunk.objects if not has_object(uploaded[record.key], stored))
            lost = await self._find_lost(record, others)
            if lost:
                self.abandoned_keys += map(record.object_key, lost)
                # A catalog that is pointed at the wrong store finds every object lost, and must not erase good records.
                # The uploaded objects are therefore removed too. `_merge` adds them again, so they are looked up in the
                # bucket like new ones. With the wrong store, that fails the call before anything is written.
                remove_objects(record.chunk.objects, lost + uploaded[record.key])

        await gather((drop(self._by_key[key]) for key in uploaded), limit=CONCURRENT_STATS)

    def _merge(self, requested: chunks_pb2.Chunk) -> None:
        """Add a requested chunk's receipts to its record in memory, unless their groups are recorded already."""
        record = self._record(requested)
        # `published` cannot tell whether the chunk is new, because `_drop_lost_objects` may have removed all objects.
        has_position = record.chunk.end != 0
        if not has_position:
            self._create(record, requested)
        self._check_same_chunk(record.chunk, requested)
        for receipt in requested.receipts:
            self._merge_receipt(record, receipt)

        missing = self._required_groups.difference(stored.group for stored in record.chunk.objects)
        if missing:
            raise MissingGroupError(requested.hash, sorted(missing))

    def _check_same_chunk(self, stored: chunks_pb2.StoredChunk, requested: chunks_pb2.Chunk) -> None:
        """Raise `ChunkConflictError` if the hash is recorded with another model, parent or position."""
        for field, recorded, stated in (
            ("fingerprint", stored.fingerprint.hex(), self._fingerprint.hex()),
            ("parent", stored.parent.hex(), requested.parent),
            ("start", stored.start, requested.start),
            ("end", stored.end, requested.end),
        ):
            if recorded != stated:
                raise ChunkConflictError(requested.hash, field, recorded, stated)

    def _merge_receipt(self, record: Record, receipt: chunks_pb2.Receipt) -> None:
        """Add a receipt's object to the record, or abandon it if the record has another object for its group."""
        chunk = record.chunk
        uploaded = stored_object(receipt, receipt.size)
        is_new_group = all(stored.group != receipt.group for stored in chunk.objects)
        if is_new_group:
            if has_object(chunk.deleting, uploaded):
                raise BeingCollectedError(record.hash, receipt.key)
            chunk.objects.append(uploaded)
            chunk.used_ms = max(chunk.used_ms, self._now_ms)
            self._to_write[record.key] = record
            self._to_verify.append((record, receipt))
        elif not has_object(chunk.objects, uploaded):
            self.abandoned_keys.append(receipt.key)

    def _create(self, record: Record, requested: chunks_pb2.Chunk) -> None:
        """Fill in the record of a new chunk, and protect its parent from garbage collection."""
        # The parent of a first chunk is the tenant's root hash, which cannot be checked without the tenant's salt.
        if requested.start != 0:
            parent = self._parent(requested)
            if not parent.published or parent.chunk.tail or parent.chunk.end != requested.start:
                raise MissingParentError(requested.hash, requested.parent, requested.start)
            # A running collection may have chosen the parent while it had no children. The collection spares records
            # that are newer than the GC version, so an older parent is written again, unchanged, to make it newer.
            gc_revision = self._gc_version_unchanged[requested.owner].mod_revision
            if parent.revision <= gc_revision:
                self._to_write[parent.key] = parent

        chunk = record.chunk
        # A record whose objects are being deleted still has its fingerprint, which is part of their keys.
        chunk.fingerprint = chunk.fingerprint or self._fingerprint
        chunk.parent = bytes.fromhex(requested.parent)
        chunk.start = requested.start
        chunk.end = requested.end
        chunk.tail = requested.tail
        chunk.created_ms = self._now_ms

    async def _verify_object(self, record: Record, receipt: chunks_pb2.Receipt) -> None:
        """Raise `NotDurableError` unless the bucket has the receipt's object with the stated size."""
        stat = await self._store.stat(receipt.key)
        if stat is None:
            raise NotDurableError(record.hash, receipt.group, receipt.key, "does not exist")
        if stat.size != receipt.size:
            problem = f"has {stat.size} bytes, but the receipt states {receipt.size}"
            raise NotDurableError(record.hash, receipt.group, receipt.key, problem)
