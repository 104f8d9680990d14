"""Find the longest prefix of a token sequence whose KV cache is stored.

Routers call Lookup to plan a request, and workers call it before an upload to skip the chunks that are stored.

Each chunk's hash covers its parent's hash and its own tokens, so the etcd keys to read can be computed from the
tokens. A chunk is published after its parent and collected before it, so the search can stop at the first gap.

1. Read the first 200 full chunks (at least 51,200 tokens). While all of them exist, read 400 more.
2. Read the tails (partial chunks) that could follow, usually at most 15.

Most lookups are for new tokens and find no full chunk. The first read therefore includes the tails for that case, which
then takes one round trip to etcd, and most others take two. A record that disagrees with the caller's tokens ends the
prefix and is counted as a conflict.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice

import numpy as np

from segue.continuation import tenancy
from segue.continuation.chain import Node, chunks_after, root, tails_after
from segue.continuation.chunking import NATIVE_CHUNKING, Chunking
from segue.continuation.errors import IdentityError
from segue.continuation.hashing import pack_tokens
from segue.contracts.v1 import chunks_pb2
from segue.service.logs import get_logger
from segue_catalog.chunks.records import ChunkRecords, Record
from segue_catalog.errors import InvalidRequestError, UnknownModelError
from segue_catalog.etcd.transaction import MAX_OPERATIONS, Get
from segue_catalog.facts.models import RegisteredModels
from segue_catalog.facts.validation import check_at_most, check_hex, check_owner
from segue_catalog.metrics import CatalogMetrics

log = get_logger(__name__)

MAX_TOKENS = 1 << 21
_FIRST_READ_CHUNKS = 2 * MAX_OPERATIONS
_LATER_READ_CHUNKS = 4 * MAX_OPERATIONS  # More would block the event loop for too long.


class PrefixLookup:
    """Implements Lookup."""

    def __init__(self, records: ChunkRecords, models: RegisteredModels, metrics: CatalogMetrics) -> None:
        self._records = records
        self._models = models
        self._metrics = metrics

    async def longest_prefix(self, request: chunks_pb2.LookupRequest) -> chunks_pb2.LookupResponse:
        """Return the stored chunks and tail, with the oldest etcd revision at which any of them was read."""
        start = request.start
        check_hex("fingerprint", request.fingerprint)
        try:
            chunking = (await self._models.model(request.fingerprint)).chunking
        except UnknownModelError:  # An unknown model has no chunks, so any chunking finds nothing.
            chunking = NATIVE_CHUNKING
        owner, parent = _checked_origin(request, chunking)
        try:
            # Converting the field in one step matters: iterating over it would cost more than all the hashing.
            tokens = np.frombuffer(pack_tokens(np.array(request.tokens, dtype=np.uint32)), dtype="<u4")
            chain = chunks_after(parent, tokens, start, chunking)
        except IdentityError as error:
            raise InvalidRequestError("tokens", f"{len(request.tokens)} ids", str(error)) from None

        response = chunks_pb2.LookupResponse()
        nodes = list(islice(chain, _FIRST_READ_CHUNKS))
        tails = tails_after(parent, tokens, start, chunking)
        records = await self._read(owner, [parent, *(node.hash for node in (*tails, *nodes))], response)
        parent_record = next(records)
        tail_records = list(islice(records, len(tails)))
        while self._add_full_chunks(nodes, records, response):
            nodes = list(islice(chain, _LATER_READ_CHUNKS))  # The chain is hashed only as it is read.
            records = await self._read(owner, [node.hash for node in nodes], response)

        if response.entries:
            covered = len(response.entries) * chunking.chunk_tokens
            tails = tails_after(response.entries[-1].chunk.hash, tokens[covered:], start + covered, chunking)
            tail_records = list(await self._read(owner, [tail.hash for tail in tails], response))
        elif request.verify_objects and start > 0:
            # A worker sets `verify_objects` before an upload, and must then learn whether the chunk before its tokens
            # is still published. Finding a child proves that too.
            response.parent_missing = not parent_record.published

        for tail, record in zip(reversed(tails), reversed(tail_records), strict=True):  # The longest comes first.
            if self._matches(tail, record):
                record.fill_message(self._records.bucket, response.tail.chunk)
                break
        return response

    def _add_full_chunks(
        self, nodes: Sequence[Node], records: Iterator[Record], response: chunks_pb2.LookupResponse
    ) -> bool:
        """Add consecutive chunks to the response, up to the first gap. Return whether the prefix may go on."""
        for node, record in zip(nodes, records, strict=True):
            if not self._matches(node, record):
                return False
            record.fill_message(self._records.bucket, response.entries.add().chunk)
        return bool(nodes)

    async def _read(self, owner: str, hashes: Sequence[str], response: chunks_pb2.LookupResponse) -> Iterator[Record]:
        """Return the chunks' records, and lower the response's revision to that of this read."""
        if not hashes:
            return iter(())
        keys = [self._records.keys.chunk(owner, chunk_hash) for chunk_hash in hashes]
        result = await self._records.etcd.read([Get(key) for key in keys])
        response.revision = min(response.revision or result.revision, result.revision)
        return (Record.decode(key, kvs[0] if kvs else None) for key, kvs in zip(keys, result.reads, strict=True))

    def _matches(self, node: Node, record: Record) -> bool:
        """Return whether the chunk is published at the place in the chain that the caller's tokens give it."""
        if not record.published:
            return False
        chunk = record.chunk
        if (chunk.parent.hex(), chunk.start, chunk.end) != (node.parent, node.start, node.end):
            self._metrics.conflicts.labels("lookup").inc()
            log.error("chunk conflict: the record does not match the tokens looked up", hash=node.hash)
            return False
        return True


def _checked_origin(request: chunks_pb2.LookupRequest, chunking: Chunking) -> tuple[str, str]:
    """Validate the request, and return the owner id and the hash of the root or chunk that precedes its tokens.

    The existence of `after` is not checked, because a wrong value only leads to an empty result.
    """
    after = request.after
    start = request.start
    check_at_most("tokens", len(request.tokens), MAX_TOKENS)
    if start % chunking.chunk_tokens:
        raise InvalidRequestError("start", start, f"expected a multiple of {chunking.chunk_tokens}")
    if after:
        check_hex("after", after)
        if not request.tenant_salt:
            check_owner(request.owner)
            return request.owner, after

    check_hex("tenant_salt", request.tenant_salt)
    chain_root = root(request.fingerprint, request.tenant_salt, chunking)
    parent = after or chain_root
    starts_at_zero = start == 0
    follows_root = parent == chain_root
    if starts_at_zero != follows_root:
        raise InvalidRequestError(
            "after", after, "expected the hash of the chunk that ends at `start`, or the tenant's root if `start` is 0"
        )
    return tenancy.owner(request.tenant_salt), parent
