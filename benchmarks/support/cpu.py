"""Read the CPU time of other processes."""

from __future__ import annotations

import ctypes
import time


def cpu_seconds(pid: int | None) -> float:
    """Return the CPU time of all threads of a process. Raises `RuntimeError` if it has exited."""
    clock = ctypes.c_int()  # The times in /proc advance in steps of 10 ms, which is too coarse for a short round.
    if pid is None or ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise RuntimeError(f"process {pid} has exited")
    return time.clock_gettime(clock.value)
