r"""If a grammar forbids the `\u` that a model prefers, the engines that sample themselves favour non-ASCII tokens.

The remote engine draws the token again instead, which tests/e2e/test_granite.py covers.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

from segue.protocol.messages import Sampling
from segue_worker.engines.escapes import NON_ASCII_BIAS
from segue_worker.engines.grammar import load_grammar_tokenizer
from segue_worker.engines.native.factory import allocate_kv_cache, build_native_engine
from segue_worker.engines.native.model.load import load
from segue_worker.models.tiny import VOCAB
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.driver import Driver, prompt
from tests.services.worker.engines.vllm.shared_host import shared_host
from tests.support.engines import DEVICE, VLLM_BUILDS, vllm_settings
from tests.support.random_models import write_random_model

ESCAPE = VOCAB
EOS = 1
PROMPT = prompt(20)
SETTINGS = {"lanes": 2, "max_num_batched_tokens": 64, "threads": 1, "max_context": 256}


@dataclass(frozen=True)
class Model:
    """A random model whose first choice after `PROMPT` is the token `ESCAPE`, and its logits `[vocab]` there."""

    folder: Path
    logits: torch.Tensor

    def best(self, first_bytes: range) -> int:
        """Return the most likely token, other than the escape, that begins with one of these bytes."""
        tokenizer = load_grammar_tokenizer(self.folder, [EOS])
        ordinary = (token for token in range(VOCAB) if not tokenizer.is_special_token(token))
        tokens = [token for token in ordinary if tokenizer.decode_bytes([token])[0] in first_bytes]
        return max(tokens, key=self.logits.__getitem__)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Model:
    folder = write_random_model(tmp_path_factory.mktemp("model"), vocab_size=VOCAB + 1)
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    tokenizer["model"]["vocab"][r"\u"] = ESCAPE
    tokenizer["model"]["merges"].append(["\\", "u"])
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))

    reference = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    with torch.no_grad():
        hidden = reference.model(torch.tensor([PROMPT])).last_hidden_state[0, -1]
        reference.lm_head.weight[ESCAPE] = 50 * hidden / hidden.square().sum()  # Its logit becomes 50.
        logits = reference.lm_head(hidden)
    reference.save_pretrained(folder)
    return Model(folder, logits)


@pytest.fixture(
    params=[None, *(pytest.param(build, marks=[pytest.mark.vllm, pytest.mark.slow]) for build in VLLM_BUILDS)],
    ids=lambda build: str(build or "native"),
)
async def driver(request: pytest.FixtureRequest, model: Model) -> AsyncIterator[Driver]:
    async with AsyncExitStack() as stack:
        if request.param is None:
            settings = WorkerSettings(kv_cache_bytes="4MiB", **SETTINGS)
            loaded = load(model.folder, DEVICE, "float32")
            engine = build_native_engine(settings, model.folder, loaded, allocate_kv_cache(settings, loaded))
        else:
            settings = WorkerSettings(model=str(model.folder), **SETTINGS, **vllm_settings(build=request.param))
            new_engine = await stack.enter_async_context(shared_host(settings))
            engine = await new_engine()
        stack.push_async_callback(engine.aclose)
        yield await Driver.with_host_memory(engine)


async def test_only_a_forbidden_escape_favours_non_ascii_tokens(driver: Driver, model: Model) -> None:
    async def first_token(pattern: str, *bias: tuple[int, float]) -> int:
        sampling = Sampling(grammar=f"start: /{pattern}/", logit_bias=bias)
        run = await driver.generate(PROMPT, max_new_tokens=1, sampling=sampling, stop_token_ids=(EOS,))
        return run.tokens[0]

    letter = model.best(range(ord("a"), ord("z") + 1))
    non_ascii = model.best(range(0xC2, 0xF5))
    assert 0 < model.logits[letter] - model.logits[non_ascii] < NON_ASCII_BIAS

    letter_or_non_ascii = r"[^\x00-`{-\x7f][^\\]*"
    assert await first_token(letter_or_non_ascii) == non_ascii
    assert await first_token(letter_or_non_ascii, (letter, NON_ASCII_BIAS)) == letter, "a clear lead still wins"
    assert await first_token(r"[a-z][^\\]*") == letter
    or_escape = rf"({letter_or_non_ascii}|\\u.*)"
    assert await first_token(or_escape) == ESCAPE
    assert await first_token(or_escape, (ESCAPE, -100.0)) == letter, "the grammar has not forbidden the escape"
