"""The worker's RAM and SSD tiers, and the only code that writes KV cache objects to them.

The checkpointer writes from its own threads. Restores must not wait for a write, so they queue *fills* for a
background thread. Both tiers are optional, and neither is durable: a failed or dropped write only means that a later
restore reads from a peer or S3.

Routers learn the RAM contents from heartbeats (`journal`), and the SSD contents from the catalog's *replica*
records.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

import numpy as np

from segue.chunks.cost import CostMeter
from segue.chunks.errors import TierError
from segue.chunks.tiers.base import TierKind
from segue.chunks.tiers.ram import RamTier
from segue.chunks.tiers.ssd import SsdTier
from segue.continuation.errors import ObjectError
from segue.continuation.keys import ObjectKey
from segue.continuation.layout import Layout
from segue.continuation.objects import open_by_key
from segue.contracts.v1 import chunks_pb2
from segue.service.logs import get_logger
from segue_worker.kv_transfer.catalog.replicas import ReplicaReporter
from segue_worker.kv_transfer.metrics import LocalCacheCounts
from segue_worker.kv_transfer.settings import SsdSettings, StorageSettings
from segue_worker.kv_transfer.threads import background_executor
from segue_worker.kv_transfer.tiers.journal import TierJournal

log = get_logger(__name__)

_IO_TIMEOUT_S = 60.0


class LocalCache:
    """Owns the RAM and SSD tiers. Thread-safe. The constructor blocks while it indexes and measures them.

    Args:
        settings: Sizes of the tiers and of the fill queue.
        layout: The model's layer groups.
        s3_meter: The cost of reading an evicted object from S3 again, which guides eviction.
        replicas: Receives changes to the SSD tier.
        counts: The metrics to update.

    Raises:
        TierError: If the SSD directory is unusable.
    """

    def __init__(
        self,
        settings: StorageSettings,
        layout: Layout,
        fingerprint: str,
        s3_meter: CostMeter,
        replicas: ReplicaReporter,
        counts: LocalCacheCounts,
    ) -> None:
        self.counts = counts
        self.journal = TierJournal(layout, fingerprint)
        self._replicas = replicas
        self._fill_executor = background_executor(1, "cache-fill")
        self._fill_lock = threading.Lock()
        self._free_fill_bytes = settings.fill_queue_bytes
        self._evicted_while_opening: list[ObjectKey] = []
        self.ram: RamTier | None = None
        self.ssd: SsdTier | None = None
        if settings.ssd is not None:
            self._open_ssd(settings.ssd, s3_meter)
        if settings.ram_bytes:
            self._open_ram(settings.ram_bytes, s3_meter if self.ssd is None else self.ssd.meter)

    def _open_ssd(self, settings: SsdSettings, reload_meter: CostMeter) -> None:
        self.ssd = SsdTier(
            settings.path,
            cap=settings.cap_bytes,
            keep_free=settings.keep_free_bytes,
            reload_ms=partial(_predict_ms, reload_meter),
            on_removed=self._on_ssd_removed,
        )
        with suppress(OSError):  # On a full disk, the tier starts with its default cost estimate.
            self.ssd.probe()
        while self._evicted_while_opening:
            self.report_replica(self._evicted_while_opening.pop(), chunks_pb2.REPLICA_STATE_REMOVED)
        # The previous process may have stopped before it reported its last files.
        for key in self.ssd.objects():
            self.report_replica(key, chunks_pb2.REPLICA_STATE_READY)

    def _open_ram(self, cap_bytes: int, reload_meter: CostMeter) -> None:
        self.ram = RamTier(
            cap_bytes,
            reload_ms=partial(_predict_ms, reload_meter),
            on_added=partial(self.journal.record, TierKind.RAM, present=True),
            on_removed=partial(self.journal.record, TierKind.RAM, present=False),
        )
        self.ram.probe()

    @property
    def tiers(self) -> list[RamTier | SsdTier]:
        """The configured tiers, fastest first."""
        return [tier for tier in (self.ram, self.ssd) if tier is not None]

    @property
    def volume_id(self) -> str:
        """The UUID of the SSD tier's directory, or empty without an SSD tier."""
        return "" if self.ssd is None else self.ssd.volume_id

    def is_on_ssd(self, key: ObjectKey) -> bool:
        """Return whether the SSD tier holds an object, without touching the disk."""
        return self.ssd is not None and key in self.ssd.find(key.fingerprint, key.owner, key.hash, key.group)

    def holds(self, fingerprint: str, owner: str, chunk_hash: str, group: str) -> bool:
        """Return whether every tier has a copy of an object, without touching the disk."""
        return all(tier.find(fingerprint, owner, chunk_hash, group) for tier in self.tiers)

    # --- Blocking operations ---

    def store(self, key: ObjectKey, data: memoryview) -> bool:
        """Cache a verified object in both tiers, as far as it fits. RAM keeps `data` itself, so it must not change.

        Returns:
            Whether the object is now on SSD. If so, the caller reports the replica once the catalog knows the chunk.
        """
        with suppress(TierError):  # The tiers count their own errors.
            if self.ram is not None:
                self.ram.adopt(key, data, verified=True)
        if self.ssd is None:
            return False
        try:
            self.ssd.put(key, [data], timeout_s=_IO_TIMEOUT_S)
        except TierError:
            return False
        return True

    def read_verified(
        self, fingerprint: str, owner: str, chunk_hash: str, group: str
    ) -> tuple[ObjectKey, memoryview] | None:
        """Return the key and a private copy of an intact cached object, or None. Corrupt copies are discarded."""
        for tier in self.tiers:
            for key in tier.find(fingerprint, owner, chunk_hash, group):
                try:
                    buffer = tier.get(key, 0, timeout_s=_IO_TIMEOUT_S)
                except TierError:
                    continue
                try:
                    open_by_key(buffer.data, key).release()
                    return key, np.frombuffer(buffer.data, np.uint8).copy().data
                except ObjectError as error:
                    tier.reject(key, error)
                finally:
                    buffer.release()
        return None

    def remove_chunks(self, chunks: Collection[tuple[str, str, str]]) -> None:
        """Delete chunks, given as (fingerprint, owner, hash), from both tiers."""
        for tier in self.tiers:
            for key in tier.objects():
                if (key.fingerprint, key.owner, key.hash) in chunks:
                    with suppress(TierError):
                        tier.remove(key, timeout_s=_IO_TIMEOUT_S)

    def close(self) -> None:
        """Finish the queued fills and close both tiers."""
        self._fill_executor.shutdown()
        for tier in self.tiers:
            tier.close()

    # --- Background fills, which may be queued from the event loop ---

    def fill(self, key: ObjectKey, data: memoryview) -> None:
        """Queue a `store` of a downloaded and verified object."""
        if self.tiers:
            self._queue_fill(data.nbytes, partial(self._store_and_report, key, data))

    def fill_ram_from_ssd(self, key: ObjectKey, size: int) -> None:
        """Queue a copy from SSD to RAM, unless the object is already there or cannot fit."""
        if self.ram is not None and self.ssd is not None and not self.ram.holds(key) and size <= self.ram.cap:
            self._queue_fill(size, partial(self._copy_to_ram, key, self.ssd, self.ram))

    def _queue_fill(self, size: int, write: Callable[[], None]) -> None:
        with self._fill_lock:
            if size > self._free_fill_bytes:
                self.counts.fills_dropped += 1
                return
            self._free_fill_bytes -= size
        self._fill_executor.submit(self._run_fill, size, write)

    def _run_fill(self, size: int, write: Callable[[], None]) -> None:
        try:
            write()
        except TierError:
            self.counts.fills_dropped += 1
        except Exception as error:  # The executor would hide it.
            self.counts.fills_dropped += 1
            log.error("caching a restored object failed", exc_info=error)
        finally:
            with self._fill_lock:
                self._free_fill_bytes += size

    def _store_and_report(self, key: ObjectKey, data: memoryview) -> None:
        if self.store(key, data):
            self.report_replica(key, chunks_pb2.REPLICA_STATE_READY)

    def _copy_to_ram(self, key: ObjectKey, ssd: SsdTier, ram: RamTier) -> None:
        buffer = ssd.get(key, 0, timeout_s=_IO_TIMEOUT_S)
        try:
            ram.put(key, [buffer.data], timeout_s=_IO_TIMEOUT_S)
        finally:
            buffer.release()

    # --- Advertising the contents ---

    def report_replica(self, key: ObjectKey, state: chunks_pb2.ReplicaState) -> None:
        """Queue a catalog update with the state of an object on this SSD."""
        self.journal.record(TierKind.SSD, key, state == chunks_pb2.REPLICA_STATE_READY)
        self._replicas.report(self.volume_id, key, state)

    def _on_ssd_removed(self, key: ObjectKey) -> None:
        if self.ssd is None:
            # The tier's constructor is trimming the directory to its capacity, and the volume id is not known yet.
            self._evicted_while_opening.append(key)
        elif other_computations := self.ssd.find(key.fingerprint, key.owner, key.hash, key.group):
            self.report_replica(other_computations[0], chunks_pb2.REPLICA_STATE_READY)
        else:
            self.report_replica(key, chunks_pb2.REPLICA_STATE_REMOVED)


def _predict_ms(meter: CostMeter, size: int) -> float:
    return meter.estimate().predict_ms(size)
