"""The retention limits: for privacy, a tenant's chunks are deleted after a time even if the bucket has space.

The catalog's settings give the defaults, and SetRetention overrides them for one tenant. Garbage collection applies the
limits to the bucket. Workers apply them to their own caches, and get them as part of the cleanup rules (`cleanup.py`).
"""

from __future__ import annotations

import json
import uuid
from dataclasses import asdict, dataclass

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Delete, KeyValue, Put
from segue_catalog.facts.schema import Keys, encode_json, last_part
from segue_catalog.facts.validation import check_owner


@dataclass(frozen=True, slots=True)
class RetentionLimits:
    """Hours that a chunk is kept after its last use and after its publication. Zero disables a limit."""

    idle_hours: int
    max_age_hours: int = 0


def new_cleanup_version(keys: Keys) -> Put:
    """Return the write that makes workers read the cleanup rules again and check their caches."""
    # Unlike a revision, a random value is not repeated after etcd has lost its data.
    return Put(keys.cleanup_version, uuid.uuid4().hex.encode())


def cleanup_version(stored: KeyValue | None) -> str:
    """Decode the version of the cleanup rules."""
    return stored.value.decode() if stored else "initial"


class Retentions:
    """Stores per-owner overrides of the default retention limits."""

    def __init__(self, etcd: EtcdClient, keys: Keys, default: RetentionLimits) -> None:
        self._etcd = etcd
        self._keys = keys
        self.default = default

    async def set(self, request: maintenance_pb2.SetRetentionRequest) -> maintenance_pb2.SetRetentionResponse:
        """Set or reset one tenant's limits, and notify the workers."""
        retention = request.retention
        check_owner(retention.owner)
        limits = RetentionLimits(retention.idle_hours, retention.max_age_hours)
        key = self._keys.retention(retention.owner)
        write = Delete(key) if request.reset else Put(key, encode_json(asdict(limits)))
        await self._etcd.transact(success=[write, new_cleanup_version(self._keys)])
        return maintenance_pb2.SetRetentionResponse()

    async def read_overrides(self) -> dict[str, RetentionLimits]:
        """Return the overrides by owner id."""
        pages = self._etcd.scan(self._keys.retentions)
        return {last_part(kv.key): RetentionLimits(**json.loads(kv.value)) async for page in pages for kv in page}

    async def list_all(self) -> maintenance_pb2.RetentionList:
        """Return the default limits and all overrides."""
        overrides = await self.read_overrides()
        return maintenance_pb2.RetentionList(
            default_retention=maintenance_pb2.Retention(**asdict(self.default)),
            owners=[
                maintenance_pb2.Retention(owner=owner, idle_hours=limits.idle_hours, max_age_hours=limits.max_age_hours)
                for owner, limits in overrides.items()
            ],
        )
