"""The SSD tier: KV cache chunks as files in the worker's chunk directory.

A read borrows the file, which protects it from eviction. A write evicts other files until
it fits both the tier's capacity and the file system's free space. If it cannot fit, it is refused. Files that fail
verification are set aside for inspection.

The directory may be emptied or deleted while in use: the next write or failed read recreates it and forgets the lost
files. Tier methods report disk errors as `TierError`, never as `OSError`, so callers carry on with other tiers.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from segue.chunks.cost import CostMeter, ReadCost
from segue.chunks.errors import (
    AbortedError,
    DirectoryError,
    MissingObjectError,
    SizeMismatchError,
    TierClosedError,
    TierFullError,
    TierTimeoutError,
)
from segue.chunks.tiers.base import Parts, StoredObject, TierKind, Transfer, size_of
from segue.chunks.tiers.cache_index import CacheIndex, Entry
from segue.chunks.tiers.eviction import EvictionOrder
from segue.chunks.tiers.metrics import Occupancy, TierCounts
from segue.chunks.tiers.ssd_files import DirectoryFiles, drop_page_cache, read_and_discard, sync_folder
from segue.continuation.errors import ObjectError
from segue.continuation.keys import ObjectKey

_LOG = logging.getLogger(__name__)

_WARNING_INTERVAL_S = 300.0
_SHARE_HALF_LIFE_S = 7_200.0
_FULL_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_INITIAL_COST = ReadCost(latency_ms=0.5, bytes_per_ms=800_000)
_DEFAULT_RELOAD_COST = ReadCost(latency_ms=5.0, bytes_per_ms=200_000)
FULL_COOLDOWN_S = 10.0


class SsdTier:
    """A `StorageTier` in a local directory, whose contents survive worker restarts.

    Args:
        root: The directory. It is created if necessary.
        cap: Capacity in bytes, including writes in progress.
        keep_free: Bytes of the file system to leave free for other users.
        reload_ms: Predicts the time to fetch an evicted object of a given size again. It sets the eviction order.
        on_changed: Told whether a file is present, for each file at the start and after one has come or gone.
        full_cooldown_s: How long writes are refused after one fails on a full disk.

    Raises:
        DirectoryError: If the directory is not writable or another process is using it.
    """

    kind = TierKind.SSD

    def __init__(
        self,
        root: Path,
        *,
        cap: int,
        keep_free: int = 0,
        reload_ms: Callable[[int], float] = _DEFAULT_RELOAD_COST.predict_ms,
        on_changed: Callable[[ObjectKey, bool], None] = lambda key, present: None,
        full_cooldown_s: float = FULL_COOLDOWN_S,
    ) -> None:
        self._files = DirectoryFiles(root)
        self._index = CacheIndex(cap, EvictionOrder(reload_ms, _SHARE_HALF_LIFE_S))
        self._keep_free, self._on_changed, self._full_cooldown_s = keep_free, on_changed, full_cooldown_s
        self.meter = CostMeter(_INITIAL_COST)
        self._lock = threading.Lock()
        self._write_finished = threading.Condition(self._lock)
        self._writing: set[ObjectKey] = set()
        self._cooldown_until = 0.0
        self._next_warning = 0.0
        self._closed = False
        self.counts = TierCounts()
        self._index_existing_files()

    @property
    def volume_id(self) -> str:
        """The directory's UUID, under which the catalog records its replicas."""
        return self._files.volume_id

    @property
    def used(self) -> int:
        """Bytes counted against the cap."""
        return self._index.used

    @property
    def cap(self) -> int:
        return self._index.cap

    def occupancy(self) -> Occupancy:
        return self._index.occupancy()

    def objects(self) -> tuple[ObjectKey, ...]:
        """Return the keys of all stored objects."""
        with self._lock:
            return tuple(entry.key for entry in self._index)

    def find(self, fingerprint: str, owner: str, chunk_hash: str, group: str) -> tuple[ObjectKey, ...]:
        """Return the keys stored for one layer group of a chunk, with any content id."""
        with self._lock:
            return self._index.find(fingerprint, owner, chunk_hash, group)

    def _index_existing_files(self) -> None:
        files = sorted(self._files.scan(), key=lambda file: file.used_ns)
        now_ns = time.time_ns()
        for file in files:
            if file.key is None:
                self._files.set_aside(file.path, "unknown")
            else:
                self._index.add(file.key, file.size, idle_s=max(0, now_ns - file.used_ns) / 1e9)
                self._on_changed(file.key, True)
        with self._lock:
            removed = self._evict_down_to(self.cap)
        self._notify_removed(removed)

    def _recover(self) -> None:
        """Forget files that were deleted from outside, and recreate the directory if necessary.

        Raises:
            DirectoryError: If the directory cannot be recreated. The next write tries again.
        """
        # Scan without the lock, which lookups need; each miss is confirmed under it.
        missing = [key for key in self.objects() if not self._files.exists(key)]
        lost: list[Entry] = []
        root = self._files.root
        try:
            with self._lock:
                if self._closed:
                    return
                for key in missing:
                    entry = self._index.get(key)
                    if entry is not None and not self._files.exists(key):
                        lost.append(entry)
                        if self._index.remove(entry):
                            self._index.free(entry)
                self.counts.errors["missing"] += len(lost)
                if not self._files.intact():
                    self._files.recreate()
                    _LOG.warning("chunk directory %s was emptied or deleted; recreated it", root)
                elif lost:
                    _LOG.warning("files were deleted from chunk directory %s; dropped them from the index", root)
        except (OSError, DirectoryError) as error:
            self._note_io_error(error)
            raise DirectoryError(
                f"chunk directory {root} cannot be recreated ({error})", remedy="check the disk"
            ) from error
        finally:
            self._notify_removed(lost)

    def _note_io_error(self, error: Exception) -> None:
        """Count a disk error. A broken disk fails every operation, so the warning is rate-limited."""
        self.counts.errors["failed"] += 1
        if (now := time.monotonic()) >= self._next_warning:
            self._next_warning = now + _WARNING_INTERVAL_S
            _LOG.warning("chunk directory %s is failing (%s); check the disk", self._files.root, error)

    def probe(self, size: int = 8 << 20) -> None:
        """Measure disk read speed on a temporary file, bypassing the page cache. May raise `OSError`."""
        path = self._files.write_temporary([memoryview(os.urandom(size))])
        try:
            drop_page_cache(path)
            started = time.monotonic()
            read_and_discard(path, 4096)
            first_block_done = time.monotonic()
            read_and_discard(path, size)
            self.meter.observe(4096, (first_block_done - started) * 1e3)
            self.meter.observe(size, (time.monotonic() - first_block_done) * 1e3)
        finally:
            path.unlink(missing_ok=True)

    def read_into(
        self, key: ObjectKey, buffer: memoryview, *, timeout_s: float, abort: Transfer | None = None
    ) -> ObjectKey:
        """Read an object's file. Raises `SizeMismatchError` unless it is as long as the buffer."""
        if (size := self.read_range(key, 0, buffer, abort=abort)) != buffer.nbytes:
            raise SizeMismatchError(f"{key.text} has {size} bytes, expected {buffer.nbytes}", remedy="try another tier")
        self.counts.record_read(size)
        return key

    def read_range(self, key: ObjectKey, offset: int, buffer: memoryview, *, abort: Transfer | None = None) -> int:
        """Fill a buffer from `offset` on, as far as the file goes, and return the size of the whole file."""
        if abort is not None and abort.is_set():
            raise AbortedError(f"read of {key.text} was cancelled")
        with self._lock:
            self._check_open()
            entry = self._index.get(key)
            if entry is None:
                raise MissingObjectError(f"{key.text} is not in the chunk directory", remedy="try another tier")
            self._index.borrow(entry, is_use=offset == 0)
        try:
            size = self._files.read(key, offset, buffer)
        except OSError as error:
            if isinstance(error, FileNotFoundError):
                with suppress(DirectoryError):
                    self._recover()
            else:
                self._note_io_error(error)
            self._release(entry, vanished=True)
            raise MissingObjectError(
                f"{key.text} cannot be opened ({error.strerror})", remedy="try another tier"
            ) from error
        self._release(entry)
        return size

    def stat(self, key: ObjectKey, *, timeout_s: float) -> StoredObject | None:
        """Return the object's size from the index, or None if it is not stored."""
        with self._lock:
            self._check_open()
            entry = self._index.get(key)
            return None if entry is None else StoredObject(entry.size)

    def _release(self, entry: Entry, *, vanished: bool = False) -> None:
        newly_removed = False
        with self._lock:
            if vanished and not entry.removed:
                self.counts.errors["missing"] += 1
                self._index.remove(entry)
                newly_removed = True
            if self._index.release(entry):
                self._free(entry)
        if newly_removed:
            self._notify_removed([entry])

    def put(self, key: ObjectKey, parts: Parts, *, timeout_s: float) -> StoredObject:
        """Write an object unless it is already stored. Return after the file and its folders are synced."""
        size = size_of(parts)
        if not self._files.intact() or (
            self.stat(key, timeout_s=timeout_s) is not None and not self._files.exists(key)
        ):
            self._recover()
        with self._lock:
            if not self._write_finished.wait_for(lambda: key not in self._writing, timeout_s):
                raise TierTimeoutError(f"{key.text} is being written by another thread", remedy="check the disk")
            self._check_open()
            entry = self._index.get(key)
            if entry is not None:
                return StoredObject(entry.size)
            removed, refusal = self._reserve(key, size)
        self._notify_removed(removed)
        if refusal is not None:
            raise refusal
        try:
            temporary = self._files.write_temporary(parts)
        except OSError as error:
            self._abandon(key, size)
            raise self._handle_write_error(key, size, error) from error
        except BaseException:
            self._abandon(key, size)
            raise
        try:
            with self._lock:
                self._check_open()
                changed_folders = self._files.publish(temporary, key)
                self._unreserve(key, size)
                self._index.add(key, size)
                self.counts.record_write(size)
                self._on_changed(key, True)
        except BaseException as error:
            with suppress(OSError):
                temporary.unlink()
            self._abandon(key, size)
            if isinstance(error, OSError):
                raise self._handle_write_error(key, size, error) from error
            raise
        try:
            for folder in changed_folders:
                sync_folder(folder)
        except OSError as error:
            self.remove(key, timeout_s=timeout_s)
            raise self._handle_write_error(key, size, error) from error
        return StoredObject(size, created=True)

    def _reserve(self, key: ObjectKey, size: int) -> tuple[list[Entry], DirectoryError | TierFullError | None]:
        """Reserve space for a write, evicting files as needed.

        Returns:
            The evicted entries, and an error if the reservation failed. The caller raises that error after it has
            released the lock and reported the evictions.
        """
        if time.monotonic() < self._cooldown_until or size > self.cap:
            reason = "it exceeds the cap" if size > self.cap else "writes are paused after a full disk"
            self.counts.errors["full"] += 1
            return [], self._full_error(key, size, reason)
        removed = self._evict_down_to(self.cap - size)
        try:
            while (disk_full := not self._disk_has_room(size)) and (entry := self._index.pop_victim()) is not None:
                self._free(entry)
                removed.append(entry)
        except OSError as error:
            return removed, self._io_error(key, error)
        if disk_full or self.used + size > self.cap:
            self.counts.errors["full"] += 1
            return removed, self._full_error(key, size, "nothing more can be evicted")
        self._index.reserve(size)
        self._writing.add(key)
        return removed, None

    def _disk_has_room(self, size: int) -> bool:
        """Return whether the file system can take `size` bytes on top of the writes in progress."""
        return self._files.free_bytes() - self._index.reserved - size >= self._keep_free

    def _evict_down_to(self, limit: int) -> list[Entry]:
        removed: list[Entry] = []
        while self.used > limit and (entry := self._index.pop_victim()) is not None:
            self._free(entry)
            removed.append(entry)
        return removed

    def _full_error(self, key: ObjectKey, size: int, reason: str) -> TierFullError:
        return TierFullError(
            f"chunk directory has no room for {size} bytes of {key.text} ({self.used} of {self.cap} used): {reason}",
            remedy="raise the directory's cap, or free disk space",
        )

    def _io_error(self, key: ObjectKey, error: OSError) -> DirectoryError:
        self._note_io_error(error)
        return DirectoryError(f"{key.text} cannot be written ({error.strerror})", remedy="check the disk")

    def _handle_write_error(self, key: ObjectKey, size: int, error: OSError) -> DirectoryError | TierFullError:
        if error.errno not in _FULL_ERRORS:
            return self._io_error(key, error)
        with self._lock:
            self.counts.errors["disk_full"] += 1
            self._cooldown_until = time.monotonic() + self._full_cooldown_s
            # Free about as much as this write needed, so that other users of the disk can continue.
            removed = self._evict_down_to(max(0, self.used - size))
            refusal = self._full_error(key, size, f"{error.strerror}")
        self._notify_removed(removed)
        return refusal

    def _abandon(self, key: ObjectKey, size: int) -> None:
        with self._lock:
            self._unreserve(key, size)

    def _unreserve(self, key: ObjectKey, size: int) -> None:
        if key in self._writing:
            self._writing.discard(key)
            self._write_finished.notify_all()
            self._index.unreserve(size)

    def remove(self, key: ObjectKey, *, timeout_s: float) -> None:
        """Remove an object. A borrowed file is deleted when its last reader releases it."""
        with self._lock:
            self._check_open()
            entry = self._index.get(key)
            if entry is None:
                return
            if self._index.remove(entry):
                self._free(entry)
        self._notify_removed([entry])

    def reject(self, key: ObjectKey, error: ObjectError | SizeMismatchError) -> None:
        """Set a corrupt file aside."""
        with self._lock:
            entry = self._index.get(key)
            if entry is None:
                return
            self.counts.errors["corrupt"] += 1
            if self._index.remove(entry):
                self._index.free(entry)
            self._files.set_aside(self._files.path(key), error.reason)
        self._notify_removed([entry])

    def _free(self, entry: Entry) -> None:
        """Delete a removed entry's file, unless the key has been written again since."""
        if entry.key not in self._index and not self._closed:
            try:
                self._files.unlink(entry.key)
            except OSError as error:
                self._note_io_error(error)
        self._index.free(entry)

    def _notify_removed(self, entries: list[Entry]) -> None:
        for entry in entries:
            self._on_changed(entry.key, False)

    def _check_open(self) -> None:
        if self._closed:
            raise TierClosedError(f"chunk directory {self._files.root} is closed")

    def close(self) -> None:
        """Unlock the directory."""
        with self._lock:
            self._closed = True
        self._files.close()
