"""Keep the bundles that workers publish (`segue.models.bundle`) in the bucket, as `models/<digest>`.

The catalog checks a bundle's size and digest, and never parses it. A bundle stays while a model name refers to it, so
that ingresses can tokenize for that model even when no worker is left. `gc/models.py` marks and deletes the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable

from segue.contracts.v1 import registration_pb2
from segue.models.bundle import MAX_BUNDLE_BYTES, digest_of, pieces_of
from segue.s3.async_client import AsyncS3Client
from segue.service.logs import get_logger
from segue_catalog.errors import CatalogUnavailableError, InvalidRequestError, UnknownBundleError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Delete, Unchanged
from segue_catalog.facts.schema import Keys
from segue_catalog.facts.validation import check_at_most, check_hex

log = get_logger(__name__)

BUNDLES_PREFIX = "models/"
DELETING = b"deleting"
"""The mark of an unused bundle while its object is being deleted."""
_CONCURRENT_DOWNLOADS = 2  # Each holds its whole bundle in memory. An upload holds it twice, and runs alone.
_UPLOAD_TIMEOUT_S = 60.0
_RETRY_AFTER_S = 1.0


class BundleStore:
    """Implements PutBundle and GetBundle. Both can raise `InvalidRequestError` or `StoreError`."""

    def __init__(self, etcd: EtcdClient, keys: Keys, store: AsyncS3Client) -> None:
        self._etcd = etcd
        self._keys = keys
        self._store = store
        self._uploads = asyncio.Lock()
        self._downloads = asyncio.Semaphore(_CONCURRENT_DOWNLOADS)

    async def put(
        self, requests: AsyncIterable[registration_pb2.PutBundleRequest]
    ) -> registration_pb2.PutBundleResponse:
        """Store the bundle that `requests` carry. Without data, only report whether it is stored."""
        messages = aiter(requests)
        first = await anext(messages, registration_pb2.PutBundleRequest())
        key = _object_key(first.digest)
        await self._remove_mark(first.digest)

        if not first.data:
            return registration_pb2.PutBundleResponse(stored=await self._store.stat(key) is not None)
        try:
            async with asyncio.timeout(_UPLOAD_TIMEOUT_S), self._uploads:
                data = bytearray(first.data)
                async for message in messages:
                    check_at_most("size of the bundle", len(data) + len(message.data), MAX_BUNDLE_BYTES)
                    data += message.data
                body = bytes(data)
                del data  # Free the second copy before the slow upload.
                if await asyncio.to_thread(digest_of, body) != first.digest:
                    raise InvalidRequestError("digest", first.digest, "expected the SHA-256 hash of the data")
                await self._store.put(key, body)
        except TimeoutError:
            raise CatalogUnavailableError(
                f"the upload took more than {_UPLOAD_TIMEOUT_S:g} s", _RETRY_AFTER_S
            ) from None
        return registration_pb2.PutBundleResponse(stored=True)

    async def _remove_mark(self, digest: str) -> None:
        """Keep garbage collection from deleting a bundle that a worker is about to use, or raise `EtcdError`."""
        key = self._keys.unused_bundle(digest)
        while mark := await self._etcd.get(key):
            if mark.value == DELETING:
                raise CatalogUnavailableError(f"an unused copy of the bundle {digest} is being deleted", _RETRY_AFTER_S)
            if (await self._etcd.transact(compare=[Unchanged.since_read(key, mark)], success=[Delete(key)])).succeeded:
                return

    async def get(self, digest: str) -> AsyncGenerator[registration_pb2.GetBundleResponse]:
        """Yield a bundle in pieces, or raise `UnknownBundleError`. The caller's deadline bounds the wait."""
        key = _object_key(digest)
        async with self._downloads:
            data = await self._store.read(key, length=MAX_BUNDLE_BYTES)
            if data is None:
                raise UnknownBundleError(digest)
            if await asyncio.to_thread(digest_of, data) != digest:
                log.warning("a model's bundle is corrupt; deleting it so that a worker publishes it again", key=key)
                await self._store.remove(key)
                raise UnknownBundleError(digest)
            for piece in pieces_of(data):
                yield registration_pb2.GetBundleResponse(data=piece)


def _object_key(digest: str) -> str:
    check_hex("digest", digest)
    return BUNDLES_PREFIX + digest
