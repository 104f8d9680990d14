"""Copies KV cache chunks to this worker's SSD, and deletes local copies, at the catalog's request.

The catalog streams two lists for each worker's SSD:

- A *demand* asks for a chunk to be copied here ahead of its use. The promoter reads each object from RAM or S3,
  verifies it, writes it to SSD, and then withdraws the demand. The replica is reported as COPYING, then as READY or
  FAILED. A failed demand is retried later.
- A *removal* names a chunk that the catalog has deleted. The promoter deletes it from RAM and SSD and confirms that.

A demand that disappears deletes nothing. All copying runs on low-priority threads within a byte limit.

A *receipt* is the part of a chunk's catalog record that names one stored object: its key, size and content hash.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from itertools import islice

from segue.chunks.errors import TierError
from segue.chunks.gate import ByteGate
from segue.chunks.tiers.base import Source, Transfer
from segue.continuation.errors import IdentityError, ObjectError
from segue.continuation.keys import ObjectKey, parse_key
from segue.continuation.objects import open_by_key
from segue.contracts.v1 import chunks_pb2
from segue.service.logs import get_logger
from segue.supervision import run_to_completion
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogError, ChunkId
from segue_worker.kv_transfer.metrics import PlacementCounts
from segue_worker.kv_transfer.retry import RetryDelay
from segue_worker.kv_transfer.settings import PromoterSettings
from segue_worker.kv_transfer.threads import background_executor
from segue_worker.kv_transfer.tiers.tier_set import TierSet

log = get_logger(__name__)

_REMOVAL_BATCH_SIZE = 1_000


class Promoter:
    """Carries out the demands and removals for one SSD tier."""

    def __init__(
        self, tiers: TierSet, catalog: CatalogClient, settings: PromoterSettings, counts: PlacementCounts
    ) -> None:
        self._cache = tiers.local
        self._store = tiers.store
        self._catalog = catalog
        self._settings = settings
        self._counts = counts
        self._gate = ByteGate(settings.max_bytes)
        self._executor = background_executor(settings.max_copies, "promote")
        self._demands: dict[ChunkId, chunks_pb2.Demand] = {}  # In the catalog's order: highest priority first.
        self._removals: dict[ChunkId, chunks_pb2.Removal] = {}
        self._retry_at: dict[ChunkId, float] = {}
        self._in_progress: set[ChunkId] = set()
        self._updated = asyncio.Event()

    async def run(self) -> None:
        """Work until cancelled, then wait for the running copies to stop."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._catalog.watch_demands(self._cache.volume_id, self.update), name="demand watch")
                tasks.create_task(self._removal_loop(), name="removals")
                for number in range(self._settings.max_copies):
                    tasks.create_task(self._demand_loop(), name=f"promoter {number}")
        finally:
            await asyncio.to_thread(self._executor.shutdown)

    def update(self, demand_map: chunks_pb2.DemandMap) -> None:
        """Replace all demands and removals with the catalog's latest lists."""
        self._demands = {(demand.fingerprint, demand.hash): demand for demand in demand_map.demands}
        self._removals = {(removal.fingerprint, removal.hash): removal for removal in demand_map.removals}
        self._retry_at = {chunk: when for chunk, when in self._retry_at.items() if chunk in self._demands}
        self._counts.demands = len(self._demands)
        self._updated.set()

    async def _wait_for_update(self, timeout_s: float | None = None) -> None:
        self._updated.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._updated.wait()

    # --- Demands ---

    async def _demand_loop(self) -> None:
        while True:
            now = time.monotonic()
            chunk = self._next_demand(now)
            if chunk is None:
                next_retry_s = min((when - now for when in self._retry_at.values() if when > now), default=None)
                await self._wait_for_update(next_retry_s)
                continue
            self._in_progress.add(chunk)
            if await self._meet(self._demands[chunk]):
                await self._withdraw(chunk)
            else:
                self._retry_at[chunk] = time.monotonic() + self._settings.retry_s
            self._in_progress.remove(chunk)

    def _next_demand(self, now: float) -> ChunkId | None:
        for chunk in self._demands:
            if chunk not in self._in_progress and self._retry_at.get(chunk, now) <= now:
                return chunk
        return None

    async def _meet(self, demand: chunks_pb2.Demand) -> bool:
        """Copy the chunk's missing objects, and return whether the demand is finished."""
        if not demand.HasField("chunk"):
            self._counts.obsolete += 1
            return True
        missing = [receipt for receipt in demand.chunk.receipts if not self._is_on_ssd(demand, receipt.group)]
        if not missing:
            self._counts.already_present += 1
            return True
        copied = [await self._promote_object(demand, receipt) for receipt in missing]
        if not all(copied):
            self._counts.failed += 1
            return False
        self._counts.met += 1
        return True

    def _is_on_ssd(self, demand: chunks_pb2.Demand, group: str) -> bool:
        ssd = self._cache.ssd
        return ssd is not None and bool(ssd.find(demand.fingerprint, demand.chunk.owner, demand.hash, group))

    async def _promote_object(self, demand: chunks_pb2.Demand, receipt: chunks_pb2.Receipt) -> bool:
        """Copy the S3 object that `receipt` describes to SSD, and return whether that succeeded."""
        try:
            key = parse_key(receipt.key)
        except IdentityError as error:
            log.warning("demand has an invalid object key", key=receipt.key, error=str(error))
            return False
        if (key.fingerprint, key.hash, key.group) != (demand.fingerprint, demand.hash, receipt.group):
            log.warning("demand has the object key of a different chunk", key=receipt.key)
            return False
        await self._gate.acquire(receipt.size)
        self._counts.copying += 1
        self._counts.copying_bytes = self._gate.used
        transfer = Transfer()
        try:
            copy = asyncio.get_running_loop().run_in_executor(self._executor, self._copy, key, receipt.size, transfer)
            await run_to_completion(copy, on_cancel=transfer.set)
        except (TierError, ObjectError, OSError) as error:
            log.warning("copy to SSD failed; will retry", chunk=demand.hash[:16], group=key.group, error=str(error))
            return False
        finally:
            self._gate.release(receipt.size)
            self._counts.copying -= 1
            self._counts.copying_bytes = self._gate.used
        self._counts.copied += 1
        self._counts.copied_bytes += receipt.size
        return True

    def _copy(self, key: ObjectKey, size: int, transfer: Transfer) -> None:
        """Copy one object and report its replica state. Runs on a thread, so cancellation cannot skip a report."""
        self._cache.report_replica(key, chunks_pb2.REPLICA_STATE_COPYING)
        try:
            self._copy_from_nearest(key, size, transfer)
        except Exception:
            self._cache.report_replica(key, chunks_pb2.REPLICA_STATE_FAILED)
            raise
        self._cache.report_replica(key, chunks_pb2.REPLICA_STATE_READY)

    def _copy_from_nearest(self, key: ObjectKey, size: int, transfer: Transfer) -> None:
        if self._cache.ram is not None:
            with suppress(TierError, ObjectError):
                self._copy_from(self._cache.ram, key, size, transfer)
                return
        self._copy_from(self._store, key, size, transfer)

    def _copy_from(self, source: Source, key: ObjectKey, size: int, transfer: Transfer) -> None:
        buffer = source.get(key, size, timeout_s=self._settings.read_timeout_s, abort=transfer)
        try:
            open_by_key(buffer.data, key).release()  # Verifies the bytes against the key.
            self._cache.store_on_ssd(key, buffer.data)
        except ObjectError as error:
            self._counts.corrupt += 1
            source.reject(key, error)
            raise
        finally:
            buffer.release()

    async def _withdraw(self, chunk: ChunkId) -> None:
        self._demands.pop(chunk, None)
        self._counts.demands = len(self._demands)
        # No retry is needed: the demand expires, and if it is listed again before that, nothing is left to copy.
        with suppress(CatalogError):
            await self._catalog.remove_demand(self._cache.volume_id, chunk)

    # --- Removals ---

    async def _removal_loop(self) -> None:
        loop, retry = asyncio.get_running_loop(), RetryDelay()
        while True:
            batch = dict(islice(self._removals.items(), _REMOVAL_BATCH_SIZE))
            if not batch:
                await self._wait_for_update()
                continue
            chunks = {(removal.fingerprint, removal.owner, removal.hash) for removal in batch.values()}
            self._counts.removed += await loop.run_in_executor(self._executor, self._cache.remove_chunks, chunks)
            try:
                await self._catalog.confirm_removals(self._cache.volume_id, batch)
            except CatalogError:
                await retry.wait()
                continue
            retry.reset()
            for chunk in batch:
                self._removals.pop(chunk, None)
