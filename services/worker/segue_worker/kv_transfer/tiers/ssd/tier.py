"""The SSD tier: KV cache chunks as files in the worker's chunk directory.

A read borrows the file, which protects it from eviction. A write evicts other files until
it fits both the tier's capacity and the file system's free space. If it cannot fit, it is refused. Files that fail
verification are set aside for inspection.

The directory may be emptied or deleted while in use: the next write or failed read recreates it and forgets the lost
files. Tier methods report disk errors as `TierError`, never as `OSError`, so callers carry on with other tiers.

The disk may also hang. No system call runs under the tier's lock, so that blocks only the threads that are using it.
After a few seconds the tier is *stalled*: it appears empty and refuses new work, until those threads have returned.
"""

from __future__ import annotations

import errno
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from segue.continuation.errors import ContentMismatchError, ObjectError
from segue.continuation.hashing import content_id_of
from segue.continuation.keys import ObjectKey
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.tiers.base import Parts, StoredObject, TierKind, Transfer, size_of
from segue_worker.kv_transfer.tiers.errors import (
    AbortedError,
    DirectoryError,
    MissingObjectError,
    SizeMismatchError,
    TierClosedError,
    TierFullError,
    TierTimeoutError,
)
from segue_worker.kv_transfer.tiers.local.cache_index import CacheIndex, Entry
from segue_worker.kv_transfer.tiers.local.eviction import EvictionOrder
from segue_worker.kv_transfer.tiers.local.extents import ALIGNMENT
from segue_worker.kv_transfer.tiers.metrics import Occupancy, TierCounts
from segue_worker.kv_transfer.tiers.ssd.direct_io import PIECE_BYTES, DirectFile, aligned_buffer
from segue_worker.kv_transfer.tiers.ssd.files import DirectoryFiles, ScannedFile
from segue_worker.kv_transfer.tiers.ssd.stall_watch import StallWatch
from segue_worker.read_cost import CostMeter, ReadCost

_LOG = logging.getLogger(__name__)

_WARNING_INTERVAL_S = 300.0
_SHARE_HALF_LIFE_S = 7_200.0
_FULL_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_INITIAL_COST = ReadCost(latency_ms=0.5, bytes_per_ms=7_000_000)  # An NVMe drive on PCIe 4.
_DEFAULT_RELOAD_COST = ReadCost(latency_ms=5.0, bytes_per_ms=200_000)
_REPORT_BATCH = 512
_UNLOCK_TIMEOUT_S = 2.0
FULL_COOLDOWN_S = 10.0
STALL_S = 5.0
START_STALL_S = 15.0
"""Listing the folder of a tenant that fills the disk is one watched call, which may take seconds after a reboot."""


class SsdTier:
    """A `StorageTier` in a local directory, whose contents survive worker restarts.

    Args:
        root: The directory. It is created if necessary.
        cap: Capacity in bytes, including writes in progress.
        keep_free: Bytes of the file system to leave free for other users.
        reload_ms: Predicts the time to fetch an evicted object of a given size again. It sets the eviction order.
        on_changed: Told whether a file can be read: for each file at the start, after one has come or gone, and for
            each file when a stall begins or ends. It runs under the tier's lock.
        on_stalled: Called on another thread when a stall begins.
        full_cooldown_s: How long writes are refused after one fails on a full disk.
        stall_s: How long a system call may take before the tier counts as stalled.

    Raises:
        DirectoryError: If the directory is not writable or another process is using it.
        TierTimeoutError: If a system call hangs for `START_STALL_S` while the directory is opened and indexed.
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
        on_stalled: Callable[[], None] = lambda: None,
        full_cooldown_s: float = FULL_COOLDOWN_S,
        stall_s: float = STALL_S,
    ) -> None:
        self._watch = StallWatch(stall_s)
        self._index = CacheIndex(cap, EvictionOrder(reload_ms, _SHARE_HALF_LIFE_S))
        self._keep_free = keep_free
        self._full_cooldown_s = full_cooldown_s
        self._on_changed = on_changed
        self._on_stalled = on_stalled
        self.meter = CostMeter(_INITIAL_COST)
        self.counts = TierCounts()
        self._lock = threading.Lock()
        self._busy: set[ObjectKey] = set()  # Keys outside the index whose file one thread is writing or deleting.
        self._hidden: deque[ObjectKey] = deque()  # Busy keys whose files wait for `delete_hidden`.
        self._key_freed = threading.Condition(self._lock)
        self._recovering = threading.Lock()
        self._cooldown_until = 0.0
        self._next_warning = 0.0
        self._closed = False
        self._files, found = _open_directory(root, self._watch)
        self._index_existing_files(found)
        if self.used > self.cap:
            with DaemonExecutor(1, "ssd-shrink") as thread:  # If the disk hangs now, the tier starts as stalled.
                self._watch.wait_for(thread.submit(self._evict_down_to, self.cap), stall_s)
        self._watch.start(self._on_stall_changed)

    @property
    def volume_id(self) -> str:
        """The directory's UUID, which identifies it across restarts."""
        return self._files.volume_id

    @property
    def stalled(self) -> bool:
        return self._watch.stalled

    @property
    def used(self) -> int:
        """Bytes counted against the cap."""
        return self._index.used

    @property
    def cap(self) -> int:
        return self._index.cap

    def occupancy(self) -> Occupancy:
        return replace(self._index.occupancy(), stalled=int(self.stalled))

    def objects(self) -> tuple[ObjectKey, ...]:
        """Return the keys of all stored objects, also during a stall."""
        return tuple(entry.key for entry in self.entries())

    def entries(self) -> tuple[Entry, ...]:
        """Return the index entries of all stored objects, which the caller must not change."""
        with self._lock:
            return tuple(self._index)

    def find(self, fingerprint: str, owner: str, chunk_hash: str, group: str) -> tuple[ObjectKey, ...]:
        """Return the readable keys for one layer group of a chunk, with any content id. This never blocks."""
        with self._lock:
            return () if self.stalled else self._index.find(fingerprint, owner, chunk_hash, group)

    def touch(self, chunk_hashes: Sequence[str]) -> None:
        """Note that chunks were used without being read from this tier."""
        with self._lock:
            self._index.touch(chunk_hashes)

    def _index_existing_files(self, files: list[ScannedFile]) -> None:
        files.sort(key=lambda file: file.used_at, reverse=True)
        now = time.time()
        while files:
            key, size, used_at, written_at = files.pop()
            self._index.add(key, size, max(0.0, now - used_at), max(0.0, now - written_at))
            self._on_changed(key, True)

    def probe(self) -> None:
        """Measure the disk's read latency on a temporary file. May raise `OSError`."""
        buffer = aligned_buffer(ALIGNMENT)
        path = self._files.write_temporary([buffer])
        try:
            with self.meter.reading() as read, closing(self._files.open(path)[0]) as file:
                read.bytes = file.read(buffer)
        finally:
            self._files.discard(path)

    # --- Reading ---

    def read_into(
        self, key: ObjectKey, buffer: memoryview, *, timeout_s: float, abort: Transfer | None = None
    ) -> ObjectKey:
        """Read an object's file. Raises `SizeMismatchError` unless it is as long as the buffer."""
        deadline = time.monotonic() + timeout_s
        transfer = abort or Transfer()
        with self.open(key) as (file, size):
            done = 0
            while size == buffer.nbytes and done < size:
                if transfer.is_set():
                    raise AbortedError(f"read of {key.text} was cancelled")
                if time.monotonic() > deadline:
                    self.counts.errors["timeout"] += 1
                    raise TierTimeoutError(f"read of {key.text} timed out", remedy="check the disk")
                count = file.read(buffer[done:])
                if not count:
                    size = done
                done += count
                transfer.advance(count)
        if size != buffer.nbytes:
            raise SizeMismatchError(f"{key.text} has {size} bytes, expected {buffer.nbytes}", remedy="try another tier")
        self.counts.record_read(size)
        return key

    @contextmanager
    def open(self, key: ObjectKey) -> Iterator[tuple[DirectFile, int]]:
        """Borrow an object's file, with its size. After an `OSError` in the block, the tier drops the object.

        Raises:
            TierError: If the file cannot be read.
        """
        with self._lock:
            self._check_usable()
            entry = self._index.get(key)
            if entry is None:
                raise MissingObjectError(f"{key.text} is not in the chunk directory", remedy="try another tier")
            self._index.borrow(entry)
        try:
            file, size = self._files.open(self._files.path(key))
            with closing(file):
                yield file, size
        except OSError as error:
            if not entry.removed:
                self._on_unreadable(entry, error)
            raise MissingObjectError(
                f"{key.text} cannot be read ({error.strerror})", remedy="try another tier"
            ) from error
        finally:
            with self._lock:
                if self._index.release(entry):
                    self._index.free(entry)

    def _on_unreadable(self, entry: Entry, error: OSError) -> None:
        with suppress(DirectoryError):
            if isinstance(error, FileNotFoundError):
                self._recover(0.0)
            else:
                self._note_io_error(error)
        with suppress(DirectoryError):
            if self._take(entry):
                self.counts.errors["missing"] += 1
                self._delete(entry.key)

    def verify(self, key: ObjectKey) -> None:
        """Hash an object's file, and reject it if it is corrupt. May raise `TierError`."""
        buffer = aligned_buffer(PIECE_BYTES)
        with self.open(key) as (file, _):
            actual = content_id_of(buffer[:count] for count in iter(lambda: file.read(buffer), 0))
        if actual != key.content_id:
            _LOG.warning("corrupt object %s in the ssd tier: its content id is %s", key.text, actual)
            self.reject(key, ContentMismatchError(actual))

    # --- Writing ---

    def put(self, key: ObjectKey, parts: Parts, *, timeout_s: float) -> StoredObject:
        """Write an object unless it is already stored. One page-aligned part is the cheapest to write."""
        size = size_of(parts)
        self._check_usable()
        if not self._files.intact() or (key in self._index and not self._files.exists(key)):
            self._recover(timeout_s)
        with self._lock:
            self._check_usable()
            self._wait_for_key(key, timeout_s)
            entry = self._index.get(key)
            if entry is not None:
                return StoredObject(entry.size)
            self._busy.add(key)
        try:
            self._reserve(key, size)
            self._write(key, parts, size)
        except BaseException as error:
            self._free_key(key)
            if isinstance(error, OSError):
                raise self._handle_write_error(key, size, error) from error
            raise
        return StoredObject(size, created=True)

    def _reserve(self, key: ObjectKey, size: int) -> None:
        """Reserve space for a write, evicting files as needed."""
        if size > self.cap:
            reason = "it exceeds the cap"
        elif time.monotonic() < self._cooldown_until:
            reason = "writes are paused after a full disk"
        else:
            reason = "nothing more can be evicted"
            while True:
                spare_bytes = self._files.free_bytes() - self._keep_free
                with self._lock:
                    if self.used + size <= self.cap and self._index.reserved + size <= spare_bytes:
                        self._index.reserve(size)
                        return
                if not self._evict_one():
                    break
        self.counts.errors["full"] += 1
        raise self._full_error(key, size, reason)

    def _write(self, key: ObjectKey, parts: Parts, size: int) -> None:
        """Turn a reservation into an object, or give it up."""
        published = False
        try:
            temporary = self._files.write_temporary(parts)
            try:
                self._check_open()
                self._files.publish(temporary, key)
            except BaseException:
                self._files.discard(temporary)
                raise
            published = True
        finally:
            with self._lock:
                self._index.unreserve(size)
                if published:
                    self._index.add(key, size)
                    self._busy.remove(key)
                    self._key_freed.notify_all()
                    self.counts.record_write(size)
                    self._on_changed(key, not self.stalled)

    def _full_error(self, key: ObjectKey, size: int, reason: str) -> TierFullError:
        return TierFullError(
            f"chunk directory has no room for {size} bytes of {key.text} ({self.used} of {self.cap} used): {reason}",
            remedy="raise the directory's cap, or free disk space",
        )

    def _handle_write_error(self, key: ObjectKey, size: int, error: OSError) -> DirectoryError | TierFullError:
        if error.errno not in _FULL_ERRORS:
            self._note_io_error(error)
            return DirectoryError(f"{key.text} cannot be written ({error.strerror})", remedy="check the disk")
        self.counts.errors["disk_full"] += 1
        self._cooldown_until = time.monotonic() + self._full_cooldown_s
        # Free about as much as this write needed, so that other users of the disk can continue.
        self._evict_down_to(self.used - size)
        return self._full_error(key, size, f"{error.strerror}")

    # --- Deleting ---

    def remove(self, key: ObjectKey, *, timeout_s: float) -> None:
        """Delete an object's file, after any write of it. Readers that have opened it can finish.

        Raises:
            TierError: If the file may still exist, for example because a stall has outlasted `timeout_s`.
        """
        with self._lock:
            self._wait_for_key(key, timeout_s)
            entry = self._index.get(key)
            if entry is None:
                return
            self._hide(entry)
        self._delete(key)

    def hide(self, matches: Callable[[ObjectKey], bool]) -> None:
        """Make objects unreadable without touching the disk. Their files stay until `delete_hidden` is called."""
        for entry in self.entries():
            if matches(entry.key) and self._take(entry):
                self._hidden.append(entry.key)

    def delete_hidden(self) -> None:
        """Delete the files of the hidden objects, on one thread at a time. Disk errors are only counted."""
        while self._hidden and not self._closed:
            with suppress(DirectoryError):
                self._delete(self._hidden.popleft())

    def reject(self, key: ObjectKey, error: ObjectError | SizeMismatchError) -> None:
        """Set a corrupt file aside."""
        entry = self._index.get(key)
        if entry is not None and self._take(entry):
            self.counts.errors["corrupt"] += 1
            try:
                self._files.set_aside(self._files.path(key), error.reason)
            finally:
                self._free_key(key)

    def _evict_down_to(self, limit: int) -> None:
        while self.used > limit and self._evict_one():
            pass

    def _evict_one(self) -> bool:
        with self._lock:
            if self._closed or (entry := self._index.pop_victim()) is None:
                return False
            self._hide(entry)
        with suppress(DirectoryError):
            self._delete(entry.key)
        return True

    def _take(self, entry: Entry) -> bool:
        """Hide an entry and return True, unless another thread has removed it or the tier is closed."""
        with self._lock:
            if entry.removed or self._closed:
                return False
            self._hide(entry)
            return True

    def _hide(self, entry: Entry) -> None:
        """Remove an entry from the index, under the lock. The caller then has its file to itself until `_free_key`."""
        if self._index.remove(entry):
            self._index.free(entry)
        self._busy.add(entry.key)
        self._on_changed(entry.key, False)

    def _delete(self, key: ObjectKey) -> None:
        try:
            self._files.unlink(key)
        except OSError as error:
            self._note_io_error(error)
            raise DirectoryError(f"{key.text} cannot be deleted ({error.strerror})", remedy="check the disk") from error
        finally:
            self._free_key(key)

    def _wait_for_key(self, key: ObjectKey, timeout_s: float) -> None:
        def is_free() -> bool:
            return self._closed or not (self.stalled or key in self._busy)

        if not self._key_freed.wait_for(is_free, timeout_s):
            raise TierTimeoutError(f"{key.text} is waiting for a disk that does not respond", remedy="check the disk")
        self._check_open()

    def _free_key(self, key: ObjectKey) -> None:
        with self._lock:
            self._busy.remove(key)
            self._key_freed.notify_all()

    # --- Failures of the disk ---

    def _recover(self, wait_s: float) -> None:
        """Forget files that were deleted from outside, and recreate the directory if necessary.

        If another thread is doing that for longer than `wait_s`, this call leaves it to that thread.

        Raises:
            DirectoryError: If the directory cannot be recreated. The next write tries again.
        """
        if self._closed or not self._recovering.acquire(timeout=wait_s):
            return
        root = self._files.root
        lost = 0
        try:
            for entry in self.entries():
                if not self._files.exists(entry.key) and self._take(entry):
                    self._free_key(entry.key)
                    lost += 1
            self.counts.errors["missing"] += lost
            if not self._files.intact() and not self._closed:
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
            self._recovering.release()

    def _note_io_error(self, error: Exception) -> None:
        """Count a disk error. A broken disk fails every operation, so the warning is rate-limited."""
        self.counts.errors["failed"] += 1
        now = time.monotonic()
        if now >= self._next_warning:
            self._next_warning = now + _WARNING_INTERVAL_S
            _LOG.warning("chunk directory %s is failing (%s); check the disk", self._files.root, error)

    def _on_stall_changed(self) -> None:
        if self.stalled:
            self.counts.errors["stalled"] += 1
            _LOG.warning("chunk directory %s does not respond; working without it; check the disk", self._files.root)
            self._on_stalled()
        else:
            _LOG.warning("chunk directory %s responds again", self._files.root)
            with self._lock:
                self._key_freed.notify_all()
        entries = self.entries()
        for start in range(0, len(entries), _REPORT_BATCH):
            with self._lock:
                for entry in entries[start : start + _REPORT_BATCH]:
                    if not entry.removed:
                        self._on_changed(entry.key, not self.stalled)
            time.sleep(0.001)  # The lock is not fair, and the event loop needs it for `find`.

    def _check_open(self) -> None:
        if self._closed:
            raise TierClosedError(f"chunk directory {self._files.root} is closed")

    def _check_usable(self) -> None:
        self._check_open()
        if self.stalled:
            raise TierTimeoutError(f"chunk directory {self._files.root} does not respond", remedy="check the disk")

    def close(self) -> None:
        """Unlock the directory. On a hung disk, that happens after this call has returned."""
        with self._lock:
            self._closed = True
            self._key_freed.notify_all()
        self._watch.close()
        unlocking = threading.Thread(target=self._files.close, name="ssd-unlock", daemon=True)
        unlocking.start()
        unlocking.join(0.0 if self.stalled else _UNLOCK_TIMEOUT_S)


def _open_directory(root: Path, watch: StallWatch) -> tuple[DirectoryFiles, list[ScannedFile]]:
    """Lock and scan a directory on another thread, which is left behind if the disk hangs."""

    def open_and_scan() -> tuple[DirectoryFiles, list[ScannedFile]]:
        files = DirectoryFiles(root, watch)
        return files, files.scan()

    with DaemonExecutor(1, "ssd-open") as thread:
        opening = thread.submit(open_and_scan)
        if watch.wait_for(opening, START_STALL_S):
            return opening.result()
        thread.submit(lambda: opening.result()[0].close())
    raise TierTimeoutError(f"chunk directory {root} does not respond", remedy="check the disk")
