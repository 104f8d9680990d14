"""On real engines, another tenant starts within a few steps on a full worker, and the preempted answer is unchanged."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from segue.protocol.common import DeclineReason, ResultStatus, Sampling
from segue_worker.engines.vllm.factory import load_vllm_engine
from segue_worker.settings import WorkerSettings
from tests.services.worker.exactness.model_worker import DEFAULT_SETTINGS, ModelWorker, Turn, serve
from tests.services.worker.exactness.native_worker import run_worker
from tests.services.worker.harness import SALT
from tests.support.engines import vllm_settings
from tests.support.polling import until
from tests.support.random_models import write_random_model

pytestmark = pytest.mark.slow

LANES = 4
MAX_STEPS = 50
COMPARED_TOKENS = 120


@pytest.fixture(
    scope="module",
    params=["native", pytest.param("vllm", marks=pytest.mark.vllm)],
)
async def worker(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[ModelWorker]:
    """A worker whose KV cache holds an answer in every lane, unless the prompts are long."""
    folder: Path = write_random_model(tmp_path_factory.mktemp("model"))
    if request.param == "native":
        running = run_worker(folder, cache_tokens=5_400, lanes=LANES)
    else:
        sizes = {"kv_cache_bytes": "8MiB", "max_context": 2_048, "lanes": LANES}
        settings = WorkerSettings(**DEFAULT_SETTINGS | vllm_settings() | sizes, model=str(folder))
        running = serve(ModelWorker, settings, await load_vllm_engine(settings), stores=False)
    async with running as started:
        yield started


def tokens(length: int, seed: int) -> list[int]:
    return random.Random(seed).choices(range(6, 500), k=length)


def fill(worker: ModelWorker, prompt_tokens: int) -> list[Turn]:
    """Offer long answers of one tenant until they fill the lanes or the worker declines one."""
    turns = []
    while len(turns) < LANES:
        sampling = Sampling(temperature=1.0, seed=len(turns))
        prompt = tokens(prompt_tokens, seed=len(turns))
        turn = worker.submit(prompt, 2_000 - prompt_tokens, tenant="heavy", tenant_salt=SALT, sampling=sampling)
        if not turn.reply.accepted:
            assert turn.reply.reason is DeclineReason.INSUFFICIENT_PAGES
            break
        turns.append(turn)
    return turns


@pytest.mark.parametrize("full", ["lanes", "memory"])
async def test_another_tenant_starts_soon_and_the_preempted_answer_is_unchanged(worker: ModelWorker, full: str) -> None:
    heavy = fill(worker, 20 if full == "lanes" else 1_400)
    assert (len(heavy) >= LANES) == (full == "lanes")
    running = heavy[:LANES]
    await until(lambda: all(len(turn.output) >= 8 for turn in running))

    pages = worker.engine.stats().largest_group
    available_tokens = (pages.free + pages.evictable) * worker.engine.describe().page_size
    light = worker.submit(tokens(8 if full == "lanes" else available_tokens + 8, seed=99), 4, tenant="light")
    assert hasattr(light, "reply") == (full == "lanes"), "an offer that needs pages is answered once they are free"
    offered_at = len(running[0].output)
    started_at = []
    light.on_tokens = lambda: started_at.append(len(running[0].output))
    await until(lambda: started_at)
    await light
    assert started_at[0] - offered_at <= MAX_STEPS

    preempted = running[-1]
    assert await preempted.status() is ResultStatus.PREEMPTED
    worker.interpreter.cancel_all()
    await until(lambda: worker.interpreter.idle)
    fields = {"tenant": "heavy", "sampling": preempted.request.sampling}
    resumed = await worker.submit(
        preempted.tokens, COMPARED_TOKENS, tenant_salt=SALT, output_start=preempted.request.output_start, **fields
    )
    whole = await worker.submit(preempted.request.tokens, len(preempted.output) + COMPARED_TOKENS, **fields)
    assert preempted.output + resumed.output == whole.output
    assert worker.engine.stats().preemptions == 0
