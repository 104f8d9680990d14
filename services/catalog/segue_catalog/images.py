"""Keep the images of prompts in the bucket, where workers read them (docs/cache.md, "Images").

An image is one object, at `image_key`. A *hold* is an empty object beside it, `<key>_holds/<end in Unix ms>`. It says
that responses which are written between the hold's creation and its end may name the image. An image with holds stays
while any such response exists, and counts as part of its tenant's responses. Any other image is *unstored*: it stays
for a day after its upload, and has a count of its own. etcd has only the two counts, and `gc/images.py` deletes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from segue.contracts.v1 import images_pb2
from segue.images import DIGEST_BYTES, KEEP_IMAGES_INTERVAL_S, MAX_IMAGE_BYTES, MAX_IMAGES, image_key
from segue.s3.async_client import AsyncS3Client
from segue_catalog.errors import CatalogUnavailableError, QuotaExceededError
from segue_catalog.facts.response_bytes import ResponseBytes
from segue_catalog.facts.schema import MS_PER_DAY, MS_PER_HOUR
from segue_catalog.facts.validation import check_at_most, check_hex, check_owner
from segue_catalog.parallel import gather

HOLDS = "_holds/"
HOLD_PERIOD_MS = 6 * MS_PER_HOUR
"""Holds end at multiples of this, so that an image in constant use gains only four a day."""
UNSTORED_MS = MS_PER_DAY
MIN_COUNTED_BYTES = 64 << 10
"""A smaller image counts as this large, so that the limits on bytes also bound the number of objects."""
# An older unstored image is uploaded again, which leaves its requests hours before a collection can delete it.
_RENEWAL_AGE_MS = 18 * MS_PER_HOUR
_CLOCK_SKEW_MS = MS_PER_HOUR
# Publications and responses need the other half of the bucket's threads, and no call may take all of these.
_CONCURRENT_REQUESTS, _CONCURRENT_REQUESTS_PER_CALL = 8, 4
_MAX_PENDING_BYTES = 64 << 20
_RETRY_AFTER_S = 1.0


class _Found(NamedTuple):
    """What the bucket has of an image. `held_until_ms` is 0 if it has no holds, or they do not matter."""

    size: int = 0
    is_fresh: bool = False
    held_until_ms: int = 0


class ImageStore:
    """Implements KeepImages.

    Args:
        store: The bucket.
        response_bytes: Counts each tenant's responses and held images. It is None if no responses are stored.
        unstored_bytes: Counts each tenant's unstored images.
        max_unstored_bytes: The limit on that count, below which eviction normally keeps it.
        now_ms: Returns the Unix time in milliseconds.
    """

    def __init__(
        self,
        store: AsyncS3Client,
        response_bytes: ResponseBytes | None,
        unstored_bytes: ResponseBytes,
        max_unstored_bytes: int,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._response_bytes, self._unstored_bytes = response_bytes, unstored_bytes
        self._max_unstored_bytes = max_unstored_bytes
        self._now_ms = now_ms
        self._requests = asyncio.Semaphore(_CONCURRENT_REQUESTS)
        self._pending_bytes = 0

    async def keep(self, request: images_pb2.KeepImagesRequest) -> images_pb2.KeepImagesResponse:
        """Store the images that come with data, hold all for a stored response, and return the missing ones.

        Raises:
            InvalidRequestError: If the request is malformed or too large.
            QuotaExceededError: If the tenant's responses and their images have reached the quota.
            CatalogUnavailableError: If uploads are ahead of the bucket, or of the tenant's eviction.
            StoreError: If the bucket fails.
        """
        check_owner(request.owner)
        check_at_most("number of images", len(request.images), MAX_IMAGES)
        for image in request.images:
            check_hex("digest", image.digest, DIGEST_BYTES)
        sizes = {image.digest: len(image.data) for image in request.images}
        total = sum(sizes.values())
        check_at_most("size of the images", total, MAX_IMAGE_BYTES)
        if self._pending_bytes + total > _MAX_PENDING_BYTES:
            raise CatalogUnavailableError(f"{self._pending_bytes} bytes of images await the bucket", _RETRY_AFTER_S)
        self._pending_bytes += total
        try:
            return images_pb2.KeepImagesResponse(missing=await self._keep(request, sizes))
        finally:
            self._pending_bytes -= total

    async def _keep(self, request: images_pb2.KeepImagesRequest, sizes: dict[str, int]) -> list[str]:
        owner, now_ms = request.owner, self._now_ms()
        counter = self._response_bytes if request.stored_within_s else None
        end_ms = now_ms + 1_000 * (KEEP_IMAGES_INTERVAL_S + request.stored_within_s) + _CLOCK_SKEW_MS
        end_ms = end_ms + -end_ms % HOLD_PERIOD_MS if counter else 0
        searches = (self._find(image_key(owner, digest), needs_hold=bool(counter)) for digest in sizes)
        found = dict(zip(sizes, await gather(searches, limit=_CONCURRENT_REQUESTS_PER_CALL), strict=True))
        kept = {digest: old for digest, old in found.items() if sizes[digest] or old.is_fresh or old.held_until_ms}
        # Counting comes first, as for responses. A failure leaves a count too high until the next collection.
        uncounted = [digest for digest, old in kept.items() if not old.size or (counter and not old.held_until_ms)]
        if added := sum(max(sizes[digest] or kept[digest].size, MIN_COUNTED_BYTES) for digest in uncounted):
            limit = request.quota_bytes if counter else self._max_unstored_bytes
            used = await (counter or self._unstored_bytes).add(owner, added)
            if 0 < limit <= used:
                await (counter or self._unstored_bytes).add(owner, -added)
                if counter:
                    raise QuotaExceededError(used, limit)
                reason = f"the tenant's images take {used} bytes, and eviction has yet to bring them below "
                raise CatalogUnavailableError(f"{reason}`unstored_image_bytes` ({limit})", _RETRY_AFTER_S)

        async def write(image: images_pb2.ImageFile) -> None:
            key = image_key(owner, image.digest)
            async with self._requests:
                # The hold comes first, so that no eviction sees the image without it. Its creation time must not move.
                if kept[image.digest].held_until_ms < end_ms:
                    await self._store.put_if_absent(f"{key}{HOLDS}{end_ms}", b"")
                if data := image.data:
                    await self._store.put(key, data)

        await gather((write(one) for one in request.images if one.digest in kept), limit=_CONCURRENT_REQUESTS_PER_CALL)
        return [digest for digest in sizes if digest not in kept]

    async def _find(self, key: str, *, needs_hold: bool) -> _Found:
        async with self._requests:
            if not (stat := await self._store.stat(key)):
                return _Found()
            is_fresh = self._now_ms() < stat.modified_ms + _RENEWAL_AGE_MS
            if is_fresh and not needs_hold:
                return _Found(stat.size, is_fresh)
            ends = [hold.key.removeprefix(key + HOLDS) async for page in self._store.list(key + HOLDS) for hold in page]
        return _Found(stat.size, is_fresh, max(map(int, filter(str.isdecimal, ends)), default=0))
