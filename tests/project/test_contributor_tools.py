"""The GitHub workflows, the pre-commit hooks, the test runner and the lock file."""

from __future__ import annotations

import sys

import pytest
import yaml
from packaging.requirements import Requirement

from cli.create_venv import NEWEST_PYTHON, OLDEST_PYTHON
from segue.service import machine
from segue_cli.embedded.binaries import Program, ensure
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command
from tests.support.scheduling import process_count

TIMEOUT_S = 60.0
WORKFLOWS = REPO_ROOT / ".github/workflows"


async def test_actionlint_accepts_the_workflows() -> None:
    actionlint = await ensure(Program("actionlint", "actionlint"))
    result = await run_command([str(actionlint), *map(str, WORKFLOWS.iterdir())], TIMEOUT_S, cwd=REPO_ROOT)
    assert result.code == 0, result.output


def test_the_workflow_runs_the_ci_script_on_the_oldest_and_the_newest_python() -> None:
    (job,) = yaml.safe_load((WORKFLOWS / "ci.yml").read_text())["jobs"].values()
    assert job["steps"][-1] == {"run": ".ci/run"}
    assert job["strategy"]["matrix"]["python"] == [f"3.{minor}" for _, minor in (OLDEST_PYTHON, NEWEST_PYTHON)]


@pytest.mark.parametrize(
    ("cores", "memory_gib", "limit_gib", "processes"),
    [(2, 24, 0, 2), (8, 32, 0, 8), (8, 7, 0, 2), (8, 64, 2, 1), (128, 512, 0, 12)],
)
def test_the_number_of_test_processes_follows_cores_and_memory(
    monkeypatch: pytest.MonkeyPatch, cores: int, memory_gib: int, limit_gib: int, processes: int
) -> None:
    monkeypatch.setattr(machine, "usable_cores", lambda: cores)
    monkeypatch.setattr(machine, "physical_memory", lambda: memory_gib << 30)
    monkeypatch.setattr(machine, "memory_below_limit", lambda: limit_gib << 30 or None)
    assert process_count() == processes


async def test_the_pre_commit_configuration_is_valid() -> None:
    command = [sys.executable, "-m", "pre_commit", "validate-config", ".pre-commit-config.yaml"]
    result = await run_command(command, TIMEOUT_S, cwd=REPO_ROOT)
    assert result.code == 0, result.output


def test_the_lock_pins_versions_only_and_covers_cuda() -> None:
    lines = (REPO_ROOT / "requirements.lock").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    assert all(pin.url is None and [part.operator for part in pin.specifier] == ["=="] for pin in pins)
    # A local version, such as +cpu, would tie the lock to one build.
    assert not [pin for pin in pins if "+" in str(pin.specifier)]
    cuda = {pin.name: pin.marker for pin in pins if pin.name.startswith(("nvidia-", "cuda-", "triton"))}
    assert {"triton", "nvidia-cublas"} <= cuda.keys()
    for name, marker in cuda.items():
        assert marker is not None and not marker.evaluate({"sys_platform": "darwin"}), name
