"""The records that decide how long a chunk is kept: retention limits, pins and last use.

Garbage collection (`gc/marking.py`) removes a chunk that exceeds its owner's limits, unless the chunk is pinned or has
a descendant that is kept. In this module, `now_ms` is a clock that returns the Unix time in milliseconds.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass

from cachetools import LRUCache

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Delete, GetPrefix, Put
from segue_catalog.facts.access import ChunkRecord, delete_keys, update_chunk_records
from segue_catalog.facts.schema import Keys, day_of, encode_json, last_part
from segue_catalog.facts.validation import check_at_most, check_chunk_id, check_owner, check_text

MAX_RETENTION_DAYS = 36_500
MAX_PINS_PER_CALL = 1_000
MAX_USES_PER_CALL = 10_000
_MAX_PINNED_BY_BYTES = 256
_MAX_REASON_BYTES = 1_024
_CACHED_USES = 200_000


@dataclass(frozen=True, slots=True)
class RetentionLimits:
    """Days that a chunk is kept after its last use and after its publication. Zero disables a limit."""

    idle_days: int
    max_age_days: int = 0


def new_cleanup_version(keys: Keys) -> Put:
    """Return the write that makes workers read the cleanup rules again and check their caches."""
    # Unlike a revision, a random value is not repeated after etcd has lost its data.
    return Put(keys.cleanup_version, uuid.uuid4().hex.encode())


class Retentions:
    """Stores per-owner overrides of the default retention limits."""

    def __init__(self, etcd: EtcdClient, keys: Keys, default: RetentionLimits) -> None:
        self._etcd = etcd
        self._keys = keys
        self.default = default

    async def set(self, request: maintenance_pb2.SetRetentionRequest) -> maintenance_pb2.SetRetentionResponse:
        retention = request.retention
        check_owner(retention.owner)
        limits = RetentionLimits(
            idle_days=min(retention.idle_days, MAX_RETENTION_DAYS),
            max_age_days=min(retention.max_age_days, MAX_RETENTION_DAYS),
        )
        key = self._keys.retention(retention.owner)
        write = Delete(key) if request.reset else Put(key, encode_json(asdict(limits)))
        await self._etcd.transact(success=[write, new_cleanup_version(self._keys)])
        return maintenance_pb2.SetRetentionResponse()

    async def read_overrides(self) -> dict[str, RetentionLimits]:
        """Return the overrides by owner id."""
        result = await self._etcd.read([GetPrefix(self._keys.retentions)])
        return {last_part(kv.key): RetentionLimits(**json.loads(kv.value)) for kv in result.reads[0]}

    async def list_all(self) -> maintenance_pb2.ListRetentionsResponse:
        overrides = await self.read_overrides()
        return maintenance_pb2.ListRetentionsResponse(
            default_retention=maintenance_pb2.Retention(**asdict(self.default)),
            owners=[maintenance_pb2.Retention(owner=owner, **asdict(limits)) for owner, limits in overrides.items()],
        )


class Pins:
    """Stores pins, which exempt a chunk and its ancestors from the retention limits."""

    def __init__(self, etcd: EtcdClient, keys: Keys, *, now_ms: Callable[[], int]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._now_ms = now_ms

    async def pin(self, request: chunks_pb2.PinRequest) -> chunks_pb2.PinResponse:
        check_text("pinned_by", request.pinned_by, _MAX_PINNED_BY_BYTES)
        check_text("reason", request.reason, _MAX_REASON_BYTES)
        records = _checked_records(request.chunks, self._keys.pin, MAX_PINS_PER_CALL)
        value = encode_json({"who": request.pinned_by, "why": request.reason, "pinned_ms": self._now_ms()})
        unknown = await update_chunk_records(
            self._etcd, self._keys, records, lambda record, _stored: Put(record.key, value)
        )
        return chunks_pb2.PinResponse(unknown=unknown)

    async def unpin(self, request: chunks_pb2.UnpinRequest) -> chunks_pb2.UnpinResponse:
        records = _checked_records(request.chunks, self._keys.pin, MAX_PINS_PER_CALL)
        await delete_keys(self._etcd, [record.key for record in records])
        return chunks_pb2.UnpinResponse()


def decode_pin(value: bytes) -> chunks_pb2.PinFact:
    fields = json.loads(value)
    return chunks_pb2.PinFact(pinned_by=fields["who"], reason=fields["why"], pinned_ms=fields["pinned_ms"])


@dataclass(frozen=True, slots=True)
class ChunkUsage:
    """When and how often a chunk was used.

    Attributes:
        last_day: Day of the last use, counted from 1970-01-01 UTC, or -1 if there was none.
        days_used: Number of distinct days with a use.
    """

    last_day: int = -1
    days_used: int = 0

    @classmethod
    def decode(cls, value: bytes | None) -> ChunkUsage:
        if value is None:
            return cls()
        fields = json.loads(value)
        return cls(fields["day"], fields["days"])

    def encode(self) -> bytes:
        return encode_json({"day": self.last_day, "days": self.days_used})

    def used_on(self, day: int) -> ChunkUsage:
        """Return the usage after a use on `day`. A clock that went back changes nothing."""
        return ChunkUsage(day, self.days_used + 1) if day > self.last_day else self


class UsageRecorder:
    """Records chunk usage with at most one etcd write per chunk and day."""

    def __init__(self, etcd: EtcdClient, keys: Keys, *, now_ms: Callable[[], int]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._now_ms = now_ms
        # This cache saves the read as well for chunks that are used repeatedly.
        self._recorded_day: LRUCache[bytes, int] = LRUCache(_CACHED_USES)

    async def record(self, request: chunks_pb2.RecordUseRequest) -> chunks_pb2.RecordUseResponse:
        today = day_of(self._now_ms())
        records = _checked_records(request.chunks, self._keys.use, MAX_USES_PER_CALL)
        pending = [record for record in records if self._recorded_day.get(record.key) != today]

        def plan_write(record: ChunkRecord, stored: bytes | None) -> Put | None:
            value = ChunkUsage.decode(stored).used_on(today).encode()
            return None if value == stored else Put(record.key, value)

        unknown = set(await update_chunk_records(self._etcd, self._keys, pending, plan_write))
        for record in pending:
            if record.hash not in unknown:
                self._recorded_day[record.key] = today
        return chunks_pb2.RecordUseResponse()


def _checked_records(
    chunks: Sequence[chunks_pb2.ChunkId], build_key: Callable[[str, str], bytes], limit: int
) -> list[ChunkRecord]:
    check_at_most("chunks", len(chunks), limit)
    for chunk in chunks:
        check_chunk_id(chunk.fingerprint, chunk.hash)
    return [ChunkRecord(chunk.fingerprint, chunk.hash, build_key(chunk.fingerprint, chunk.hash)) for chunk in chunks]
