"""Publish KV cache chunks, which makes their uploaded objects visible to lookups.

A worker stores new chunks in three steps:

1. It calls Lookup with `verify_objects`, to learn which objects the bucket has already (`remove_lost_receipts`).
2. It uploads the other objects to the bucket.
3. It calls Publish with one receipt for each layer group of each chunk.

This module validates the request, and `publish_call.py` writes the chunks' records to etcd.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from segue.continuation.chunking import Chunking
from segue.continuation.errors import IdentityError
from segue.continuation.keys import ObjectKey, parse_key
from segue.contracts.v1 import chunks_pb2
from segue.s3.async_client import AsyncS3Client
from segue.service.logs import get_logger
from segue_catalog.chunks.publish_call import CONCURRENT_STATS, PublishCall
from segue_catalog.chunks.records import ChunkRecords
from segue_catalog.errors import ChunkConflictError, InvalidRequestError
from segue_catalog.facts.models import RegisteredModels
from segue_catalog.facts.retry import retry_on_conflict
from segue_catalog.facts.validation import check_at_most, check_hex, check_owner
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.parallel import gather

log = get_logger(__name__)

MAX_CHUNKS_PER_CALL = 500
_MAX_ABANDONED = 10_000  # Further abandoned objects are left to the periodic search for orphans.


class Publisher:
    """Implements Publish. `now_ms` returns the Unix time in milliseconds.

    Attributes:
        abandoned: Objects that were uploaded but will not be published. A periodic task deletes them.
        commits: The number of calls that have sent a write to etcd. When it grows, a periodic task advances the
            ownership counter (`gc/ownership.py`).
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
        call = PublishCall(self._records, self._store, request, required_groups, self._now_ms())
        try:
            response = await retry_on_conflict(f"publication of {len(request.chunks)} chunks", call.try_commit)
        except ChunkConflictError as error:
            self._metrics.conflicts.labels("publish").inc()
            log.error("chunk conflict: the record does not match the chunk being published", error=str(error))
            raise
        finally:
            if call.has_written:
                self.commits += 1
        self._abandon(call.abandoned_keys)
        return response

    async def remove_lost_receipts(self, response: chunks_pb2.LookupResponse) -> None:
        """Remove the receipts of lost objects from `response`, so that the worker uploads those objects again.

        An object is lost if it is missing from the bucket or has the wrong size.

        Raises:
            CacheFullError: If there is no space for chunks now, so that the worker's uploads would be wasted.
        """
        self._records.budget.check_space()
        # If the lookup found no tail, `response.tail` is an empty message without receipts.
        chunks = [entry.chunk for entry in (*response.entries, response.tail)]
        receipts = [(chunk, receipt) for chunk in chunks for receipt in chunk.receipts]
        stats = await gather((self._store.stat(receipt.key) for _, receipt in receipts), limit=CONCURRENT_STATS)
        for (chunk, receipt), stat in zip(receipts, stats, strict=True):
            if stat is None or stat.size != receipt.size:
                chunk.receipts.remove(receipt)

    def _abandon(self, keys: Sequence[str]) -> None:
        """Add object keys to `abandoned`, up to its limit."""
        capacity = max(0, _MAX_ABANDONED - len(self.abandoned))
        try:
            self.abandoned.update(map(parse_key, keys[:capacity]))
        except IdentityError as error:
            raise InvalidRequestError("abandoned_keys", list(keys), str(error)) from None


def _check_chunk(chunk: chunks_pb2.Chunk, chunking: Chunking) -> None:
    """Raise `InvalidRequestError` unless the ids are valid, and the position is that of a full chunk or a tail."""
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
    """Raise `InvalidRequestError` unless each receipt names another of the `groups`, with that group's object key."""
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
