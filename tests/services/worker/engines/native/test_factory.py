"""Loading an engine leaves no OpenMP threads behind, which would slow down the ones that run the model."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

_LOAD_AND_WAIT_FOR_THREADS = """
import asyncio, os, sys
from segue_worker.engines.native.factory import load_native_engine
from segue_worker.settings import WorkerSettings

async def main():
    before = set(os.listdir("/proc/self/task"))
    engine = await load_native_engine(WorkerSettings(model=sys.argv[1], device="cpu", kv_cache_bytes="64MiB"))
    async with asyncio.timeout(60):
        while set(os.listdir("/proc/self/task")) - before:
            await asyncio.sleep(0.05)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="unsupported here: no /proc")
def test_no_thread_outlives_the_loading(folders: dict[str, Path]) -> None:
    env = os.environ | {"OMP_NUM_THREADS": "2", "OPENBLAS_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}
    command = [sys.executable, "-c", _LOAD_AND_WAIT_FOR_THREADS, str(folders["tiny"])]
    subprocess.run(command, env=env, check=True, timeout=300)
