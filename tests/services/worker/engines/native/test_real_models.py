"""Trained models give sensible text and match transformers. The first run downloads about 270 MB."""

from __future__ import annotations

import platform
from pathlib import Path

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from segue_cli.embedded.models import DEMO_MODEL, default_cache
from segue_worker.engines.native.attention.backend import StepState
from segue_worker.engines.native.attention.kv_cache import KVCache
from segue_worker.engines.native.attention.step import PageTables, TokenSpan, build_step
from segue_worker.engines.native.model.load import load
from segue_worker.models.source import resolve
from tests.services.worker.engines.native.gemma_gguf import write_trained_gemma
from tests.services.worker.engines.native.harness import Harness, ModelPair
from tests.support.prompts import PromptGenerator

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]


def generate_and_compare(folder: Path, prompt: list[int]) -> list[int]:
    pair = ModelPair.load(folder)
    assert {weight.dtype for weight in pair.model.body.parameters()} == {torch.float32}
    with Harness(pair, pages=16) as harness:
        output = harness.run(harness.job("a", prompt, 8))
    assert pair.max_logit_gap(prompt, output) < 1e-4
    return output


def test_smollm2_from_the_hub_answers_in_float32() -> None:
    folder = resolve(DEMO_MODEL, default_cache(), lambda *_: None)
    assert AutoConfig.from_pretrained(folder).dtype == torch.bfloat16
    tokenizer = AutoTokenizer.from_pretrained(folder)
    messages = [{"role": "user", "content": "What is the capital of France?"}]
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
    assert "Paris" in tokenizer.decode(generate_and_compare(folder, prompt))


@pytest.mark.skipif(platform.machine() != "x86_64", reason="unsupported here: packed weights need an x86-64 CPU")
@pytest.mark.parametrize("quantization", ["none", "float16"])
@torch.inference_mode()
def test_packed_weights_keep_the_logprobs_of_smollm2(quantization: str) -> None:
    folder = resolve(DEMO_MODEL, default_cache(), lambda *_: None)
    model = load(folder, "cpu", quantization=quantization)
    assert not any(isinstance(module, torch.nn.Linear) for module in (model.head, *model.body.modules()))
    prompt = PromptGenerator(folder, seed=3).prompt(200)
    layout = model.identity.layout
    kv = KVCache(layout, {group.name: 1 for group in layout.groups}, len(prompt), model.device)
    tables = PageTables(layout, model.descriptor.windows, 1, len(prompt), len(prompt), model.device)
    step = build_step(tables, [], [TokenSpan(0, 0, prompt, needs_logits=True)], model.dtype)
    logprobs = model.logits(model.hidden(StepState(step, kv))).log_softmax(-1)
    reference = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    error = float((logprobs - reference(torch.tensor([prompt])).logits[0].log_softmax(-1)).abs().max())
    assert error < 1e-3


def test_gemma3_from_a_gguf_file_continues_text(tmp_path: Path) -> None:
    folder = write_trained_gemma(tmp_path)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    prompt = [tokenizer.bos_token_id, *tokenizer.encode("Monday, Tuesday, Wednesday,", add_special_tokens=False)]
    assert "Thursday" in tokenizer.decode(generate_and_compare(folder, prompt))
