"""Find the longest prefix of a token sequence whose KV cache is stored.

Each chunk's hash covers its parent's hash and its own tokens, so the etcd keys to read can be computed from the
tokens. A chunk is published after its parent and collected before it, so the search can stop at the first gap.

1. Read the first 200 full chunks (at least 51,200 tokens). While all of them exist, read twice as many more.
2. Read the tails (partial chunks) that could follow, usually at most 15.

Most lookups therefore take two round trips to etcd. A record that disagrees with the caller's tokens ends the prefix
and is counted as a conflict.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from segue.continuation.chain import Node, chunks_after, root, tails_after
from segue.continuation.chunking import NATIVE_CHUNKING, Chunking
from segue.continuation.errors import IdentityError
from segue.continuation.hashing import pack_tokens
from segue.contracts.v1 import chunks_pb2
from segue.service.logs import get_logger
from segue_catalog.errors import InvalidRequestError, UnknownModelError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import MAX_OPERATIONS, Get, KeyValue
from segue_catalog.facts.models import ModelRegistry
from segue_catalog.facts.schema import Keys
from segue_catalog.facts.validation import check_at_most, check_hex
from segue_catalog.metrics import CatalogMetrics

log = get_logger(__name__)

MAX_TOKENS = 1 << 21
_FIRST_READ_CHUNKS = 2 * MAX_OPERATIONS


class PrefixLookup:
    """Implements Lookup."""

    def __init__(self, etcd: EtcdClient, keys: Keys, models: ModelRegistry, metrics: CatalogMetrics) -> None:
        self._etcd = etcd
        self._keys = keys
        self._models = models
        self._metrics = metrics

    async def longest_prefix(self, request: chunks_pb2.LookupRequest) -> chunks_pb2.LookupResponse:
        """Return the stored chunks and tail, with the oldest etcd revision at which any of them was read."""
        keys, fingerprint, start = self._keys, request.fingerprint, request.start
        check_hex("fingerprint", fingerprint)
        try:
            chunking = (await self._models.model(fingerprint)).chunking
        except UnknownModelError:  # It has no chunks, so any chunking finds nothing.
            chunking = NATIVE_CHUNKING
        parent = _checked_parent(request, chunking)
        try:
            # Converting the field in one step matters: iterating over it would cost more than all the hashing.
            tokens = np.frombuffer(pack_tokens(np.array(request.tokens, dtype=np.uint32)), dtype="<u4")
            chain = chunks_after(parent, tokens, start, chunking)
        except IdentityError as error:
            raise InvalidRequestError("tokens", f"{len(request.tokens)} ids", str(error)) from None

        chunks: list[chunks_pb2.Chunk] = []
        revisions: list[int] = []
        batch_size, gap = _FIRST_READ_CHUNKS, False
        while not gap and (nodes := list(islice(chain, batch_size))):
            result = await self._etcd.read([Get(keys.chunk(fingerprint, node.hash)) for node in nodes])
            revisions.append(result.revision)
            for node, kvs in zip(nodes, result.reads, strict=True):
                chunk = self._verified_chunk(node, kvs, tokens, start)
                if chunk is None:
                    gap = True
                    break
                chunks.append(chunk)
            batch_size *= 2

        covered = len(chunks) * chunking.chunk_tokens
        tail_parent = chunks[-1].hash if chunks else parent
        tails = tails_after(tail_parent, tokens[covered:], start + covered, chunking)
        result = await self._etcd.read([Get(keys.chunk(fingerprint, tail.hash)) for tail in tails])
        revisions.append(result.revision)

        response = chunks_pb2.LookupResponse(revision=min(revisions))
        for chunk in chunks:
            response.entries.add(chunk=chunk)
        for tail, kvs in zip(reversed(tails), reversed(result.reads), strict=True):  # The longest comes first.
            chunk = self._verified_chunk(tail, kvs, tokens, start)
            if chunk is not None:
                response.tail.chunk.CopyFrom(chunk)
                break
        return response

    def _verified_chunk(
        self, expected: Node, kvs: Sequence[KeyValue], tokens: NDArray[np.uint32], start: int
    ) -> chunks_pb2.Chunk | None:
        """Return the stored chunk if it exists and matches `tokens`, which begin at position `start`."""
        if not kvs:
            return None
        chunk = chunks_pb2.Chunk.FromString(kvs[0].value)
        digest = hashlib.sha256(tokens[expected.start - start : expected.end - start].tobytes()).hexdigest()
        recorded = (chunk.hash, chunk.parent, chunk.start, chunk.end, chunk.tail, chunk.tokens_sha256)
        if recorded != (expected.hash, expected.parent, expected.start, expected.end, expected.is_tail, digest):
            self._metrics.conflicts.labels("lookup").inc()
            log.error("chunk conflict: the record does not match the tokens looked up", hash=expected.hash)
            return None
        return chunk


def _checked_parent(request: chunks_pb2.LookupRequest, chunking: Chunking) -> str:
    """Validate the request and return the hash of the root or chunk that precedes its tokens.

    The existence of `after` is not checked, because a wrong value only leads to an empty result.
    """
    after, start = request.after, request.start
    check_at_most("tokens", len(request.tokens), MAX_TOKENS)
    if start % chunking.chunk_tokens:
        raise InvalidRequestError("start", start, f"expected a multiple of {chunking.chunk_tokens}")
    if after:
        check_hex("after", after)
        if not request.tenant_salt:
            return after
    check_hex("tenant_salt", request.tenant_salt)
    chain_root = root(request.fingerprint, request.tenant_salt, chunking)
    parent = after or chain_root
    if (start == 0) != (parent == chain_root):
        raise InvalidRequestError(
            "after", after, "expected the hash of the chunk that ends at `start`, or the tenant's root if `start` is 0"
        )
    return parent
