"""The malloc settings take effect. Each count needs a new process, because they cannot be undone."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys

import pytest

from segue.service.malloc import MAX_ARENAS, PROMPT_BUFFER_BYTES, TRANSFER_BUFFER_BYTES

_COUNT_ARENAS = """
import ctypes, os, sys, tempfile, threading
from segue.service.malloc import limit_arenas
if sys.argv[1] == "limited" and not limit_arenas():
    sys.exit("not limited")
libc = ctypes.CDLL(None)
libc.malloc.restype, libc.malloc.argtypes = ctypes.c_void_p, (ctypes.c_size_t,)
barrier = threading.Barrier(8)
def allocate():
    barrier.wait()
    libc.malloc(40_000)
    barrier.wait()
threads = [threading.Thread(target=allocate) for _ in range(8)]
for thread in threads: thread.start()
for thread in threads: thread.join()
libc.fopen.restype = ctypes.c_void_p
with tempfile.NamedTemporaryFile() as report:
    stream = ctypes.c_void_p(libc.fopen(report.name.encode(), b"w"))
    libc.malloc_info(0, stream)
    libc.fclose(stream)
    print(report.read().count(b"<heap nr="))
"""
_COUNT_PAGE_FAULTS = """
import resource, sys
from segue.service.malloc import keep_freed_memory
threshold, count, size = map(int, sys.argv[1:])
if threshold:
    keep_freed_memory(threshold)
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    pieces = [b"x" * size for _ in range(count)]
    del pieces
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""

pytestmark = pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "malloc_info"), reason="unsupported here: no glibc")


def _count(script: str, *arguments: object) -> int:
    env = {name: value for name, value in os.environ.items() if not name.startswith("MALLOC_")}
    command = [sys.executable, "-c", script, *map(str, arguments)]
    return int(subprocess.run(command, env=env, check=True, capture_output=True, text=True, timeout=60).stdout)


def test_threads_share_the_arenas() -> None:
    assert _count(_COUNT_ARENAS, "limited") <= MAX_ARENAS
    assert _count(_COUNT_ARENAS, "default") > MAX_ARENAS


@pytest.mark.parametrize(
    ("threshold", "count", "size"), [(TRANSFER_BUFFER_BYTES, 16, 1 << 20), (PROMPT_BUFFER_BYTES, 8, 500_000)]
)
def test_buffers_reuse_freed_memory(threshold: int, count: int, size: int) -> None:
    assert 10 * _count(_COUNT_PAGE_FAULTS, threshold, count, size) < _count(_COUNT_PAGE_FAULTS, 0, count, size)
