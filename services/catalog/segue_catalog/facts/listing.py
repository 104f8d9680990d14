"""List chunks with their replicas, pins and usage for `segue cache`. Inference requests do not use this module."""

from __future__ import annotations

from collections.abc import Sequence

from segue.contracts.v1 import chunks_pb2
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Get, GetPrefix, Read
from segue_catalog.facts.access import read_page
from segue_catalog.facts.replicas import decode_replicas
from segue_catalog.facts.retention import ChunkUsage, decode_pin
from segue_catalog.facts.schema import Keys, day_of
from segue_catalog.facts.validation import check_filters
from segue_catalog.parallel import batched

MAX_CHUNKS_PER_PAGE = 500


async def list_chunks(
    etcd: EtcdClient, keys: Keys, request: chunks_pb2.ListChunksRequest
) -> chunks_pb2.ListChunksResponse:
    """Return one page of chunks. Filters are applied after paging, so even an empty page may not be the last."""
    check_filters(request.fingerprint, request.owner, request.hash_prefix)
    prefix = keys.records("chunks", request.fingerprint)
    if request.fingerprint:
        prefix += request.hash_prefix.encode()
    page = await read_page(etcd, keys, prefix, request.page_token, request.page_size, MAX_CHUNKS_PER_PAGE)
    response = chunks_pb2.ListChunksResponse(next_page_token=page.next_token, revision=page.revision)
    for kv in page.kvs:
        _, fingerprint, chunk_hash = keys.split(kv.key)
        if chunk_hash.startswith(request.hash_prefix):
            chunk = chunks_pb2.Chunk.FromString(kv.value)
            if not request.owner or chunk.owner == request.owner:
                response.chunks.add(fingerprint=fingerprint, chunk=chunk)
    if response.chunks:
        await _add_details(etcd, keys, response.chunks)
    return response


async def _add_details(etcd: EtcdClient, keys: Keys, chunks: Sequence[chunks_pb2.ListedChunk]) -> None:
    reads: list[Read] = []
    for listed in chunks:
        chunk_id = (listed.fingerprint, listed.chunk.hash)
        reads += [Get(keys.pin(*chunk_id)), Get(keys.use(*chunk_id)), GetPrefix(keys.replicas(*chunk_id))]
    result = await etcd.read(reads)
    for listed, (pins, uses, replicas) in zip(chunks, batched(result.reads, 3), strict=True):
        usage = ChunkUsage.decode(uses[0].value if uses else None)
        listed.last_use_day = max(usage.last_day, day_of(listed.chunk.created_ms))
        listed.use_days = usage.days_used
        listed.replicas.extend(decode_replicas(replicas))
        if pins:
            listed.pin.CopyFrom(decode_pin(keys, pins[0]))
