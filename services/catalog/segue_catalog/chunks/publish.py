"""Publish KV cache chunks, which makes their uploaded objects visible to lookups. Workers call this after an upload.

A worker sends one receipt (object key, size and content id) for each layer group of a chunk. Publishing keeps two
invariants: every recorded object exists in the bucket, and every chunk's parent is published.

A call is validated as a whole and then written in one or more transactions, parents first. Each transaction is
conditional on the records that were read. After a conflict the call starts over and finds its earlier writes in place.

The first receipt of a group wins. Workers can compute slightly different bytes for the same tokens, so a later receipt
with another content id is normal and is ignored. A receipt is replaced only if its object has been lost.

A chunk's `Record` in etcd (`records.py`) lists its published objects in `chunk.objects`, and is `published` if there
are any. Garbage collection (GC) can run at the same time as Publish, which takes two precautions:

- GC moves an object to `chunk.deleting` before it deletes the object. A receipt for such an object is refused.
- GC rewrites a key, the tenant's GC version, before it chooses what to remove. Each transaction is conditional on it.

This module also serves a worker before and after its upload. `prepare_upload` finds the recorded objects that must be
uploaded again, and `abandoned` collects the uploaded objects that will never be published.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence

from segue.continuation.chunking import Chunking
from segue.continuation.errors import IdentityError
from segue.continuation.keys import ObjectKey, parse_key
from segue.contracts.v1 import chunks_pb2
from segue.s3.async_client import AsyncS3Client
from segue.service.logs import get_logger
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
    InvalidRequestError,
    MissingGroupError,
    MissingParentError,
    NotDurableError,
)
from segue_catalog.etcd.transaction import Get, Unchanged
from segue_catalog.facts.models import RegisteredModels
from segue_catalog.facts.retry import retry_on_conflict
from segue_catalog.facts.validation import check_at_most, check_hex, check_owner
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.parallel import batched, gather

log = get_logger(__name__)

MAX_CHUNKS_PER_CALL = 500
_CONCURRENT_STATS = 16  # The store has as many threads. More would queue ahead of all other calls.
_MAX_ABANDONED = 10_000  # Further abandoned objects are left to the periodic search for orphans.


class Publisher:
    """Implements Publish. `now_ms` returns the Unix time in milliseconds.

    Attributes:
        abandoned: Objects that were uploaded but will not be published. `gc/upkeep.py` deletes them.
        commits: The number of calls that have sent a write to etcd. When it grows, `gc/upkeep.py` advances the
            bucket's ownership record, so that a later rollback of etcd is detected.
    """

    def __init__(
        self,
        records: ChunkRecords,
        store: AsyncS3Client,
        models: RegisteredModels,
        metrics: CatalogMetrics,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        self.abandoned: set[ObjectKey] = set()
        self.commits = 0
        self._records = records
        self._store = store
        self._models = models
        self._metrics = metrics
        self._now_ms = now_ms

    async def publish(self, request: chunks_pb2.PublishRequest) -> chunks_pb2.PublishResponse:
        """Record the chunks. A rejected call writes nothing, unless a conflict forced it to start over midway.

        Raises:
            UnknownModelError: If the model is not registered.
            CacheFullError: If there is no space for chunks now.
            ChunkConflictError: If a hash is recorded with a different model, parent or position.
            MissingParentError: If a parent is not published or has lost a full-attention object.
            MissingGroupError: If a chunk would have no receipt for a full-attention group.
            NotDurableError: If a new receipt's object is missing or has the wrong size.
            BeingCollectedError: If garbage collection is deleting a new receipt's object.
        """
        check_hex("fingerprint", request.fingerprint)
        check_at_most("chunks", len(request.chunks), MAX_CHUNKS_PER_CALL)
        check_at_most("abandoned_keys", len(request.abandoned_keys), MAX_CHUNKS_PER_CALL)
        self._abandon(request.abandoned_keys)
        if not request.chunks:
            return chunks_pb2.PublishResponse()

        self._records.budget.check_space()
        model = await self._models.model(request.fingerprint)
        groups = [group.name for group in model.groups]
        chunking = model.chunking
        for chunk in request.chunks:
            _check_chunk(chunk, chunking)
            _check_receipts(request.fingerprint, chunk, groups, self._store.config.bucket)

        # Without its full-attention groups a chunk is useless. Groups with a sliding window are optional.
        required_groups = frozenset(group.name for group in model.groups if group.window == 0)
        call = _PublishCall(self._records, self._store, request, required_groups, self._now_ms())
        try:
            response = await retry_on_conflict(f"publication of {len(request.chunks)} chunks", call.attempt)
        except ChunkConflictError as error:
            self._metrics.conflicts.labels("publish").inc()
            log.error("chunk conflict: the record does not match the chunk being published", error=str(error))
            raise
        finally:
            if call.has_written:
                self.commits += 1
        self._abandon(call.unused_keys)
        return response

    async def prepare_upload(self, response: chunks_pb2.LookupResponse) -> None:
        """Remove the receipts of lost objects from a lookup result, so that the worker uploads them again.

        Raises:
            CacheFullError: If the worker's uploads could not be published.
        """
        self._records.budget.check_space()
        # If the lookup found no tail, `response.tail` is an empty message without receipts.
        chunks = [entry.chunk for entry in (*response.entries, response.tail)]
        receipts = [(chunk, receipt) for chunk in chunks for receipt in chunk.receipts]
        stats = await gather((self._store.stat(receipt.key) for _, receipt in receipts), limit=_CONCURRENT_STATS)
        for (chunk, receipt), stat in zip(receipts, stats, strict=True):
            if stat is None or stat.size != receipt.size:
                chunk.receipts.remove(receipt)

    def _abandon(self, keys: Sequence[str]) -> None:
        """Add object keys to `abandoned`, up to its limit."""
        free_places = max(0, _MAX_ABANDONED - len(self.abandoned))
        try:
            self.abandoned.update(map(parse_key, keys[:free_places]))
        except IdentityError as error:
            raise InvalidRequestError("abandoned_keys", list(keys), str(error)) from None


class _PublishCall:
    """The state of one validated Publish call across its attempts.

    Attributes:
        has_written: Whether a transaction has been sent.
        unused_keys: The objects that lost to an earlier receipt or were replaced, in the last attempt.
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
        self.unused_keys: list[str] = []
        self._records = records
        self._store = store
        self._fingerprint = bytes.fromhex(request.fingerprint)
        self._chunks = request.chunks
        self._required_groups = required_groups
        self._now_ms = now_ms
        self._created: set[bytes] = set()  # The etcd keys of the chunks that any attempt has created.

        # The remaining state belongs to one attempt.
        self._read: dict[bytes, Record] = {}  # The chunks and their parents, by etcd key.
        self._gc_versions: dict[str, Unchanged] = {}  # The condition for each owner's transactions.
        self._changed: dict[bytes, Record] = {}  # The records to write, parents first.
        self._new_objects: list[tuple[Record, chunks_pb2.Receipt]] = []  # These must be found in the bucket first.

    async def attempt(self) -> chunks_pb2.PublishResponse | None:
        """Read, plan, verify and write. Return `None` if a transaction conflicted with another write."""
        await self._read_records()
        usage_before = {key: record.usage for key, record in self._read.items()}
        unpublished = {key for key, record in self._read.items() if not record.published}

        # Change the records in memory. Nothing is written until every new object is known to exist.
        await self._verify_parent_objects()
        await self._drop_lost_objects()
        for chunk in self._chunks:
            self._merge(chunk)
        await gather((self._verify_object(*new) for new in self._new_objects), limit=_CONCURRENT_STATS)

        for batch in batched(list(self._changed.values()), RECORDS_PER_TRANSACTION):
            growth: dict[str, Usage] = defaultdict(Usage)
            for record in batch:
                growth[record.owner] += record.usage - usage_before[record.key]
            self.has_written = True
            if not await self._records.commit(batch, growth, compare=[self._gc_versions[owner] for owner in growth]):
                return None
            self._created |= unpublished.intersection(record.key for record in batch)

        response = chunks_pb2.PublishResponse()
        for chunk in self._chunks:
            response.chunks.add(hash=chunk.hash, created=self._record(chunk).key in self._created)
        return response

    async def _read_records(self) -> None:
        """Begin an attempt: read the chunks, their parents and the GC versions, and forget the previous attempt."""
        keys = self._records.keys
        version_keys = {chunk.owner: keys.gc_version(chunk.owner) for chunk in self._chunks}
        chunk_keys = {keys.chunk(chunk.owner, name) for chunk in self._chunks for name in (chunk.hash, chunk.parent)}
        found = (await self._records.etcd.read([Get(key) for key in (*version_keys.values(), *chunk_keys)])).by_key()
        self._gc_versions = {owner: Unchanged.since_read(key, found.get(key)) for owner, key in version_keys.items()}
        self._read = {key: Record.decode(key, found.get(key)) for key in chunk_keys}
        self._changed = {}
        self._new_objects = []
        self.unused_keys = []

    def _record(self, chunk: chunks_pb2.Chunk) -> Record:
        return self._read[self._records.keys.chunk(chunk.owner, chunk.hash)]

    def _parent(self, chunk: chunks_pb2.Chunk) -> Record:
        return self._read[self._records.keys.chunk(chunk.owner, chunk.parent)]

    async def _lost(self, record: Record, objects: Iterable[chunks_pb2.StoredObject]) -> list[chunks_pb2.StoredObject]:
        """Return the `objects` that are missing from the bucket or have the wrong size."""
        stats = [(stored, await self._store.stat(record.object_key(stored))) for stored in objects]
        return [stored for stored, stat in stats if stat is None or stat.size != stored.size]

    async def _verify_parent_objects(self) -> None:
        """Report a parent that lost a required object as missing, which makes the worker upload the chain again."""

        async def verify(child: chunks_pb2.Chunk) -> None:
            parent = self._parent(child)
            required = (stored for stored in parent.chunk.objects if stored.group in self._required_groups)
            if await self._lost(parent, required):
                raise MissingParentError(child.hash, child.parent, child.start)

        # Only parents outside this call need the check. One child of each is enough for the error message.
        hashes = {chunk.hash for chunk in self._chunks}
        children = {chunk.parent: chunk for chunk in self._chunks if chunk.parent not in hashes}
        await gather(map(verify, children.values()), limit=_CONCURRENT_STATS)

    async def _drop_lost_objects(self) -> None:
        """Remove lost objects from the records in memory, so that this call's receipts can replace them.

        Only the recorded objects for which this call has no identical receipt are looked up in the bucket.
        """
        offered: dict[bytes, list[chunks_pb2.StoredObject]] = defaultdict(list)  # This call's receipts, by etcd key.
        for chunk in self._chunks:
            record = self._record(chunk)
            if record.published:
                offered[record.key] += (stored_object(receipt, receipt.size) for receipt in chunk.receipts)

        async def drop(record: Record) -> None:
            others = (stored for stored in record.chunk.objects if not has_object(offered[record.key], stored))
            lost = await self._lost(record, others)
            if lost:
                self.unused_keys += map(record.object_key, lost)
                # The offered objects are removed too, so that `_merge` adds them again and they are verified as new.
                # If the catalog is pointed at the wrong store, where every object looks lost, that verification fails
                # the call before any good receipt is dropped from etcd.
                remove_objects(record.chunk.objects, lost + offered[record.key])

        await gather((drop(self._read[key]) for key in offered), limit=_CONCURRENT_STATS)

    def _merge(self, requested: chunks_pb2.Chunk) -> None:
        """Add a requested chunk's receipts to its record in memory, unless their groups are recorded already."""
        record = self._record(requested)
        is_new = record.chunk.end == 0  # The record of an unpublished chunk has no position.
        if is_new:
            self._create(record, requested)

        chunk = record.chunk
        for field, recorded, stated in (
            ("fingerprint", chunk.fingerprint.hex(), self._fingerprint.hex()),
            ("parent", chunk.parent.hex(), requested.parent),
            ("start", chunk.start, requested.start),
            ("end", chunk.end, requested.end),
        ):
            if recorded != stated:
                raise ChunkConflictError(requested.hash, field, recorded, stated)

        for receipt in requested.receipts:
            offered = stored_object(receipt, receipt.size)
            is_new_group = all(stored.group != receipt.group for stored in chunk.objects)
            if is_new_group:
                if has_object(chunk.deleting, offered):
                    raise BeingCollectedError(requested.hash, receipt.key)
                chunk.objects.append(offered)
                chunk.used_ms = max(chunk.used_ms, self._now_ms)
                self._changed[record.key] = record
                self._new_objects.append((record, receipt))
            elif not has_object(chunk.objects, offered):
                self.unused_keys.append(receipt.key)

        missing = self._required_groups.difference(stored.group for stored in chunk.objects)
        if missing:
            raise MissingGroupError(requested.hash, sorted(missing))

    def _create(self, record: Record, requested: chunks_pb2.Chunk) -> None:
        """Fill in the record of a new chunk, and protect its parent from garbage collection."""
        # The parent of a first chunk is the tenant's root hash, which cannot be checked without the tenant's salt.
        if requested.start:
            parent = self._parent(requested)
            if not parent.published or parent.chunk.tail or parent.chunk.end != requested.start:
                raise MissingParentError(requested.hash, requested.parent, requested.start)
            # A running collection may have chosen the parent while it had no children. The collection spares records
            # that are newer than the GC version, so an older parent is written again, unchanged, to make it newer.
            if parent.revision <= self._gc_versions[requested.owner].mod_revision:
                self._changed[parent.key] = parent

        chunk = record.chunk
        chunk.fingerprint = chunk.fingerprint or self._fingerprint
        chunk.parent = bytes.fromhex(requested.parent)
        chunk.start = requested.start
        chunk.end = requested.end
        chunk.tail = requested.tail
        chunk.created_ms = self._now_ms

    async def _verify_object(self, record: Record, receipt: chunks_pb2.Receipt) -> None:
        stat = await self._store.stat(receipt.key)
        if stat is None:
            raise NotDurableError(record.hash, receipt.group, receipt.key, "does not exist")
        if stat.size != receipt.size:
            problem = f"has {stat.size} bytes, but the receipt states {receipt.size}"
            raise NotDurableError(record.hash, receipt.group, receipt.key, problem)


def _check_chunk(chunk: chunks_pb2.Chunk, chunking: Chunking) -> None:
    check_hex("hash", chunk.hash)
    check_hex("parent", chunk.parent)
    check_owner(chunk.owner)
    length = chunk.end - chunk.start
    full = chunking.chunk_tokens
    step = chunking.tail_tokens
    has_valid_length = 0 < length <= full and length % step == 0
    if chunk.start % full != 0 or not has_valid_length:
        raise InvalidRequestError(
            "start, end",
            (chunk.start, chunk.end),
            f"expected a start divisible by {full} and up to {full} tokens in steps of {step}",
        )
    if chunk.tail != (length < full):
        raise InvalidRequestError("tail", chunk.tail, f"expected {not chunk.tail} for a chunk of {length} tokens")


def _check_receipts(fingerprint: str, chunk: chunks_pb2.Chunk, groups: Collection[str], bucket: str) -> None:
    names = [receipt.group for receipt in chunk.receipts]
    if not names or len(set(names)) != len(names):
        raise InvalidRequestError("receipts", names, "expected at least one receipt and at most one per group")
    for receipt in chunk.receipts:
        if receipt.group not in groups:
            raise InvalidRequestError("group", receipt.group, f"expected one of {', '.join(groups)}")
        if receipt.bucket != bucket:
            raise InvalidRequestError("bucket", receipt.bucket, f"expected the catalog's bucket {bucket}")
        try:
            key = ObjectKey(fingerprint, chunk.owner, chunk.hash, receipt.group, receipt.content_id).text
        except IdentityError as error:
            raise InvalidRequestError("content_id", receipt.content_id, str(error)) from None
        if receipt.key != key:
            raise InvalidRequestError("key", receipt.key, f"expected {key}")
