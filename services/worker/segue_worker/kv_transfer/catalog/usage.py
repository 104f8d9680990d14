"""Reports restored KV cache chunks to the catalog, whose garbage collector keeps recently used chunks."""

from __future__ import annotations

import asyncio
import random
from itertools import islice

from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogError, ChunkId

_INTERVAL_S = 60.0
_MAX_PENDING = 10_000
_BATCH_SIZE = 1_000


class UsageReporter:
    """Collects the set of used chunks and sends it about once a minute. Use it on the event loop only."""

    def __init__(self, catalog: CatalogClient) -> None:
        self._catalog = catalog
        self._pending: set[ChunkId] = set()

    def record(self, fingerprint: str, chunk_hash: str) -> None:
        """Note that a chunk was restored, unless the set is full."""
        if len(self._pending) < _MAX_PENDING:
            self._pending.add((fingerprint, chunk_hash))

    async def run(self) -> None:
        """Flush until cancelled. Jitter keeps workers that started together from reporting together."""
        while True:
            await asyncio.sleep(_INTERVAL_S * random.uniform(0.8, 1.2))  # noqa: S311
            await self.flush()

    async def flush(self) -> None:
        """Send the collected chunks. If a call fails, the rest stays for the next flush."""
        while batch := list(islice(self._pending, _BATCH_SIZE)):
            try:
                await self._catalog.record_use(batch)
            except CatalogError:
                return
            self._pending.difference_update(batch)
