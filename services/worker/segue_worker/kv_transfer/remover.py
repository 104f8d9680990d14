"""Deletes this worker's copies of the chunks that the catalog has removed.

The catalog streams the pending removals of the worker's SSD volume. Each chunk is deleted from RAM and SSD, and the
catalog lists its removal until that is confirmed.
"""

from __future__ import annotations

import asyncio

from segue.contracts.v1 import chunks_pb2
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogError, ChunkId
from segue_worker.kv_transfer.retry import RetryDelay
from segue_worker.kv_transfer.threads import background_executor
from segue_worker.kv_transfer.tiers.local_cache import LocalCache


class ChunkRemover:
    """Carries out the removals for a cache that has an SSD tier."""

    def __init__(self, cache: LocalCache, catalog: CatalogClient) -> None:
        self._cache = cache
        self._catalog = catalog
        self._executor = background_executor(1, "remove")
        self._pending: dict[ChunkId, chunks_pb2.Removal] = {}
        self._updated = asyncio.Event()

    async def run(self) -> None:
        """Work until cancelled, then wait for the running deletion to finish."""
        try:
            async with asyncio.TaskGroup() as tasks:
                watch = self._catalog.watch_removals(self._cache.volume_id, self.update)
                tasks.create_task(watch, name="removal watch")
                tasks.create_task(self._removal_loop(), name="removals")
        finally:
            await asyncio.to_thread(self._executor.shutdown)

    def update(self, pending: chunks_pb2.PendingRemovals) -> None:
        """Replace the pending removals with the catalog's latest list."""
        self._pending = {(removal.fingerprint, removal.hash): removal for removal in pending.removals}
        self._updated.set()

    async def _removal_loop(self) -> None:
        loop, retry = asyncio.get_running_loop(), RetryDelay()
        while True:
            batch = dict(self._pending)
            if not batch:
                self._updated.clear()
                await self._updated.wait()
                continue
            chunks = {(removal.fingerprint, removal.owner, removal.hash) for removal in batch.values()}
            await loop.run_in_executor(self._executor, self._cache.remove_chunks, chunks)
            try:
                await self._catalog.confirm_removals(self._cache.volume_id, batch)
            except CatalogError:
                await retry.wait()
                continue
            retry.reset()
            for chunk in batch:
                self._pending.pop(chunk, None)
