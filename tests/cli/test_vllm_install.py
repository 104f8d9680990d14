"""How `make` and the `segue` command find or install vLLM, and that every place names the same version."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from segue_cli.__main__ import app
from segue_worker.engines.vllm.host.protocol import VLLM_CPU_VERSION, VLLM_VERSION, VLLM_VERSIONS
from tests.support.gpu_machine import write_nvidia_smi
from tests.support.paths import REPO_ROOT


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("SEGUE_WORKER_VLLM_PYTHON", "SEGUE_WORKER_VLLM_ARGS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    for name in ("Makefile", "pyproject.toml", "requirements.lock", "benchmarks", "k8s", "services", "tests"):
        Path(name).symlink_to(REPO_ROOT / name)


def write_script(name: str, command: str) -> None:
    Path(name).write_text(f"#!/bin/sh\n{command}\n")
    Path(name).chmod(0o755)


def make(*arguments: str, gpu: bool = False) -> subprocess.CompletedProcess[str]:
    """Run make with a Python that always fails, so that nothing can be installed."""
    write_nvidia_smi(Path.cwd(), gpus=int(gpu))
    environment = {"PATH": f"{Path.cwd()}:{os.environ['PATH']}"}
    command = ["make", "PYTHON=false", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("services/worker/vllm.Dockerfile", {VLLM_VERSION}),
        ("tests/environments/vllm-cuda.txt", {VLLM_VERSION}),
        ("tests/environments/vllm-cpu.lock", {VLLM_CPU_VERSION}),
        ("tests/environments/vllm-shim.lock", {VLLM_VERSION}),
        ("docs/vllm.md", set(VLLM_VERSIONS)),
    ],
)
def test_only_the_supported_versions_are_named(path: str, expected: set[str]) -> None:
    versions = re.findall(r"vllm[a-z-]*(?:==|:v| )(\d+\.\d+\.\d+)", (REPO_ROOT / path).read_text(), re.IGNORECASE)
    assert set(versions) == expected


@pytest.mark.parametrize("lock", ["tests/environments/vllm-cpu.lock", "tests/environments/vllm-shim.lock"])
def test_the_test_environments_are_pinned_and_separate(lock: str) -> None:
    lines = (REPO_ROOT / lock).read_text().splitlines()
    assert all(line.startswith("#") or "==" in line for line in lines)
    commands = make("--dry-run", "test-vllm").stdout
    assert f"--no-deps --requirement {lock}" in commands and "vllm-cuda" not in commands


def test_make_up_installs_the_makers_package_if_there_is_a_gpu() -> None:
    assert "setting up .venvs/vllm-cuda" in make("up", "ENGINE=vllm", gpu=True).stdout
    commands = make("--dry-run", "up", "ENGINE=vllm").stdout
    assert "--requirement tests/environments/vllm-cuda.txt\n" in commands and "vllm-cpu" not in commands
    assert "segue up --engine vllm --vllm-python .venvs/vllm-cuda/bin/python" in commands
    assert ".venvs/vllm-cuda/bin/vllm download-kernels" in commands


def test_the_paper_gpu_needs_neither_a_driver_nor_the_kernels() -> None:
    commands = make("--dry-run", "test-paper-gpu").stdout
    assert "vllm-cuda.txt" in commands and "--check-gpu" not in commands and "download-kernels" not in commands


def test_make_up_installs_no_torch_for_remote_servers_and_leaves_the_main_environment_alone() -> None:
    commands = make("--dry-run", "up", "ENGINE=remote").stdout
    assert re.findall("pip install (.*)", commands) == ["--requirement tests/environments/remote.txt"]
    assert ".venvs/remote/bin/segue up --engine remote" in commands
    assert "--torch" not in commands
    assert not re.search(r"\.venv\b", commands)


@pytest.mark.parametrize("command", ["up", "demo"])
def test_a_command_that_needs_torch_says_how_to_get_it(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    result = CliRunner().invoke(app, [command])
    assert result.exit_code == 1 and "-m pip install 'segue[native]'" in result.stderr


def test_make_up_starts_over_only_if_the_first_installation_did_not_finish() -> None:
    assert "--clear" in make("--dry-run", "up").stdout
    Path(".venv").mkdir()
    Path(".venv/.runtime").touch()
    upgrade = make("--dry-run", "--always-make", "up").stdout
    assert "create_venv.py" in upgrade and "--clear" not in upgrade


def test_make_runs_a_python_whose_path_has_a_space() -> None:
    write_script("my python", "echo started; exit 1")
    assert "started" in make("up", "PYTHON=./my python").stdout


@pytest.mark.parametrize("choice", ["ARGS=--vllm-python mine", "SEGUE_WORKER_VLLM_PYTHON=mine"])
def test_make_up_uses_the_users_own_vllm(choice: str) -> None:
    commands = make("--dry-run", "up", "ENGINE=vllm", choice).stdout
    assert "segue up --engine vllm" in commands and ".venvs/vllm" not in commands


@pytest.mark.parametrize(("goal", "advice"), [("up ENGINE=vllm", "--vllm-python"), ("test-gpu", "nothing was tested")])
def test_make_stops_before_installing_if_there_is_no_gpu(goal: str, advice: str) -> None:
    result = make(*goal.split())
    assert result.returncode and not result.stdout
    assert "no GPU" in result.stderr and advice in result.stderr


@pytest.mark.parametrize("command", ["up", "demo"])
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--engine vllm --vllm-python ./missing", "./missing cannot be run"),
        ("--engine vllm --vllm-python false", "false has no vLLM"),
        ("--engine vllm --vllm-python /usr", "/usr is a folder"),
        ("--engine vllm --vllm-python ./old", "./old has vLLM 0.1.0"),
        ("--engine vllm --vllm-args '", "No closing quotation"),
        ("--engine vllm --echo", "--echo runs no model"),
        ("--vllm-python ./old", "need --engine vllm"),
    ],
)
def test_bad_engine_options_are_refused_before_anything_starts(command: str, flags: str, message: str) -> None:
    write_script("old", "echo 0.1.0")
    result = CliRunner().invoke(app, [command, *flags.split()], standalone_mode=False)
    assert message in str(result.exception)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--engine remote", "need each other"),
        ("--engine-url http://127.0.0.1:9", "need each other"),
        ("--engine remote --engine-url http://127.0.0.1:9 --workers 2", "remove --workers"),
        ("--engine remote --engine-url 127.0.0.1:9", "expected http://HOST:PORT"),
        ("--engine remote --engine-url http://127.0.0.1:9", "start vLLM or SGLang there"),
    ],
)
def test_bad_remote_options_are_refused_before_anything_starts(flags: str, message: str) -> None:
    assert message in str(CliRunner().invoke(app, ["up", *flags.split()], standalone_mode=False).exception)


def test_engine_options_reach_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    write_script("python", f"echo {VLLM_VERSION}+cu130")
    monkeypatch.setenv("SEGUE_WORKER_VLLM_PYTHON", "./python")
    run = Mock(return_value=0)
    monkeypatch.setattr("segue_cli.up.run", run)
    assert CliRunner().invoke(app, ["up", "--engine", "vllm", "--vllm-args", "--enforce-eager"]).exit_code == 0
    (spec,) = run.call_args.args
    assert (spec.engine, spec.workers) == ("vllm", 1)
    assert spec.worker_settings == {"vllm_python": "./python", "vllm_args": "--enforce-eager --max-model-len auto"}


@pytest.mark.parametrize(("variable", "expected"), [("", "auto"), ("none", "none")])
def test_up_packs_the_native_engines_weights_unless_told_otherwise(
    monkeypatch: pytest.MonkeyPatch, variable: str, expected: str
) -> None:
    monkeypatch.setenv("SEGUE_WORKER_QUANTIZATION", variable)
    up = Mock(return_value=0)
    demo = Mock(return_value=0)
    monkeypatch.setattr("segue_cli.up.run", up)
    monkeypatch.setattr("segue_cli.demo.command.run", demo)
    assert [CliRunner().invoke(app, [command]).exit_code for command in ("up", "demo")] == [0, 0]
    assert up.call_args.args[0].worker_settings == {"quantization": expected}
    assert demo.call_args.args[0].worker_settings == {}
