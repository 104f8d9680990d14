"""`segue demo` passes its own checks and writes its report."""

import json
from pathlib import Path

import pytest

from tests.e2e.support import SEGUE
from tests.support.processes import run_command


@pytest.mark.slow
async def test_demo_passes(tmp_path: Path, soak: bool) -> None:
    """The demo with a real model takes minutes and checks speedups, so it runs only with `--soak`."""
    flags, name = (["--device", "cpu"], "demo") if soak else (["--echo"], "demo-echo")
    result = await run_command([*SEGUE, "demo", *flags, "--report", str(tmp_path)], 1_800)
    assert result.code == 0, result.output
    assert "device" in result.stderr and "gpu" not in result.stderr
    report = json.loads((tmp_path / f"{name}.json").read_text())
    assert report["ok"] and report["turns"][-1]["exact"]
    assert (tmp_path / f"{name}.png").stat().st_size > 0
