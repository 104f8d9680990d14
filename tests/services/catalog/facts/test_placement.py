"""Replicas record where SSD copies are. Removals tell volumes which copies to delete."""

from __future__ import annotations

import pytest

from segue.contracts.v1 import chunks_pb2
from segue_catalog.etcd.transaction import GetPrefix, Put
from segue_catalog.facts import removals
from segue_catalog.facts.schema import encode_json
from tests.services.catalog.support.factories import DAY_MS, FULL, TOKENS, WINDOWED, Tenant, hashes, hex_id, make_tokens
from tests.services.catalog.support.server import VOLUME, RunningCatalog, expect_error, invalid_field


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


async def test_watch_streams_a_volumes_removal_until_it_is_confirmed(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    stream = catalog.stub.WatchRemovals(chunks_pb2.WatchRemovalsRequest(volume_id=VOLUME))
    assert not (await stream.read()).removals
    await catalog.request_removal(tenant, chain[1], "other")
    await catalog.request_removal(tenant, chain[0])
    expected = chunks_pb2.Removal(fingerprint=tenant.fingerprint, owner=tenant.owner, hash=chain[0].hash)
    assert list((await stream.read()).removals) == [expected]
    await catalog.stub.ConfirmRemovals(chunks_pb2.ConfirmRemovalsRequest(volume_id=VOLUME, chunks=tenant.ids(chain[0])))
    assert not (await stream.read()).removals


async def test_confirming_one_list_of_removals_brings_the_next(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removals, "MAX_REMOVALS_PER_MESSAGE", 1)
    first, second = sorted(chain[:2], key=lambda chunk: chunk.hash)
    for chunk in (second, first):
        await catalog.request_removal(tenant, chunk)
    await catalog.wait_for_removals(lambda latest: hashes(latest.removals) == [first.hash])
    await catalog.stub.ConfirmRemovals(chunks_pb2.ConfirmRemovalsRequest(volume_id=VOLUME, chunks=tenant.ids(first)))
    await catalog.wait_for_removals(lambda latest: hashes(latest.removals) == [second.hash])


async def test_unknown_keys_and_replica_states_are_ignored(
    catalog: RunningCatalog, tenant: Tenant, chain: list[chunks_pb2.Chunk]
) -> None:
    """The stored format allows keys under `demands/`, and the replica states "copying" and "failed"."""
    chunk_id = (tenant.fingerprint, chain[0].hash, VOLUME)
    groups = {FULL: {"state": "copying", "content_id": hex_id()}, WINDOWED: {"state": "failed", "content_id": hex_id()}}
    unknown_key = f"{catalog.keys.prefix}demands/{'/'.join(chunk_id)}".encode()
    await catalog.etcd.transact(
        success=[Put(catalog.keys.replica(*chunk_id), encode_json(groups)), Put(unknown_key, b'{"priority":3}')]
    )
    assert not (await catalog.stub.Lookup(tenant.lookup(TOKENS))).entries[0].replicas
    assert not (await catalog.chunks())[chain[0].hash].replicas

    await catalog.stub.SetReplica(chunks_pb2.SetReplicaRequest(updates=[tenant.replica_update(chain[0].hash, VOLUME)]))
    assert [replica.group for replica in (await catalog.chunks())[chain[0].hash].replicas] == [FULL]

    catalog.clock.advance(31 * DAY_MS)
    assert (await catalog.collect()).totals.chunks_removed == len(chain)
    await catalog.wait_for_removals(lambda latest: hashes(latest.removals) == [chain[0].hash])


async def test_publishing_from_a_volume_cancels_its_pending_removal(catalog: RunningCatalog, tenant: Tenant) -> None:
    key = catalog.keys.removal(VOLUME, tenant.fingerprint, tenant.chain(TOKENS)[0].hash)
    await catalog.etcd.transact(success=[Put(key, tenant.owner.encode())])
    await catalog.checkpoint(tenant, TOKENS, VOLUME)
    assert await catalog.etcd.get(key) is None


async def test_watch_rejects_an_invalid_volume_id(catalog: RunningCatalog) -> None:
    stream = catalog.stub.WatchRemovals(chunks_pb2.WatchRemovalsRequest(volume_id="not a volume"))
    assert await invalid_field(stream.read()) == "volume_id"


async def test_watch_ends_when_the_catalog_stops(catalog: RunningCatalog) -> None:
    stream = catalog.stub.WatchRemovals(chunks_pb2.WatchRemovalsRequest(volume_id=VOLUME))
    await stream.read()
    await catalog.servicer.removal_watcher.close()
    await expect_error(stream.read(), "UNAVAILABLE")
