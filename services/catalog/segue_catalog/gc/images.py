"""Delete the images that are expired, evicted or purged, and recount the bytes of the remaining images.

`segue_catalog/images.py` explains pins. A pinned image is deleted with its pins once they have ended and no response
from their time remains. A temporary image is deleted after a day, or earlier if its tenant is near
`temporary_image_bytes`.

This module corrects the count of temporary images itself. Pinned images are counted together with stored responses, so
their size is returned to `gc/responses.py`.

Deletions go by the listing alone, and each page is processed as soon as it is listed. An image that is uploaded again
or pinned in that short time can be deleted by mistake. The ingress then uploads it again, as it does any lost image.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Set
from dataclasses import dataclass, field
from itertools import groupby

from segue.contracts.v1 import maintenance_pb2
from segue.images import DIGEST_BYTES, IMAGES_PREFIX, image_key
from segue.s3.client import ListedObject
from segue_catalog.facts.retention import RetentionLimits, Retentions
from segue_catalog.facts.schema import MS_PER_DAY, MS_PER_HOUR
from segue_catalog.facts.tenant_bytes import Count
from segue_catalog.gc.counts import read_counts, recount
from segue_catalog.gc.run import Phase, Run
from segue_catalog.images import MIN_COUNTED_BYTES, PIN_PERIOD_MS, PINS, TEMPORARY_LIFETIME_MS

# This matches an image or a pin. `PINS` is the text "_holds/", which only the key of a pin contains.
_KEY = re.compile(rf"{IMAGES_PREFIX}[0-9a-f]{{32}}/[0-9a-f]{{{2 * DIGEST_BYTES}}}({PINS}[0-9]+)?")
# Fractions of `temporary_image_bytes`. An eviction starts early, because uploads continue while it runs. It frees
# a lot, because it takes two listings and should be rare.
_EVICTION_START = 0.75
_EVICTION_TARGET = 0.5


async def remove_images(run: Run, response_periods: Mapping[str, Set[int]] | None, pinned_bytes: Counter[str]) -> Phase:
    """Delete the expired images.

    Args:
        run: The collection.
        response_periods: By owner id, the periods in which its stored responses were written. A period is a Unix time
            divided by `PIN_PERIOD_MS` (six hours). None means that the responses have not been listed. All pins then
            stay, and only the tenants that have temporary images are visited.
        pinned_bytes: Receives the result. The size of each owner's remaining pinned images is added to it.
    """
    overrides = await Retentions(run.etcd, run.keys, run.policy.retention).read_overrides()
    owners = set(await read_counts(run, run.keys.image_byte_counts))
    if response_periods is not None:
        owners.update(folder.split("/")[1] for folder in await run.store.folders(IMAGES_PREFIX))

    for owner in sorted(owners):
        lifetime_ms = _temporary_lifetime_ms(overrides.get(owner, run.policy.retention))
        periods = None if response_periods is None else response_periods.get(owner, set())
        sweep = _Sweep(run, owner, cutoff_ms=run.now_ms - lifetime_ms, response_periods=periods)
        async for _ in sweep.remove():
            yield
        pinned_bytes[owner] += sweep.pinned_bytes


def _temporary_lifetime_ms(limits: RetentionLimits) -> int:
    """Return how long a tenant's temporary images are kept. Its retention limits can shorten the usual day."""
    limits_ms = [hours * MS_PER_HOUR for hours in (limits.idle_hours, limits.max_age_hours) if hours]
    return min([TEMPORARY_LIFETIME_MS, *limits_ms])


async def evict_images(run: Run) -> Phase:
    """Delete the oldest temporary images of each tenant that is near its limit."""
    limit = run.policy.temporary_image_bytes
    for owner, count in (await read_counts(run, run.keys.image_byte_counts)).items():
        if count.used < _EVICTION_START * limit:
            continue
        await run.require_ownership()

        # No image is as old as a cutoff of 0, so this first sweep deletes nothing and only measures the images.
        survey = _Sweep(run, owner, cutoff_ms=0)
        async for _ in survey.remove():
            yield

        # Find the upload time up to which images must go.
        excess = survey.temporary_bytes.total() - _EVICTION_TARGET * limit
        cutoff_ms = 0
        for uploaded_ms, size in sorted(survey.temporary_bytes.items()):
            if excess <= 0:
                break
            excess -= size
            cutoff_ms = uploaded_ms

        if cutoff_ms:  # The second listing spares the images that have been pinned since the first.
            async for _ in _Sweep(run, owner, cutoff_ms).remove():
                yield


async def purge_images(run: Run, owner: str, pinned_bytes: Counter[str]) -> Phase:
    """Delete everything in a tenant's folder of images. `pinned_bytes` is as for `remove_images`."""
    key = run.keys.image_byte_counts + owner.encode()
    before = (await read_counts(run, key)).get(owner)
    sweep = _Sweep(run, owner, cutoff_ms=run.now_ms)
    async for page in run.store.list(image_key(owner, "")):
        run.totals.objects_examined += len(page)
        await sweep.delete(list(page), maintenance_pb2.COLLECT_REASON_PURGED)
        yield
    pinned_bytes[owner] += sweep.pinned_bytes
    if before or sweep.temporary_bytes:
        await recount(run, key, sweep.temporary_bytes.total(), before or Count())


@dataclass
class _Sweep:
    """One pass over a tenant's images.

    Attributes:
        cutoff_ms: Temporary images that were uploaded at this Unix time or before are deleted.
        response_periods: As for `remove_images`, or None to keep all pins.
        pinned_bytes: The counted size of the remaining images that have pins.
        temporary_bytes: The counted size of the remaining temporary images, by their Unix time of upload.
    """

    run: Run
    owner: str
    cutoff_ms: int
    response_periods: Set[int] | None = None
    pinned_bytes: int = 0
    temporary_bytes: Counter[int] = field(default_factory=Counter)

    async def remove(self) -> Phase:
        """List the tenant's images, delete the expired ones, and correct the count of its temporary images."""
        run = self.run
        key = run.keys.image_byte_counts + self.owner.encode()
        before = Count.decode(await run.etcd.get(key))
        async for page in self._list():
            expired = []
            for _, image_and_pins in groupby(page, _image_of):
                expired += self._expired_objects(list(image_and_pins))
            await self.delete(expired, maintenance_pb2.COLLECT_REASON_OLD_IMAGE)
            yield
        await recount(run, key, self.temporary_bytes.total(), before)

    async def delete(self, objects: list[ListedObject], reason: maintenance_pb2.CollectReason) -> None:
        """Delete objects and report the images among them.

        An image that the store refuses to delete is added to `pinned_bytes` or `temporary_bytes`, as it still exists.
        """
        refused = await self.run.delete([listed.key for listed in objects])
        still_pinned = {_image_of(listed) for listed in objects if PINS in listed.key and listed.key in refused}
        for image in (listed for listed in objects if PINS not in listed.key):
            if image.key not in refused:
                item = maintenance_pb2.Collected(reason=reason, owner=self.owner, key=image.key, bytes=image.size)
                self.run.report(item)
            elif image.key in still_pinned:
                self.pinned_bytes += max(image.size, MIN_COUNTED_BYTES)
            else:
                self.temporary_bytes[image.modified_ms] += max(image.size, MIN_COUNTED_BYTES)

    async def _list(self) -> AsyncIterator[list[ListedObject]]:
        """Yield the tenant's objects in pages that never separate an image from its pins."""
        carried: list[ListedObject] = []  # The last image of a page, whose pins may continue on the next page.
        async for page in self.run.store.list(image_key(self.owner, "")):
            self.run.responses_listed += len(page)  # Images add to the cost that delays the next listing of responses.
            objects = carried + [listed for listed in page if _KEY.fullmatch(listed.key)]
            carried = [listed for listed in objects if _image_of(listed) == _image_of(objects[-1])]
            yield objects[: len(objects) - len(carried)]
        yield carried

    def _expired_objects(self, objects: list[ListedObject]) -> list[ListedObject]:
        """Given one image and its pins, return the objects to delete.

        An image that stays is added to `pinned_bytes` or `temporary_bytes`, with at least `MIN_COUNTED_BYTES`.
        """
        pins = [listed for listed in objects if PINS in listed.key]
        expired_pins = [pin for pin in pins if not self._is_needed(pin)]
        image = next((listed for listed in objects if PINS not in listed.key), None)
        if image is None:  # The image was lost, or is still being uploaded.
            return expired_pins

        counted_bytes = max(image.size, MIN_COUNTED_BYTES)
        has_needed_pin = len(expired_pins) < len(pins)
        if has_needed_pin:
            self.pinned_bytes += counted_bytes
            return expired_pins
        if pins or image.modified_ms <= self.cutoff_ms:  # All its pins have expired, or it is temporary and old.
            return objects
        self.temporary_bytes[image.modified_ms] += counted_bytes
        return []

    def _is_needed(self, pin: ListedObject) -> bool:
        """Return whether a stored response may refer to the image because of this pin, now or in the future."""
        end_ms = int(pin.key.rpartition("/")[2])
        if self.response_periods is None or self.run.now_ms < end_ms:
            return True

        if end_ms <= pin.modified_ms:
            # A pin cannot be created after its end, so the bucket was copied, which resets the times of all objects.
            # Any response from that copy may refer to the image. A copy is assumed to take at most a day.
            last_copied_period = (pin.modified_ms + MS_PER_DAY) // PIN_PERIOD_MS
            return any(period <= last_copied_period for period in self.response_periods)

        # A pin that was created at 07:00 and ended at 18:00 covers the periods 06:00-12:00 and 12:00-18:00.
        covered_periods = range(pin.modified_ms // PIN_PERIOD_MS, end_ms // PIN_PERIOD_MS)
        return not self.response_periods.isdisjoint(covered_periods)


def _image_of(listed: ListedObject) -> str:
    """Return the key of the image, given either the image or one of its pins."""
    return listed.key.partition(PINS)[0]
