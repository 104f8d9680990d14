"""Tell workers what to delete from their own caches, and track how far each has carried out a purge.

The catalog does not know what workers hold. They poll the *cleanup rules*, which are the purge records and the
retention limits, and confirm their progress. A purge record is permanent, so a volume applies it whenever it returns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator

from segue.contracts.v1 import chunks_pb2, cleanup_pb2, maintenance_pb2, registration_pb2
from segue.controller.catalog_facts import SHORT_HASH_DIGITS
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Get, GetPrefix, Put
from segue_catalog.facts.garbage import decode_garbage
from segue_catalog.facts.retention import Retentions, new_cleanup_version
from segue_catalog.facts.schema import Keys, encode_proto, last_part
from segue_catalog.facts.validation import check_filters, check_volume_id, check_worker_id

_HASHES_PER_MESSAGE = 10_000
_COLLECTED_CACHE_MS = 60_000


class Cleanup:
    """Implements the calls in cleanup.proto. `now_ms` returns the Unix time in milliseconds."""

    def __init__(self, etcd: EtcdClient, keys: Keys, retentions: Retentions, *, now_ms: Callable[[], int]) -> None:
        self._etcd = etcd
        self._keys = keys
        self._retentions = retentions
        self._now_ms = now_ms
        # All workers ask for the collected chunks at the same moment, so they share one scan.
        self._collected_lock = asyncio.Lock()
        self._collected: list[str] = []
        self._collected_version = ""
        self._collected_ms = 0

    async def rules(self, known_version: str) -> cleanup_pb2.CleanupRules:
        """Return the rules, or only their version if the caller has them."""
        # The version is read first, so that a concurrent change makes the caller read the rules again.
        version = await self._version()
        if version == known_version:
            return cleanup_pb2.CleanupRules(version=version)
        return cleanup_pb2.CleanupRules(
            version=version, purges=await self._purges(), retentions=await self._retentions.list_all()
        )

    async def _version(self) -> str:
        stored = await self._etcd.get(self._keys.cleanup_version)
        return stored.value.decode() if stored else "initial"

    async def _purges(self) -> list[cleanup_pb2.PurgeRecord]:
        pages = self._etcd.scan(self._keys.purges)
        return [cleanup_pb2.PurgeRecord.FromString(kv.value) async for page in pages for kv in page]

    async def purge_writes(self, owner: str, include_pinned: bool) -> list[Put]:
        """Return the writes that order a new purge. The caller must hold the collection lock until they commit."""
        # The time keeps a serial from being issued again after etcd has lost its data.
        serial = max([self._now_ms(), *(purge.serial + 1 for purge in await self._purges())])
        record = cleanup_pb2.PurgeRecord(owner=owner, serial=serial, include_pinned=include_pinned)
        return [Put(self._keys.purge(owner), encode_proto(record)), new_cleanup_version(self._keys)]

    async def confirm(self, request: cleanup_pb2.ConfirmPurgesRequest) -> None:
        """Store a worker's progress."""
        check_worker_id(request.worker)
        if request.volume_id:
            check_volume_id(request.volume_id)
        stored = cleanup_pb2.StoredConfirmation(progress=request, confirmed_ms=self._now_ms())
        key = self._keys.confirmation(request.worker, request.volume_id)
        await self._etcd.transact(success=[Put(key, encode_proto(stored))])

    async def pending(self, owner: str) -> list[maintenance_pb2.PendingPurge]:
        """Return the registered workers and the volumes that have not finished the owner's latest purge."""
        keys = self._keys
        purges, confirmations = (await self._etcd.read([Get(keys.purge(owner)), GetPrefix(keys.confirmations)])).reads
        if not purges:
            return []
        serial = cleanup_pb2.PurgeRecord.FromString(purges[0].value).serial
        progress = {kv.key: cleanup_pb2.StoredConfirmation.FromString(kv.value).progress for kv in confirmations}

        def reason(confirmed: cleanup_pb2.ConfirmPurgesRequest | None) -> maintenance_pb2.PendingReason | None:
            if confirmed is None or confirmed.serial < serial:
                return maintenance_pb2.PENDING_REASON_UNCONFIRMED
            return confirmed.unfinished.get(owner)

        pending = []
        async for page in self._etcd.scan(keys.workers):
            for kv in page:
                if last_part(kv.key) == "endpoint":
                    endpoint = registration_pb2.Endpoint.FromString(kv.value)
                    worker, volume_id = endpoint.worker, endpoint.volume_id
                    if found := reason(progress.pop(keys.confirmation(worker, volume_id), None)):
                        pending.append(maintenance_pb2.PendingPurge(worker=worker, volume_id=volume_id, reason=found))
        # A stopped worker without a volume has lost its cache, or loses it with its ephemeral directory.
        down = maintenance_pb2.PENDING_REASON_WORKER_DOWN
        return pending + [
            maintenance_pb2.PendingPurge(worker=stopped.worker, volume_id=stopped.volume_id, reason=down)
            for stopped in progress.values()
            if stopped.volume_id and reason(stopped)
        ]

    async def pinned(self, owner: str) -> Iterator[cleanup_pb2.ShortHashes]:
        """Return the pinned chunks and their ancestors, of one owner or, if that is empty, of all."""
        check_filters(owner=owner)
        keys = self._keys
        pins = [keys.split(kv.key) async for page in self._etcd.scan(keys.records("pins")) for kv in page]
        wanted = {keys.chunk(fingerprint, chunk_hash) for _, fingerprint, chunk_hash in pins}
        kept: set[bytes] = set()
        while wanted:
            found = (await self._etcd.read([Get(key) for key in wanted])).by_key()
            wanted.clear()
            for key, kv in found.items():
                chunk = chunks_pb2.Chunk.FromString(kv.value)
                if owner in ("", chunk.owner):
                    kept.add(key)
                    if chunk.start:
                        wanted.add(keys.chunk(keys.split(key)[1], chunk.parent))
            wanted = {key for key in wanted if key not in kept}
        return _short_hashes(map(last_part, kept))

    async def collected(self) -> Iterator[cleanup_pb2.ShortHashes]:
        """Return the chunks that garbage collection has removed, and that have not been published again."""
        async with self._collected_lock:
            version, now_ms = await self._version(), self._now_ms()
            if version != self._collected_version or abs(now_ms - self._collected_ms) >= _COLLECTED_CACHE_MS:
                self._collected = await self._scan_collected()
                self._collected_version, self._collected_ms = version, now_ms
            return _short_hashes(self._collected)

    async def _scan_collected(self) -> list[str]:
        keys = self._keys
        collected: list[str] = []
        async for page in self._etcd.scan(keys.records("garbage")):
            # Workers have applied a purge once already, and their copies of its chunks are newer than it.
            chunk_keys = [
                keys.chunk(*keys.split(kv.key)[1:])
                for kv in page
                if any(entry.since_ms and not entry.lost for entry in decode_garbage(kv).values())
            ]
            published = (await self._etcd.read([Get(key) for key in chunk_keys])).by_key()
            collected += [last_part(key) for key in chunk_keys if key not in published]
        return collected


def _short_hashes(hashes: Iterable[str]) -> Iterator[cleanup_pb2.ShortHashes]:
    short = [chunk_hash[:SHORT_HASH_DIGITS] for chunk_hash in hashes]
    for start in range(0, len(short), _HASHES_PER_MESSAGE):
        yield cleanup_pb2.ShortHashes(hashes=bytes.fromhex("".join(short[start : start + _HASHES_PER_MESSAGE])))
