"""A restore is faithful in the device's default dtype.

The other suites use float32, so on a GPU only this one reaches bfloat16 and vLLM's usual attention backend. There, the
batch's shape changes the result. A restore is therefore compared with a device hit, which runs the same steps.
"""

import pytest

from segue_cli.embedded.cluster import EngineName
from tests.e2e.support import print_log
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, RELAXED_WORKER_SETTINGS, deploy
from tests.support.engines import DEVICE, SLOW_GPU_PREFILL
from tests.support.prompts import PromptGenerator


@pytest.mark.slow
@pytest.mark.skipif(DEVICE == "cpu", reason="unsupported here: 16-bit arithmetic needs a GPU and `make test-gpu`")
@pytest.mark.parametrize("engine", ["native", pytest.param("vllm", marks=pytest.mark.vllm)])
async def test_a_restore_gives_the_tokens_of_a_device_hit(engine: EngineName) -> None:
    settings = RELAXED_WORKER_SETTINGS | SLOW_GPU_PREFILL | {"dtype": "auto", "max_context": "1024"}
    async with deploy(
        engine=engine, workers=1, worker_settings=settings, router_settings=RELAXED_ROUTER_SETTINGS, sink=print_log
    ) as deployment:
        prompt = PromptGenerator(deployment.model_folder, seed=1).prompt(513)
        await deployment.api.complete(prompt, 8)
        await deployment.admin.wait_until_durable(prompt)
        resident = (await deployment.api.complete(prompt, 24)).served
        await deployment.admin.kill_worker(deployment.cluster.workers[resident.worker])
        await deployment.wait_until_healthy()
        restored = (await deployment.api.complete(prompt, 24)).served
    assert (resident.cached_tokens, resident.restored_tokens, restored.restored_tokens) == (512, 0, 512)
    assert restored.token_ids == resident.token_ids
