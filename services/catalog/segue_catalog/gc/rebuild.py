"""Recreate chunk records from the objects in the bucket after etcd has lost its data.

An object's key and header contain everything that its record needs. The token ids stored in the object must hash to
the chunk hash in the key, which exposes misplaced objects. Only the header and the token ids are read, not the tensors.

The chunks go through the normal `Publisher`, so a rebuild can be repeated and can run beside live workers.

To *adopt* the bucket is to replace its ownership marker with this catalog's.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence

import numpy as np

from segue.continuation.chain import node_hash
from segue.continuation.errors import IdentityError, ObjectError, SwappedObjectError, TokenMismatchError
from segue.continuation.hashing import tokens_sha256
from segue.continuation.keys import ObjectKey, key_prefix, parse_key
from segue.continuation.object_format import TOKENS_TENSOR, header_size, read_header
from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.s3.async_client import AsyncS3Client
from segue.s3.client import ListedObject
from segue.service.errors import ServiceError
from segue_catalog.errors import (
    BeingCollectedError,
    ChunkConflictError,
    MissingGroupError,
    MissingParentError,
    NotDurableError,
    UnknownModelError,
)
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Get
from segue_catalog.facts.garbage import decode_garbage
from segue_catalog.facts.publish import Publisher
from segue_catalog.facts.schema import Keys
from segue_catalog.facts.validation import check_filters
from segue_catalog.gc.objects import CHUNK_OBJECTS_PREFIX
from segue_catalog.gc.ownership import BucketOwnership
from segue_catalog.parallel import batched, gather

_HEADER_READ_BYTES = 16 << 10  # A longer header takes a second read.
_CONCURRENT_READS = 64
_CHUNKS_PER_PUBLISH = 200
_MAX_DETAIL_CHARS = 300
_REJECTION_REASONS: dict[type[ServiceError], str] = {
    UnknownModelError: "unknown_model",
    MissingGroupError: "incomplete",
    MissingParentError: "missing_parent",
    ChunkConflictError: "conflict",
    NotDurableError: "missing",
    BeingCollectedError: "pending_delete",
}


class Rebuild:
    """One Rebuild call."""

    def __init__(
        self,
        etcd: EtcdClient,
        keys: Keys,
        store: AsyncS3Client,
        publisher: Publisher,
        request: maintenance_pb2.RebuildRequest,
    ) -> None:
        self._etcd = etcd
        self._keys = keys
        self._store = store
        self._publisher = publisher
        self._request = request
        self._progress = maintenance_pb2.RebuildResponse()
        self._chunks: dict[str, dict[str, chunks_pb2.Chunk]] = {}  # By fingerprint and hash.

    async def run(self) -> AsyncGenerator[maintenance_pb2.RebuildResponse]:
        """Read and publish, and yield progress messages. A rebuild of all models also adopts the bucket."""
        request = self._request
        check_filters(request.fingerprint)
        prefix = key_prefix(request.fingerprint) if request.fingerprint else CHUNK_OBJECTS_PREFIX
        self._progress.phase = "reading"
        async for page in self._store.list(prefix):
            self._progress.objects += len(page)
            for batch in batched(await self._candidates(page), _CONCURRENT_READS):
                described = await gather(self._read_chunk(key, size) for key, size in batch)
                for (key, size), chunk in zip(batch, described, strict=True):
                    if chunk is not None:
                        self._add_object(key, size, chunk)
                yield self._take_progress()

        self._progress.phase = "publishing"
        for fingerprint, by_hash in self._chunks.items():
            parents_first = sorted(by_hash.values(), key=lambda chunk: (chunk.start, chunk.hash))
            for chunks in batched(parents_first, _CHUNKS_PER_PUBLISH):
                await self._publish(fingerprint, chunks)
                yield self._take_progress()

        ownership = BucketOwnership(self._etcd, self._keys, self._store)
        if not request.dry_run and not request.fingerprint and not await ownership.claim():
            # Every usable object has a record now, so garbage collection may treat the rest as orphans.
            await ownership.adopt()
        self._progress.done = True
        yield self._take_progress()

    async def _candidates(self, page: Sequence[ListedObject]) -> list[tuple[ObjectKey, int]]:
        """Return the key and size of each chunk object, except those whose chunk was collected on purpose."""
        parsed: list[tuple[ObjectKey, int]] = []
        for listed in page:
            try:
                parsed.append((parse_key(listed.key), listed.size))
            except IdentityError as error:
                self._reject(listed.key, "invalid_key", str(error))
        result = await self._etcd.read([Get(self._keys.garbage(key.fingerprint, key.hash)) for key, _ in parsed])
        candidates = []
        for (key, size), kvs in zip(parsed, result.reads, strict=True):
            garbage = decode_garbage(kvs[0] if kvs else None).get(key.text)
            if garbage is not None and not garbage.deleted_ms:
                self._reject(key.text, "pending_delete", "garbage collection has removed the chunk")
            else:
                candidates.append((key, size))
        return candidates

    async def _read_chunk(self, key: ObjectKey, size: int) -> chunks_pb2.Chunk | None:
        """Return the chunk that an object describes, without receipts. Report a bad object and return `None`."""
        head = await self._store.read(key.text, 0, _HEADER_READ_BYTES)
        if head is None:
            self._reject(key.text, "missing", "the object was deleted after it was listed")
            return None
        try:
            header_bytes = header_size(head)
            if header_bytes > len(head):
                head = await self._store.read(key.text, 0, header_bytes) or b""
            metadata, _, layout = read_header(head[:header_bytes], size)
            for name in ("fingerprint", "owner", "hash", "group"):
                if getattr(metadata, name) != getattr(key, name):
                    raise SwappedObjectError(f"its {name} is {getattr(metadata, name)}")
            slot = next(slot for slot in layout.slots if slot.name == TOKENS_TENSOR)
            token_bytes = head[slot.offset : slot.offset + slot.nbytes]
            if len(token_bytes) < slot.nbytes:
                token_bytes = await self._store.read(key.text, slot.offset, slot.nbytes) or b""
            tokens = np.frombuffer(token_bytes, dtype="<u4")
            if len(tokens) != metadata.tokens or node_hash(metadata.parent, tokens, metadata.chunking) != metadata.hash:
                raise TokenMismatchError("its token ids do not match the chunk hash")
        except ObjectError as error:
            self._reject(key.text, error.reason, str(error))
            return None
        except IdentityError as error:
            self._reject(key.text, "token_mismatch", str(error))
            return None
        self._progress.read += 1
        return chunks_pb2.Chunk(
            hash=metadata.hash,
            parent=metadata.parent,
            start=metadata.start,
            end=metadata.end,
            tokens_sha256=tokens_sha256(tokens),
            owner=metadata.owner,
            tail=metadata.is_tail,
        )

    def _add_object(self, key: ObjectKey, size: int, described: chunks_pb2.Chunk) -> None:
        """Add the object's receipt to its chunk. If a layer group has several objects, the first one is used."""
        chunk = self._chunks.setdefault(key.fingerprint, {}).setdefault(key.hash, described)
        if (chunk.parent, chunk.start, chunk.owner) != (described.parent, described.start, described.owner):
            self._reject(key.text, "conflict", "another object of the chunk has a different parent, start or owner")
        elif all(receipt.group != key.group for receipt in chunk.receipts):
            bucket = self._store.config.bucket
            chunk.receipts.add(group=key.group, bucket=bucket, key=key.text, size=size, content_id=key.content_id)

    async def _publish(self, fingerprint: str, chunks: Sequence[chunks_pb2.Chunk]) -> None:
        """Publish a batch. If it is rejected, publish its chunks one by one to isolate the bad ones."""
        if self._request.dry_run:
            result = await self._etcd.read([Get(self._keys.chunk(fingerprint, chunk.hash)) for chunk in chunks])
            created = sum(not kvs for kvs in result.reads)
        else:
            try:
                response = await self._publisher.publish(
                    chunks_pb2.PublishRequest(fingerprint=fingerprint, chunks=chunks)
                )
            except tuple(_REJECTION_REASONS) as error:
                if len(chunks) == 1:
                    self._reject(chunks[0].receipts[0].key, _REJECTION_REASONS[type(error)], str(error))
                else:
                    for chunk in chunks:
                        await self._publish(fingerprint, [chunk])
                return
            created = sum(published.created for published in response.chunks)
        self._progress.published += created
        self._progress.already_present += len(chunks) - created

    def _reject(self, key: str, reason: str, detail: str) -> None:
        self._progress.unusable.add(key=key, reason=reason, detail=detail[:_MAX_DETAIL_CHARS])

    def _take_progress(self) -> maintenance_pb2.RebuildResponse:
        message = maintenance_pb2.RebuildResponse()
        message.CopyFrom(self._progress)
        del self._progress.unusable[:]
        return message
