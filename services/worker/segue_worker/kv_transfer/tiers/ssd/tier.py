"""The SSD tier: KV cache objects as files in the worker's chunk directory.

`LocalCache` writes objects from RAM, and restores and peers read them, all on threads. A read borrows the file, which
protects it from eviction. A write evicts other files until it fits both the tier's capacity and the file system's free
space, or else is refused. Files that fail verification are set aside for inspection.

No system call runs under the tier's lock, so a hung disk blocks only the threads that use it. Instead, a key is marked
as busy while one thread changes its file:

    absent ──put──▶ busy ──written──▶ in the index ──evict, remove or hide──▶ busy ──deleted──▶ absent

`hide`, for purges and expiry, stops halfway: its keys stay busy until a later `delete_hidden` deletes their files.

A file can be deleted while a reader has it open. Its bytes then count against the capacity until its last reader has
finished.

The tier survives three kinds of disk trouble, and raises a `TierError` so that callers carry on with other tiers:

- A system call hangs for a few seconds, which the thread of a `StallWatch` notices. The tier is then stalled: it
  appears empty and refuses new work until the call returns.
- The directory is emptied or deleted while in use. The next write or failed read recreates it and forgets lost files.
- The file system is full. The tier evicts some files, and refuses writes for a few seconds.
"""

from __future__ import annotations

import errno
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
from segue.service.logs import RateLimitedLogger, get_logger
from segue_worker.daemon_executor import DaemonExecutor
from segue_worker.kv_transfer.tiers.base import Buffers, StoredObject, TierKind, Transfer, size_of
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

log = get_logger(__name__)

# Eviction gives tenants equal shares of the capacity. A tenant's share halves whenever its least valuable object has
# stayed unused for this much longer.
_SHARE_HALF_LIFE_S = 7_200.0
_FULL_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_INITIAL_COST = ReadCost(latency_ms=0.5, bytes_per_ms=7_000_000)  # An NVMe drive on PCIe 4.
_DEFAULT_RELOAD_COST = ReadCost(latency_ms=5.0, bytes_per_ms=200_000)
_CHANGES_PER_LOCK_HOLD = 512  # The calls of `on_changed` in one batch, when a stall begins or ends.
_UNLOCK_TIMEOUT_S = 2.0
FULL_COOLDOWN_S = 10.0
STALL_S = 5.0
START_STALL_S = 15.0
"""Longer than `STALL_S`, because listing a large tenant's folder is one call that may take seconds after a reboot."""


class SsdTier:
    """A `StorageTier` in a local directory, whose contents survive worker restarts.

    Args:
        root: The directory. It is created if necessary.
        cap: Capacity in bytes, including writes in progress.
        keep_free: Bytes of the file system to leave free for other users.
        reload_ms: Predicts the time to fetch an evicted object of a given size again. It sets the eviction order.
        on_changed: Called with a key and whether its file can be read, under the tier's lock. That happens when a file
            is added or removed, and for all files at the start and when a stall begins or ends.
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
        self._key_available = threading.Condition(self._lock)
        self._recovering = threading.Lock()  # Held by the thread that is in `_recover`.
        self._cooldown_until = 0.0  # After a full disk, writes are refused until this monotonic time.
        self._io_error_log = RateLimitedLogger(log)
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
        return replace(self._index.occupancy(), stalled=1 if self.stalled else 0)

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
        """Postpone the expiry of chunks that a request has used without reading them from this tier."""
        with self._lock:
            self._index.touch(chunk_hashes)

    def _index_existing_files(self, files: list[ScannedFile]) -> None:
        """Index the files, least recently used first. This empties the list as it goes, to save memory."""
        files.sort(key=lambda file: file.used_at, reverse=True)  # `pop` takes from the end.
        now = time.time()
        while files:
            file = files.pop()
            idle_s = max(0.0, now - file.used_at)
            age_s = max(0.0, now - file.written_at)
            self._index.add(file.key, file.size, idle_s=idle_s, age_s=age_s)
            self._on_changed(file.key, True)

    def probe(self) -> None:
        """Measure the disk's read latency on a temporary file. May raise `OSError`."""
        buffer = aligned_buffer(ALIGNMENT)
        path = self._files.write_temporary([buffer])
        try:
            with self.meter.reading() as read:
                file, _ = self._files.open(path)
                with closing(file):
                    read.bytes = file.read(buffer)  # This tells the meter that the read has succeeded.
        finally:
            self._files.delete_temporary(path)

    # --- Reading ---

    def read_into(
        self, key: ObjectKey, buffer: memoryview, *, timeout_s: float, transfer: Transfer | None = None
    ) -> ObjectKey:
        """Read an object's file. Raises `SizeMismatchError` unless it is as long as the buffer."""
        deadline = time.monotonic() + timeout_s
        transfer = transfer or Transfer()
        with self.open(key) as (file, size):
            if size == buffer.nbytes:
                size = self._fill_buffer(key, file, buffer, deadline, transfer)
        if size != buffer.nbytes:
            raise SizeMismatchError(f"{key.text} has {size} bytes, expected {buffer.nbytes}", remedy="try another tier")
        self.counts.record_read(size)
        return key

    def _fill_buffer(
        self, key: ObjectKey, file: DirectFile, buffer: memoryview, deadline: float, transfer: Transfer
    ) -> int:
        """Read until the buffer is full or the file ends, and return the bytes read. Setting `transfer` cancels it."""
        done = 0
        while done < buffer.nbytes:
            if transfer.is_set():
                raise AbortedError(f"read of {key.text} was cancelled")
            if time.monotonic() > deadline:
                self.counts.errors["timeout"] += 1
                raise TierTimeoutError(f"read of {key.text} timed out", remedy="check the disk")
            count = file.read(buffer[done:])
            done += count
            transfer.advance(count)
            if not count:  # The file has been truncated since it was opened.
                break
        return done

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
                was_last_reader_of_removed = self._index.release(entry)
                if was_last_reader_of_removed:
                    self._index.free(entry)

    def _on_unreadable(self, entry: Entry, error: OSError) -> None:
        """Drop an object whose file cannot be read."""
        with suppress(DirectoryError):
            if isinstance(error, FileNotFoundError):  # The whole directory may have been deleted.
                self._recover(wait_s=0.0)
            else:
                self._note_io_error(error)
        with suppress(DirectoryError):
            if self._try_begin_removal(entry):
                self.counts.errors["missing"] += 1
                self._finish_removal(entry.key)

    def verify(self, key: ObjectKey) -> None:
        """Hash an object's file, and reject it if it is corrupt. May raise `TierError`."""
        buffer = aligned_buffer(PIECE_BYTES)
        with self.open(key) as (file, _):
            piece_lengths = iter(lambda: file.read(buffer), 0)  # Each read refills the buffer, until the file ends.
            actual = content_id_of(buffer[:length] for length in piece_lengths)
        if actual != key.content_id:
            log.warning(f"corrupt object {key.text} in the ssd tier: its content id is {actual}")
            self.reject(key, ContentMismatchError(actual))

    # --- Writing ---

    def put(self, key: ObjectKey, buffers: Buffers, *, timeout_s: float) -> StoredObject:
        """Write an object unless it is already stored. One page-aligned buffer is the fastest to write."""
        size = size_of(buffers)
        self._check_usable()
        if self._was_deleted_from_outside(key):
            self._recover(timeout_s)

        with self._lock:
            self._check_usable()
            self._wait_for_key(key, timeout_s)
            entry = self._index.get(key)
            if entry is not None:
                return StoredObject(entry.size)
            self._busy.add(key)

        try:
            self._reserve_space(key, size)
            self._write(key, buffers, size)
        except BaseException as error:
            self._clear_busy(key)
            if isinstance(error, OSError):
                raise self._handle_write_error(key, size, error) from error
            raise
        return StoredObject(size, created=True)

    def _was_deleted_from_outside(self, key: ObjectKey) -> bool:
        """Return whether another program has deleted the directory's lock, UUID or folders, or this key's file."""
        if not self._files.intact():
            return True
        return key in self._index and not self._files.exists(key)

    def _reserve_space(self, key: ObjectKey, size: int) -> None:
        """Reserve space for a write, or raise `TierFullError`."""
        if size > self.cap:
            reason = "it exceeds the cap"
        elif time.monotonic() < self._cooldown_until:
            reason = "writes are suspended after a full disk"
        elif not self._evict_and_reserve(size):
            reason = "nothing more can be evicted"
        else:
            return
        self.counts.errors["full"] += 1
        raise self._full_error(key, size, reason)

    def _evict_and_reserve(self, size: int) -> bool:
        """Evict files until `size` bytes fit, and reserve those. Return False if nothing is left to evict."""
        while True:
            usable_disk_bytes = self._files.free_bytes() - self._keep_free
            with self._lock:
                fits_tier = self.used + size <= self.cap
                # Running writes will take their reserved space too.
                fits_disk = self._index.reserved + size <= usable_disk_bytes
                if fits_tier and fits_disk:
                    self._index.reserve(size)
                    return True
            if not self._evict_one():
                return False

    def _write(self, key: ObjectKey, buffers: Buffers, size: int) -> None:
        """Write and index an object's file, and on success clear its busy mark. Always release the reserved space."""
        written = False
        try:
            temporary = self._files.write_temporary(buffers)
            try:
                self._check_open()
                self._files.rename_into_place(temporary, key)
            except BaseException:
                self._files.delete_temporary(temporary)
                raise
            written = True
        finally:
            with self._lock:
                self._index.unreserve(size)
                if written:
                    self._index.add(key, size)
                    self._busy.remove(key)
                    self._key_available.notify_all()
                    self.counts.record_write(size)
                    self._on_changed(key, not self.stalled)

    def _full_error(self, key: ObjectKey, size: int, reason: str) -> TierFullError:
        return TierFullError(
            f"chunk directory has no space for {size} bytes of {key.text} ({self.used} of {self.cap} used): {reason}",
            remedy="raise the directory's cap, or free disk space",
        )

    def _handle_write_error(self, key: ObjectKey, size: int, error: OSError) -> DirectoryError | TierFullError:
        """Count a failed write, and return the error to raise. After a full disk, also suspend writes and evict."""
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
            self._begin_removal(entry)
        self._finish_removal(key)

    def hide(self, matches: Callable[[ObjectKey], bool]) -> None:
        """Make objects unreadable without touching the disk. Their files stay until `delete_hidden` is called."""
        for entry in self.entries():
            if matches(entry.key) and self._try_begin_removal(entry):
                self._hidden.append(entry.key)

    def delete_hidden(self) -> None:
        """Delete the files of the hidden objects, on one thread at a time. Disk errors are only counted."""
        while self._hidden and not self._closed:
            with suppress(DirectoryError):
                self._finish_removal(self._hidden.popleft())

    def reject(self, key: ObjectKey, error: ObjectError | SizeMismatchError) -> None:
        """Stop serving an object that has failed verification, and set its file aside for inspection."""
        entry = self._index.get(key)
        if entry is not None and self._try_begin_removal(entry):
            self.counts.errors["corrupt"] += 1
            try:
                self._files.move_to_quarantine(self._files.path(key), error.reason)
            finally:
                self._clear_busy(key)

    def _evict_down_to(self, limit: int) -> None:
        while self.used > limit and self._evict_one():
            pass

    def _evict_one(self) -> bool:
        with self._lock:
            entry = None if self._closed else self._index.pop_victim()
            if entry is None:
                return False
            self._begin_removal(entry)
        with suppress(DirectoryError):
            self._finish_removal(entry.key)
        return True

    def _try_begin_removal(self, entry: Entry) -> bool:
        """Call `_begin_removal` under the lock. Return False if the entry is already removed or the tier is closed."""
        with self._lock:
            if entry.removed or self._closed:
                return False
            self._begin_removal(entry)
            return True

    def _begin_removal(self, entry: Entry) -> None:
        """Take an entry out of the index, mark its key as busy, and report it as unreadable.

        The caller holds the lock. After releasing that, it must call `_finish_removal`, or `_clear_busy` if there is no
        file to delete.
        """
        has_no_readers = self._index.remove(entry)  # This may repeat the removal that `pop_victim` has made.
        if has_no_readers:
            self._index.free(entry)
        self._busy.add(entry.key)
        self._on_changed(entry.key, False)

    def _finish_removal(self, key: ObjectKey) -> None:
        """Delete the file of a busy key. The key stops being busy even if that fails."""
        try:
            self._files.delete_object(key)
        except OSError as error:
            self._note_io_error(error)
            raise DirectoryError(f"{key.text} cannot be deleted ({error.strerror})", remedy="check the disk") from error
        finally:
            self._clear_busy(key)

    def _wait_for_key(self, key: ObjectKey, timeout_s: float) -> None:
        """Wait, under the lock, until a key is not busy and the disk is not stalled."""

        def can_proceed() -> bool:
            return self._closed or not (self.stalled or key in self._busy)

        if not self._key_available.wait_for(can_proceed, timeout_s):
            raise TierTimeoutError(f"{key.text} is waiting for a disk that does not respond", remedy="check the disk")
        self._check_open()

    def _clear_busy(self, key: ObjectKey) -> None:
        with self._lock:
            self._busy.remove(key)
            self._key_available.notify_all()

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
                if not self._files.exists(entry.key) and self._try_begin_removal(entry):
                    self._clear_busy(entry.key)  # No file is left to delete.
                    lost += 1
            self.counts.errors["missing"] += lost
            if not self._files.intact() and not self._closed:
                self._files.recreate()
                log.warning(f"chunk directory {root} was emptied or deleted; recreated it")
            elif lost:
                log.warning(f"files were deleted from chunk directory {root}; dropped them from the index")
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
        self._io_error_log.warning(f"chunk directory {self._files.root} is failing ({error}); check the disk")

    def _on_stall_changed(self) -> None:
        """Handle the beginning or the end of a stall, on the thread of the `StallWatch`."""
        if self.stalled:
            self.counts.errors["stalled"] += 1
            log.warning(f"chunk directory {self._files.root} does not respond; working without it; check the disk")
            self._on_stalled()
        else:
            log.warning(f"chunk directory {self._files.root} responds again")
            with self._lock:
                self._key_available.notify_all()

        # Routers must learn that all files have become unreadable, or readable again.
        entries = self.entries()
        for start in range(0, len(entries), _CHANGES_PER_LOCK_HOLD):
            with self._lock:
                for entry in entries[start : start + _CHANGES_PER_LOCK_HOLD]:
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
            self._key_available.notify_all()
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
        thread.submit(lambda: opening.result()[0].close())  # Unlock the directory if the scan ever ends.
    raise TierTimeoutError(f"chunk directory {root} does not respond", remedy="check the disk")
