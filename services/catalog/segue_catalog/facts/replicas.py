"""Record replicas, which are copies of KV cache chunks on workers' SSD volumes.

There is one etcd key per chunk and volume. Its JSON value maps each layer group to a state and a content id. Only the
volume's worker writes the key, but its Publish and SetReplica calls can overlap, so every write is conditional.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence

from segue.contracts.v1 import chunks_pb2
from segue_catalog.errors import InvalidRequestError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Delete, KeyValue, Put
from segue_catalog.facts.access import ChunkRecord, update_chunk_records
from segue_catalog.facts.schema import Keys, encode_json, last_part
from segue_catalog.facts.validation import check_at_most, check_chunk_id, check_hex, check_volume_id

MAX_UPDATES = 1_000
_READY = "ready"


def decode_replicas(kvs: Iterable[KeyValue]) -> list[chunks_pb2.Replica]:
    """Decode a chunk's replica keys into one replica per volume and layer group, skipping any that is not ready."""
    return [
        chunks_pb2.Replica(
            volume_id=last_part(kv.key),
            group=group,
            state=chunks_pb2.REPLICA_STATE_READY,
            content_id=fields["content_id"],
        )
        for kv in kvs
        for group, fields in json.loads(kv.value).items()
        if fields["state"] == _READY
    ]


def replica_write(key: bytes, stored: bytes | None, updates: Iterable[chunks_pb2.Replica]) -> Put | Delete | None:
    """Return the operation that applies `updates` to a stored replica value, or `None` if nothing changes."""
    groups = json.loads(stored) if stored else {}
    for update in updates:
        if update.state == chunks_pb2.REPLICA_STATE_REMOVED:
            groups.pop(update.group, None)
        else:
            groups[update.group] = {"content_id": update.content_id, "state": _READY}
    value = encode_json(groups) if groups else None
    if value == stored:
        return None
    return Delete(key) if value is None else Put(key, value)


async def set_replicas(
    etcd: EtcdClient, keys: Keys, updates: Sequence[chunks_pb2.ReplicaUpdate]
) -> chunks_pb2.SetReplicaResponse:
    """Apply replica updates. Unpublished chunks are skipped and reported, because no lookup could reach them."""
    check_at_most("updates", len(updates), MAX_UPDATES)
    by_record: dict[ChunkRecord, list[chunks_pb2.Replica]] = {}
    for update in updates:
        _check_update(update)
        key = keys.replica(update.fingerprint, update.hash, update.replica.volume_id)
        by_record.setdefault(ChunkRecord(update.fingerprint, update.hash, key), []).append(update.replica)
    unknown = await update_chunk_records(
        etcd, keys, by_record, lambda record, stored: replica_write(record.key, stored, by_record[record])
    )
    return chunks_pb2.SetReplicaResponse(unknown=unknown)


def _check_update(update: chunks_pb2.ReplicaUpdate) -> None:
    replica = update.replica
    check_chunk_id(update.fingerprint, update.hash)
    check_volume_id(replica.volume_id)
    if not replica.group:
        raise InvalidRequestError("group", "", "expected the name of a layer group")
    if replica.state == chunks_pb2.REPLICA_STATE_READY:
        check_hex("content_id", replica.content_id)
    elif replica.state != chunks_pb2.REPLICA_STATE_REMOVED:
        raise InvalidRequestError("state", replica.state, "expected ready or removed")
