"""The periodic tasks of every catalog process. `Upkeep.run` lists them, and is the service's main loop.

Every process measures etcd and the cache, checks that the cluster owns the bucket, and deletes the objects that workers
have uploaded but will not publish. Only the process with the collection lock (`lock.py`) runs these two jobs:

    eviction     Removes the least recently used data as soon as there is too much of it.
    collection   Removes expired data and orphans every `gc_interval_s`.

Each step repeats in an asyncio task of its own, so that a hung object store or a long collection delays no other step.

The steps store their findings in this process's `Budget`, by which it accepts or refuses chunks.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from segue.s3.errors import StoreError
from segue.service.errors import ServiceError
from segue.service.logs import get_logger
from segue_catalog.chunks.budget import Usage
from segue_catalog.chunks.publish import Publisher
from segue_catalog.chunks.records import ChunkRecords
from segue_catalog.errors import BucketNotOwnedError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError, EtcdPermissionError
from segue_catalog.etcd.transaction import Put
from segue_catalog.facts.schema import encode_json
from segue_catalog.gc.collector import Collector
from segue_catalog.gc.compaction import Compactor
from segue_catalog.gc.lock import CollectionLock
from segue_catalog.gc.orphans import OrphanSearch
from segue_catalog.gc.ownership import BucketOwnership
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.settings import CatalogSettings

log = get_logger(__name__)

TICK_S = 2.0
# While neither chunks nor etcd's records change, the bucket's ownership record is read only once in this many ticks.
_IDLE_OWNERSHIP_TICKS = 5
# Each collection searches this many of the bucket's objects for orphans, and the next one continues after them.
_LISTED_OBJECTS_PER_COLLECTION = 100_000
_COLLECTION_RETRY_S = 300.0
# If the store refuses an eviction's deletions, the next eviction is delayed by this multiple of the failed one's time.
_EVICTION_BACKOFF_FACTOR = 10


class _Schedule(NamedTuple):
    """The state of the periodic collection, which all processes share through etcd.

    Attributes:
        overdue_s: Seconds since the next collection was due. It is negative before then.
        orphan_cursor: The object key after which the next collection continues the search for orphans.
    """

    overdue_s: float
    orphan_cursor: str


class Upkeep:
    """Runs the periodic steps, each of which can also be called alone.

    Args:
        etcd: A client that does not retry, for the lock and other single requests.
        records: The chunks' records on a client that retries, because reading many tenants takes hundreds of requests.
        now_ms: Returns the Unix time in milliseconds.
    """

    def __init__(
        self,
        settings: CatalogSettings,
        etcd: EtcdClient,
        records: ChunkRecords,
        publisher: Publisher,
        collector: Collector,
        ownership: BucketOwnership,
        metrics: CatalogMetrics,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        self.lock = CollectionLock(etcd, records.keys)
        self.ownership = ownership
        self._settings = settings
        self._records = records
        self._etcd = etcd
        self._budget = records.budget
        self._publisher = publisher
        self._collector = collector
        self._metrics = metrics
        self._now_ms = now_ms
        self._compactor = Compactor(etcd, settings.etcd_quota_bytes)
        # The type of the error with which the latest measurement of etcd failed, so that it is logged only once.
        self._measurement_error: type[EtcdError] | None = None

        # `Publisher.commits` counts the Publish calls that wrote to etcd. This is its value at the last check of
        # the bucket's ownership that succeeded.
        self._commits_at_refresh = 0
        # Only a successful collection saves its `orphan_cursor` in etcd. After a failure, the retry continues here.
        self._cursor_after_failure: str | None = None

        # The monotonic times until which each step backs off after a failure.
        self._collection_backoff_until = 0.0
        self._eviction_backoff_until = 0.0
        self._image_eviction_backoff_until = 0.0

    async def run(self) -> None:
        """Repeat all steps until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for name, step in (
                ("renewing the collection lock", self.lock.renew),
                ("measuring etcd", self.measure_etcd),
                ("measuring the cache", self.measure_cache),
                ("checking the bucket's ownership", partial(self.refresh_ownership, _IDLE_OWNERSHIP_TICKS * TICK_S)),
                ("deleting abandoned objects", self.discard_abandoned),
                ("eviction", self.evict_while_exceeded),
                ("eviction of images", self.evict_images),
                ("garbage collection", self.collect_if_due),
            ):
                tasks.create_task(_repeat(name, step), name=name)

    async def measure_etcd(self) -> None:
        """Read etcd's size, and compact its history if that is due, even if the size cannot be read."""
        ratio = await self._read_etcd_ratio()
        if ratio is None:  # The budget keeps the last known ratio.
            self._metrics.etcd_ratio.set(math.nan)
        else:
            self._budget.etcd_ratio = ratio
            self._metrics.etcd_ratio.set(ratio)
        if self._settings.etcd_compaction:
            await self._compactor.compact_if_due(ratio)

    async def measure_cache(self) -> None:
        """Read the total usage of all tenants, and how late the next collection is."""
        # The process with the lock also merges each tenant's usage deltas.
        usage = await self._records.usage_counter.read(merge=self.lock.held.is_set())
        self._budget.set_total(sum(usage.values(), Usage()))
        total = self._budget.total
        limit = self._budget.limit
        self._metrics.budget_ratio.labels("bytes").set(total.bytes / limit.bytes)
        self._metrics.budget_ratio.labels("chunks").set(total.chunks / limit.chunks)

        schedule = await self._read_schedule()
        self._metrics.collection_overdue.set(max(0.0, schedule.overdue_s))

    async def refresh_ownership(self, max_age_s: float = 0.0) -> None:
        """Check that this cluster owns the bucket, and advance the ownership counter if chunks have been published.

        Args:
            max_age_s: As for `BucketOwnership.refresh`.
        """
        commits = self._publisher.commits
        has_published = commits != self._commits_at_refresh
        try:
            await self.ownership.refresh(advance=has_published, max_age_s=max_age_s)
        except BucketNotOwnedError as error:
            if self._budget.owns_bucket:
                log.error("uploads and garbage collection have stopped", error=str(error))
            self._budget.owns_bucket = False
            # The chunks that are queued for eviction were chosen from etcd data that may have been replaced.
            self._collector.evictor.forget_queues()
        else:
            self._budget.owns_bucket = True
            self._commits_at_refresh = commits
        self._metrics.bucket_unowned.set(not self._budget.owns_bucket)

    async def discard_abandoned(self) -> None:
        """Delete the objects that workers have uploaded but will not publish."""
        keys = frozenset(self._publisher.abandoned)
        if keys:
            await self._collector.discard_unpublished(keys)
            self._publisher.abandoned -= keys

    async def collect_if_due(self) -> None:
        """Run the periodic collection if this process has the lock. Its schedule is in etcd, and survives restarts."""
        if not self._may_collect or time.monotonic() < self._collection_backoff_until:
            return
        schedule = await self._read_schedule()
        if schedule.overdue_s < 0:
            return

        started = time.monotonic()
        cursor = schedule.orphan_cursor if self._cursor_after_failure is None else self._cursor_after_failure
        search = OrphanSearch(cursor, max_objects=_LISTED_OBJECTS_PER_COLLECTION)
        try:
            totals = await self._collector.collect_periodically(search)
        except BaseException:
            self._collection_backoff_until = time.monotonic() + min(_COLLECTION_RETRY_S, self._settings.gc_interval_s)
            self._cursor_after_failure = search.cursor
            raise

        self._cursor_after_failure = None
        await self._write_schedule(search.cursor)
        log.info(
            "garbage collection finished",
            seconds=round(time.monotonic() - started, 1),
            chunks_examined=totals.chunks_examined,
            chunks_removed=totals.chunks_removed,
            objects_removed=totals.objects_removed,
            bytes_removed=totals.bytes_removed,
        )

    async def evict_while_exceeded(self) -> None:
        """Wait until the budget is exceeded and this process has the lock, evict, and wait again.

        This returns if evicting is useless for now: during a backoff, without ownership of the bucket, or after an
        eviction that has deleted nothing. `run` calls it again after `TICK_S`.
        """
        while time.monotonic() >= self._eviction_backoff_until:
            await self._budget.exceeded.wait()
            await self.lock.held.wait()
            self._budget.exceeded.clear()
            if self._budget.ratio <= 1:
                continue
            if not self._budget.owns_bucket:
                return

            started = time.monotonic()
            try:
                has_deleted = await self._collector.evict()
            except StoreError as error:
                if not error.is_outage:  # A refusal usually persists, and each new attempt scans the tenants again.
                    now = time.monotonic()
                    backoff_s = min(_COLLECTION_RETRY_S, _EVICTION_BACKOFF_FACTOR * (now - started))
                    self._eviction_backoff_until = now + backoff_s
                raise
            if not has_deleted:
                return

    async def evict_images(self) -> None:
        """If this process has the lock, keep each tenant's temporary images below `temporary_image_bytes`."""
        if self._may_collect and time.monotonic() >= self._image_eviction_backoff_until:
            try:
                await self._collector.evict_images()
            except StoreError as error:
                if not error.is_outage:
                    self._image_eviction_backoff_until = time.monotonic() + _COLLECTION_RETRY_S
                raise

    @property
    def _may_collect(self) -> bool:
        return self.lock.held.is_set() and self._budget.owns_bucket

    async def _read_etcd_ratio(self) -> float | None:
        """Return the used fraction of etcd's quota, or None if etcd does not report its size."""
        try:
            used_bytes = await self._etcd.used_bytes()
        except EtcdError as error:
            if type(error) is not self._measurement_error:
                _log_unknown_size(error)
            self._measurement_error = type(error)
            return None
        self._measurement_error = None
        # The size is None if etcd has raised its alarm for lack of space.
        return 1.0 if used_bytes is None else used_bytes / self._settings.etcd_quota_bytes

    async def _read_schedule(self) -> _Schedule:
        """Read the schedule. A new cluster gets its first collection one interval from now."""
        interval_s = self._settings.gc_interval_s
        if not interval_s:  # Periodic collections are disabled.
            return _Schedule(overdue_s=float("-inf"), orphan_cursor="")
        stored = await self._etcd.get(self._records.keys.last_collection)
        if stored is None:
            await self._write_schedule(cursor="")
            return _Schedule(overdue_s=-interval_s, orphan_cursor="")

        last = json.loads(stored.value)
        # A time in the future comes from a wrong clock. `abs` keeps it from postponing the collections until then.
        elapsed_s = abs(self._now_ms() - last["finished_ms"]) / 1e3
        return _Schedule(overdue_s=elapsed_s - interval_s, orphan_cursor=last["orphan_cursor"])

    async def _write_schedule(self, cursor: str) -> None:
        value = encode_json({"finished_ms": self._now_ms(), "orphan_cursor": cursor})
        await self._etcd.transact(success=[Put(self._records.keys.last_collection, value)])


def _log_unknown_size(error: EtcdError) -> None:
    if isinstance(error, EtcdPermissionError):
        log.error(
            "etcd denies its size to the catalog's user, so uploads cannot stop before etcd is full",
            remedy="upgrade etcd to 3.6.12 or newer, or grant that user the role root",
        )
    else:
        log.warning("cannot read etcd's size; retrying", error=str(error))


async def _repeat(name: str, step: Callable[[], Awaitable[None]]) -> None:
    """Call `step` every `TICK_S`, and log the first of each series of failures."""
    is_failing = False
    while True:
        try:
            with suppress(BucketNotOwnedError):  # `refresh_ownership` reports it.
                await step()
            is_failing = False
        except (ServiceError, EtcdError, StoreError) as error:
            if not is_failing:
                log.warning("background work failed; retrying", work=name, error=str(error))
            is_failing = True
        await asyncio.sleep(TICK_S)
