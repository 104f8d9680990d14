"""Reports to the catalog which KV cache objects are on this worker's SSD, so that routers and peers can find them.

Updates are batched in the background, and only the latest state of each object is sent. A delay is harmless: local
restores consult the SSD tier itself, and a peer that asks for a deleted file tries its next source.

The catalog ignores updates about chunks that it does not know, such as files written just before a crash. They are not
retried, because checkpointing the chunk again also reports its replica.
"""

from __future__ import annotations

import asyncio
import threading
from collections import OrderedDict
from typing import NamedTuple

from segue.continuation.keys import ObjectKey
from segue.contracts.v1 import chunks_pb2
from segue.supervision import run_to_completion
from segue_worker.kv_transfer.catalog.client import CatalogClient, CatalogRefusedError, CatalogUnavailableError
from segue_worker.kv_transfer.metrics import ReplicaCounts
from segue_worker.kv_transfer.retry import RetryDelay

_MAX_PENDING = 100_000
# The catalog accepts 1,000, but building a request of that size would stall the event loop.
_BATCH_SIZE = 100
_BATCH_DELAY_S = 0.25

_ReplicaId = tuple[str, str, str]
"""Model fingerprint, chunk hash and layer group. The catalog keeps one replica per SSD for each."""


class _Update(NamedTuple):
    volume_id: str
    key: ObjectKey
    state: chunks_pb2.ReplicaState

    def to_proto(self) -> chunks_pb2.ReplicaUpdate:
        key = self.key
        replica = chunks_pb2.Replica(
            volume_id=self.volume_id, group=key.group, state=self.state, content_id=key.content_id
        )
        return chunks_pb2.ReplicaUpdate(fingerprint=key.fingerprint, hash=key.hash, replica=replica)


class ReplicaReporter:
    """A bounded queue of replica updates for one SSD. Create it on the event loop that calls `run`."""

    def __init__(self, catalog: CatalogClient, counts: ReplicaCounts) -> None:
        self._catalog = catalog
        self._counts = counts
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._pending: OrderedDict[_ReplicaId, _Update] = OrderedDict()
        self._has_updates = asyncio.Event()

    def report(self, volume_id: str, key: ObjectKey, state: chunks_pb2.ReplicaState) -> None:
        """Queue an object's new state, dropping the oldest update if the queue is full. Thread-safe."""
        replica_id = (key.fingerprint, key.hash, key.group)
        with self._lock:
            was_empty = not self._pending
            self._pending[replica_id] = _Update(volume_id, key, state)
            self._pending.move_to_end(replica_id)
            if len(self._pending) > _MAX_PENDING:
                self._pending.popitem(last=False)
                self._counts.updates["dropped"] += 1
            self._counts.waiting = len(self._pending)
        if was_empty and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._has_updates.set)

    async def run(self) -> None:
        """Send updates until cancelled."""
        while True:
            await self._has_updates.wait()
            await asyncio.sleep(_BATCH_DELAY_S)
            self._has_updates.clear()
            retry = RetryDelay()
            while not await self.flush():
                await retry.wait()

    async def flush(self) -> bool:
        """Send all queued updates. Return False, and keep the unsent ones, if the catalog is unavailable."""
        while batch := self._take_batch():
            updates = [update.to_proto() for update in batch.values()]
            try:
                # An abandoned call could be applied after the next one and overwrite a newer state.
                unknown_chunks = await run_to_completion(self._catalog.set_replicas(updates))
            except CatalogRefusedError:
                self._counts.updates["dropped"] += len(updates)
            except CatalogUnavailableError:
                self._requeue(batch)
                return False
            except asyncio.CancelledError:
                self._requeue(batch)
                raise
            else:
                ignored = sum(update.hash in unknown_chunks for update in updates)
                self._counts.updates["unknown_chunk"] += ignored
                self._counts.updates["recorded"] += len(updates) - ignored
        return True

    def _take_batch(self) -> dict[_ReplicaId, _Update]:
        with self._lock:
            size = min(_BATCH_SIZE, len(self._pending))
            batch = dict(self._pending.popitem(last=False) for _ in range(size))
            self._counts.waiting = len(self._pending)
            return batch

    def _requeue(self, batch: dict[_ReplicaId, _Update]) -> None:
        """Return updates to the front of the queue, except those that a newer update has superseded."""
        with self._lock:
            for replica_id, update in reversed(batch.items()):
                if replica_id not in self._pending:
                    self._pending[replica_id] = update
                    self._pending.move_to_end(replica_id, last=False)
            self._counts.waiting = len(self._pending)
