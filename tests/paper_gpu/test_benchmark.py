"""The benchmark that needs a paper GPU still runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import gpu_parity
from tests.harnesses import test_benchmarks

pytestmark = pytest.mark.timeout(900)


async def test_a_small_run_writes_its_report(tmp_path: Path) -> None:
    await test_benchmarks.test_a_small_run_writes_its_report(gpu_parity.__name__.rpartition(".")[2], tmp_path)
