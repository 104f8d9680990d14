"""The report of `make test-gpu` has each test's figures and outcome, the log of a failure, and no secret."""

import os
import subprocess
import sys
from pathlib import Path

from tests.gpu.report import REPORT
from tests.support.paths import REPO_ROOT

TESTS = """
import os, pytest

def test_good(record_property):
    record_property("block size", 784)

def test_two_ranks():
    pytest.skip("needs two GPUs")

def test_bad(record_property):
    record_property("error", 1.5)
    os.system("seq 1000 >&2; echo CUDA error $HF_TOKEN https://user:password@proxy >&2")
    raise RuntimeError("wrong bytes")

def test_crash():
    os._exit(1)
"""


def test_a_run_that_fails_and_then_crashes_leaves_a_report(tmp_path: Path) -> None:
    (tmp_path / "test_cases.py").write_text(TESTS)
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho NVIDIA H100, 81559 MiB, 9.0, 580.65\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(REPO_ROOT), "HF_TOKEN": "hf_abcdefgh"}
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "tests.gpu.report", "--tb=short"]
    subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=100, check=False)

    machine, good, skipped, bad, crashed = (tmp_path / REPORT).read_text().split("\n## ")
    assert "NVIDIA H100, 81559 MiB, 9.0, 580.65" in machine
    assert good.startswith("passed") and "- block size: 784" in good
    assert skipped.startswith("skipped") and "needs two GPUs" in skipped
    assert bad.startswith("failed") and "- error: 1.5" in bad and "RuntimeError: wrong bytes" in bad
    assert "\n1000\nCUDA error [HF_TOKEN] https://proxy\n" in bad and "\n500\n" not in bad
    assert crashed.startswith("did not finish")
