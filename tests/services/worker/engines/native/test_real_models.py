"""Trained models give sensible text and match transformers. The first run downloads about 1 GB."""

from __future__ import annotations

import platform
from pathlib import Path

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from segue_cli.embedded.models import DEFAULT_MODEL, SMALL_MODEL, default_cache
from segue_worker.engines.native.model.load import load
from segue_worker.models.source import resolve
from tests.services.worker.engines.native.gemma_gguf import write_trained_gemma
from tests.services.worker.engines.native.harness import Harness, ModelPair, prefill_logits
from tests.support.prompts import PromptGenerator

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]


def generate_and_compare(folder: Path, prompt: list[int]) -> list[int]:
    pair = ModelPair.load(folder)
    assert {weight.dtype for weight in pair.model.body.parameters()} == {torch.float32}
    with Harness(pair, pages=16) as harness:
        output = harness.run(harness.job("a", prompt, 8))
    assert pair.max_logit_gap(prompt, output) < 1e-4
    return output


@pytest.mark.parametrize("name", [SMALL_MODEL, DEFAULT_MODEL])
def test_a_model_from_the_hub_answers_in_float32(name: str) -> None:
    folder = resolve(name, default_cache(), lambda *_: None)
    assert AutoConfig.from_pretrained(folder).dtype == torch.bfloat16
    tokenizer = AutoTokenizer.from_pretrained(folder)
    messages = [{"role": "user", "content": "What is the capital of France?"}]
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
    assert "Paris" in tokenizer.decode(generate_and_compare(folder, prompt))


@pytest.mark.skipif(platform.machine() != "x86_64", reason="unsupported here: packed weights need an x86-64 CPU")
@pytest.mark.parametrize("quantization", ["none", "float16"])
@pytest.mark.parametrize("name", [SMALL_MODEL, DEFAULT_MODEL])
@torch.inference_mode()
def test_packed_weights_keep_the_logprobs(name: str, quantization: str) -> None:
    folder = resolve(name, default_cache(), lambda *_: None)
    model = load(folder, "cpu", quantization=quantization)
    assert not any(isinstance(module, torch.nn.Linear) for module in (model.head, *model.body.modules()))
    prompt = PromptGenerator(folder, seed=3).prompt(200)
    logprobs = prefill_logits(model, prompt).log_softmax(-1)
    reference = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    error = float((logprobs - reference(torch.tensor([prompt])).logits[0].log_softmax(-1)).abs().max())
    assert error < 1e-3


def test_gemma3_from_a_gguf_file_continues_text(tmp_path: Path) -> None:
    folder = write_trained_gemma(tmp_path)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    prompt = [tokenizer.bos_token_id, *tokenizer.encode("Monday, Tuesday, Wednesday,", add_special_tokens=False)]
    assert "Thursday" in tokenizer.decode(generate_and_compare(folder, prompt))
