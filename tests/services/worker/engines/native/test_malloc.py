"""The malloc arena limit takes effect. Each count needs a new process, because arenas are never destroyed."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys

import pytest

from segue_worker.engines.native.malloc import MAX_ARENAS

_COUNT_ARENAS = """
import ctypes, os, sys, tempfile, threading
from segue_worker.engines.native.malloc import limit_arenas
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


def _count_arenas(mode: str) -> int:
    env = {name: value for name, value in os.environ.items() if not name.startswith("MALLOC_")}
    command = [sys.executable, "-c", _COUNT_ARENAS, mode]
    return int(subprocess.run(command, env=env, check=True, capture_output=True, text=True, timeout=60).stdout)


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "malloc_info"), reason="unsupported here: no glibc")
def test_threads_share_the_arenas() -> None:
    assert _count_arenas("limited") <= MAX_ARENAS
    assert _count_arenas("default") > MAX_ARENAS
