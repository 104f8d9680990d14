"""With S3 stopped, a killed vLLM worker's stream resumes from its standby's RAM. `test_vllm_images` has an image."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.support import kill, random_prompt
from tests.e2e.test_vllm_streams import deploy_vllm
from tests.support.deployment import RELAXED_WORKER_SETTINGS
from tests.support.engines import VLLM_032_V1, VLLM_036, VllmBuild
from tests.support.output_gate import OutputGate
from tests.support.processes import frozen
from tests.support.random_models import (
    FULL_ATTENTION_MODEL,
    GATED_DELTA_MODEL,
    SLIDING_WINDOW_MODEL,
    answer_in_transformers,
    write_random_model,
)
from tests.support.standbys import (
    STANDBY_SETTINGS,
    StandbyCopy,
    assert_resumed_from_ram,
    wait_for_copy,
    with_distant_peers,
)
from tests.support.streams import RecordedStream, record_stream

pytestmark = [pytest.mark.vllm, pytest.mark.slow]

HELD_AT = 12


@pytest.mark.parametrize(
    ("config", "build", "boundary"),
    [
        pytest.param(FULL_ATTENTION_MODEL, VLLM_032_V1, 512, id="full-attention"),
        # The window needs only the last two of three chunks.
        pytest.param(SLIDING_WINDOW_MODEL, VLLM_032_V1, 768, id="sliding-window"),
        # This model's chunks have 320 tokens, which is its block size in vLLM.
        pytest.param(GATED_DELTA_MODEL, VLLM_036, 640, id="gated-delta"),
    ],
)
async def test_each_kind_of_kv_cache_resumes_from_the_standbys_ram(
    config: dict[str, Any], build: VllmBuild, boundary: int, tmp_path: Path
) -> None:
    """The prompt ends just past a chunk, so the rest of the answer depends on what was copied."""
    folder = write_random_model(tmp_path / "model", **config)
    prompt = random_prompt(boundary + 2, seed=5)
    fields = {"max_tokens": 2 * HELD_AT, "ignore_eos": True, "logprobs": 0}
    limits = {"lanes": "2", "max_context": "1024"}
    settings = RELAXED_WORKER_SETTINGS | STANDBY_SETTINGS | limits | {"vllm_python": build.python}
    gate = OutputGate(tmp_path / "gate")
    copies: list[StandbyCopy] = []

    async def kill_once(_stream: RecordedStream) -> None:
        if not copies:
            copies.append(await wait_for_copy(deployment, boundary))
            await kill(copies[0].primary.child)
            gate.open()

    with gate.on_all_workers(with_distant_peers):
        async with deploy_vllm(str(folder), restart=False, **settings) as deployment:
            gate.hold_at(HELD_AT)
            with frozen(deployment.cluster.s3):
                stream = await record_stream(deployment, prompt, fields, kill_once)

    stream.assert_complete()
    assert_resumed_from_ram(stream.served, copies)
    tokens, logprobs = await asyncio.to_thread(answer_in_transformers, folder, prompt, fields["max_tokens"])
    assert (stream.tokens, stream.logprobs) == (tokens, pytest.approx(logprobs, abs=1e-3))
