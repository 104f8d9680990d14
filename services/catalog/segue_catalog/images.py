"""Keep the images of prompts in the bucket, where workers read them (docs/cache.md, "Images").

An image is one object, at `image_key`. A *pin* is an empty object beside it, `<key>_holds/<end in Unix ms>`. It says
that responses which are written between the pin's creation and its end may name the image. An image with pins stays
while any such response exists, and counts as part of its tenant's responses. Any other image is *temporary*: it stays
for a day after its upload, and has a count of its own. etcd has only the two counts, and `gc/images.py` deletes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from segue.contracts.v1 import images_pb2
from segue.images import DIGEST_BYTES, KEEP_IMAGES_INTERVAL_S, MAX_IMAGE_BYTES, MAX_IMAGES, image_key
from segue.s3.async_client import AsyncS3Client
from segue.s3.errors import StoreError
from segue_catalog.errors import CatalogUnavailableError, QuotaExceededError
from segue_catalog.facts.schema import MS_PER_DAY, MS_PER_HOUR
from segue_catalog.facts.tenant_bytes import TenantBytes
from segue_catalog.facts.validation import check_at_most, check_hex, check_owner
from segue_catalog.parallel import gather

PINS = "_holds/"
PIN_PERIOD_MS = 6 * MS_PER_HOUR
"""Pins end at multiples of this, so that an image in constant use gains only four a day."""
TEMPORARY_LIFETIME_MS = MS_PER_DAY
MIN_COUNTED_BYTES = 64 << 10
"""A smaller image counts as this large, so that the limits on bytes also bound the number of objects."""
# An older temporary image is uploaded again, which leaves its requests hours before a collection can delete it.
_RENEWAL_AGE_MS = 18 * MS_PER_HOUR
_CLOCK_SKEW_MS = MS_PER_HOUR
# Publications and responses need the other half of the bucket's threads, and no call may take all of these.
_CONCURRENT_REQUESTS = 8
_CONCURRENT_IMAGES_PER_CALL = 4
_MAX_PENDING_BYTES = 64 << 20
_RETRY_AFTER_S = 1.0


class ImageStore:
    """Implements KeepImages.

    Args:
        store: The bucket.
        response_bytes: Counts each tenant's responses and pinned images. It is None if no responses are stored.
        temporary_bytes: Counts each tenant's temporary images.
        max_temporary_bytes: The limit on that count, below which eviction normally keeps it.
        now_ms: Returns the Unix time in milliseconds.
    """

    def __init__(
        self,
        store: AsyncS3Client,
        response_bytes: TenantBytes | None,
        temporary_bytes: TenantBytes,
        max_temporary_bytes: int,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._response_bytes = response_bytes
        self._temporary_bytes = temporary_bytes
        self._max_temporary_bytes = max_temporary_bytes
        self._now_ms = now_ms
        self._requests = asyncio.Semaphore(_CONCURRENT_REQUESTS)
        self._pending_bytes = 0

    async def keep(self, request: images_pb2.KeepImagesRequest) -> images_pb2.KeepImagesResponse:
        """Store the images that come with data, pin all for a stored response, and return the missing ones.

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
        total = sum(len(image.data) for image in request.images)
        check_at_most("size of the images", total, MAX_IMAGE_BYTES)
        if self._pending_bytes + total > _MAX_PENDING_BYTES:
            raise CatalogUnavailableError(f"{self._pending_bytes} bytes of images await the bucket", _RETRY_AFTER_S)
        self._pending_bytes += total
        try:
            kept = await gather((self._keep(request, one) for one in request.images), limit=_CONCURRENT_IMAGES_PER_CALL)
        finally:
            self._pending_bytes -= total
        missing = [image.digest for image, is_kept in zip(request.images, kept, strict=True) if not is_kept]
        return images_pb2.KeepImagesResponse(missing=missing)

    async def _keep(self, request: images_pb2.KeepImagesRequest, image: images_pb2.ImageFile) -> bool:
        """Count, pin and store one image, as far as each is needed. Return False if it is missing."""
        key = image_key(request.owner, image.digest)
        data = image.data
        pinned_bytes = self._response_bytes if request.stored_within_s else None
        async with self._requests:
            stat = await self._store.stat(key)
            is_fresh = stat is not None and self._now_ms() < stat.modified_ms + _RENEWAL_AGE_MS
            pinned_until_ms = await self._pinned_until_ms(key) if stat and (pinned_bytes or not is_fresh) else 0
        if not (data or is_fresh or pinned_until_ms):
            return False
        counter = pinned_bytes or self._temporary_bytes
        added = 0
        if not stat or (pinned_bytes and not pinned_until_ms):
            # A refused image is never counted, because a recount would take each of its retries for an upload.
            used = await counter.add(request.owner, 0)
            if pinned_bytes and 0 < request.quota_bytes <= used:
                raise QuotaExceededError(used, request.quota_bytes)
            if not pinned_bytes and used >= self._max_temporary_bytes:
                reason = f"the tenant's images take {used} bytes, and eviction has yet to bring them below "
                reason += f"`temporary_image_bytes` ({self._max_temporary_bytes})"
                raise CatalogUnavailableError(reason, _RETRY_AFTER_S)
            added = max(stat.size if stat else len(data), MIN_COUNTED_BYTES)
            await counter.add(request.owner, added)
        end_ms = self._now_ms() + 1_000 * (KEEP_IMAGES_INTERVAL_S + request.stored_within_s) + _CLOCK_SKEW_MS
        end_ms += -end_ms % PIN_PERIOD_MS
        try:
            async with self._requests:
                # The pin comes first, so that no eviction sees the image without it. Its creation time must not move.
                if pinned_bytes and pinned_until_ms < end_ms:
                    await self._store.put_if_absent(f"{key}{PINS}{end_ms}", b"")
                if data:
                    await self._store.put(key, data)
        except StoreError:
            await counter.add(request.owner, -added)
            raise
        return True

    async def _pinned_until_ms(self, key: str) -> int:
        """Return the end of an image's latest pin, or 0 if it has none."""
        ends = [pin.key.removeprefix(key + PINS) async for page in self._store.list(key + PINS) for pin in page]
        return max(map(int, filter(str.isdecimal, ends)), default=0)
