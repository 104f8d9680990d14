"""Store the responses of `/v1/responses` in the bucket, so that any ingress can continue a conversation.

Each response is one object, `responses/<owner>/<id>`, with two parts. A client that polls needs only the first:

    | length of part 1 (big-endian uint32) | part 1: the body's head | part 2: the rest of the body, and the job |

Each part is a BLAKE3-256 hash followed by a serialized `StoredResponse`. The catalog interprets neither body nor job.

Responses never refer to each other, so they can be deleted in any order. etcd holds only each tenant's total size, so
they survive the loss of etcd.

A background response is written twice: when it is accepted, and when it has ended. The second write can undo a
concurrent deletion, since MinIO ignores If-Match on a missing object. A deletion therefore leaves a tombstone in etcd
(`facts/leaseholders.py`), which hides the object until it is deleted again.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from blake3 import blake3

from segue.contracts.v1 import responses_pb2
from segue.s3.async_client import AsyncS3Client
from segue.s3.errors import StoreError
from segue.service.logs import get_logger
from segue_catalog.errors import InvalidRequestError, QuotaExceededError, UnknownResponseError
from segue_catalog.etcd.errors import EtcdError
from segue_catalog.facts.leaseholders import Leaseholders, ResponseRef
from segue_catalog.facts.tenant_bytes import TenantBytes
from segue_catalog.facts.validation import check_at_most, check_owner

log = get_logger(__name__)


RESPONSES_PREFIX = "responses/"
RESPONSE_KEY = re.compile(
    rf"{RESPONSES_PREFIX}(?P<owner>[0-9a-f]{{32}})/(?P<id>resp_[0-9a-f]{{32}})(?P<spill>\.[0-9a-f]+)?"
)
"""Matches the key of a response, or of a spill with a background response's older tokens (`journals.py`)."""
MAX_BODY_BYTES = 8 << 20
_MAX_JOB_BYTES = 16 << 20
_RESPONSE_ID = re.compile(r"resp_[0-9a-f]{32}")
_HASH_BYTES = 32
_LENGTH_BYTES = 4
_FIRST_READ_BYTES = 64 << 10  # A longer first part takes a second read.
_TOMBSTONE_TIMEOUT_S = 0.5
_MAX_INLINE_BYTES = 1 << 20  # Copying and hashing this much blocks the event loop for about 2 ms.


class _Decoded(NamedTuple):
    """A response as it was read. `replaced` is True if it is the second write of a background response."""

    reply: responses_pb2.GetResponseResponse
    replaced: bool


class ResponseStore:
    """Implements PutResponse, GetResponse, DeleteResponse and GetResponseUsage.

    Every method can raise `InvalidRequestError` or `StoreError`.

    Args:
        store: The bucket.
        response_bytes: Counts each tenant's bytes.
        leaseholders: The records of running background responses.
        retention_ms: How long a response can be read after it was stored. Zero disables storing.
        now_ms: Returns the Unix time in milliseconds.
    """

    def __init__(
        self,
        store: AsyncS3Client,
        response_bytes: TenantBytes,
        leaseholders: Leaseholders,
        retention_ms: int,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._response_bytes = response_bytes
        self._leaseholders = leaseholders
        self._retention_ms = retention_ms
        self._now_ms = now_ms

    async def put(self, request: responses_pb2.PutResponseRequest) -> responses_pb2.PutResponseResponse:
        """Store a response, or raise `QuotaExceededError`. The response that crosses the quota is still stored.

        An id is stored only once. A repeated call is therefore neither counted nor refused, and a delayed try cannot
        overwrite the result of a background response.
        """
        key, data = await self._encode(request)
        if not self._retention_ms:
            return responses_pb2.PutResponseResponse(stored=False)
        # Counting comes first, so that concurrent calls cannot all claim the same free space.
        bytes_before = await self._response_bytes.add(request.owner, len(data))
        is_full = request.quota_bytes and bytes_before >= request.quota_bytes
        try:
            is_written = not is_full and await self._store.put_if_absent(key, data)
        except StoreError:
            await self._response_bytes.add(request.owner, -len(data))
            raise
        if not is_written:
            await self._response_bytes.add(request.owner, -len(data))
        if is_full and await self._store.stat(key) is None:
            raise QuotaExceededError(bytes_before, request.quota_bytes)
        return responses_pb2.PutResponseResponse(stored=True)

    async def replace(self, request: responses_pb2.PutResponseRequest) -> None:
        """Overwrite a background response with its result, if it still exists. The quota is not checked again.

        If this overlaps a deletion or a retry of the same call, the tenant's byte count can be off by the difference
        between the old and the new size. The next garbage collection corrects it.
        """
        key, data = await self._encode(request, replaced=True)
        previous = await self._store.stat(key)
        if previous:
            await self._store.put(key, data)
            await self._response_bytes.add(request.owner, len(data) - previous.size)

    async def get(self, request: responses_pb2.GetResponseRequest) -> responses_pb2.GetResponseResponse:
        """Return a response's body and job, or only its head, or raise `UnknownResponseError`."""
        key = response_key(request.owner, request.id)
        data = await (self._read_first_part(key) if request.head_only else self._store.read(key))
        if data is None:
            raise UnknownResponseError(request.id)
        decoded = await self._decode(key, data, head_only=request.head_only)
        if decoded is None:
            raise UnknownResponseError(request.id)
        # Only the second write of a background response can have recreated a deleted object.
        if decoded.replaced and await self._has_tombstone(ResponseRef(request.owner, request.id)):
            raise UnknownResponseError(request.id)
        return decoded.reply

    async def _has_tombstone(self, response: ResponseRef) -> bool:
        """Return whether a response was deleted. Without etcd, assume not, so that finished responses stay readable."""
        with suppress(EtcdError, TimeoutError):
            async with asyncio.timeout(_TOMBSTONE_TIMEOUT_S):
                located = await self._leaseholders.locate([response])
                return bool(located.deleted)
        return False

    async def delete(self, request: responses_pb2.DeleteResponseRequest) -> responses_pb2.DeleteResponseResponse:
        """Delete a response, even an expired or corrupt one. For a background response, this can raise `EtcdError`."""
        key = response_key(request.owner, request.id)
        data = await self._store.read(key)
        if data is None:
            return responses_pb2.DeleteResponseResponse(removed=False)
        decoded = await self._decode(key, data)

        if decoded and decoded.reply.job:  # Only a background response has a job.
            await self._leaseholders.write_tombstone(request.owner, request.id)
            async for spills in self._store.list(spill_prefix(request.owner, request.id)):
                for spill in spills:
                    await self._store.remove(spill.key)
        await self._store.remove(key)
        # Concurrent deletions of one response subtract its size only once.
        await self._response_bytes.subtract_deleted(request.owner, request.id, len(data))
        return responses_pb2.DeleteResponseResponse(removed=decoded is not None)

    async def usage(self, request: responses_pb2.GetResponseUsageRequest) -> responses_pb2.GetResponseUsageResponse:
        """Return the bytes that count against a tenant's quota."""
        check_owner(request.owner)
        # While storing is disabled, leftover responses must not make the ingress refuse requests.
        used_bytes = await self._response_bytes.read(request.owner) if self._retention_ms else 0
        return responses_pb2.GetResponseUsageResponse(used_bytes=used_bytes)

    async def _encode(self, request: responses_pb2.PutResponseRequest, *, replaced: bool = False) -> tuple[str, bytes]:
        """Return the key and the content of a response's object."""
        key = response_key(request.owner, request.id)
        body = request.body
        job = request.job
        check_at_most("size of body", len(body), MAX_BODY_BYTES)
        check_at_most("size of job", len(job), _MAX_JOB_BYTES)
        new_part = partial(responses_pb2.StoredResponse, key=key, stored_ms=self._now_ms(), replaced=replaced)

        def encode() -> bytes:
            first = add_checksum(new_part(body=body[: request.head_bytes]).SerializeToString())
            second = add_checksum(new_part(body=body[request.head_bytes :], job=job).SerializeToString())
            return b"".join((len(first).to_bytes(_LENGTH_BYTES), first, second))

        return key, await _call_inline_or_in_thread(len(body) + len(job), encode)

    async def _read_first_part(self, key: str) -> bytes | None:
        """Return enough of an object's first bytes to contain its first part, or None if the object is missing."""
        length = _FIRST_READ_BYTES
        while True:
            # Each read starts at offset 0, because the object may have been replaced since the previous read.
            data = await self._store.read(key, length=length)
            if data is None:
                return None
            is_cut_off = len(data) == length and length < _first_part_end(data)
            if not is_cut_off:
                return data
            length = _first_part_end(data)

    async def _decode(self, key: str, data: bytes, *, head_only: bool = False) -> _Decoded | None:
        """Return the response in an object, or None if it is corrupt or expired."""
        first_part_end = _first_part_end(data)
        parts = [slice(_LENGTH_BYTES, first_part_end)]
        if not head_only:
            parts.append(slice(first_part_end, None))

        def decode() -> _Decoded | None:
            reply = responses_pb2.GetResponseResponse()
            replaced = False
            for part in parts:
                content = verify_checksum(data[part])
                stored = None if content is None else responses_pb2.StoredResponse.FromString(content)
                if stored is None or stored.key != key:
                    log.warning("a stored response is corrupt and counts as missing", key=key)
                    return None
                if self._now_ms() >= stored.stored_ms + self._retention_ms:
                    return None
                reply.body += stored.body
                reply.job = stored.job
                replaced = stored.replaced
            return _Decoded(reply, replaced)

        return await _call_inline_or_in_thread(len(data), decode)


def _first_part_end(data: bytes) -> int:
    """Return the offset at which an object's first part ends."""
    return _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])


async def _call_inline_or_in_thread[T](size: int, work: Callable[[], T]) -> T:
    """Call `work`, which processes `size` bytes. A large size uses a thread, to keep the event loop free."""
    return await asyncio.to_thread(work) if size > _MAX_INLINE_BYTES else work()


def add_checksum(content: bytes) -> bytes:
    """Put the content's hash before it."""
    return blake3(content).digest() + content


def verify_checksum(data: bytes) -> bytes | None:
    """Return the content that `add_checksum` was given, or None if it does not match its hash."""
    digest = data[:_HASH_BYTES]
    content = data[_HASH_BYTES:]
    return content if blake3(content).digest() == digest else None


def check_response_id(owner: str, response_id: str) -> None:
    """Raise `InvalidRequestError` unless both can be part of a key."""
    check_owner(owner)
    if not _RESPONSE_ID.fullmatch(response_id):
        raise InvalidRequestError("id", response_id, "expected 'resp_' and 32 lowercase hex digits")


def spill_prefix(owner: str, response_id: str) -> str:
    """Return how the keys of a response's spills begin."""
    return f"{response_key(owner, response_id)}."


def response_key(owner: str, response_id: str) -> str:
    """Return the key of a response's object."""
    check_response_id(owner, response_id)
    return f"{RESPONSES_PREFIX}{owner}/{response_id}"
