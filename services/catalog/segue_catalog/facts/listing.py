"""List chunks with their pins and usage for `segue cache`. Inference requests do not use this module."""

from __future__ import annotations

from collections.abc import Sequence

from segue.contracts.v1 import chunks_pb2
from segue_catalog.errors import InvalidRequestError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Get, GetRange, KeyValue, Read, prefix_end
from segue_catalog.facts.retention import ChunkUsage, decode_pin
from segue_catalog.facts.schema import Keys, day_of
from segue_catalog.facts.validation import check_at_most, check_filters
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
    check_at_most("page_size", request.page_size, MAX_CHUNKS_PER_PAGE)
    kvs, next_token = await _read_page(etcd, keys, prefix, request.page_token, request.page_size or MAX_CHUNKS_PER_PAGE)
    response = chunks_pb2.ListChunksResponse(next_page_token=next_token)
    for kv in kvs:
        _, fingerprint, chunk_hash = keys.split(kv.key)
        if chunk_hash.startswith(request.hash_prefix):
            chunk = chunks_pb2.Chunk.FromString(kv.value)
            if not request.owner or chunk.owner == request.owner:
                response.chunks.add(fingerprint=fingerprint, chunk=chunk)
    if response.chunks:
        await _add_details(etcd, keys, response.chunks)
    return response


async def _read_page(
    etcd: EtcdClient, keys: Keys, prefix: bytes, token: str, size: int
) -> tuple[tuple[KeyValue, ...], str]:
    """Return the next `size` keys under `prefix`, and the next page's token, which is empty after the last page.

    A page token is the last key of the previous page without the cluster's prefix, so any catalog process can
    continue a listing.

    Raises:
        InvalidRequestError: If the token belongs to another listing.
    """
    start = prefix
    if token:
        last_key = (keys.prefix + token).encode()
        if not last_key.startswith(prefix):
            raise InvalidRequestError("page_token", token, "expected next_page_token of a call with the same filters")
        start = last_key + b"\0"
    (kvs,) = (await etcd.read([GetRange(start, prefix_end(prefix), size)])).reads
    return kvs, kvs[-1].key.decode().removeprefix(keys.prefix) if len(kvs) == size else ""


async def _add_details(etcd: EtcdClient, keys: Keys, chunks: Sequence[chunks_pb2.ListedChunk]) -> None:
    reads: list[Read] = []
    for listed in chunks:
        chunk_id = (listed.fingerprint, listed.chunk.hash)
        reads += [Get(keys.pin(*chunk_id)), Get(keys.use(*chunk_id))]
    result = await etcd.read(reads)
    for listed, (pins, uses) in zip(chunks, batched(result.reads, 2), strict=True):
        usage = ChunkUsage.decode(uses[0].value if uses else None)
        listed.last_use_day = max(usage.last_day, day_of(listed.chunk.created_ms))
        listed.use_days = usage.days_used
        if pins:
            listed.pin.CopyFrom(decode_pin(pins[0].value))
