"""The host's start-up on each version of vLLM."""

import os
from pathlib import Path

import pytest
from transformers import AutoConfig, AutoModelForImageTextToText

from segue_worker.engines.vllm.factory import vllm_arguments
from segue_worker.engines.vllm.host import protocol
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.vllm.host.driver import running_host
from tests.support.engines import VLLM_032_V1, VLLM_036, VllmBuild, distinct, plain_vllm_environment, vllm_settings
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command
from tests.support.random_models import write_random_model

pytestmark = pytest.mark.vllm


@pytest.mark.parametrize("build", distinct(VLLM_036, VLLM_032_V1), ids=str)
async def test_names_and_arguments_against_vllm(build: VllmBuild) -> None:
    module = "tests.services.worker.engines.vllm.host.startup_checks"
    env = os.environ | {"PYTHONPATH": os.pathsep.join(["libs", "services/worker"])}
    result = await run_command([build.python, "-m", module], 800, cwd=REPO_ROOT, env=env)
    assert result.code == 0, result.stderr


@pytest.mark.slow
def test_a_vision_model_without_processor_files_starts_as_a_text_model(tmp_path: Path) -> None:
    text = AutoConfig.from_pretrained(write_random_model(tmp_path, "gemma3_text"))
    vision = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = AutoConfig.for_model("gemma3", text_config=text.to_dict(), vision_config=vision, mm_tokens_per_image=4)
    AutoModelForImageTextToText.from_config(config).save_pretrained(tmp_path)
    arguments = vllm_arguments(WorkerSettings(**vllm_settings(), max_context=512, lanes=2))
    with running_host(VLLM_036.python, plain_vllm_environment()) as host:
        assert isinstance(host.start(tmp_path, " ".join(arguments)), protocol.Ready), host.ready
