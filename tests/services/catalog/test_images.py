"""Images in the bucket: their lifetimes, limits, races with garbage collection, and purge."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from segue.contracts.v1 import images_pb2, maintenance_pb2, responses_pb2
from segue.images import KEEP_IMAGES_INTERVAL_S, MAX_IMAGE_BYTES, MAX_IMAGES, image_key
from segue.s3.errors import StoreDeniedError, StoreError, StoreUnavailableError
from segue_catalog.errors import CatalogUnavailableError, QuotaExceededError
from segue_catalog.gc.orphans import OrphanSearch
from segue_catalog.images import MIN_COUNTED_BYTES as UNIT
from segue_catalog.images import PINS
from segue_catalog.parallel import gather
from segue_cli.embedded.minio import MinioServer
from segue_cli.embedded.polling import poll
from tests.services.catalog.support.background import response_id
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS
from tests.services.catalog.support.memory_catalog import TENANTS, BeforeRequest, MemoryCatalog
from tests.services.catalog.support.memory_stores import Hook, MemoryStore, no_hook
from tests.services.catalog.support.server import RunningCatalog, invalid_field, job_result
from tests.support.files import files_under, read_if_present

OWNER, OTHER_OWNER = (tenant.owner for tenant in TENANTS)
# The field with which a call pins its images for a response that will be stored.
STORED = {"stored_within_s": 600}


def request(numbers: Iterable[int], data: bytes = b"", owner: str = OWNER, **fields: int) -> Any:
    images = [images_pb2.ImageFile(digest=f"{number:034x}", data=data) for number in numbers]
    return images_pb2.KeepImagesRequest(owner=owner, images=images, **fields)


@dataclass
class Scene(MemoryCatalog):
    """Images are numbered. Each counts as `UNIT` bytes, and a tenant has space for eight temporary ones."""

    settings: dict[str, Any] = field(default_factory=lambda: {"temporary_image_bytes": 8 * UNIT})

    def process(self, hook: Hook = no_hook, **settings: Any) -> Any:
        return super().process(hook, **self.settings | settings)

    async def send(self, *numbers: int, **fields: Any) -> None:
        assert not (await self.process().images.keep(request(numbers, b"file", **fields))).missing

    async def missing(self, *numbers: int, **fields: Any) -> list[int]:
        return [int(digest, 16) for digest in (await self.process().images.keep(request(numbers, **fields))).missing]

    async def respond(self, number: int) -> None:
        await self.process().responses.put(responses_pb2.PutResponseRequest(owner=OWNER, id=response_id(number)))

    async def delete(self, number: int) -> None:
        await self.process().responses.delete(responses_pb2.DeleteResponseRequest(owner=OWNER, id=response_id(number)))

    async def used(self) -> int:
        """Return the number of images that count against the quota of stored responses."""
        usage = await self.process().responses.usage(responses_pb2.GetResponseUsageRequest(owner=OWNER))
        return int(usage.used_bytes // UNIT)

    async def after(self, duration_ms: int) -> list[int]:
        """Let time pass, collect, and return the images that are left."""
        self.now_ms += duration_ms
        await self.collect()
        return self.images()

    def images(self, owner: str = OWNER) -> list[int]:
        prefix = image_key(owner, "")
        return sorted(int(key[-34:], 16) for key in self.objects if key.startswith(prefix) and PINS not in key)

    def is_empty(self) -> bool:
        counts = self.etcd.under(self.keys.image_byte_counts) + self.etcd.under(self.keys.response_byte_counts)
        return not counts and not any(key.startswith("images/") for key in self.objects)


@pytest.fixture
def scene() -> Scene:
    return Scene()


@pytest.mark.slow
async def test_an_image_is_stored_once_for_its_tenant_and_can_be_replaced_without_etcd(catalog: RunningCatalog) -> None:
    async with catalog.second_instance(etcd_endpoint="127.0.0.1:1") as without_etcd:
        keep = without_etcd.stub.KeepImages
        for data in (b"corrupt", os.urandom(MAX_IMAGE_BYTES)):
            await keep(request([1], data))
        assert (await keep(request([1, 2]))).missing == [f"{2:034x}"]
        assert (await keep(request([1], owner=OTHER_OWNER))).missing
    (key,) = await catalog.objects()
    assert key == image_key(OWNER, f"{1:034x}") and hash(await catalog.store.read(key)) == hash(data)


async def test_malformed_and_oversized_calls_are_refused(catalog: RunningCatalog) -> None:
    for name, invalid in (
        ("owner", request([1], owner="../v1")),
        ("digest", request([-1])),
        ("number of images", request(range(MAX_IMAGES + 1))),
        ("size of the images", request([1, 2], bytes(MAX_IMAGE_BYTES // 2 + 1))),
    ):
        assert await invalid_field(catalog.stub.KeepImages(invalid)) == name


async def test_uploads_that_await_a_slow_bucket_are_bounded(scene: Scene) -> None:
    waiting = asyncio.Event()
    released = asyncio.Event()

    async def stall() -> None:
        waiting.set()
        await released.wait()

    keep = scene.process(stall).images.keep
    with patch("segue_catalog.images._MAX_PENDING_BYTES", 6):
        first = asyncio.create_task(keep(request([1], b"file")))
        await waiting.wait()
        with pytest.raises(CatalogUnavailableError, match="await the bucket"):
            await keep(request([2], b"file"))
        released.set()
        await first
        await keep(request([2], b"file"))
    assert scene.images() == [1, 2]


async def test_a_temporary_image_expires_after_a_day_and_is_requested_again_after_18_hours(scene: Scene) -> None:
    await scene.send(1, 2)
    scene.now_ms += 17 * HOUR_MS
    assert not await scene.missing(1, 2) and not await scene.used()
    assert await scene.after(1_000 * KEEP_IMAGES_INTERVAL_S + HOUR_MS) == [1, 2]
    assert await scene.missing(1) == await scene.missing(1, **STORED) == [1]
    await scene.send(1)
    scene.now_ms += 5 * HOUR_MS
    before = dict(scene.objects), scene.etcd.revision
    (item,) = (await scene.collect(dry_run=True)).collected
    assert (item.reason, item.owner, item.bytes) == (maintenance_pb2.COLLECT_REASON_OLD_IMAGE, OWNER, len(b"file"))
    assert (scene.objects, scene.etcd.revision) == before
    assert await scene.after(0) == [1]
    assert not await scene.after(DAY_MS) and scene.is_empty()


@pytest.mark.parametrize("limit", ["idle_hours", "max_age_hours"])
async def test_a_shorter_retention_applies_to_temporary_images(scene: Scene, limit: str) -> None:
    await scene.set_retention(tenant=0, **{limit: 2})
    await scene.send(1)
    await scene.send(1, owner=OTHER_OWNER)
    await scene.send(2, **STORED)
    assert await scene.after(2 * HOUR_MS) == [2] and scene.images(OTHER_OWNER) == [1]


async def test_many_stored_responses_do_not_postpone_the_expiry_of_temporary_images(scene: Scene) -> None:
    await scene.set_retention(tenant=0, idle_hours=2)
    await scene.send(1)
    await scene.send(2, **STORED)
    await scene.respond(1)
    collector = scene.process().collector
    with patch("segue_catalog.gc.collector._LISTED_RESPONSES_PER_HOUR", 0.01):
        await collector.collect_periodically(OrphanSearch())
    scene.now_ms += 12 * HOUR_MS
    with patch("segue_catalog.gc.collector.remove_responses") as listing:
        await collector.collect_periodically(OrphanSearch())
    assert scene.images() == [2] and not listing.called


async def test_images_outlive_the_responses_that_name_or_inherit_them(scene: Scene) -> None:
    await scene.send(1)
    await scene.send(2, **STORED)
    assert not await scene.missing(1, 2, **STORED) and await scene.used() == 2
    await scene.respond(1)
    assert await scene.after(29 * DAY_MS) == [1, 2] and not await scene.missing(1, 2)
    assert not await scene.missing(1, **STORED) and await scene.used() == 2
    await scene.respond(2)
    assert await scene.after(DAY_MS) == [1, 2], "a request may have read the first response just before it expired"
    assert await scene.after(HOUR_MS) == [1] and await scene.used() == 1
    assert await scene.after(29 * DAY_MS) == [1]
    assert not await scene.after(HOUR_MS) and scene.is_empty()


@pytest.mark.parametrize("hour", range(6))
async def test_a_response_that_is_written_as_late_as_allowed_keeps_its_images(scene: Scene, hour: int) -> None:
    scene.now_ms += hour * HOUR_MS
    await scene.send(1, stored_within_s=3 * 86_400)
    assert await scene.after(3 * DAY_MS + 1_000 * KEEP_IMAGES_INTERVAL_S) == [1]
    await scene.respond(1)
    assert await scene.after(29 * DAY_MS) == [1]


async def test_a_copy_of_the_bucket_that_resets_all_times_keeps_the_images_of_responses(scene: Scene) -> None:
    await scene.send(1, **STORED)
    await scene.respond(1)
    scene.now_ms += 10 * DAY_MS
    for key in sorted(scene.objects):
        scene.now_ms += 6 * HOUR_MS
        scene.objects[key] = replace(scene.objects[key], modified_ms=scene.now_ms)
    assert await scene.after(29 * DAY_MS) == [1]
    await scene.respond(2)
    await scene.delete(1)
    assert not await scene.after(HOUR_MS)


async def test_a_collection_never_takes_an_image_that_is_being_pinned() -> None:
    """The first image is as old as a temporary one may be, and the second is inherited from an expiring response."""
    for number in itertools.count(1):
        scene = Scene()
        await scene.send(2, **STORED)
        await scene.respond(1)
        scene.now_ms += 30 * DAY_MS - 18 * HOUR_MS + 1
        await scene.send(1)
        scene.now_ms += 18 * HOUR_MS - 1
        race = BeforeRequest(number, partial(scene.missing, 1, 2, **STORED))
        await scene.collect(race)
        if not race.fired:
            break
        await scene.respond(2)
        assert await scene.after(2 * DAY_MS) == [1, 2] and await scene.used() == 2
    assert number > 10, "the collection made hardly any requests"


async def test_pinned_images_fill_the_quota_and_deleting_their_responses_frees_it(scene: Scene) -> None:
    limited = STORED | {"quota_bytes": 3 * UNIT}
    await scene.send(1, **limited)
    await scene.respond(1)
    scene.now_ms += DAY_MS
    await scene.send(2, 3, **limited)
    await scene.respond(2)
    with pytest.raises(QuotaExceededError):
        await scene.send(4, **limited)
    await scene.send(3, **limited)
    await scene.send(5)
    assert await scene.used() == 3
    await scene.delete(2)
    assert await scene.after(9 * HOUR_MS) == [1, 5] and await scene.used() == 1
    await scene.send(4, **limited)


async def test_uploads_that_the_bucket_refuses_do_not_use_up_the_quota(scene: Scene) -> None:
    with patch.object(MemoryStore, "put", side_effect=StoreDeniedError("memory", "AccessDenied")):
        for _attempt in range(4):
            with pytest.raises(StoreDeniedError):
                await scene.send(1, **STORED, quota_bytes=2 * UNIT)
    await scene.send(1, **STORED, quota_bytes=2 * UNIT)
    assert await scene.used() == 1


async def test_nothing_is_pinned_if_responses_are_not_stored(scene: Scene) -> None:
    scene.settings["response_days"] = 0
    await scene.send(1, 2, **STORED, quota_bytes=1)
    assert len([key for key in scene.objects if key.startswith("images/")]) == 2


async def test_a_flood_of_temporary_images_displaces_only_its_own_oldest(scene: Scene) -> None:
    await scene.send(0, **STORED)
    await scene.send(0, owner=OTHER_OWNER)
    upkeep = scene.process().upkeep
    await upkeep.lock.renew()
    for number in range(1, 41):
        scene.now_ms += 1_000
        await scene.send(number)
        await upkeep.evict_images()
    # Eviction leaves half of the limit of eight. Image 0 is pinned.
    assert scene.images() == [0, 37, 38, 39, 40] and scene.images(OTHER_OWNER) == [0]


async def test_eviction_does_not_read_the_bucket_while_no_tenant_is_near_its_limit(scene: Scene) -> None:
    await scene.send(0)
    with patch.object(MemoryStore, "read") as read:
        await scene.process().collector.evict_images()
    read.assert_not_called()


async def test_the_limit_holds_while_eviction_fails_and_lifts_afterwards(scene: Scene) -> None:
    for number in range(8):
        scene.now_ms += 1_000
        await scene.send(number)

    async def refuse(_store: MemoryStore, keys: list[str]) -> None:
        error = StoreDeniedError("memory", "AccessDenied")
        error.undeleted_keys = frozenset(keys)
        raise error

    with patch.object(MemoryStore, "remove_many", refuse), pytest.raises(StoreDeniedError):
        await scene.process().collector.evict_images()
    with pytest.raises(CatalogUnavailableError, match="temporary_image_bytes"):
        await scene.send(8)
    await scene.process().collector.evict_images()
    await scene.send(8)
    assert scene.images() == [4, 5, 6, 7, 8]


async def test_retries_during_an_eviction_do_not_keep_the_tenant_at_its_limit(scene: Scene) -> None:
    for number in range(8):
        scene.now_ms += 1_000
        await scene.send(number)

    async def retry_until_half_are_gone() -> None:
        if len(scene.images()) > 4:
            with pytest.raises(CatalogUnavailableError):
                await scene.send(8)

    await scene.process(retry_until_half_are_gone).collector.evict_images()
    await scene.send(8)


@pytest.mark.slow
async def test_background_work_keeps_up_with_two_busy_catalogs_whose_bucket_fails_one_write_in_twenty(
    catalog: RunningCatalog,
) -> None:
    """Five times the limit is sent, which can end only if eviction runs by itself, several times."""
    chance = random.Random(1)
    put = type(catalog.store).put
    failures = []

    async def unreliable_put(store: Any, key: str, body: bytes) -> None:
        await put(store, key, body)
        if key.startswith("images/") and chance.random() < 0.05:
            failures.append(key)
            raise StoreUnavailableError("bucket", "the reply was lost")

    async def send(instance: RunningCatalog, number: int) -> None:
        async for _ in poll("the catalog takes the image"):
            with suppress(CatalogUnavailableError, StoreError):
                await instance.servicer.images.keep(request([number], b"file", **({} if number % 10 else STORED)))
                return

    limit = {"temporary_image_bytes": 16 * UNIT}
    with patch("segue_catalog.gc.upkeep.TICK_S", 0.05), patch.object(type(catalog.store), "put", unreliable_put):
        async with (
            catalog.second_instance(**limit) as first,
            catalog.second_instance(**limit) as second,
            asyncio.TaskGroup() as tasks,
        ):
            upkeeps = [tasks.create_task(instance.servicer.upkeep.run()) for instance in (first, second)]
            await gather((send((first, second)[number % 2], number) for number in range(90)), limit=4)
            for upkeep in upkeeps:
                upkeep.cancel()
    left = {int(key[-34:], 16) for key in await catalog.objects() if key.startswith("images/") and PINS not in key}
    pinned = set(range(0, 90, 10))
    assert failures and left >= pinned and len(left) < 60


async def test_a_purge_removes_an_upload_that_races_its_first_pass_and_reports_endless_ones(scene: Scene) -> None:
    await scene.send(1_000)
    numbers = itertools.count(999, -1)  # Each upload lands behind the listing.

    async def upload_once_purged(lowest: int) -> None:
        if scene.images():
            return
        number = next(numbers)
        if number >= lowest:
            await scene.send(number, **STORED)

    result = await scene.purge(tenant=0, hook=partial(upload_once_purged, lowest=999))
    assert len(result.collected) == 2 and not result.data_left and scene.is_empty()
    assert (await scene.purge(tenant=0, hook=partial(upload_once_purged, lowest=0))).data_left


async def test_after_a_purge_no_file_holds_the_tenants_images(catalog: RunningCatalog, s3_server: MinioServer) -> None:
    mark = os.urandom(32)
    other_mark = os.urandom(32)

    def files_with(data: bytes) -> int:
        """The store's own trash, which it empties within minutes, is not searched (SECURITY.md)."""
        paths = (path for path in files_under(s3_server.data_dir) if catalog.settings.s3_bucket in path.parts)
        return sum(data in read_if_present(path) for path in paths)

    await catalog.stub.KeepImages(request([1], mark))
    await catalog.stub.KeepImages(request([2], mark + bytes(1 << 20), **STORED))
    await catalog.stub.KeepImages(request([1], other_mark, OTHER_OWNER))
    objects = await catalog.objects()
    await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=OWNER, dry_run=True)))
    assert await catalog.objects() == objects
    if type(s3_server) is MinioServer:  # Only MinIO has a folder for each bucket.
        assert files_with(mark) == 2
    result = await job_result(catalog.stub.Purge(maintenance_pb2.PurgeRequest(owner=OWNER)))
    assert len(result.collected) == 2 and not result.data_left and not files_with(mark)
    assert await catalog.objects() == {image_key(OTHER_OWNER, f"{1:034x}")}


async def test_maintenance_leaves_pinned_images_and_foreign_objects_alone(catalog: RunningCatalog) -> None:
    await catalog.stub.KeepImages(request([1, 2], b"file", **STORED))
    await catalog.stub.PutResponse(responses_pb2.PutResponseRequest(owner=OWNER, id=response_id(1)))
    for key in ("images/logo.png", "images/site/logo.png", image_key(OWNER, "notes.txt")):
        await catalog.store.put(key, b"not written by Segue")
    objects = await catalog.objects()
    catalog.clock.advance(2 * DAY_MS)
    with patch("segue.s3.client.LIST_PAGE_SIZE", 1), patch("segue.s3.async_client.LIST_PAGE_SIZE", 1):
        collected = await catalog.collect()
    rebuilt = await job_result(catalog.stub.Rebuild(maintenance_pb2.RebuildRequest()))
    assert not collected.collected and not collected.totals.foreign_objects
    assert not rebuilt.objects and not rebuilt.unusable
    assert await catalog.objects() == objects
