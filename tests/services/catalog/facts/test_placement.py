"""Replicas record where SSD copies are. Demands and removals tell volumes what to fetch and what to delete."""

from __future__ import annotations

from segue.contracts.v1 import chunks_pb2
from segue_catalog.etcd.transaction import GetPrefix, Put
from tests.services.catalog.support.factories import FULL, TOKENS, WINDOWED, Tenant, hashes, hex_id, make_tokens
from tests.services.catalog.support.server import VOLUME, RunningCatalog, expect_error, invalid_field


async def listed_demands(catalog: RunningCatalog, volume_id: str = "") -> set[tuple[str, str, int]]:
    response = await catalog.stub.ListDemands(chunks_pb2.ListDemandsRequest(volume_id=volume_id))
    return {(demand.hash, demand.volume_id, demand.priority) for demand in response.demands}


async def test_replicas_of_unpublished_chunks_are_skipped_and_reported(catalog: RunningCatalog) -> None:
    tenant = Tenant()
    chunks = tenant.chain(make_tokens(range(120)))
    published, unknown = chunks[::2], chunks[1::2]
    await catalog.write_records(tenant, published)
    updates = [tenant.replica_update(chunk.hash, VOLUME, group=group) for chunk in chunks for group in (FULL, WINDOWED)]
    updates.append(tenant.replica_update(hex_id(), VOLUME, chunks_pb2.REPLICA_STATE_REMOVED))
    response = await catalog.stub.SetReplica(chunks_pb2.SetReplicaRequest(updates=updates))
    assert response.unknown == hashes(unknown)
    assert len((await catalog.etcd.read([GetPrefix(catalog.keys.records("replicas"))])).by_key()) == 60
    assert catalog.metric("segue_catalog_replicas_of_unknown_chunks_total") == 60


async def test_demands_for_published_chunks_can_be_listed_and_removed(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    first, second, unknown = chain[0].hash, chain[1].hash, hex_id()
    demands = [tenant.demand(first, VOLUME), tenant.demand(second, "other", 3), tenant.demand(unknown, VOLUME)]
    response = await catalog.stub.SetDemands(chunks_pb2.SetDemandsRequest(demands=demands, ttl_ms=300_000))
    assert (response.unknown, response.ttl_ms) == ([unknown], 300_000)
    assert await listed_demands(catalog) == {(first, VOLUME, 0), (second, "other", 3)}
    assert await listed_demands(catalog, "other") == {(second, "other", 3)}
    demand_id = chunks_pb2.DemandId(fingerprint=tenant.fingerprint, hash=second, volume_id="other")
    request = chunks_pb2.RemoveDemandsRequest(demands=[demand_id, demand_id])
    assert [(await catalog.stub.RemoveDemands(request)).removed for _ in range(2)] == [1, 0]
    assert not await listed_demands(catalog, "other")


async def test_demand_ends_with_its_lease_unless_it_was_renewed(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    renewed, expiring = (tenant.demand(chunk.hash, VOLUME) for chunk in chain[:2])
    await catalog.stub.SetDemands(chunks_pb2.SetDemandsRequest(demands=[renewed, expiring]))
    await catalog.stub.SetDemands(chunks_pb2.SetDemandsRequest(demands=[renewed]))
    stored = await catalog.etcd.get(catalog.keys.demand(tenant.fingerprint, expiring.hash, VOLUME))
    await catalog.etcd.revoke_lease(stored.lease)
    await catalog.wait_for_demands(lambda latest: hashes(latest.demands) == [renewed.hash])
    assert await listed_demands(catalog) == {(renewed.hash, VOLUME, 0)}


async def test_watch_streams_a_volumes_demands_by_priority_with_their_chunks(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    stream = catalog.stub.WatchDemands(chunks_pb2.WatchDemandsRequest(volume_id=VOLUME))
    assert not (await stream.read()).demands
    await catalog.stub.SetDemands(chunks_pb2.SetDemandsRequest(demands=[tenant.demand(chain[2].hash, "other")]))
    demands = [tenant.demand(chain[0].hash, VOLUME, priority=1), tenant.demand(chain[1].hash, VOLUME, priority=7)]
    await catalog.stub.SetDemands(chunks_pb2.SetDemandsRequest(demands=demands))
    latest = await stream.read()
    assert [(demand.priority, demand.chunk) for demand in latest.demands] == [(7, chain[1]), (1, chain[0])]
    withdrawn = chunks_pb2.DemandId(fingerprint=tenant.fingerprint, hash=chain[1].hash, volume_id=VOLUME)
    await catalog.stub.RemoveDemands(chunks_pb2.RemoveDemandsRequest(demands=[withdrawn]))
    assert hashes((await stream.read()).demands) == [chain[0].hash]


async def test_watch_streams_a_removal_until_it_is_confirmed(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    stream = catalog.stub.WatchDemands(chunks_pb2.WatchDemandsRequest(volume_id=VOLUME))
    await stream.read()
    key = catalog.keys.removal(VOLUME, tenant.fingerprint, chain[0].hash)
    await catalog.etcd.transact(success=[Put(key, tenant.owner.encode())])
    expected = chunks_pb2.Removal(fingerprint=tenant.fingerprint, owner=tenant.owner, hash=chain[0].hash)
    assert list((await stream.read()).removals) == [expected]
    await catalog.stub.ConfirmRemovals(chunks_pb2.ConfirmRemovalsRequest(volume_id=VOLUME, chunks=tenant.ids(chain[0])))
    assert not (await stream.read()).removals


async def test_publishing_from_a_volume_cancels_its_pending_removal(catalog: RunningCatalog, tenant: Tenant) -> None:
    key = catalog.keys.removal(VOLUME, tenant.fingerprint, tenant.chain(TOKENS)[0].hash)
    await catalog.etcd.transact(success=[Put(key, tenant.owner.encode())])
    await catalog.checkpoint(tenant, TOKENS, VOLUME)
    assert await catalog.etcd.get(key) is None


async def test_watch_rejects_an_invalid_volume_id(catalog: RunningCatalog) -> None:
    stream = catalog.stub.WatchDemands(chunks_pb2.WatchDemandsRequest(volume_id="not a volume"))
    assert await invalid_field(stream.read()) == "volume_id"


async def test_watch_ends_when_the_catalog_stops(catalog: RunningCatalog) -> None:
    stream = catalog.stub.WatchDemands(chunks_pb2.WatchDemandsRequest(volume_id=VOLUME))
    await stream.read()
    await catalog.servicer.demand_watcher.close()
    await expect_error(stream.read(), "UNAVAILABLE")
