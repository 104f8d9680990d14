"""Keep the images of prompts in the bucket, where workers read them (docs/cache.md, "Images").

An ingress calls KeepImages before it sends a prompt with images to a router. It may name an image by its digest alone,
and the reply lists the images whose data it must send. An image is either of two kinds:

- Pinned, if a stored response may refer to it. It stays for as long as such a response exists, and counts against the
  tenant's quota for responses.
- Temporary, otherwise. It stays for a day after its upload, and counts against `temporary_image_bytes`.

The catalog cannot read which images a response refers to, so a pin covers a span of time instead. It is an empty object
beside the image, and covers all of the tenant's responses that are written between the pin's creation and its end:

    images/<owner>/<digest>                  the image
    images/<owner>/<digest>_holds/<end ms>   a pin

etcd has only each tenant's two byte counts. `gc/images.py` deletes the images.
"""

from __future__ import annotations

import asyncio
import math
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
"""The text between an image's key and the end time of a pin. It is part of the stored format."""
PIN_PERIOD_MS = 6 * MS_PER_HOUR
"""Pins end at multiples of this, so that an image in constant use gains only four a day."""
TEMPORARY_LIFETIME_MS = MS_PER_DAY
MIN_COUNTED_BYTES = 64 << 10
"""A smaller image counts as this large, so that the limits on bytes also bound the number of objects."""
# An older temporary image is uploaded again, which leaves its requests hours before a collection can delete it.
_RENEWAL_AGE_MS = 18 * MS_PER_HOUR
_CLOCK_SKEW_MS = MS_PER_HOUR
# Images may use half of the S3 client's 16 threads, so that publications and responses have the other half. One call
# may use half of the images' share.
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
        self._pending_bytes = 0  # The image data of the calls in progress.

    async def keep(self, request: images_pb2.KeepImagesRequest) -> images_pb2.KeepImagesResponse:
        """Store the images that come with data, pin all images if a response will be stored, and list the missing ones.

        Raises:
            InvalidRequestError: If the request is malformed or too large.
            QuotaExceededError: If the tenant's responses and their images have reached the quota.
            CatalogUnavailableError: If images arrive faster than they can be stored or evicted.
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
            calls = (self._keep(request, image) for image in request.images)
            kept = await gather(calls, limit=_CONCURRENT_IMAGES_PER_CALL)
        finally:
            self._pending_bytes -= total
        missing = [image.digest for image, is_kept in zip(request.images, kept, strict=True) if not is_kept]
        return images_pb2.KeepImagesResponse(missing=missing)

    async def _keep(self, request: images_pb2.KeepImagesRequest, image: images_pb2.ImageFile) -> bool:
        """Count, pin and store one image, as far as each is needed. Return False if the caller must send its data."""
        key = image_key(request.owner, image.digest)
        data = image.data
        # `stored_within_s` is the time within which a response with the image will be stored, or 0 if none will be.
        response_bytes = self._response_bytes if request.stored_within_s else None
        needs_pin = response_bytes is not None

        # 1. Find out what the bucket has. Listing the pins is skipped if a fresh temporary copy is enough.
        pinned_until_ms = 0  # It stays 0 if there is no pin, or if the pins are not listed.
        async with self._requests:
            stat = await self._store.stat(key)
            is_fresh = stat is not None and self._now_ms() < stat.modified_ms + _RENEWAL_AGE_MS
            if stat is not None and (needs_pin or not is_fresh):
                pinned_until_ms = await self._pinned_until_ms(key)
        is_pinned = pinned_until_ms > 0
        has_usable_copy = is_fresh or is_pinned
        if not data and not has_usable_copy:
            return False

        # 2. Count a new or newly pinned image before it is written, so that a crash cannot leave the count too low.
        counter = self._temporary_bytes if response_bytes is None else response_bytes
        added_bytes = 0
        if stat is None or (needs_pin and not is_pinned):
            # The limit is checked before anything is added. Garbage collection treats every addition during its listing
            # as stored bytes, even one that was undone, so the retries of a refused image would inflate the count.
            used_bytes = await counter.read(request.owner)
            self._check_limit(request, used_bytes, needs_pin=needs_pin)
            added_bytes = max(stat.size if stat else len(data), MIN_COUNTED_BYTES)
            await counter.add(request.owner, added_bytes)

        # 3. Write the pin before the image, so that no eviction sees the image without it. An existing pin is not
        #    rewritten, because its creation time is the start of the span that it covers.
        pin_end_ms = self._pin_end_ms(request.stored_within_s)
        try:
            async with self._requests:
                if needs_pin and pinned_until_ms < pin_end_ms:
                    await self._store.put_if_absent(f"{key}{PINS}{pin_end_ms}", b"")
                if data:
                    await self._store.put(key, data)
        except StoreError:
            await counter.add(request.owner, -added_bytes)
            raise
        return True

    def _check_limit(self, request: images_pb2.KeepImagesRequest, used_bytes: int, *, needs_pin: bool) -> None:
        """Raise an error if the tenant has no space for another pinned or temporary image."""
        if needs_pin:
            if request.quota_bytes and used_bytes >= request.quota_bytes:
                raise QuotaExceededError(used_bytes, request.quota_bytes)
        elif used_bytes >= self._max_temporary_bytes:
            reason = f"the tenant's images take {used_bytes} bytes, and eviction has yet to bring them below "
            reason += f"`temporary_image_bytes` ({self._max_temporary_bytes})"
            raise CatalogUnavailableError(reason, _RETRY_AFTER_S)

    def _pin_end_ms(self, stored_within_s: int) -> int:
        """Return the Unix time until which a pin must last, rounded up to a multiple of `PIN_PERIOD_MS`."""
        # The ingress relies on one call for all its requests during the next `KEEP_IMAGES_INTERVAL_S`.
        last_write_ms = self._now_ms() + 1_000 * (KEEP_IMAGES_INTERVAL_S + stored_within_s) + _CLOCK_SKEW_MS
        return math.ceil(last_write_ms / PIN_PERIOD_MS) * PIN_PERIOD_MS

    async def _pinned_until_ms(self, key: str) -> int:
        """Return the end of an image's latest pin, or 0 if it has none."""
        ends = [pin.key.removeprefix(key + PINS) async for page in self._store.list(key + PINS) for pin in page]
        return max(map(int, filter(str.isdecimal, ends)), default=0)
