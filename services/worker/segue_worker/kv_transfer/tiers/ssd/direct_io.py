"""Moves bytes between a file and the RAM tier without the page cache.

The kernel's page cache would copy every byte once more, hold a second copy of what the RAM tier has, and count against
the container's memory limit. `O_DIRECT` bypasses it, but needs memory, offsets and lengths that are aligned to 4,096
bytes. Of a file of 10,000 bytes, 8,192 are thus moved directly, and the last 1,808 go through the page cache.

If the file system or the memory does not allow `O_DIRECT`, all bytes go through the page cache, and are dropped from it
afterwards.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
from collections.abc import Callable

from segue import portability
from segue_worker.kv_transfer.tiers.local.extents import ALIGNMENT
from segue_worker.kv_transfer.tiers.ssd.stall_watch import StallWatch

PIECE_BYTES = 8 << 20
"""The most that one system call moves, so that a slow disk can be told from a hung one."""

_DIRECT_UNSUPPORTED_ERRORS = frozenset({errno.EINVAL, errno.EFAULT})


def aligned_buffer(size: int) -> memoryview:
    """Return zeroed memory that suits direct transfers."""
    return memoryview(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE))


class DirectFile:
    """Reads or writes an open file from its start, and takes over its descriptor. All methods may raise `OSError`."""

    def __init__(self, fd: int, watch: StallWatch) -> None:
        self._fd = fd
        self._watch = watch
        self._offset = 0
        self._direct = bool(portability.O_DIRECT)  # Once false, the rest of the file goes through the page cache.
        self._cached_bytes = 0  # The bytes that have entered the page cache since it was last dropped.
        self._is_written = False

    def read(self, buffer: memoryview) -> int:
        """Read the next piece into the start of a buffer, and return its length, which is 0 at the end of the file."""
        return self._transfer(os.preadv, buffer)

    def write(self, data: memoryview) -> None:
        """Append bytes."""
        self._is_written = True
        while data:
            written = self._transfer(os.pwritev, data)
            data = data[written:]

    def _transfer(self, call: Callable[[int, list[memoryview], int], int], buffer: memoryview) -> int:
        """Move the next piece with `os.preadv` or `os.pwritev`, and return its length."""
        aligned_bytes = buffer.nbytes // ALIGNMENT * ALIGNMENT
        with self._watch.call():
            count = self._try_direct(call, buffer[: min(PIECE_BYTES, aligned_bytes)])
            if count is None:
                count = call(self._fd, [buffer[:PIECE_BYTES]], self._offset)
                self._cached_bytes += count
                if self._cached_bytes >= PIECE_BYTES:
                    self._drop_cached()
        self._offset += count
        return count

    def _try_direct(self, call: Callable[[int, list[memoryview], int], int], blocks: memoryview) -> int | None:
        """Move whole blocks with `O_DIRECT`. If there are none or it is refused, turn it off and return None."""
        if not self._direct:
            return None
        if blocks:
            try:
                if self._offset == 0:  # The first transfer turns the flag on.
                    fcntl.fcntl(self._fd, fcntl.F_SETFL, portability.O_DIRECT)
                return call(self._fd, [blocks], self._offset)
            except OSError as error:
                if error.errno not in _DIRECT_UNSUPPORTED_ERRORS:
                    raise
        self._direct = False
        fcntl.fcntl(self._fd, fcntl.F_SETFL, 0)
        return None

    def _drop_cached(self) -> None:
        self._cached_bytes = 0
        if self._is_written:
            os.fsync(self._fd)  # Only clean pages can be dropped.
        portability.drop_from_page_cache(self._fd)

    def close(self) -> None:
        with self._watch.call():
            try:
                if self._cached_bytes > ALIGNMENT:  # The unaligned end of a file alone is not worth a sync.
                    self._drop_cached()
            finally:
                os.close(self._fd)
