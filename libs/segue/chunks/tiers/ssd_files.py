"""File system operations of the SSD tier. Capacity and eviction decisions are in `ssd`.

    <directory>/node         the volume id, a UUID that identifies this directory in the catalog
    <directory>/lock         locked with flock by the process that uses the directory
    <directory>/tmp/         files being written; emptied at startup
    <directory>/quarantine/  the most recent corrupt files, kept for inspection
    <directory>/v1/...       the objects; each relative path is an object key

A file is written in tmp/, synced and renamed into place, and then the changed folders are synced. A crash therefore
leaves either the complete file or no file.
"""

from __future__ import annotations

import fcntl
import os
import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from segue.chunks.errors import DirectoryError, DirectoryInUseError
from segue.chunks.tiers.base import Parts
from segue.continuation.errors import IdentityError
from segue.continuation.keys import KEY_VERSION, ObjectKey, parse_key

_MAX_WRITEV_PARTS = 512  # Stays below IOV_MAX, which is 1024.
_MAX_CORRUPT_FILES = 16


@dataclass(frozen=True, slots=True)
class ScannedFile:
    """A file found at startup, with the Unix time of its last use. `key` is None if its path is not an object key."""

    path: Path
    key: ObjectKey | None
    size: int
    used_ns: int


class DirectoryFiles:
    """An exclusively locked chunk directory, created if necessary.

    Raises:
        DirectoryInUseError: If another process holds the lock.
        DirectoryError: If the directory is not writable.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self._tmp, self._corrupt = root / "tmp", root / "quarantine"
        self._lock_fd = -1
        try:
            self._create_and_lock()
            self.volume_id = self._load_volume_id()
            for leftover in self._tmp.iterdir():
                leftover.unlink(missing_ok=True)
        except OSError as error:
            self.close()
            raise DirectoryError(
                f"chunk directory {root} cannot be used ({error.strerror})", remedy="give a writable folder"
            ) from error

    def intact(self) -> bool:
        """Whether the lock, the UUID and the working folders are still in place."""
        return self._holds_lock() and all(map(os.path.exists, (self._tmp, self._corrupt, self.root / "node")))

    def recreate(self) -> None:
        """Restore what `intact` checks. The UUID stays the same, because the worker is registered under it.

        Raises:
            DirectoryInUseError: If another process has taken the directory in the meantime.
            OSError: If the directory cannot be written.
        """
        self._create_and_lock()
        self._write_volume_id(self.volume_id)

    def _holds_lock(self) -> bool:
        try:
            return os.path.samestat(os.fstat(self._lock_fd), (self.root / "lock").stat())
        except OSError:
            return False

    def _create_and_lock(self) -> None:
        for folder in (self.root, self._tmp, self._corrupt):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self._holds_lock():
            return
        lock = os.open(self.root / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(lock)
            raise DirectoryInUseError(
                f"chunk directory {self.root} is used by another process",
                remedy="give each worker its own directory",
            ) from None
        self.close()
        self._lock_fd = lock

    def close(self) -> None:
        """Release the directory lock. Idempotent."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def _load_volume_id(self) -> str:
        path = self.root / "node"
        try:
            return str(uuid.UUID(path.read_text().strip()))
        except (FileNotFoundError, ValueError):
            volume_id = str(uuid.uuid4())
        self._write_volume_id(volume_id)
        return volume_id

    def _write_volume_id(self, volume_id: str) -> None:
        self.write_temporary([memoryview(volume_id.encode())]).replace(self.root / "node")
        sync_folder(self.root)

    def exists(self, key: ObjectKey) -> bool:
        """Whether the object's file is there and readable. Never raises."""
        return os.access(self.path(key), os.R_OK)

    def path(self, key: ObjectKey) -> Path:
        return self.root / key.text

    def scan(self) -> Iterator[ScannedFile]:
        """Yield every file under the objects folder."""
        top = self.root / KEY_VERSION
        for folder, _, names in os.walk(top):
            for name in names:
                path = Path(folder, name)
                with suppress(FileNotFoundError):
                    stat = path.stat()
                    try:
                        key: ObjectKey | None = parse_key(path.relative_to(self.root).as_posix())
                    except IdentityError:
                        key = None
                    yield ScannedFile(path, key, stat.st_size, max(stat.st_atime_ns, stat.st_mtime_ns))

    def write_temporary(self, parts: Parts) -> Path:
        """Write and sync a new file in tmp/ and return its path. On failure, delete it and raise `OSError`."""
        path = self._tmp / uuid.uuid4().hex
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            try:
                write_all(fd, parts)
                os.fsync(fd)
            finally:
                os.close(fd)
        except BaseException:
            path.unlink(missing_ok=True)
            raise
        return path

    def publish(self, temporary: Path, key: ObjectKey) -> list[Path]:
        """Rename a file into place and return the folders to sync, deepest first. Must not overlap with `unlink`."""
        target = self.path(key)
        changed = [target.parent]
        while not changed[-1].exists():
            changed.append(changed[-1].parent)
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary.rename(target)
        return changed

    def unlink(self, key: ObjectKey) -> None:
        """Delete a file and any folders that become empty. Must not overlap with `publish`."""
        path = self.path(key)
        path.unlink(missing_ok=True)
        self._prune(path.parent)

    def set_aside(self, path: Path, reason: str) -> None:
        """Move a file to the folder of corrupt files and delete the oldest there. If the move fails, delete it."""
        try:
            path.rename(self._corrupt / f"{reason}-{path.name}")
            newest_first = sorted(self._corrupt.iterdir(), key=lambda file: file.stat().st_ctime_ns, reverse=True)
            for old in newest_first[_MAX_CORRUPT_FILES:]:
                old.unlink(missing_ok=True)
        except FileNotFoundError:
            return
        except OSError:
            with suppress(OSError):  # If the file stays, it fails verification again after a restart.
                path.unlink()
        self._prune(path.parent)

    def _prune(self, folder: Path) -> None:
        with suppress(OSError):
            while folder != self.root:
                folder.rmdir()
                folder = folder.parent

    def read(self, key: ObjectKey, offset: int, buffer: memoryview) -> int:
        """Fill a buffer from `offset` on, as far as the file goes, and return the file's size. May raise `OSError`."""
        fd = os.open(self.path(key), os.O_RDONLY | os.O_CLOEXEC)
        try:
            stat = os.fstat(fd)
            with suppress(OSError):  # Eviction needs the access time after a restart, but most mounts do not keep it.
                os.utime(fd, ns=(time.time_ns(), stat.st_mtime_ns))
            done = 0
            while done < buffer.nbytes and (count := os.preadv(fd, [buffer[done:]], offset + done)):
                done += count
        finally:
            os.close(fd)
        return stat.st_size

    def free_bytes(self) -> int:
        """Return the file system's free space for unprivileged users."""
        stat = os.statvfs(self.root)
        return stat.f_bavail * stat.f_frsize


def write_all(fd: int, parts: Parts) -> None:
    """Write all parts with `writev`, continuing after short writes."""
    remaining = [part.cast("B") for part in parts if part.nbytes]
    while remaining:
        written = os.writev(fd, remaining[:_MAX_WRITEV_PARTS])
        while written:
            if written < remaining[0].nbytes:
                remaining[0] = remaining[0][written:]
                break
            written -= remaining.pop(0).nbytes


def sync_folder(folder: Path) -> None:
    """Make a folder's entries durable. A folder that eviction has just deleted is ignored."""
    with suppress(FileNotFoundError):
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


def drop_page_cache(path: Path) -> None:
    """Evict a file from the page cache, so that the next read reaches the disk."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(fd)


def read_and_discard(path: Path, size: int) -> None:
    """Read the first `size` bytes of a file, for timing."""
    with path.open("rb", buffering=0) as file:
        while size > 0 and (read := len(file.read(min(size, 1 << 20)))):
            size -= read
