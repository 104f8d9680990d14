"""A hybrid model reuses a system prompt that several conversations share, after its whole cluster has restarted."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from tests.e2e.support import print_log, random_prompt
from tests.support.deployment import RELAXED_ROUTER_SETTINGS, RELAXED_WORKER_SETTINGS, Deployment, deploy
from tests.support.engines import SLOW_GPU_PREFILL, VLLM_036, vllm_settings
from tests.support.random_models import GATED_DELTA_MODEL, write_random_model

pytestmark = [pytest.mark.vllm, pytest.mark.slow]

CHUNK = 320  # vLLM's block size for `GATED_DELTA_MODEL`.
SYSTEM = random_prompt(2 * CHUNK + 20, seed=0)


def start(model: Path, state: Path) -> AbstractAsyncContextManager[Deployment]:
    limits = {"max_context": "1536", "lanes": "2", **SLOW_GPU_PREFILL}
    settings = vllm_settings(build=VLLM_036) | RELAXED_WORKER_SETTINGS | limits
    options = {"worker_settings": settings, "router_settings": RELAXED_ROUTER_SETTINGS}
    return deploy(str(model), state=state, engine="vllm", workers=1, threads=1, sink=print_log, **options)


async def converse(deployment: Deployment, seed: int) -> int:
    """Start a conversation whose own last boundary lies beyond the system prompt, and return its cached tokens."""
    body = {"model": deployment.model, "prompt": [*SYSTEM, *random_prompt(CHUNK, seed)], "max_tokens": 3}
    response = await deployment.http.post(f"{deployment.cluster.base_url}/completions", json=body, timeout=600)
    return response.raise_for_status().json()["usage"]["prompt_tokens_details"]["cached_tokens"]


async def test_a_system_prompt_gains_a_state_from_its_second_conversation_and_serves_the_third(tmp_path: Path) -> None:
    """The cluster drains and restarts after each conversation, so only the catalog shows that they share a prefix."""
    model = write_random_model(tmp_path / "model", **GATED_DELTA_MODEL)
    state = tmp_path / "state"
    cached = []
    for seed in (1, 2, 3):
        async with start(model, state) as deployment:
            await deployment.wait_until_healthy()
            cached.append(await converse(deployment, seed))
    assert cached == [0, 0, 2 * CHUNK]
