"""Reports admitted prompts to the catalog, so that it keeps their chunks in S3 and evicts unused ones first.

A background task sends the prompts in batches, so that no request waits for the catalog. Losing a report only makes a
chunk look older than it is.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

from segue.contracts.v1 import chunks_pb2
from segue.protocol.catalog_facts import SHORT_HASH_DIGITS
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogError

_INTERVAL_S = 5.0
_MAX_PENDING = 1_000
_BATCH_SIZE = 100


class UsageReporter:
    """Collects the distinct prompts and sends them every few seconds. Use it on the event loop only."""

    def __init__(self, catalog: CatalogClient) -> None:
        self._catalog = catalog
        self._pending: dict[str, chunks_pb2.Use] = {}  # By the prompt's last hash, oldest first.

    def record(self, owner: str, hashes: Sequence[str], prompt_chunks: int = 0) -> None:
        """Note the use of a prefix. If too many are waiting to be sent, forget the oldest.

        Args:
            owner: The tenant's id in object keys.
            hashes: The hashes of the prefix's chunks and its tail, in order.
            prompt_chunks: How many of these chunks precede the answer, so that the catalog keeps the sparse layer
                groups at that boundary. Pass 0 for a model without such groups.
        """
        if hashes:
            # To keep reports small, they carry only the first digits of each hash, concatenated.
            packed = bytes.fromhex("".join([chunk_hash[:SHORT_HASH_DIGITS] for chunk_hash in hashes]))
            self._pending[hashes[-1]] = chunks_pb2.Use(owner=owner, short_hashes=packed, prompt_chunks=prompt_chunks)
        if len(self._pending) > _MAX_PENDING:
            del self._pending[next(iter(self._pending))]

    async def run(self) -> None:
        """Flush until cancelled. Jitter keeps workers that started together from reporting together."""
        while True:
            await asyncio.sleep(_INTERVAL_S * random.uniform(0.8, 1.2))  # noqa: S311
            await self.flush()

    async def flush(self) -> None:
        """Send the collected prompts. If a call fails, the rest stays for the next flush."""
        # Prompts that arrive during this flush wait for the next, or a busy worker would never stop calling.
        pending = list(self._pending.items())
        for start in range(0, len(pending), _BATCH_SIZE):
            batch = dict(pending[start : start + _BATCH_SIZE])
            try:
                await self._catalog.record_use(list(batch.values()))
            except CatalogError:
                return
            for last_hash, use in batch.items():
                if self._pending.get(last_hash) is use:  # Otherwise the prompt was admitted again during the call.
                    del self._pending[last_hash]
