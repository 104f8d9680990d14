"""The GitHub workflows, the pre-commit hooks, the lock file and `make clean`."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from packaging.requirements import Requirement

from segue_cli.embedded.binaries import Program, ensure
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command

TIMEOUT_S = 60.0
WORKFLOWS = REPO_ROOT / ".github/workflows"


async def test_actionlint_accepts_the_workflows() -> None:
    actionlint = await ensure(Program("actionlint", "actionlint"))
    result = await run_command([str(actionlint), *map(str, WORKFLOWS.iterdir())], TIMEOUT_S, cwd=REPO_ROOT)
    assert result.code == 0, result.output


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


async def test_make_clean_keeps_keys_and_stored_responses(tmp_path: Path) -> None:
    makefile = shutil.copy(REPO_ROOT / "Makefile", tmp_path)
    kept = [".segue/keys.toml", ".segue/api.key", ".segue/tenant.secret", ".segue/etcd/db", ".segue/s3/response"]
    kept += ["keys.toml", "segue-secrets/api-key"]
    deleted = [".venv/bin/python", ".venvs/sdks/bin/python", "build/site", "libs/__pycache__/a.pyc"]
    for name in kept + deleted:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()

    command = ["make", "--file", str(makefile), "--include-dir", str(REPO_ROOT), "clean"]
    result = await run_command(command, TIMEOUT_S, cwd=tmp_path)
    assert result.code == 0 and "kept .segue" in result.stdout, result.output
    assert [name for name in kept + deleted if (tmp_path / name).exists()] == kept
