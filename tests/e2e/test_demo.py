"""`segue demo` passes its own checks and writes its report."""

import json
import os
import re
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.support import SEGUE
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, RELAXED_WORKER_SETTINGS
from tests.support.engines import DEVICE, VLLM_PYTHON, vllm_settings
from tests.support.processes import run_command


def assert_survived_the_crash(report: dict[str, Any]) -> None:
    turn = report["turns"][-1]
    assert turn["name"] == "kill -9 of everything" and turn["exact"]
    assert 0 < turn["attempt_details"][0]["resumed_at"] < turn["generated_tokens"]


@pytest.mark.slow
async def test_demo_passes(tmp_path: Path, soak: bool) -> None:
    """The demo with a real model takes minutes, so it runs only with `--soak`."""
    flags, name = (["--device", "cpu"], "demo") if soak else (["--echo"], "demo-echo")
    result = await run_command([*SEGUE, "demo", *flags, "--report", str(tmp_path)], timeout_s=1_800)
    assert result.code == 0, result.output
    assert "device" in result.stderr and "gpu" not in result.stderr
    report = json.loads((tmp_path / f"{name}.json").read_text())
    assert report["ok"] and report["turns"][-2]["exact"]
    assert_survived_the_crash(report)
    log = (tmp_path / f"{name}.log").read_text()
    killed = set(re.findall(r"(\S+) +\| supervisor: was killed by SIGKILL", log))
    assert killed == {"etcd", "s3", "catalog", "router", "worker-0", "worker-1", "ingress"}
    assert "0 missing, 0 repeated" in result.stderr
    assert (tmp_path / f"{name}.png").stat().st_size > 0


@pytest.mark.vllm
@pytest.mark.slow
@pytest.mark.timeout(1_800)
async def test_demo_passes_on_vllm(tmp_path: Path) -> None:
    flags = ["--engine", "vllm", "--vllm-python", VLLM_PYTHON, "--device", DEVICE, "--report", str(tmp_path)]
    relaxed = {"WORKER": RELAXED_WORKER_SETTINGS, "ROUTER": RELAXED_ROUTER_SETTINGS}
    env = {f"SEGUE_{service}_{name.upper()}": value for service in relaxed for name, value in relaxed[service].items()}
    env["SEGUE_WORKER_ENGINE_TIMEOUT_S"] = vllm_settings()["engine_timeout_s"]
    result = await run_command([*SEGUE, "demo", *flags], timeout_s=1_800, env=os.environ | env)
    print(result.output)
    assert result.code == 0
    report = json.loads((tmp_path / "demo-vllm.json").read_text())
    assert {turn["tier"] for turn in report["turns"]} == {"none", "gpu", "ssd", "object"}
    assert_survived_the_crash(report)
    assert "starting vLLM" in (tmp_path / "demo-vllm.log").read_text()
