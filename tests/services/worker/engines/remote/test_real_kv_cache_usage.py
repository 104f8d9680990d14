"""On a stock `vllm serve`, the engine's estimate agrees with the server's own usage, and it detects offloading."""

from __future__ import annotations

import json
from contextlib import aclosing
from pathlib import Path

import pytest

from segue_cli.embedded.polling import poll
from segue_worker.engines.remote.factory import load_remote_engine
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.driver import Driver, prompt
from tests.support.engines import VLLM_032_V1, VLLM_036, VLLM_036_RUST, VLLM_BLOCK_SIZE, VllmBuild, distinct
from tests.support.polling import until
from tests.support.random_models import write_random_model
from tests.support.vllm_server import vllm_servers

pytestmark = [pytest.mark.vllm, pytest.mark.slow]

TIMEOUT_S = 900.0
CACHE_TOKENS = 16_384
SHARED_TOKENS = 1_024
JOBS = 4


@pytest.mark.parametrize("build", distinct(VLLM_032_V1, VLLM_036), ids=str)
async def test_jobs_with_a_shared_prefix_have_the_servers_own_usage(build: VllmBuild, tmp_path: Path) -> None:
    folder = write_random_model(tmp_path / "model")
    size = f"--num-gpu-blocks-override={CACHE_TOKENS // VLLM_BLOCK_SIZE}"
    async with vllm_servers(build, folder, 1, size, sink=print) as (server,):
        settings = WorkerSettings(engine="remote", engine_url=server.url, engine_timeout_s=TIMEOUT_S)
        async with aclosing(await load_remote_engine(settings)) as remote:
            assert not remote.stats().server_offloads
            driver = Driver(remote)
            for seed in range(1, JOBS + 1):
                run = driver.submit(driver.reserve(prompt(SHARED_TOKENS) + prompt(300, seed), max_new_tokens=2_500))
                await until(lambda: run.tokens, timeout_s=TIMEOUT_S)  # noqa: B023

            # The two figures are read at different moments. Without the sharing, they would differ by 19 %.
            async for _ in poll("the estimate is within 3 % of the server's usage", TIMEOUT_S):
                usage = await server.metric("kv_cache_usage_perc")
                pages = remote.stats().server_pages
                if abs(pages.reserved / pages.total - usage) < 0.03:
                    break
            assert usage > SHARED_TOKENS / CACHE_TOKENS


@pytest.mark.parametrize("build", distinct(VLLM_036, VLLM_036_RUST), ids=str)
async def test_offloading_is_detected(build: VllmBuild, tmp_path: Path) -> None:
    folder = write_random_model(tmp_path / "model")
    tiers = {"spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 32 << 20}
    config = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": tiers}
    async with vllm_servers(build, folder, 1, f"--kv-transfer-config={json.dumps(config)}", sink=print) as (server,):
        settings = WorkerSettings(engine="remote", engine_url=server.url, engine_timeout_s=TIMEOUT_S)
        async with aclosing(await load_remote_engine(settings)) as remote:
            assert remote.stats().server_offloads
