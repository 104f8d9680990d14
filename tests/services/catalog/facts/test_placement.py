"""Replicas record where SSD copies are."""

from __future__ import annotations

from segue.contracts.v1 import chunks_pb2
from segue_catalog.etcd.transaction import GetPrefix, Put
from segue_catalog.facts.schema import encode_json
from tests.services.catalog.support.factories import DAY_MS, FULL, TOKENS, WINDOWED, Tenant, hashes, hex_id, make_tokens
from tests.services.catalog.support.server import VOLUME, RunningCatalog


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
