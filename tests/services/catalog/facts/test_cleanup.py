"""The rules that workers apply to their caches, and the progress of a purge."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from unittest.mock import patch

import pytest

from segue.contracts.v1 import cleanup_pb2, maintenance_pb2, registration_pb2
from segue.contracts.v1.maintenance_pb2 import (
    PENDING_REASON_IN_USE,
    PENDING_REASON_UNCONFIRMED,
    PENDING_REASON_WORKER_DOWN,
)
from segue.leases import MAX_UNLISTED_S
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS, make_model, registration
from tests.services.catalog.support.memory_catalog import FINGERPRINT, TENANTS, MemoryCatalog, chain_of
from tests.services.catalog.support.memory_stores import EtcdState

OWNER = TENANTS[0].owner
MAIN = chain_of("main")
FORK = chain_of("early_fork")


async def confirm(
    cluster: MemoryCatalog,
    worker: str,
    volume_id: str = "",
    unfinished: Mapping[str, maintenance_pb2.PendingReason] | None = None,
) -> None:
    cleanup = cluster.process().cleanup
    request = cleanup_pb2.ConfirmPurgesRequest(worker=worker, volume_id=volume_id, unfinished=unfinished)
    request.version = (await cleanup.rules("")).version
    await cleanup.confirm(request)


async def pending(cluster: MemoryCatalog) -> dict[str, int]:
    return {item.worker: item.reason for item in await cluster.process().cleanup.pending(OWNER)}


async def test_rules_change_with_each_purge_retention_and_collection() -> None:
    cluster = MemoryCatalog()
    servicer = cluster.process()
    retention = maintenance_pb2.SetRetentionRequest(retention=maintenance_pb2.Retention(owner=OWNER, idle_hours=1))
    rules = await servicer.cleanup.rules("")
    assert rules.retentions.default_retention.idle_hours == 72  # The setting of `MemoryCatalog`.
    for change in (cluster.purge(tenant=0), servicer.retentions.set(retention), cluster.collect()):
        assert await servicer.cleanup.rules(rules.version) == cleanup_pb2.CleanupRules(version=rules.version)
        await change
        previous = rules
        rules = await servicer.cleanup.rules(rules.version)
        assert rules.version != previous.version
    assert list(rules.retentions.owners) == [retention.retention]

    await cluster.purge(tenant=0)
    (purge,) = (await servicer.cleanup.rules(rules.version)).purges
    assert purge.owner == OWNER and purge.serial != rules.purges[0].serial


@pytest.mark.parametrize("jump_ms", [-600_000, 600_000])
@pytest.mark.parametrize("loses_data", [False, True])
async def test_a_confirmation_never_covers_a_later_purge(jump_ms: int, loses_data: bool) -> None:
    cluster = MemoryCatalog()
    await cluster.purge(tenant=0)
    old = await cluster.process().cleanup.rules("")
    late = cleanup_pb2.ConfirmPurgesRequest(worker="w", version=old.version)
    await cluster.process().cleanup.confirm(late)
    if loses_data:
        cluster.etcd = EtcdState()
    cluster.now_ms += jump_ms
    await cluster.process().workers.register(registration("w", make_model(FINGERPRINT)))
    assert (await cluster.purge(tenant=0)).pending
    await cluster.process().cleanup.confirm(late)
    assert await pending(cluster) == {"w": PENDING_REASON_UNCONFIRMED}
    assert (await cluster.process().cleanup.rules("")).purges[0].serial != old.purges[0].serial
    await confirm(cluster, "w")
    assert not await pending(cluster)


async def test_a_new_worker_learns_a_lower_bound_of_each_purges_age() -> None:
    cluster = MemoryCatalog()
    cleanup = cluster.process().cleanup

    async def ages_s() -> list[int]:
        return [purge.min_age_s for purge in (await cleanup.rules("")).purges]

    for number, age_s in enumerate((3_000, 100, 0)):
        await cleanup.order_purge(f"{number:032x}")
        cluster.etcd.remaining_s[cluster.etcd.last_lease] -= age_s
    cluster.now_ms += HOUR_MS
    assert await ages_s() == [0, 99, 2_999]  # A second is subtracted, because etcd rounds a lease's time down.
    with patch("segue_catalog.facts.cleanup._MAX_AGE_READS", 2):
        assert await ages_s() == [0, 99, 99]  # The oldest is not read, and gets the age of the next newer one.
    cluster.etcd.expire_leases()
    assert await ages_s() == [86_399] * 3  # The leases last a day.


async def test_purge_is_pending_until_each_worker_and_volume_has_confirmed() -> None:
    cluster = MemoryCatalog()
    workers = cluster.process().workers
    for worker, volume_id in (("ssd", "a"), ("ram", ""), ("stopped-ssd", "b"), ("stopped-ram", "")):
        registered = await workers.register(registration(worker, make_model(FINGERPRINT), volume_id=volume_id))
        await confirm(cluster, worker, volume_id)
        if worker.startswith("stopped"):
            await workers.deregister(registration_pb2.DeregisterRequest(worker=worker, epoch=registered.epoch))
    assert not await pending(cluster)

    assert len((await cluster.purge(tenant=0)).pending) == 3  # A stopped worker without a volume has nothing to erase.
    down = {"stopped-ssd": PENDING_REASON_WORKER_DOWN}
    assert await pending(cluster) == {"ssd": PENDING_REASON_UNCONFIRMED, "ram": PENDING_REASON_UNCONFIRMED} | down
    await confirm(cluster, "ssd", volume_id="a", unfinished={OWNER: PENDING_REASON_IN_USE})
    await confirm(cluster, "ram", volume_id="", unfinished={TENANTS[1].owner: PENDING_REASON_IN_USE})
    assert await pending(cluster) == {"ssd": PENDING_REASON_IN_USE} | down
    await confirm(cluster, "ssd", volume_id="a")
    await confirm(cluster, "renamed", volume_id="b")
    assert not await pending(cluster)


@pytest.mark.parametrize("volume_id", ["", "a"])
async def test_purge_waits_for_a_worker_without_a_lease_while_routers_may_use_it(volume_id: str) -> None:
    cluster = MemoryCatalog()
    workers = cluster.process().workers
    registered = await workers.register(registration("w", make_model(FINGERPRINT), volume_id=volume_id))
    await confirm(cluster, "w", volume_id)
    (longer_lease,) = cluster.etcd.leases - {registered.lease_id}
    assert cluster.etcd.remaining_s[longer_lease] == registered.ttl_ms / 1_000 + MAX_UNLISTED_S
    with patch.object(workers._etcd, "extend_lease", wraps=workers._etcd.extend_lease) as extend:
        keep_alive = registration_pb2.KeepAliveRequest(worker="w", epoch=registered.epoch, lease_id=registered.lease_id)
        await workers.keep_alive(keep_alive)
    assert [call.args for call in extend.call_args_list] == [(registered.lease_id,), (longer_lease,)]

    cluster.etcd.revoke(registered.lease_id)
    await cluster.purge(tenant=0)
    assert await pending(cluster) == {"w": PENDING_REASON_UNCONFIRMED}
    cluster.etcd.revoke(longer_lease)
    assert await pending(cluster) == ({"w": PENDING_REASON_WORKER_DOWN} if volume_id else {})


async def test_purge_does_not_wait_for_a_worker_that_deregistered_after_losing_its_lease() -> None:
    cluster = MemoryCatalog()
    workers = cluster.process().workers
    registered = await workers.register(registration("w", make_model(FINGERPRINT), volume_id=""))
    cluster.etcd.revoke(registered.lease_id)
    await cluster.purge(tenant=0)
    await workers.deregister(registration_pb2.DeregisterRequest(worker="w", epoch=registered.epoch - 1))
    assert await pending(cluster) == {"w": PENDING_REASON_UNCONFIRMED}
    await workers.deregister(registration_pb2.DeregisterRequest(worker="w", epoch=registered.epoch))
    assert not await pending(cluster)


async def test_volume_is_forgotten_after_a_week_without_a_worker() -> None:
    cluster = MemoryCatalog()
    await confirm(cluster, "w", volume_id="a")
    await cluster.purge(tenant=0)
    for elapsed_ms, expected in ((7 * DAY_MS - 1, {"w": PENDING_REASON_WORKER_DOWN}), (1, {})):
        cluster.now_ms += elapsed_ms
        await cluster.collect()
        assert await pending(cluster) == expected


async def test_purge_removes_what_a_worker_uploads_before_it_confirms() -> None:
    cluster = MemoryCatalog()
    await cluster.process().workers.register(registration("w", make_model(FINGERPRINT)))
    phases = []
    async for message in cluster.process().collector.purge(maintenance_pb2.PurgeRequest(owner=OWNER, wait_ms=600_000)):
        phases.append(message.phase)
        if message.phase == "workers":
            await cluster.checkpoint(MAIN)
            cluster.upload(FORK)
            await confirm(cluster, "w")
    assert "workers" in phases and not message.pending
    assert not cluster.chunks() and not cluster.orphans()


async def test_workers_that_ask_together_share_one_reading_of_the_rules() -> None:
    cluster = MemoryCatalog()
    await cluster.purge(tenant=0)
    servicer = cluster.process(lambda: asyncio.sleep(0))
    with patch.object(servicer.retentions, "list_all", wraps=servicer.retentions.list_all) as list_all:
        first, *others = await asyncio.gather(*(servicer.cleanup.rules("outdated") for _ in range(5)))
    assert list_all.call_count == 1 and first.purges and others == [first] * 4
