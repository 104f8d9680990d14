"""The rules that workers apply to their caches, and the progress of a purge."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from segue.contracts.v1 import chunks_pb2, cleanup_pb2, maintenance_pb2, registration_pb2
from segue.contracts.v1.maintenance_pb2 import (
    PENDING_REASON_IN_USE,
    PENDING_REASON_UNCONFIRMED,
    PENDING_REASON_WORKER_DOWN,
)
from tests.services.catalog.support.factories import DAY_MS, HOUR_MS, make_model, registration
from tests.services.catalog.support.memory_catalog import FINGERPRINT, TENANTS, MemoryCatalog, chain_of

OWNER = TENANTS[0].owner
MAIN, FORK = chain_of("main"), chain_of("early_fork")


def listed(messages: Iterable[cleanup_pb2.ShortHashes]) -> set[bytes]:
    joined = b"".join(message.hashes for message in messages)
    return {joined[start : start + 8] for start in range(0, len(joined), 8)}


def short(chunks: Iterable[chunks_pb2.Chunk]) -> set[bytes]:
    return {bytes.fromhex(chunk.hash)[:8] for chunk in chunks}


async def confirm(
    cluster: MemoryCatalog,
    worker: str,
    volume_id: str = "",
    unfinished: Mapping[str, maintenance_pb2.PendingReason] | None = None,
) -> None:
    cleanup = cluster.process().cleanup
    serial = max((purge.serial for purge in (await cleanup.rules("")).purges), default=0)
    await cleanup.confirm(
        cleanup_pb2.ConfirmPurgesRequest(worker=worker, volume_id=volume_id, serial=serial, unfinished=unfinished)
    )


async def pending(cluster: MemoryCatalog) -> dict[str, int]:
    return {item.worker: item.reason for item in await cluster.process().cleanup.pending(OWNER)}


async def test_rules_change_with_each_purge_retention_and_collection() -> None:
    cluster = MemoryCatalog()
    servicer = cluster.process()
    retention = maintenance_pb2.SetRetentionRequest(retention=maintenance_pb2.Retention(owner=OWNER, idle_days=1))
    rules = await servicer.cleanup.rules("")
    assert rules.retentions.default_retention.idle_days == 3
    for change in (cluster.purge(0), servicer.retentions.set(retention), cluster.collect()):
        assert await servicer.cleanup.rules(rules.version) == cleanup_pb2.CleanupRules(version=rules.version)
        await change
        previous, rules = rules, await servicer.cleanup.rules(rules.version)
        assert rules.version != previous.version
    assert list(rules.retentions.owners) == [retention.retention]

    cluster.now_ms -= HOUR_MS
    await cluster.purge(0, include_pinned=True)
    (purge,) = (await servicer.cleanup.rules(rules.version)).purges
    assert (purge.owner, purge.include_pinned) == (OWNER, True) and purge.serial > rules.purges[0].serial


async def test_purge_is_pending_until_each_worker_and_volume_has_confirmed() -> None:
    cluster = MemoryCatalog()
    workers = cluster.process().workers
    for worker, volume_id in (("ssd", "a"), ("ram", ""), ("stopped-ssd", "b"), ("stopped-ram", "")):
        registered = await workers.register(registration(worker, make_model(FINGERPRINT), volume_id=volume_id))
        await confirm(cluster, worker, volume_id)
        if worker.startswith("stopped"):
            await workers.deregister(registration_pb2.DeregisterRequest(worker=worker, epoch=registered.epoch))
    assert not await pending(cluster)

    assert len((await cluster.purge(0)).pending) == 3
    down = {"stopped-ssd": PENDING_REASON_WORKER_DOWN}
    assert await pending(cluster) == {"ssd": PENDING_REASON_UNCONFIRMED, "ram": PENDING_REASON_UNCONFIRMED} | down
    await confirm(cluster, "ssd", "a", {OWNER: PENDING_REASON_IN_USE})
    await confirm(cluster, "ram", "", {TENANTS[1].owner: PENDING_REASON_IN_USE})
    assert await pending(cluster) == {"ssd": PENDING_REASON_IN_USE} | down
    await confirm(cluster, "ssd", "a")
    await confirm(cluster, "renamed", "b")
    assert not await pending(cluster)


async def test_volume_is_forgotten_after_a_week_without_a_worker() -> None:
    cluster = MemoryCatalog()
    await confirm(cluster, "w", "a")
    await cluster.purge(0)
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


async def test_pinned_chunks_are_listed_with_their_ancestors() -> None:
    cluster, others = MemoryCatalog(), chain_of("main", tenant=1)
    await cluster.checkpoint(MAIN + FORK + others)
    for chunk in (MAIN[1], FORK[2], others[0]):
        await cluster.pin(chunk)
    cleanup = cluster.process().cleanup
    assert listed(await cleanup.pinned(OWNER)) == short(MAIN[:2] + FORK)
    assert listed(await cleanup.pinned("")) == short(MAIN[:2] + FORK + others[:1])


async def test_collected_chunks_are_listed_unless_purged_or_published() -> None:
    cluster = MemoryCatalog()
    cleanup = cluster.process().cleanup
    await cluster.checkpoint(MAIN + chain_of("main", tenant=1))
    await cluster.purge(1)
    await cluster.pin(MAIN[0])
    cluster.upload(chain_of("main", seed=1))  # Another worker's computation of the same chunks becomes garbage.
    assert not listed(await cleanup.collected())
    cluster.now_ms += 4 * DAY_MS
    await cluster.collect()
    assert MAIN[0].hash in cluster.hashes_with("garbage")
    assert listed(await cleanup.collected()) == short(MAIN[1:])
