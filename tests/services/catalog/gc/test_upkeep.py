"""The catalog's background work: each step alone, and all together under load."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest

from segue.s3.errors import StoreDeniedError, StoreError, StoreUnavailableError
from segue_catalog.api.servicer import CatalogServicer
from segue_catalog.chunks.budget import ETCD_BYTES_PER_CHUNK, Usage
from segue_catalog.errors import BucketNotOwnedError, ContendedError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError, EtcdPermissionError, EtcdUnavailableError
from segue_catalog.etcd.transaction import MAX_OPERATIONS
from segue_catalog.gc.collector import Collector
from segue_catalog.gc.ownership import OWNERSHIP_KEY
from segue_catalog.gc.upkeep import Upkeep
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS, TOKENS, Tenant, hashes, make_tokens
from tests.services.catalog.support.memory_catalog import MemoryCatalog, RequestCounter, chain_of
from tests.services.catalog.support.server import TIMEOUT_S, RunningCatalog
from tests.support.polling import until


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The upkeep's monotonic clock, which shows `now_s`."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("segue_catalog.gc.upkeep.time", clock)
    monkeypatch.setattr("segue_catalog.gc.compaction.time", clock)
    return clock


async def lock_holder(cluster: MemoryCatalog, **settings: object) -> Upkeep:
    """Return the upkeep of a new process, which has replaced the previous holder of the lock."""
    cluster.etcd.expire_leases()
    upkeep = cluster.process(**settings).upkeep
    await upkeep.lock.renew()
    return upkeep


async def collects(upkeep: Upkeep) -> bool:
    with patch.object(
        Collector, "collect_periodically", autospec=True, side_effect=Collector.collect_periodically
    ) as spy:
        await upkeep.collect_if_due()
    return spy.called


@asynccontextmanager
async def running_upkeep(servicer: CatalogServicer) -> AsyncIterator[None]:
    with patch("segue_catalog.gc.upkeep.TICK_S", 0.02):
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(servicer.upkeep.run())
            yield
            task.cancel()


async def test_schedule_survives_restarts_and_only_the_lock_holder_follows_it() -> None:
    cluster = MemoryCatalog()
    assert not await collects(await lock_holder(cluster))
    for _ in range(2):
        cluster.now_ms += HOUR_MS - 1
        assert not await collects(await lock_holder(cluster))
        cluster.now_ms += 1
        assert not await collects(cluster.process().upkeep)
        assert not await collects(await lock_holder(cluster, gc_interval_s=0))
        assert await collects(await lock_holder(cluster))
    cluster.now_ms -= DAY_MS  # The previous holder's clock was wrong.
    assert await collects(await lock_holder(cluster))


async def test_idle_tick_reads_neither_the_bucket_nor_the_lock() -> None:
    counter = RequestCounter()
    upkeep = MemoryCatalog().process(counter).upkeep
    for _ in range(4):
        counter.requests = 0
        await upkeep.lock.renew()
        await upkeep.refresh_ownership(max_age_s=math.inf)
    assert counter.requests <= 2, "the lease, and etcd's ownership record with the metadata"


async def test_idle_catalog_notices_a_loss_in_etcd_at_once_and_an_adoption_when_it_publishes() -> None:
    for fault in ("loss", "adoption"):
        cluster = MemoryCatalog()
        servicer = cluster.process()
        for _ in range(2):
            await servicer.upkeep.refresh_ownership(max_age_s=math.inf)
        if fault == "loss":
            del cluster.etcd.keys[cluster.keys.ownership(servicer.store.config.bucket)]
        else:
            await servicer.store.put(OWNERSHIP_KEY, b"another 0")
            servicer.publisher.commits += 1
        await servicer.upkeep.refresh_ownership(max_age_s=math.inf)
        assert not servicer.records.budget.owns_bucket, fault


async def test_next_lock_holder_continues_the_search_for_orphans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_catalog.gc.upkeep._LISTED_OBJECTS_PER_COLLECTION", 3)
    cluster = MemoryCatalog()
    await cluster.checkpoint(chain_of("main"))
    cluster.upload(chain_of("main", seed=1))
    keys = sorted(key for key in cluster.objects if key.startswith("v1/"))
    orphans = cluster.orphans()
    for end in range(0, len(keys) + 3, 3):
        await (await lock_holder(cluster)).collect_if_due()
        assert cluster.orphans() == orphans.intersection(keys[end:])
        cluster.now_ms += HOUR_MS


async def test_failed_collection_is_overdue_and_repeated_after_five_minutes(
    catalog: RunningCatalog, clock: SimpleNamespace
) -> None:
    upkeep = catalog.servicer.upkeep
    catalog.clock.advance(0)
    await upkeep.lock.renew()
    await upkeep.measure_cache()
    catalog.clock.advance(2 * HOUR_MS)
    outage = StoreUnavailableError("store:1", "connection refused")
    with patch.object(catalog.store, "read", side_effect=outage), pytest.raises(StoreUnavailableError):
        await upkeep.collect_if_due()
    # The collection became due an hour ago.
    for clock.now_s, overdue_s in ((299, 3_600), (300, 0)):
        await upkeep.collect_if_due()
        await upkeep.measure_cache()
        assert catalog.metric("segue_catalog_collection_overdue_seconds") == overdue_s


@pytest.mark.parametrize(
    ("error", "pass_s", "backoff_s"),
    [
        (StoreDeniedError("store:1", "AccessDenied"), 20, 200),  # Ten times the duration of the pass.
        (StoreDeniedError("store:1", "AccessDenied"), 60, 300),  # At most five minutes.
        (StoreUnavailableError("store:1", "connection refused"), 20, 0),
    ],
)
async def test_eviction_backs_off_between_scans_if_the_store_refuses_but_not_if_it_is_down(
    clock: SimpleNamespace, error: StoreError, pass_s: float, backoff_s: float
) -> None:
    async def fail() -> bool:
        clock.now_s += pass_s
        raise error

    cluster = MemoryCatalog()
    await cluster.checkpoint(chain_of("main"))
    upkeep = await lock_holder(cluster, cache_budget_bytes=1)
    await upkeep.measure_cache()
    with patch.object(Collector, "evict", side_effect=fail), pytest.raises(StoreError):
        await upkeep.evict_while_exceeded()
    with patch.object(Collector, "evict", return_value=False) as evict:
        for clock.now_s in (pass_s + backoff_s - 1, pass_s + backoff_s) if backoff_s else (pass_s,):
            evict.assert_not_called()
            await upkeep.measure_cache()
            await upkeep.evict_while_exceeded()
    evict.assert_called_once()


async def test_only_the_lock_holder_merges_the_usage_counter() -> None:
    cluster = MemoryCatalog()
    for sequence in ("main", "early_fork"):
        await cluster.checkpoint(chain_of(sequence))
    for upkeep, entries in ((cluster.process().upkeep, 2), (await lock_holder(cluster), 1)):
        await upkeep.measure_cache()
        assert len(cluster.etcd.under(cluster.keys.usage_deltas())) == entries
    cluster.assert_consistent()


async def test_usage_counter_of_many_tenants_is_merged_although_one_call_in_twenty_fails(
    catalog: RunningCatalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("segue_catalog.chunks.budget._DELTAS_PER_PAGE", 2)
    records = catalog.servicer.records
    upkeep = catalog.servicer.upkeep
    for _ in range(2):
        await catalog.etcd.transact(
            success=records.usage_counter.writes({f"{n:032x}": Usage(bytes=1, chunks=1) for n in range(30)})
        )
    await upkeep.lock.renew()
    call_once = EtcdClient._call_once
    numbers = itertools.count(1)

    async def call_or_fail(*arguments: object) -> object:
        if next(numbers) % 20 == 0:
            raise EtcdUnavailableError("etcd:1", "no leader")
        return await call_once(*arguments)

    with patch.object(EtcdClient, "_call_once", call_or_fail):
        await upkeep.measure_cache()
    assert records.budget.total == Usage(bytes=60, chunks=60)
    assert [len(entries) async for _, entries in records.usage_counter.scan()] == [1] * 30


@pytest.mark.parametrize("enabled", [True, False])
async def test_history_is_compacted_after_five_minutes_or_at_once_after_a_burst(
    clock: SimpleNamespace, enabled: bool
) -> None:
    cluster = MemoryCatalog()
    servicer = cluster.process(etcd_compaction=enabled, etcd_quota_bytes=1_000)
    for clock.now_s, used_bytes, cluster.etcd.revision, expected in (
        (0, 200, 10, []),
        (300, 200, 20, []),  # The first interval only notes the revision.
        (599, 250, 30, []),
        (600, 250, 40, [20]),  # The history from before the previous interval goes.
        (602, 100, 50, []),
        (604, 210, 60, [60]),  # etcd has grown by more than a tenth of its quota, so all history goes.
        (606, 220, 70, []),
        (904, 220, 5, [5]),  # etcd has been restored.
    ):
        servicer.etcd.used_bytes = AsyncMock(return_value=used_bytes)
        servicer.etcd.compact = AsyncMock()
        await servicer.upkeep.measure_etcd()
        assert [call.args[0] for call in servicer.etcd.compact.call_args_list] == (expected if enabled else [])


@pytest.mark.parametrize("error", [EtcdPermissionError("etcd:1", "denied"), EtcdError("Status is not implemented")])
async def test_without_a_size_history_is_compacted_by_time_and_by_the_number_of_revisions(
    clock: SimpleNamespace, error: EtcdError
) -> None:
    cluster = MemoryCatalog()
    # A tenth of this quota holds 100 full transactions.
    servicer = cluster.process(etcd_compaction=True, etcd_quota_bytes=1_000 * MAX_OPERATIONS * ETCD_BYTES_PER_CHUNK)
    servicer.etcd.used_bytes = AsyncMock(side_effect=error)
    for clock.now_s, cluster.etcd.revision, expected in (
        (0, 5_000, []),  # One failed measurement does not discard the history.
        (2, 5_099, []),
        (4, 5_100, [5_100]),
        (6, 5_199, []),
        (304, 5_199, [5_100]),
    ):
        servicer.etcd.compact = AsyncMock()
        await servicer.upkeep.measure_etcd()
        assert [call.args[0] for call in servicer.etcd.compact.call_args_list] == expected


async def test_an_unknown_size_is_exported_as_nan_and_each_cause_is_logged_once() -> None:
    servicer = MemoryCatalog().process(etcd_compaction=False, etcd_quota_bytes=1_000)
    denied = EtcdPermissionError("etcd:1", "denied")
    down = EtcdUnavailableError("etcd:1", "no leader")
    servicer.etcd.used_bytes = AsyncMock(side_effect=[800, down, down, denied, denied, 100])
    exported = []
    applied = []
    with patch("segue_catalog.gc.upkeep.log") as log:
        for _ in range(6):
            await servicer.upkeep.measure_etcd()
            (family,) = servicer.metrics.etcd_ratio.collect()
            exported.append(family.samples[0].value)
            applied.append(servicer.records.budget.etcd_ratio)
    assert exported == pytest.approx([0.8, *[math.nan] * 4, 0.1], nan_ok=True)
    assert applied == [*[0.8] * 5, 0.1], "uploads must not resume on an unknown size"
    assert (log.warning.call_count, log.error.call_count) == (1, 1)
    assert "role root" in log.error.call_args.kwargs["remedy"]


async def test_a_denial_of_compaction_after_the_start_names_the_remedy() -> None:
    servicer = MemoryCatalog().process(etcd_quota_bytes=1_000)
    servicer.etcd.endpoint = "etcd:1"
    servicer.etcd.used_bytes = AsyncMock(side_effect=[100, 300])
    servicer.etcd.compact = AsyncMock(side_effect=EtcdPermissionError("etcd:1", "denied"))
    await servicer.upkeep.measure_etcd()
    with pytest.raises(EtcdError, match=r"denies compaction.*grant-role USER root"):
        await servicer.upkeep.measure_etcd()


async def test_failed_compaction_is_repeated_at_once() -> None:
    servicer = MemoryCatalog().process(etcd_quota_bytes=1_000)
    servicer.etcd.used_bytes = AsyncMock(side_effect=[600, 750, 750])
    servicer.etcd.compact = AsyncMock(side_effect=[EtcdUnavailableError("etcd:1", "no leader"), None])
    await servicer.upkeep.measure_etcd()
    with pytest.raises(EtcdUnavailableError):
        await servicer.upkeep.measure_etcd()
    await servicer.upkeep.measure_etcd()
    assert servicer.etcd.compact.await_count == 2


async def test_steps_survive_outages_and_a_hung_neighbour_but_not_bugs() -> None:
    servicer = MemoryCatalog().process()
    servicer.upkeep.measure_etcd = asyncio.Event().wait
    servicer.upkeep.collect_if_due = AsyncMock(
        side_effect=[
            EtcdUnavailableError("etcd:1", "connection refused"),
            StoreUnavailableError("s3:1", "connection refused"),
            BucketNotOwnedError("segue", "another cluster has adopted it"),
            ContendedError("update", 12),
            None,
            KeyError("a bug"),
        ]
    )
    with patch("segue_catalog.gc.upkeep.TICK_S", 0), pytest.raises(ExceptionGroup) as failure:
        await servicer.upkeep.run()
    assert [type(error) for error in failure.value.exceptions] == [KeyError]


async def test_eviction_waits_for_the_lock_and_starts_when_its_holder_has_gone() -> None:
    cluster = MemoryCatalog()
    await cluster.checkpoint(chain_of("main"))
    await lock_holder(cluster)
    servicer = cluster.process(cache_budget_chunks=3)
    servicer.etcd.used_bytes = AsyncMock(return_value=0)
    async with running_upkeep(servicer):
        await until(lambda: servicer.etcd.used_bytes.await_count > 3 and servicer.records.budget.exceeded.is_set())
        assert len(cluster.chunks()) == 4
        cluster.etcd.expire_leases()
        # Eviction aims just below the budget of three chunks.
        await until(lambda: len(cluster.records()) == 2)
    cluster.assert_clean()


@pytest.mark.slow
async def test_periodic_collection_runs_while_chunks_are_being_published(
    catalog: RunningCatalog, tenant: Tenant
) -> None:
    expired = await catalog.checkpoint(tenant, TOKENS)
    await catalog.servicer.upkeep.measure_cache()  # This starts the schedule.
    schedule = await catalog.etcd.get(catalog.keys.last_collection)
    catalog.clock.advance(40 * DAY_MS)
    published = set[str]()
    numbers = itertools.count(10)

    async def publish_until_collected() -> None:
        while await catalog.etcd.get(catalog.keys.last_collection) == schedule:
            published.update(hashes(await catalog.checkpoint(tenant, make_tokens([9, next(numbers)]))))

    # The bucket's clock has not advanced, so every new object would count as an old orphan.
    with patch("segue_catalog.gc.orphans.ORPHAN_AGE_MS", 50 * DAY_MS):
        async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as publishers:
            tasks = [publishers.create_task(publish_until_collected()) for _ in range(3)]
            await until(lambda: published)
            async with running_upkeep(catalog.servicer):
                await asyncio.wait(tasks)
    assert set(await catalog.chunks()) == published
    assert catalog.metric("segue_catalog_collected_total", reason="idle") == len(expired)
    await catalog.assert_consistent()
