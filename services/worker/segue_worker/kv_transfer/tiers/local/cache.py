"""The worker's RAM and SSD tiers, which depend on no other service.

Objects enter RAM first, from the device or another tier. The checkpointer and restores then call `write_behind`, and
background threads write the objects to the SSD. A slow or hung disk therefore delays no request. It only ends up with
fewer objects. Neither tier is durable.

When the disk falls behind, writes are dropped. A chunk is useless without its parent, so the descendants of a dropped
chunk are dropped too, until the disk has caught up. The SSD thus keeps the start of a prefix, and not scattered chunks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial

from cachetools import LRUCache

from segue.continuation.keys import ObjectKey
from segue.service.logs import get_logger
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.metrics import LocalCacheCounts
from segue_worker.kv_transfer.settings import SsdSettings, StorageSettings
from segue_worker.kv_transfer.threads import lower_priority
from segue_worker.kv_transfer.tiers.base import TierKind
from segue_worker.kv_transfer.tiers.errors import TierError, TierTimeoutError
from segue_worker.kv_transfer.tiers.local.journal import TierJournal
from segue_worker.kv_transfer.tiers.local.ram import BorrowedObject, RamTier
from segue_worker.kv_transfer.tiers.metrics import Occupancy
from segue_worker.kv_transfer.tiers.ssd.tier import STALL_S, SsdTier
from segue_worker.read_cost import CostMeter

log = get_logger(__name__)

ObjectId = tuple[str, str, str, str]
"""Model fingerprint, owner, chunk hash and layer group: an object's key without its content id."""

_IO_TIMEOUT_S = 60.0
_CLOSE_TIMEOUT_S = 3.0
_WRITE_THREADS = 4
_MAX_DROPPED_CHUNKS = 4_096


class LocalCache:
    """Owns the RAM and SSD tiers. Thread-safe. The constructor blocks while it indexes and measures the SSD.

    Args:
        settings: Sizes of the tiers.
        memory: The engine's host memory.
        journal: Receives the changes to both tiers.
        s3_meter: The measured speed of S3. Eviction weighs the cost of reading an object again.
        counts: The metrics to update.

    Attributes:
        ssd: None if no directory is configured, or if its disk hung at startup.
        tiers: The tiers that restores and peers may use, fastest first.

    Raises:
        TierError: If the SSD directory is unusable.
    """

    def __init__(
        self,
        settings: StorageSettings,
        memory: memoryview,
        journal: TierJournal,
        s3_meter: CostMeter,
        counts: LocalCacheCounts,
    ) -> None:
        self.counts = counts
        self.journal = journal
        self._writers = DaemonExecutor(_WRITE_THREADS, "ssd-write", initializer=lower_priority)
        self._lock = threading.Lock()
        self._write_ended = threading.Condition(self._lock)
        self._writes: dict[ObjectKey, Future[None]] = {}  # The SSD writes that are queued or running.
        # Each write keeps its object in RAM. This is how many more bytes writes may hold before new ones are dropped.
        # Writes get half of the RAM tier, so that a slow disk leaves the rest evictable, but at least their own buffer.
        self._free_write_bytes = max(settings.write_buffer_bytes, settings.ram_bytes // 2)
        # The hashes of the chunks whose writes have been dropped since the disk last caught up.
        self._dropped_chunks: LRUCache[str, None] = LRUCache(_MAX_DROPPED_CHUNKS)

        self.ssd = None if settings.ssd is None else self._open_ssd(settings.ssd, s3_meter)
        self._ssd_hung_at_startup = settings.ssd is not None and self.ssd is None
        self._ssd_is_ephemeral = settings.ssd is not None and settings.ssd.ephemeral

        # With `ram_bytes` 0, objects still pass through RAM, but restores and peers do not look for them there.
        self._caches_in_ram = settings.ram_bytes > 0
        # An object that RAM has evicted would be read again from the SSD, or without one from S3.
        reload_meter = s3_meter if self.ssd is None else self.ssd.meter
        self.ram = RamTier(
            memory,
            cap=settings.ram_bytes or settings.write_buffer_bytes,  # Without a RAM tier, only writes wait here.
            reload_ms=partial(_predict_ms, reload_meter),
            on_changed=self._on_ram_changed,
        )

        self.tiers: list[RamTier | SsdTier] = []
        if self._caches_in_ram:
            self.tiers.append(self.ram)
        if self.ssd is not None:
            self.tiers.append(self.ssd)

    def _open_ssd(self, settings: SsdSettings, reload_meter: CostMeter) -> SsdTier | None:
        try:
            ssd = SsdTier(
                settings.path,
                cap=settings.cap_bytes,
                keep_free=settings.keep_free_bytes,
                reload_ms=partial(_predict_ms, reload_meter),
                on_changed=partial(self.journal.record, TierKind.SSD),
                on_stalled=self._drop_queued_writes,
            )
        except TierTimeoutError as error:
            log.error("running without the SSD tier until the next restart", error=str(error))
            return None
        # Measure the disk's speed. If it is full or hangs, the default estimate stays.
        with DaemonExecutor(1, "ssd-probe") as thread:
            wait([thread.submit(ssd.probe)], timeout=STALL_S)
        return ssd

    def _on_ram_changed(self, key: ObjectKey, present: bool) -> None:
        if self._caches_in_ram:
            self.journal.record(TierKind.RAM, key, present)

    @property
    def volume_id(self) -> str:
        """The UUID of the SSD tier's directory, or empty if there is none or it is ephemeral."""
        return "" if self.ssd is None or self._ssd_is_ephemeral else self.ssd.volume_id

    @property
    def pending_writes(self) -> int:
        """The number of objects that are waiting for the SSD, or being written to it."""
        return len(self._writes)

    def occupancy(self) -> dict[TierKind, Occupancy]:
        """Return the state of each tier. An SSD that hung at startup counts as stalled."""
        states = {tier.kind: tier.occupancy() for tier in self.tiers}
        if self._ssd_hung_at_startup:
            states[TierKind.SSD] = Occupancy(stalled=1)
        return states

    def in_ram(self, object_id: ObjectId) -> bool:
        """Return whether a restore would find an object in RAM."""
        return self._caches_in_ram and bool(self.ram.find(*object_id))

    def has(self, object_id: ObjectId) -> bool:
        """Return whether a restore would find an object in RAM or on the SSD."""
        return any(tier.find(*object_id) for tier in self.tiers)

    def borrow(self, object_id: ObjectId, *, is_use: bool = True) -> BorrowedObject | None:
        """Return any copy of an object in RAM, or None. The caller must release it.

        Args:
            is_use: True if a request needs the object, which counts as a cache hit. False if it is only copied to the
                SSD or S3. With `ram_bytes` 0, RAM is only a buffer for such copies, and a request finds nothing.
        """
        if is_use and not self._caches_in_ram:
            return None
        for key in self.ram.find(*object_id):
            borrowed = self.ram.borrow(key, is_use=is_use)
            if borrowed is not None:
                return borrowed
        return None

    def write_behind(self, cached: BorrowedObject) -> None:
        """Queue an object for the SSD, unless it is there already or the disk is too far behind. This never blocks.

        The write borrows the object for itself, so the caller may release `cached` at once.
        """
        key = cached.key
        view = cached.view
        if self.ssd is None or self.ssd.find(key.fingerprint, key.owner, key.hash, key.group):
            return
        with self._lock:
            if key in self._writes:
                return
            if not self._writes:
                # The disk has caught up. Descendants are written again, since another tier may have their parents.
                self._dropped_chunks.clear()

            parent_was_dropped = view.metadata.parent in self._dropped_chunks
            disk_is_behind = self.ssd.stalled or cached.size > self._free_write_bytes
            # Later chunks depend only on this chunk's full-attention groups, so only those mark it as dropped.
            is_full_attention = not view.group.window
            if disk_is_behind or parent_was_dropped:
                self.counts.ssd_writes_dropped += 1
                if is_full_attention:
                    self._dropped_chunks[key.hash] = None
                return

            borrowed = self.ram.borrow(key, is_use=False)
            if borrowed is None:
                return  # `remove` has just taken it.
            if is_full_attention:
                self._dropped_chunks.pop(key.hash, None)
            write = self._writers.submit(self._write, self.ssd, borrowed)
            self._writes[key] = write
            self._free_write_bytes -= borrowed.size
        write.add_done_callback(partial(self._end_write, borrowed))

    def _write(self, ssd: SsdTier, borrowed: BorrowedObject) -> None:
        key = borrowed.key
        if self._was_removed(key):
            return
        ssd.put(key, [borrowed.view.data], timeout_s=_IO_TIMEOUT_S)
        if self._was_removed(key):  # A purge or an expiry during the write could not see the file yet.
            ssd.remove(key, timeout_s=_IO_TIMEOUT_S)

    def _end_write(self, borrowed: BorrowedObject, write: Future[None]) -> None:
        error = None if write.cancelled() else write.exception()
        if error is not None and not isinstance(error, TierError):
            log.error("writing an object to the SSD failed", exc_info=error)
        borrowed.release()
        with self._lock:
            if write.cancelled() or error is not None:
                self.counts.ssd_writes_dropped += 1
            self._free_write_bytes += borrowed.size
            del self._writes[borrowed.key]
            self._write_ended.notify_all()

    def _drop_queued_writes(self) -> None:
        """Cancel the writes that no thread has begun. Each cancellation calls `_end_write`, which takes the lock."""
        with self._lock:
            writes = list(self._writes.values())
        for write in writes:
            write.cancel()

    def _was_removed(self, key: ObjectKey) -> bool:
        """Return whether `remove` has taken a borrowed object. Nothing else makes such an object leave RAM."""
        return key not in self.ram.find(key.fingerprint, key.owner, key.hash, key.group)

    def keys_being_written(self) -> set[ObjectKey]:
        """Return the objects that are waiting for the SSD, or being written to it."""
        with self._lock:
            return set(self._writes)

    def remove(self, matches: Callable[[ObjectKey], bool]) -> None:
        """Take objects out of both tiers without waiting for the disk.

        Their files can no longer be read, but stay until the caller runs `ssd.delete_hidden`. A write that is under
        way deletes its own file when it ends.
        """
        for key in filter(matches, self.ram.objects()):
            self.ram.remove(key)
        if self.ssd is not None:
            self.ssd.hide(matches)

    def close(self) -> None:
        """Give the queued writes a few seconds, and close both tiers."""
        self._writers.shutdown()
        if self.ssd is not None and not self.ssd.stalled:
            with self._lock:
                self._write_ended.wait_for(lambda: not self._writes, _CLOSE_TIMEOUT_S)
        self._drop_queued_writes()
        self.ram.close()
        if self.ssd is not None:
            self.ssd.close()


def _predict_ms(meter: CostMeter, size: int) -> float:
    return meter.estimate().predict_ms(size)
