"""A worker whose GPU refuses to pin the RAM tier warns, and still stores and restores its KV cache."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.support.paper_gpu import families, servers, workloads

pytestmark = pytest.mark.timeout(900)

REFUSE_TO_PIN = """
from segue_worker.engines.vllm.host import device_copy

runtime = device_copy._runtime()
runtime.cudaHostRegister = lambda *_: 2
runtime.cudaGetLastError = lambda: 2
runtime.cudaGetErrorString = lambda _: b"out of memory"
device_copy._runtime = lambda: runtime
"""


async def test_a_refusal_to_pin_is_only_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    family = families.QWEN3_8B
    options = servers.GpuOptions(tags=True, host_patch=REFUSE_TO_PIN)
    async with servers.segue(family.write(tmp_path), family.gpu, "", stores=True, options=options) as server:
        _, read_bytes = await workloads.store_and_restore(server, workloads.text(600, random.Random(0)))
    assert read_bytes and server.gpu.totals["right_blocks"] and not server.gpu.totals["wrong_blocks"]
    (warning,) = (record for record in caplog.records if "cannot pin host memory" in record.getMessage())
    assert "error 2, out of memory" in warning.segue_fields["cause"]
