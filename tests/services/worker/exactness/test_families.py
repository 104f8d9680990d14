"""Each family matches transformers on a whole worker: cold, from the device's cache, and restored by another worker."""

from __future__ import annotations

import pytest
import torch

from segue.protocol.common import Sampling, Tier
from tests.services.worker.engines.native.harness import ModelPair
from tests.services.worker.engines.native.toy_models import TOY_MODELS, write_toy_model
from tests.services.worker.exactness.model_worker import Turn
from tests.services.worker.exactness.native_worker import run_worker

pytestmark = pytest.mark.slow

WITH_LOGPROBS = Sampling(logprobs=1)


def assert_matches(pair: ModelPair, turn: Turn) -> None:
    assert len(turn.output) == turn.request.max_new_tokens
    best = pair.logits(turn.tokens[:-1])[-len(turn.output) :].log_softmax(dim=1).max(dim=1)
    assert turn.output == best.indices.tolist()
    torch.testing.assert_close(torch.tensor([item.logprob for item in turn.logprobs]), best.values, atol=1e-4, rtol=0)


@pytest.mark.matrix
@pytest.mark.parametrize("name", TOY_MODELS)
async def test_cold_cached_and_restored(stores, tmp_path, name: str) -> None:
    pair = ModelPair.load(write_toy_model(tmp_path, name))
    message = pair.prompt(20, seed=2)
    async with run_worker(tmp_path, stores) as writer, run_worker(tmp_path, stores) as reader:
        cold = await writer.submit(pair.prompt(790, seed=1), 12, sampling=WITH_LOGPROBS)
        chain = await writer.wait_until_stored(cold)
        cached = await writer.follow_up(cold, message, 12, sampling=WITH_LOGPROBS)
        restored = await reader.follow_up(cold, message, 12, chain=chain, sampling=WITH_LOGPROBS)
    # A follow-up has 790 + 12 + 20 tokens. The writer's device holds 801 of them, and the stored chunks end at 800.
    assert [turn.usage.computed_tokens for turn in (cold, cached, restored)] == [790, 21, 22]
    assert [(part.tier, part.tokens) for part in restored.usage.restored_by_tier] == [(Tier.OBJECT, 800)]
    for turn in (cold, cached, restored):
        assert_matches(pair, turn)


async def test_an_all_windowed_model_is_stored_when_prefill_outruns_checkpoints(stores, tmp_path, monkeypatch) -> None:
    pair = ModelPair.load(write_toy_model(tmp_path, "mistral-window"))
    async with run_worker(tmp_path, stores) as writer, run_worker(tmp_path, stores) as reader:
        delayed = []
        with monkeypatch.context() as patch:
            patch.setattr(writer.storage.checkpointer, "enqueue", delayed.append)
            cold = await writer.submit(pair.prompt(2400, seed=1), 4)
        for token_range in delayed:
            writer.storage.checkpointer.enqueue(token_range)
        await writer.wait_idle()
        chain = await writer.lookup(cold)
        assert len(chain) == 10
        assert len(chain[0].chunk.receipts) == 1, "the first chunk had left the window before its capture"
        restored = await reader.follow_up(cold, [7, 8], 12, chain=chain, sampling=WITH_LOGPROBS)
    assert restored.usage.restored_tokens == 2400
    assert_matches(pair, restored)


@pytest.mark.matrix
@pytest.mark.parametrize("name", TOY_MODELS)
async def test_a_conversation_that_began_too_short_to_store_is_restored_whole(stores, tmp_path, name: str) -> None:
    pair = ModelPair.load(write_toy_model(tmp_path, name))
    async with run_worker(tmp_path, stores) as writer, run_worker(tmp_path, stores) as reader:
        with writer.storing_from(tokens=1_020):
            short = await writer.submit(pair.prompt(990, seed=1), 4)
            await writer.wait_idle()
            has_only_windows = all(group.window for group in writer.engine.describe().layout.groups)
            assert bool(await writer.lookup(short)) == has_only_windows
            grown = await writer.follow_up(short, pair.prompt(20, seed=2), 12)  # The answer passes the limit.
            chain = await writer.wait_until_stored(grown)
        restored = await reader.follow_up(grown, [7, 8], 4, chain=chain, sampling=WITH_LOGPROBS)
    assert [(part.tier, part.tokens) for part in restored.usage.restored_by_tier] == [(Tier.OBJECT, 1_024)]
    assert_matches(pair, restored)
