"""The instruments of the benchmark `kv_data_path` measure what they claim to."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.support.kv_meter import Sample
from benchmarks.support.kv_token_gaps import summarize_gaps
from tests.support.paths import REPO_ROOT

_PRINT_GIL_SHARES = """
import hashlib, pathlib, sys, time
from benchmarks.support import gil_meter

gil_meter.preload()
meter = gil_meter.GilMeter(pathlib.Path(sys.argv[1]))
with meter.attached(), meter.timing():
    for work in (lambda: sum(range(3_000_000)), lambda: hashlib.pbkdf2_hmac("sha256", b"", b"", 100_000)):
        time.sleep(0.001)  # A hold is counted when it ends.
        held_s = meter.held_s
        cpu_s = time.process_time()
        work()
        time.sleep(0.001)
        print((meter.held_s - held_s) / (time.process_time() - cpu_s))
"""


def _measure_gil_shares(folder: Path, **env: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", _PRINT_GIL_SHARES, str(folder / "counters")]
    return subprocess.run(command, cwd=REPO_ROOT, env=os.environ | env, capture_output=True, text=True)


@pytest.mark.slow
def test_gil_time_leaves_out_native_code_that_releases_the_gil(tmp_path: Path) -> None:
    finished = _measure_gil_shares(tmp_path)
    if "GilMeterError" in finished.stderr:
        pytest.skip(finished.stderr.rpartition("GilMeterError: ")[2])
    assert finished.returncode == 0, finished.stderr
    assert list(map(float, finished.stdout.split())) == pytest.approx([1, 0], abs=0.1)


@pytest.mark.slow
def test_the_gil_meter_reports_a_missing_compiler(tmp_path: Path) -> None:
    assert "GilMeterError" in _measure_gil_shares(tmp_path, PATH=str(tmp_path)).stderr


def test_a_gap_counts_in_full_if_it_overlaps_a_transfer() -> None:
    gaps = summarize_gaps([0, 10, 12, 13, 17, 40], [Sample(started_s=11, seconds=3)])
    assert (gaps["count"], gaps["median"], gaps["max"]) == (3, 2_000, 4_000)
