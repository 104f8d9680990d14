"""Upload each tenant's images through the catalog, and cache their state so that a repeated image costs no RPC.

Agents send every earlier screenshot again with each request. `inference.image_intake` therefore looks up two keys:

    the hash of the base64 text -> `Image` (the file's digest and size) or `Rejected`, which saves decoding it
    the image's digest          -> `Kept`, `Lost` or `Rejected`, which says whether it must be uploaded
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from dataclasses import dataclass
from typing import NamedTuple

import grpc
from cachetools import TTLCache

from segue.backoff import Backoff
from segue.contracts.v1.catalog_pb2_grpc import CatalogStub
from segue.contracts.v1.images_pb2 import KeepImagesRequest
from segue.images import KEEP_IMAGES_INTERVAL_S, Image
from segue.service.errors import read_error
from segue.service.logs import get_logger
from segue_ingress.errors import unavailable
from segue_ingress.sharing import FairSemaphore
from segue_ingress.upstream.response_store import ResponseStoreClient

_MAX_ENTRIES = 1 << 17  # An image takes two, of about 350 bytes each.
_ENTRY_LIFETIME_S = 86_400
_CONCURRENT_UPLOADS = 4
_ATTEMPTS = 4
_RETRY = Backoff(initial_s=0.1, max_s=1.0)

log = get_logger(__name__)


class ImageScope(NamedTuple):
    """The requests that share entries. A tenant's cache salts share only its files and its part of the capacity."""

    owner: str
    cache_salt: str = ""


class Kept(NamedTuple):
    """The catalog has confirmed that the image is stored.

    Attributes:
        at: The time of the call, by `time.monotonic`.
        stored_within_s: The time within which the request that made the call may store a response that refers to the
            image. The catalog keeps the image for that response. It is 0 if the request stores no response.
    """

    at: float
    stored_within_s: int

    def covers(self, stored_within_s: int) -> bool:
        """Return whether this confirmation is so recent, and so long, that a new request needs no KeepImages call."""
        return time.monotonic() < self.at + KEEP_IMAGES_INTERVAL_S and stored_within_s <= self.stored_within_s


class Lost:
    """The image must be uploaded again, because the catalog has reported it missing or a worker could not read it.

    In the second case the catalog may still take the image for stored, because it cannot verify an object's content.
    """


@dataclass(frozen=True)
class Rejected:
    """The image cannot be used. `reason` is a clause such as "it is not valid base64"."""

    reason: str


Entry = Image | Kept | Lost | Rejected


class ImageStore:
    """The cache and the catalog's client. It is used from the event loop only.

    Attributes:
        uploads: Limits concurrent uploads. A caller must hold a permit while it has a file in memory for `keep`.
    """

    def __init__(self, catalog: grpc.aio.Channel, response_store: ResponseStoreClient) -> None:
        self.uploads = FairSemaphore(_CONCURRENT_UPLOADS)
        self._stub = CatalogStub(catalog)  # type: ignore[no-untyped-call, unused-ignore]
        self._response_store = response_store
        self._tables: dict[str, TTLCache[tuple[str, bytes | str], Entry]] = {}  # By owner, then by salt and key.
        self._free_entries = _MAX_ENTRIES  # A lower bound, which saves counting all tables at each write.

    def recall(self, scope: ImageScope, key: bytes | str) -> Entry | None:
        """Return the entry for the hash of an image's text (bytes) or for its digest (str), if there is one."""
        table = self._tables.get(scope.owner)
        if table is None:
            return None
        entry = table.get((scope.cache_salt, key))
        if entry is None:
            return None
        table[scope.cache_salt, key] = entry  # Its lifetime starts again.
        return entry

    def remember(self, scope: ImageScope, key: bytes | str, entry: Entry) -> None:
        """Set an entry. At `_MAX_ENTRIES` in total, the tenant with the most loses its least recently used one."""
        if scope.owner not in self._tables:
            self._tables[scope.owner] = TTLCache(_MAX_ENTRIES, _ENTRY_LIFETIME_S)
        self._tables[scope.owner][scope.cache_salt, key] = entry

        # Assume that the entry is new. Entries also get replaced and expire, so count them before evicting one.
        self._free_entries -= 1
        if self._free_entries <= 0:
            self._free_entries = _MAX_ENTRIES - sum(map(len, self._tables.values()))
            if self._free_entries <= 0:
                max(self._tables.values(), key=len).popitem()

    async def keep(self, scope: ImageScope, request: KeepImagesRequest, timeout_s: float) -> set[str]:
        """Call KeepImages, remember the images that it confirms, and return the digests of the missing ones.

        Raises:
            ApiError: 429 if the tenant's stored responses are over their quota, 503 if all attempts fail.
        """
        kept = Kept(time.monotonic(), request.stored_within_s)
        deadline = kept.at + timeout_s
        for attempt in itertools.count(1):
            try:
                reply = await self._stub.KeepImages(request, timeout=deadline - time.monotonic())
                break
            except grpc.aio.AioRpcError as error:
                if read_error(error).reason == "QUOTA_EXCEEDED":
                    raise self._response_store.over_quota(request.quota_bytes) from None
                if attempt == _ATTEMPTS or time.monotonic() >= deadline:
                    log.warning("image store unavailable", detail=error.details())
                    raise unavailable("The image store is unavailable: retry later, or send no new image.") from None
            await asyncio.sleep(_RETRY.delay_s(attempt, random.random()))  # noqa: S311

        missing = set(reply.missing)
        for image in request.images:
            self.remember(scope, image.digest, Lost() if image.digest in missing else kept)
        return missing
