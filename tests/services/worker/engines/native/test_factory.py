"""Loading an engine keeps to the CPU limit, and leaves no OpenMP threads behind to slow down the model's."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from segue_worker.engines.native import factory
from segue_worker.settings import WorkerSettings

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


@pytest.mark.parametrize(("threads", "cores", "expected"), [(0, 1, 1), (0, 64, 2), (3, 1, 3)])
async def test_threads_follow_the_cpu_limit(folders, tiny, monkeypatch, request, threads, cores, expected) -> None:
    original = torch.get_num_threads()
    while_loading = []
    request.addfinalizer(lambda: torch.set_num_threads(original))
    torch.set_num_threads(2)
    monkeypatch.setattr("segue.service.machine.usable_cores", lambda: cores)
    monkeypatch.setattr(factory, "load", lambda *_: while_loading.append(torch.get_num_threads()) or tiny.model)
    await factory.load_native_engine(
        WorkerSettings(model=str(folders["tiny"]), kv_cache_bytes="16MiB", threads=threads)
    )
    assert while_loading == [expected]
