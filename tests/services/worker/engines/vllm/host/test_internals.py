"""Run `internals_checks`, `budget_checks` and `cache_checks` under vLLM's interpreter."""

import os

import pytest

from tests.support.engines import VLLM_032_V1, VLLM_036, VLLM_PYTHON, VllmBuild, distinct
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command

pytestmark = [pytest.mark.vllm, pytest.mark.slow]


async def run_checks(python: str, module: str) -> None:
    env = os.environ | {"PYTHONPATH": os.pathsep.join(["libs", "services/worker"])}
    command = [python, "-m", f"tests.services.worker.engines.vllm.host.{module}"]
    result = await run_command(command, 800, cwd=REPO_ROOT, env=env)
    assert result.code == 0, result.stderr


async def test_refusals_and_overrides_against_vllm() -> None:
    await run_checks(VLLM_PYTHON, "internals_checks")


async def test_reservations_against_vllms_scheduler() -> None:
    await run_checks(VLLM_PYTHON, "budget_checks")


@pytest.mark.parametrize("build", distinct(VLLM_036, VLLM_032_V1), ids=str)
async def test_copies_in_every_layout_of_vllms_allocator(build: VllmBuild) -> None:
    await run_checks(build.python, "cache_checks")
