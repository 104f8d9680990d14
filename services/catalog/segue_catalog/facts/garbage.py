"""Garbage records track unreferenced objects in the bucket until they are deleted.

etcd and the object store cannot be changed in one transaction. The record is how publishing and garbage collection
agree on an object, so that a published chunk never refers to a deleted object. There is at most one record per chunk
hash, and each object in it passes through three states:

1. Waiting: no chunk refers to the object. Publishing it again removes it from the record.
2. Deleting: the grace period has ended, and the object can no longer be published.
3. Deleted: the entry remains as a tombstone for `TOMBSTONE_MS` and still blocks publishing.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass

from segue_catalog.etcd.transaction import Delete, KeyValue, Put
from segue_catalog.facts.schema import encode_json

TOMBSTONE_MS = 600_000
"""This must outlast a Publish call that saw the object before its deletion, and any delayed DELETE request."""


@dataclass(frozen=True, slots=True)
class GarbageObject:
    """The deletion state of one object. The attribute names are the stored JSON keys.

    Attributes:
        since_ms: Unix time at which the grace period began, or 0 to skip the grace period.
        size: Size of the object in bytes.
        deleting: Whether deletion has begun. It stays set afterwards.
        deleted_ms: Unix time of the deletion, or 0 until the object store has confirmed it.
        lost: Whether a repair removed the chunk. Workers then keep their copies, which may be the only intact ones.
    """

    since_ms: int
    size: int
    deleting: bool = False
    deleted_ms: int = 0
    lost: bool = False

    def blocks_publish(self, now_ms: int) -> bool:
        return self.deleting and not self.tombstone_expired(now_ms)

    def tombstone_expired(self, now_ms: int) -> bool:
        return self.deleted_ms > 0 and now_ms >= self.deleted_ms + TOMBSTONE_MS


def decode_garbage(stored: KeyValue | None) -> dict[str, GarbageObject]:
    """Return a record's entries by object key. An absent record has none."""
    if stored is None:
        return {}
    return {object_key: GarbageObject(**fields) for object_key, fields in json.loads(stored.value).items()}


def garbage_write(key: bytes, objects: Mapping[str, GarbageObject]) -> Put | Delete:
    """Return the operation that stores a garbage record, or deletes it if it has no entries."""
    if not objects:
        return Delete(key)
    return Put(key, encode_json({object_key: _stored_fields(entry) for object_key, entry in objects.items()}))


def _stored_fields(entry: GarbageObject) -> dict[str, int]:
    fields = {"since_ms": entry.since_ms, "size": entry.size}
    if entry.deleting:
        fields["deleting"] = True
    if entry.deleted_ms:
        fields["deleted_ms"] = entry.deleted_ms
    if entry.lost:
        fields["lost"] = True
    return fields
