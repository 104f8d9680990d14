"""Tune glibc's malloc for a worker. With another C library, nothing changes."""

from __future__ import annotations

import ctypes
import os

MAX_ARENAS = 2
_MAX_HEAP_ALLOCATION_BYTES = 32 << 20
_MAX_FREE_HEAP_BYTES = 64 << 20
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # The parameter numbers for mallopt(3).


def limit_arenas() -> bool:
    """Limit new arenas and return True, unless MALLOC_ARENA_MAX is set or the C library does not support it.

    glibc creates up to eight arenas per core, and memory freed in one cannot be reused by another, so the native
    engine's resident set would grow for hours at constant load. Its few, large allocations cause little contention.
    """
    return "MALLOC_ARENA_MAX" not in os.environ and _mallopt(_M_ARENA_MAX, MAX_ARENAS)


def keep_freed_memory() -> None:
    """Reuse the buffers of peer transfers, rather than return each to the kernel and fault its pages in again.

    gRPC allocates several buffers for every piece of 1 MiB, and their page faults would take a third of the CPU time.
    glibc reaches the same thresholds by itself, but only after the process has freed a buffer of 32 MiB.
    """
    _mallopt(_M_MMAP_THRESHOLD, _MAX_HEAP_ALLOCATION_BYTES)
    _mallopt(_M_TRIM_THRESHOLD, _MAX_FREE_HEAP_BYTES)


def _mallopt(parameter: int, value: int) -> bool:
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError:
        return False
    mallopt.argtypes, mallopt.restype = (ctypes.c_int, ctypes.c_int), ctypes.c_int
    return bool(mallopt(parameter, value))
