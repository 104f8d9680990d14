"""The malloc settings take effect. Each count needs a new process, because they cannot be undone."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys

import pytest

from segue_worker.malloc import MAX_ARENAS

_COUNT_ARENAS = """
import ctypes, os, sys, tempfile, threading
from segue_worker.malloc import limit_arenas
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
from segue_worker.malloc import keep_freed_memory
if sys.argv[1] == "kept":
    keep_freed_memory()
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    pieces = [b"x" * (1 << 20) for _ in range(16)]
    del pieces
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""

pytestmark = pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "malloc_info"), reason="unsupported here: no glibc")


def _count(script: str, mode: str) -> int:
    env = {name: value for name, value in os.environ.items() if not name.startswith("MALLOC_")}
    command = [sys.executable, "-c", script, mode]
    return int(subprocess.run(command, env=env, check=True, capture_output=True, text=True, timeout=60).stdout)


def test_threads_share_the_arenas() -> None:
    assert _count(_COUNT_ARENAS, "limited") <= MAX_ARENAS
    assert _count(_COUNT_ARENAS, "default") > MAX_ARENAS


def test_the_pieces_of_a_transfer_reuse_freed_memory() -> None:
    assert 10 * _count(_COUNT_PAGE_FAULTS, "kept") < _count(_COUNT_PAGE_FAULTS, "default")
