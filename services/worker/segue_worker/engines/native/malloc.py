"""Limit glibc's malloc arenas, so that a worker's resident memory does not keep growing.

glibc creates up to eight arenas per core, and memory freed in one cannot be reused by another. Restore and checkpoint
buffers pass between threads, so the resident set would grow for hours at constant load. Two arenas cause little
contention, because the worker makes few, large allocations.
"""

from __future__ import annotations

import ctypes
import os

MAX_ARENAS = 2
_M_ARENA_MAX = -8  # The parameter number for mallopt(3).


def limit_arenas() -> bool:
    """Limit new arenas and return True, unless MALLOC_ARENA_MAX is set or the C library does not support it."""
    if "MALLOC_ARENA_MAX" in os.environ:
        return False
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError:
        return False
    mallopt.argtypes, mallopt.restype = (ctypes.c_int, ctypes.c_int), ctypes.c_int
    return bool(mallopt(_M_ARENA_MAX, MAX_ARENAS))
