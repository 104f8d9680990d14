"""List chunks for `segue cache`. Inference requests do not use this module."""

from __future__ import annotations

import re

from segue.continuation.hashing import HASH_BYTES
from segue.continuation.tenancy import OWNER_BYTES
from segue.contracts.v1 import chunks_pb2
from segue_catalog.chunks.records import ChunkRecords, Record
from segue_catalog.errors import InvalidRequestError
from segue_catalog.facts.validation import check_at_most, check_filters

MAX_CHUNKS_PER_PAGE = 500
_MAX_TENANTS_PER_PAGE = 100
_OWNER_DIGITS = 2 * OWNER_BYTES
_HASH_DIGITS = 2 * HASH_BYTES
_PAGE_TOKEN = re.compile(rf"[0-9a-f]{{{_OWNER_DIGITS + _HASH_DIGITS}}}")


async def list_chunks(records: ChunkRecords, request: chunks_pb2.ListChunksRequest) -> chunks_pb2.ListChunksResponse:
    """Return one page of chunks. The model is filtered after paging, so even an empty page may not be the last.

    A page token is the owner id and the hash of the last chunk read, so any catalog process can continue a listing.
    """
    _check_request(request)
    token = request.page_token
    lowest_hash = request.hash_prefix.ljust(_HASH_DIGITS, "0")
    highest_hash = request.hash_prefix.ljust(_HASH_DIGITS, "f")
    # A chunk's key ends with its owner id and hash, like the token. A further zero byte gives the next possible key.
    after_token = records.keys.chunk(token) + b"\0"

    response = chunks_pb2.ListChunksResponse()
    remaining = request.page_size or MAX_CHUNKS_PER_PAGE
    tenants = 0
    # The usage counter is the cheapest list of the tenants that have chunks.
    async for owner, _ in records.usage_counter.scan(request.owner, first=token[:_OWNER_DIGITS]):
        start = max(records.keys.chunk(owner, lowest_hash), after_token)
        end = records.keys.chunk(owner, highest_hash) + b"\0"
        async for page in records.scan(owner, start, end):
            for record in (Record.decode(kv.key, kv) for kv in page):
                fingerprint = record.chunk.fingerprint.hex()
                if record.published and request.fingerprint in ("", fingerprint):
                    listed = response.chunks.add(fingerprint=fingerprint, used_ms=record.chunk.used_ms)
                    record.fill_message(records.bucket, listed.chunk)
                remaining -= 1
                if not remaining:
                    response.next_page_token = owner + record.hash
                    return response

        # Each tenant costs requests even if none of its chunks matches.
        tenants += 1
        if tenants == _MAX_TENANTS_PER_PAGE:
            response.next_page_token = owner + "f" * _HASH_DIGITS  # The next page begins after this tenant.
            break
    return response


def _check_request(request: chunks_pb2.ListChunksRequest) -> None:
    check_filters(request.fingerprint, request.owner, request.hash_prefix)
    check_at_most("page_size", request.page_size, MAX_CHUNKS_PER_PAGE)
    token = request.page_token
    if token and not (_PAGE_TOKEN.fullmatch(token) and token.startswith(request.owner)):
        raise InvalidRequestError("page_token", token, "expected next_page_token of a call with the same filters")
