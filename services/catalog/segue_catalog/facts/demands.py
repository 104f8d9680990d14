"""Tell each worker which chunks to fetch onto its SSD volume and which to delete from it.

A demand asks a volume to fetch a chunk, and it expires with its lease. A removal asks a volume to delete its copy of a
chunk; garbage collection writes it, and it stays until the worker confirms it. `Demands` changes these records, and
`DemandWatcher` streams them to workers as *maps*: snapshots of one volume's demands and removals.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing, suppress

from segue.contracts.v1 import chunks_pb2
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdError, EtcdUnavailableError
from segue_catalog.etcd.transaction import Get, KeyValue, Put
from segue_catalog.etcd.watch import Changes, Lost, Resumed, Snapshot, watch_prefix
from segue_catalog.facts.access import ChunkRecord, UpdateResult, delete_keys, read_page, update_chunk_records
from segue_catalog.facts.schema import Keys, encode_json, encode_proto
from segue_catalog.facts.validation import check_at_most, check_chunk_id, check_text, check_volume_id
from segue_catalog.parallel import gather

MAX_ITEMS_PER_CALL = 1_000
MAX_DEMANDS_PER_MAP = 256
MAX_REMOVALS_PER_MAP = 1_000
DEFAULT_TTL_S = 60
MAX_TTL_MS = 3_600_000
_MAX_REQUESTER_BYTES = 256


class Demands:
    """Implements SetDemands, RemoveDemands, ListDemands and ConfirmRemovals."""

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys

    async def set(self, request: chunks_pb2.SetDemandsRequest) -> chunks_pb2.SetDemandsResponse:
        """Write demands for published chunks under one new lease, which also renews existing demands."""
        check_at_most("demands", len(request.demands), MAX_ITEMS_PER_CALL)
        check_at_most("ttl_ms", request.ttl_ms, MAX_TTL_MS)
        values: dict[ChunkRecord, bytes] = {}
        for demand in request.demands:
            check_text("requester", demand.requester, _MAX_REQUESTER_BYTES)
            record = ChunkRecord(demand.fingerprint, demand.hash, self._checked_key(demand))
            values[record] = encode_json({"priority": demand.priority, "requester": demand.requester})
        lease, ttl_s = await self._etcd.grant_lease(math.ceil(request.ttl_ms / 1_000) or DEFAULT_TTL_S)
        result: UpdateResult | None = None
        try:
            result = await update_chunk_records(
                self._etcd, self._keys, values, lambda record, _stored: Put(record.key, values[record], lease)
            )
        finally:
            if result is None or not result.written:
                with suppress(EtcdError):
                    await self._etcd.revoke_lease(lease)
        return chunks_pb2.SetDemandsResponse(ttl_ms=ttl_s * 1_000, unknown=result.unknown, revision=result.revision)

    async def remove(self, request: chunks_pb2.RemoveDemandsRequest) -> chunks_pb2.RemoveDemandsResponse:
        check_at_most("demands", len(request.demands), MAX_ITEMS_PER_CALL)
        removed, revision = await delete_keys(self._etcd, [self._checked_key(demand) for demand in request.demands])
        return chunks_pb2.RemoveDemandsResponse(removed=removed, revision=revision)

    async def list_page(self, request: chunks_pb2.ListDemandsRequest) -> chunks_pb2.ListDemandsResponse:
        if request.volume_id:
            check_volume_id(request.volume_id)
        keys = self._keys
        page = await read_page(
            self._etcd, keys, keys.demands, request.page_token, request.page_size, MAX_ITEMS_PER_CALL
        )
        demands = [_decode_demand(keys, kv) for kv in page.kvs]
        if request.volume_id:
            demands = [demand for demand in demands if demand.volume_id == request.volume_id]
        return chunks_pb2.ListDemandsResponse(demands=demands, next_page_token=page.next_token, revision=page.revision)

    async def confirm_removals(self, request: chunks_pb2.ConfirmRemovalsRequest) -> chunks_pb2.ConfirmRemovalsResponse:
        """Delete the removals that a volume has carried out."""
        check_volume_id(request.volume_id)
        check_at_most("chunks", len(request.chunks), MAX_ITEMS_PER_CALL)
        for chunk in request.chunks:
            check_chunk_id(chunk.fingerprint, chunk.hash)
        removals = [self._keys.removal(request.volume_id, chunk.fingerprint, chunk.hash) for chunk in request.chunks]
        _, revision = await delete_keys(self._etcd, removals)
        return chunks_pb2.ConfirmRemovalsResponse(revision=revision)

    def _checked_key(self, demand: chunks_pb2.Demand | chunks_pb2.DemandId) -> bytes:
        check_chunk_id(demand.fingerprint, demand.hash)
        check_volume_id(demand.volume_id)
        return self._keys.demand(demand.fingerprint, demand.hash, demand.volume_id)


class _VolumeIndex:
    """The keys under one etcd prefix, grouped by the volume id at position `volume_part` of each key."""

    def __init__(self, keys: Keys, prefix: bytes, volume_part: int) -> None:
        self._keys = keys
        self._volume_part = volume_part
        self.prefix = prefix
        self.by_volume: dict[str, dict[bytes, KeyValue]] = {}
        self.revision = 0  # It stays 0 until the first snapshot.

    def replace(self, kvs: Iterable[KeyValue], revision: int) -> set[str]:
        """Load a snapshot and return the volumes that may have changed."""
        previous = set(self.by_volume)
        self.by_volume.clear()
        return previous | self.apply([(kv.key, kv) for kv in kvs], revision)

    def apply(self, changes: Iterable[tuple[bytes, KeyValue | None]], revision: int) -> set[str]:
        """Apply writes and deletions, and return the volumes that changed."""
        changed = set()
        for key, kv in changes:
            volume_id = self._keys.split(key)[self._volume_part]
            changed.add(volume_id)
            entries = self.by_volume.setdefault(volume_id, {})
            if kv is None:
                entries.pop(key, None)
            else:
                entries[key] = kv
            if not entries:
                del self.by_volume[volume_id]
        self.revision = revision
        return changed


class DemandWatcher:
    """Mirrors all demands and removals for as long as `run` is running, and streams each volume's share.

    Subscribers have no queues, so a slow one skips intermediate maps. While etcd is unavailable, the last known state
    is served.
    """

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys
        self._demands = _VolumeIndex(keys, keys.demands, volume_part=3)  # demands/fingerprint/hash/volume
        self._removals = _VolumeIndex(keys, keys.removals(), volume_part=1)  # removals/volume/fingerprint/hash
        self._versions: dict[str, int] = {}  # Counts the changes of each volume.
        self._changed = asyncio.Condition()
        self._closed = False
        self._last_error: EtcdError | None = None

    async def run(self) -> None:
        """Apply changes from etcd until cancelled."""
        try:
            await gather(self._follow(index) for index in (self._demands, self._removals))
        finally:
            await self.close()

    async def close(self) -> None:
        """End all subscriptions."""
        self._closed = True
        async with self._changed:
            self._changed.notify_all()

    async def subscribe(self, volume_id: str) -> AsyncGenerator[chunks_pb2.DemandMap]:
        """Yield a volume's current map and then the latest after each change, until `close` is called.

        Raises:
            EtcdError: If the first snapshot does not arrive within the etcd client's timeout.
        """
        check_volume_id(volume_id)
        try:
            async with asyncio.timeout(self._etcd.timeout_s), self._changed:
                await self._changed.wait_for(lambda: self._revision > 0 or self._closed)
        except TimeoutError:
            raise self._last_error or EtcdUnavailableError(self._etcd.endpoint, "demands not read yet") from None
        last_sent: bytes | None = None
        while not self._closed:
            version = self._versions.get(volume_id, 0)
            latest = await self._build_map(volume_id)
            # The revision is set after the comparison, so that renewing a demand sends nothing.
            content = encode_proto(latest)
            if content != last_sent:
                last_sent = content
                latest.revision = self._revision
                yield latest
            await self._wait_for_change(volume_id, version)

    @property
    def _revision(self) -> int:
        return min(self._demands.revision, self._removals.revision)

    async def _wait_for_change(self, volume_id: str, version: int) -> None:
        async with self._changed:
            await self._changed.wait_for(lambda: self._closed or self._versions.get(volume_id, 0) != version)

    async def _build_map(self, volume_id: str) -> chunks_pb2.DemandMap:
        oldest_first = sorted(self._demands.by_volume.get(volume_id, {}).values(), key=lambda kv: kv.create_revision)
        demands = [_decode_demand(self._keys, kv) for kv in oldest_first]
        demands.sort(key=lambda demand: -demand.priority)
        demand_map = chunks_pb2.DemandMap(demands=demands[:MAX_DEMANDS_PER_MAP])
        if demands:
            with suppress(EtcdError):  # The chunk records are optional, because the worker can look them up.
                await self._attach_chunks(demand_map.demands)
        removals = self._removals.by_volume.get(volume_id, {})
        for key in sorted(removals)[:MAX_REMOVALS_PER_MAP]:
            _, _, fingerprint, chunk_hash = self._keys.split(key)
            demand_map.removals.add(fingerprint=fingerprint, owner=removals[key].value.decode(), hash=chunk_hash)
        return demand_map

    async def _attach_chunks(self, demands: Sequence[chunks_pb2.Demand]) -> None:
        result = await self._etcd.read([Get(self._keys.chunk(demand.fingerprint, demand.hash)) for demand in demands])
        for demand, kvs in zip(demands, result.reads, strict=True):
            if kvs:
                demand.chunk.ParseFromString(kvs[0].value)

    async def _follow(self, index: _VolumeIndex) -> None:
        async with aclosing(watch_prefix(self._etcd, index.prefix)) as events:
            async for event in events:
                match event:
                    case Snapshot(kvs, revision):
                        await self._notify(index.replace(kvs, revision))
                    case Changes(changes, revision):
                        await self._notify(index.apply(changes, revision))
                    case Lost(error):
                        self._last_error = error
                    case Resumed():
                        self._last_error = None

    async def _notify(self, volume_ids: set[str]) -> None:
        for volume_id in volume_ids:
            self._versions[volume_id] = self._versions.get(volume_id, 0) + 1
        async with self._changed:
            self._changed.notify_all()


def _decode_demand(keys: Keys, kv: KeyValue) -> chunks_pb2.Demand:
    _, fingerprint, chunk_hash, volume_id = keys.split(kv.key)
    fields = json.loads(kv.value)
    return chunks_pb2.Demand(
        fingerprint=fingerprint,
        hash=chunk_hash,
        volume_id=volume_id,
        priority=fields["priority"],
        requester=fields["requester"],
    )
