"""Publish KV cache chunks, which makes their uploaded objects visible to lookups.

A chunk record holds one receipt (object key, size and content hash) per layer group. Publishing keeps two invariants:
every receipt refers to an object that exists, and every chunk's parent is published.

A call is validated as a whole and then written in one or more transactions, parents first. Each transaction is
conditional on the records that were read. After a conflict the call starts over and finds its earlier writes in place.

The first receipt of a group wins. Workers can compute slightly different bytes for the same tokens, so a later receipt
with another content id is normal and is ignored. A receipt is replaced only if its object has been lost.

Garbage collection can run at the same time, and two rules make that safe:

- Adding a child rewrites the parent's usage record. Collection removes a chunk only if that record is unchanged.
- Adding a receipt takes its object out of the chunk's garbage record, and fails if the object's deletion has begun.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field

from segue.continuation.chunking import Chunking
from segue.continuation.errors import IdentityError
from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import chunks_pb2
from segue.s3.async_client import AsyncS3Client
from segue.service.logs import get_logger
from segue_catalog.errors import (
    BeingCollectedError,
    ChunkConflictError,
    InvalidRequestError,
    MissingGroupError,
    MissingParentError,
    NotDurableError,
)
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import (
    MAX_OPERATIONS,
    Comparison,
    Exists,
    Get,
    KeyValue,
    Operation,
    Put,
    Unchanged,
)
from segue_catalog.facts.access import retry_on_conflict
from segue_catalog.facts.garbage import decode_garbage, garbage_write
from segue_catalog.facts.models import ModelRegistry
from segue_catalog.facts.retention import ChunkUsage
from segue_catalog.facts.schema import Keys, day_of, encode_proto
from segue_catalog.facts.validation import check_at_most, check_hex, check_owner
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.parallel import gather

log = get_logger(__name__)

MAX_CHUNKS_PER_CALL = 500
# A chunk can write its record, its garbage record and its parent's usage, and needs a comparison for each.
_MAX_WRITES_PER_CHUNK = 3
_IDENTITY_FIELDS = ("tokens_sha256", "parent", "start", "end", "owner")


class Publisher:
    """Implements Publish. `now_ms` returns the Unix time in milliseconds."""

    def __init__(
        self,
        etcd: EtcdClient,
        keys: Keys,
        store: AsyncS3Client,
        models: ModelRegistry,
        metrics: CatalogMetrics,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        self._etcd = etcd
        self._keys = keys
        self._store = store
        self._models = models
        self._metrics = metrics
        self._now_ms = now_ms

    async def publish(self, request: chunks_pb2.PublishRequest) -> chunks_pb2.PublishResponse:
        """Record the chunks. A rejected call writes nothing, unless a conflict forced it to start over midway.

        Raises:
            UnknownModelError: If the model is not registered.
            ChunkConflictError: If a hash is recorded with different tokens or a different position.
            MissingParentError: If a parent is not published or has lost a full-attention object.
            MissingGroupError: If a chunk would have no receipt for a full-attention group.
            NotDurableError: If a new receipt's object is missing or has the wrong size.
            BeingCollectedError: If garbage collection is deleting a new receipt's object.
        """
        check_hex("fingerprint", request.fingerprint)
        check_at_most("chunks", len(request.chunks), MAX_CHUNKS_PER_CALL)
        model = await self._models.model(request.fingerprint)
        groups, chunking = [group.name for group in model.groups], model.chunking
        for chunk in request.chunks:
            _check_chunk(chunk, chunking)
            _check_receipts(request.fingerprint, chunk, groups, self._store.config.bucket)
        required_groups = frozenset(group.name for group in model.groups if group.window == 0)
        call = _PublishCall(self._etcd, self._keys, self._store, request, required_groups, self._now_ms)
        try:
            return await retry_on_conflict(f"publication of {len(request.chunks)} chunks", call.attempt)
        except ChunkConflictError as error:
            self._metrics.conflicts.labels("publish").inc()
            log.error("chunk conflict: the record does not match the chunk being published", error=str(error))
            raise

    async def omit_lost_receipts(self, response: chunks_pb2.LookupResponse) -> None:
        """Remove the receipts of lost objects from a lookup result, so that the worker uploads them again."""
        chunks = [entry.chunk for entry in (*response.entries, response.tail)]
        lost = await _lost_keys(self._store, (receipt for chunk in chunks for receipt in chunk.receipts))
        for chunk in chunks:
            _remove_receipts(chunk, lost)


@dataclass(slots=True)
class _ChunkPlan:
    """The intended state of one chunk.

    Attributes:
        chunk: The record as it should be stored.
        new_receipts: The elements of `chunk.receipts` that are not recorded yet. They are references, not copies.
    """

    chunk: chunks_pb2.Chunk
    new_receipts: list[chunks_pb2.Receipt] = field(default_factory=list)


@dataclass(slots=True)
class _Transaction:
    """One etcd transaction, with the hashes of the chunks that it creates and of the parents whose usage it writes."""

    compare: list[Comparison] = field(default_factory=list)
    writes: list[Operation] = field(default_factory=list)
    created: set[str] = field(default_factory=set)
    parents: set[str] = field(default_factory=set)

    def has_room_for_chunk(self) -> bool:
        size = max(len(self.compare), len(self.writes) + len(self.parents))
        return size + _MAX_WRITES_PER_CHUNK <= MAX_OPERATIONS


class _PublishCall:
    """The state of one validated Publish call across its attempts."""

    def __init__(
        self,
        etcd: EtcdClient,
        keys: Keys,
        store: AsyncS3Client,
        request: chunks_pb2.PublishRequest,
        required_groups: frozenset[str],
        now_ms: Callable[[], int],
    ) -> None:
        self._etcd = etcd
        self._keys = keys
        self._store = store
        self._fingerprint = request.fingerprint
        self._chunks = request.chunks
        self._required_groups = required_groups
        self._now_ms = now_ms
        self._hashes = {chunk.hash for chunk in request.chunks}
        self._is_retry = False
        self._stored: dict[bytes, KeyValue] = {}  # The records that the current attempt has read.
        self._created: set[str] = set()
        self._verified_etags: dict[str, str] = {}  # By object key. It saves HEAD requests in later attempts.

    async def attempt(self) -> chunks_pb2.PublishResponse | None:
        """Read, plan, verify and write. Return `None` if a transaction conflicted with another write."""
        await self._read_records()
        await self._verify_parent_objects()
        plans = self._plan(await self._stale_receipt_keys())
        self._check_garbage(plans.values())
        await gather(
            self._verify_object(plan.chunk.hash, receipt) for plan in plans.values() for receipt in plan.new_receipts
        )
        for transaction in self._build_transactions(plans.values()):
            writes = transaction.writes + await self._usage_writes(transaction.parents)
            result = await self._etcd.transact(compare=transaction.compare, success=writes)
            if not result.succeeded:
                self._is_retry = True
                return None
            self._created |= transaction.created
        response = chunks_pb2.PublishResponse()
        for chunk in self._chunks:
            response.chunks.add(hash=chunk.hash, created=chunk.hash in self._created)
        return response

    async def _read_records(self) -> None:
        """Refresh `_stored`."""
        keys, fingerprint = self._keys, self._fingerprint
        wanted: list[bytes] = []
        for chunk in self._chunks:
            wanted.append(keys.chunk(fingerprint, chunk.hash))
            if chunk.start:
                wanted.append(keys.chunk(fingerprint, chunk.parent))
            # Garbage records are rare. The first attempt assumes that there are none and conflicts if there are.
            if self._is_retry:
                wanted.append(keys.garbage(fingerprint, chunk.hash))
        result = await self._etcd.read([Get(key) for key in dict.fromkeys(wanted)])
        self._stored = result.by_key()

    def _stored_chunk(self, chunk_hash: str) -> chunks_pb2.Chunk | None:
        stored = self._stored.get(self._keys.chunk(self._fingerprint, chunk_hash))
        return chunks_pb2.Chunk.FromString(stored.value) if stored else None

    async def _verify_parent_objects(self) -> None:
        """Report a parent that lost a required object as missing, which makes the worker upload the chain again."""
        needed: list[tuple[chunks_pb2.Chunk, chunks_pb2.Receipt]] = []
        for child in self._chunks:
            if child.parent not in self._hashes and (parent := self._stored_chunk(child.parent)):
                needed += [(child, receipt) for receipt in parent.receipts if receipt.group in self._required_groups]
        lost = await _lost_keys(self._store, (receipt for _, receipt in needed))
        for child, receipt in needed:
            if receipt.key in lost:
                raise MissingParentError(child.hash, child.parent, child.start)

    async def _stale_receipt_keys(self) -> set[str]:
        """Return the object keys of recorded receipts that this call must drop or record again."""
        requested = {receipt.key for chunk in self._chunks for receipt in chunk.receipts}
        recorded = [stored for chunk in self._chunks if (stored := self._stored_chunk(chunk.hash))]
        others = [receipt for chunk in recorded for receipt in chunk.receipts if receipt.key not in requested]
        stale = await _lost_keys(self._store, others)
        for chunk in recorded:
            object_keys = {receipt.key for receipt in chunk.receipts}
            if object_keys & stale:
                # Verifying the requested objects as if they were new keeps a catalog that is pointed at the wrong
                # store from dropping good receipts.
                stale |= object_keys & requested
        return stale

    def _plan(self, stale_keys: set[str]) -> dict[str, _ChunkPlan]:
        """Merge the requested chunks into the stored ones, and return the plans by hash in request order."""
        plans: dict[str, _ChunkPlan] = {}
        for requested in self._chunks:
            if requested.hash not in plans:
                chunk = self._stored_chunk(requested.hash) or self._new_chunk(requested, plans)
                _remove_receipts(chunk, stale_keys)
                plans[requested.hash] = _ChunkPlan(chunk)
            self._merge(plans[requested.hash], requested)
        return plans

    def _new_chunk(self, requested: chunks_pb2.Chunk, plans: Mapping[str, _ChunkPlan]) -> chunks_pb2.Chunk:
        """Check the parent of an unpublished chunk, and return the chunk's record without receipts."""
        # The parent of a first chunk is the tenant's root hash, which cannot be checked without the tenant's salt.
        if requested.start:
            parent_plan = plans.get(requested.parent)
            parent = parent_plan.chunk if parent_plan else self._stored_chunk(requested.parent)
            if parent is None or parent.tail or parent.end != requested.start:
                raise MissingParentError(requested.hash, requested.parent, requested.start)
        chunk = chunks_pb2.Chunk()
        chunk.CopyFrom(requested)
        del chunk.receipts[:]
        chunk.created_ms = self._now_ms()
        return chunk

    def _merge(self, plan: _ChunkPlan, requested: chunks_pb2.Chunk) -> None:
        for name in _IDENTITY_FIELDS:
            if getattr(plan.chunk, name) != getattr(requested, name):
                raise ChunkConflictError(requested.hash, name, getattr(plan.chunk, name), getattr(requested, name))
        groups = {receipt.group for receipt in plan.chunk.receipts}
        for receipt in requested.receipts:
            if receipt.group not in groups:
                groups.add(receipt.group)
                plan.chunk.receipts.append(receipt)
                plan.new_receipts.append(plan.chunk.receipts[-1])
        if missing := self._required_groups - groups:
            raise MissingGroupError(requested.hash, sorted(missing))

    def _check_garbage(self, plans: Iterable[_ChunkPlan]) -> None:
        """Reject objects that are being deleted, and force a new HEAD request for others that became garbage."""
        for plan in plans:
            garbage = decode_garbage(self._stored.get(self._keys.garbage(self._fingerprint, plan.chunk.hash)))
            for receipt in plan.new_receipts:
                if receipt.key in garbage:
                    if garbage[receipt.key].blocks_publish(self._now_ms()):
                        raise BeingCollectedError(plan.chunk.hash, receipt.key)
                    self._verified_etags.pop(receipt.key, None)

    async def _verify_object(self, chunk_hash: str, receipt: chunks_pb2.Receipt) -> None:
        """Check that the object exists with the stated size, and put the store's ETag into the receipt."""
        if receipt.key not in self._verified_etags:
            stat = await self._store.stat(receipt.key)
            if stat is None:
                raise NotDurableError(chunk_hash, receipt.group, receipt.key, "does not exist")
            if stat.size != receipt.size:
                problem = f"has {stat.size} bytes, but the receipt states {receipt.size}"
                raise NotDurableError(chunk_hash, receipt.group, receipt.key, problem)
            self._verified_etags[receipt.key] = stat.etag
        receipt.etag = self._verified_etags[receipt.key]

    def _build_transactions(self, plans: Iterable[_ChunkPlan]) -> list[_Transaction]:
        transactions = [_Transaction()]
        for plan in plans:
            if not transactions[-1].has_room_for_chunk():
                transactions.append(_Transaction())
            if plan.new_receipts:
                self._add_chunk(transactions[-1], plan)
        return [transaction for transaction in transactions if transaction.writes]

    def _add_chunk(self, transaction: _Transaction, plan: _ChunkPlan) -> None:
        keys, fingerprint, chunk = self._keys, self._fingerprint, plan.chunk
        chunk_key, garbage_key = keys.chunk(fingerprint, chunk.hash), keys.garbage(fingerprint, chunk.hash)
        transaction.compare += [Unchanged.since_read(key, self._stored.get(key)) for key in (chunk_key, garbage_key)]
        transaction.writes.append(Put(chunk_key, encode_proto(chunk)))
        if garbage := decode_garbage(self._stored.get(garbage_key)):
            for receipt in plan.new_receipts:
                garbage.pop(receipt.key, None)
            transaction.writes.append(garbage_write(garbage_key, garbage))
        if chunk_key in self._stored:
            return
        transaction.created.add(chunk.hash)
        if chunk.start and chunk.parent not in transaction.created:
            transaction.compare.append(Exists(keys.chunk(fingerprint, chunk.parent)))
            transaction.parents.add(chunk.parent)

    async def _usage_writes(self, parents: set[str]) -> list[Operation]:
        """Return writes that record a use of each parent.

        An unchanged value is written too, because garbage collection compares the key's revision. The writes are
        unconditional, so that children of the same parent can be published concurrently.
        """
        if not parents:
            return []
        today = day_of(self._now_ms())
        use_keys = [self._keys.use(self._fingerprint, parent) for parent in sorted(parents)]
        result = await self._etcd.read([Get(key) for key in use_keys])
        return [
            Put(key, ChunkUsage.decode(kvs[0].value if kvs else None).used_on(today).encode())
            for key, kvs in zip(use_keys, result.reads, strict=True)
        ]


async def _lost_keys(store: AsyncS3Client, receipts: Iterable[chunks_pb2.Receipt]) -> set[str]:
    """Return the keys of the objects that are missing or have the wrong size."""
    sizes = {receipt.key: receipt.size for receipt in receipts}
    stats = await gather(store.stat(key) for key in sizes)
    return {key for key, stat in zip(sizes, stats, strict=True) if stat is None or stat.size != sizes[key]}


def _remove_receipts(chunk: chunks_pb2.Chunk, object_keys: set[str]) -> None:
    for index in reversed(range(len(chunk.receipts))):
        if chunk.receipts[index].key in object_keys:
            del chunk.receipts[index]


def _check_chunk(chunk: chunks_pb2.Chunk, chunking: Chunking) -> None:
    check_hex("hash", chunk.hash)
    check_hex("parent", chunk.parent)
    check_hex("tokens_sha256", chunk.tokens_sha256)
    check_owner(chunk.owner)
    length, full, step = chunk.end - chunk.start, chunking.chunk_tokens, chunking.tail_tokens
    if chunk.start % full or not 0 < length <= full or length % step:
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
