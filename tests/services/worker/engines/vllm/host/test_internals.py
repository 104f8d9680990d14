"""Run `internals_checks` under vLLM's interpreter."""

import os

import pytest

from tests.support.engines import VLLM_PYTHON
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command


@pytest.mark.vllm
@pytest.mark.slow
async def test_layouts_refusals_and_overrides_against_vllm() -> None:
    module = "tests.services.worker.engines.vllm.host.internals_checks"
    env = os.environ | {"PYTHONPATH": os.pathsep.join(["libs", "services/worker"])}
    result = await run_command([VLLM_PYTHON, "-m", module], 800, cwd=REPO_ROOT, env=env)
    assert result.code == 0, result.stderr
