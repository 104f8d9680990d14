"""Paged attention, chunked prefill and batching give the same greedy tokens as transformers, up to rounding."""

from __future__ import annotations

import random

import pytest
import torch

from segue.protocol.common import FinishReason
from segue_worker.engines.base import (
    PrefillFinished,
    PrefillProgress,
)
from tests.services.worker.engines.native.harness import PAGE, Harness, ModelPair

TOLERANCE = 1e-4


@pytest.mark.matrix
@pytest.mark.slow
@pytest.mark.parametrize("family", ["tiny", "llama", "qwen3"])
@pytest.mark.parametrize("length", [1, 15, 16, 17, 63, 64, 65, 600])
def test_prompt_lengths_around_page_and_step_boundaries(pairs: dict[str, ModelPair], family: str, length: int) -> None:
    pair = pairs[family]
    with Harness(pair) as harness:
        prompt = pair.prompt(length, seed=length)
        output = harness.run(harness.job("a", prompt, 24))
    assert len(output) == 24
    assert pair.max_logit_gap(prompt, output) < TOLERANCE


@pytest.mark.parametrize("family", ["tiny", "llama", "qwen3"])
@pytest.mark.slow
def test_mixed_prefill_and_decode_on_eight_lanes(pairs: dict[str, ModelPair], family: str) -> None:
    pair = pairs[family]
    rng = random.Random(3)
    harness = Harness(pair)
    prompts = {key: pair.prompt(rng.choice([1, 7, 40, 130, 500, 900]), seed=key) for key in range(24)}
    for key, prompt in prompts.items():
        harness.loop.submit(harness.job(key, prompt, rng.randint(1, 40)))
    with harness:
        harness.finish(*prompts)
        for key, prompt in prompts.items():
            assert harness.ended(key).finish_reason
            assert pair.max_logit_gap(prompt, harness.output(key)) < TOLERANCE
    assert harness.loop.costs().mixed_prefill
    assert harness.uploads.call_count == len(prompts) * len(harness.free), "each page table is uploaded once"


def test_decode_past_the_sliding_window(tiny: ModelPair, harness: Harness) -> None:
    prompt = tiny.prompt(480, seed=1)
    output = harness.run(harness.job("a", prompt, 200))
    assert tiny.max_logit_gap(prompt, output) < TOLERANCE


@pytest.mark.slow
@pytest.mark.parametrize("boundary", [0, 1, 255, 256, 511, 512, 513, 700, 1199])
def test_prefill_from_a_cached_prefix_needs_only_its_window(tiny: ModelPair, harness: Harness, boundary: int) -> None:
    prompt = tiny.prompt(1200, seed=2)
    tables = harness.tables(1300)
    first = harness.run(harness.job("first", prompt, 20, pages=tables))
    holes = harness.unmap_before_window(tables, boundary)
    again = harness.run(harness.job("again", prompt, 20, pages=holes, computed=boundary))
    (prefill,) = (event for event in harness.events("again") if isinstance(event, PrefillFinished))
    assert prefill.computed_tokens == 1200 - boundary
    for output in {tuple(first), tuple(again)}:
        assert tiny.max_logit_gap(prompt, output) < TOLERANCE


@pytest.mark.slow
def test_the_tiny_model_is_sensitive_to_wrong_kv_cache(tiny: ModelPair, harness: Harness) -> None:
    prompt = tiny.prompt(400, seed=4)
    empty = harness.run(harness.job("empty", prompt, 20, computed=399))
    assert tiny.max_logit_gap(prompt, empty) > 0.1
    tables = harness.tables(500)
    harness.run(harness.job("whole", prompt, 20, pages=tables))
    foreign = {name: [*pages[:20], tables[name][0], *pages[21:]] for name, pages in tables.items()}
    wrong = harness.run(harness.job("foreign", prompt, 20, pages=foreign, computed=399))
    assert tiny.max_logit_gap(prompt, wrong) > TOLERANCE


@pytest.mark.slow
def test_branches_with_a_copied_partial_page_are_independent(tiny: ModelPair, harness: Harness) -> None:
    prompt = tiny.prompt(300, seed=6)
    tables = harness.tables(400)
    harness.run(harness.job("root", prompt, 1, pages=tables))
    other = [*prompt[:297], *tiny.prompt(20, seed=7)]
    branch = {name: [*pages[:18], *harness.tables(100)[name]] for name, pages in tables.items()}
    for name, pages in branch.items():
        harness.kv.copy_page(name, tables[name][18], pages[18], 297 - 18 * PAGE)
    left = harness.job("left", prompt, 40, pages=tables, computed=299)
    right = harness.job("right", other, 40, pages=branch, computed=297)
    harness.loop.submit(left)
    harness.loop.submit(right)
    harness.finish("left", "right")
    assert tiny.max_logit_gap(prompt, harness.output("left")) < TOLERANCE
    assert tiny.max_logit_gap(other, harness.output("right")) < TOLERANCE


@pytest.mark.slow
def test_a_stop_token_ends_the_job_without_being_computed(tiny: ModelPair, harness: Harness) -> None:
    prompt = tiny.prompt(150, seed=8)
    free = harness.run(harness.job("free", prompt, 30))
    stop = free[10]
    job = harness.job("stopped", prompt, 30, stop=[stop])
    output = harness.run(job)
    assert output == free[: free.index(stop) + 1]
    ended = harness.ended("stopped")
    assert ended.finish_reason is FinishReason.STOP
    assert job.pages.ends == [64, 128, *range(150, 150 + len(output))], "the last token needs no KV cache"
    assert [event.end for event in harness.events("stopped") if isinstance(event, PrefillProgress)] == [64, 128]


def test_the_kv_cache_equals_that_of_transformers(tiny: ModelPair, harness: Harness) -> None:
    from transformers import DynamicCache

    prompt = tiny.prompt(200, seed=9)
    tables = harness.tables(220)
    harness.run(harness.job("a", prompt, 2, pages=tables))
    cache = DynamicCache(config=tiny.reference.config)
    with torch.inference_mode():
        tiny.reference(torch.tensor([prompt]), cache=cache)
    for group in tiny.model.identity.layout.groups:
        for layer in group.layers:
            cached = (harness.kv.keys[layer], harness.kv.values[layer])
            keys, values = (tensor[list(tables[group.name])].flatten(0, 1)[:200].cpu() for tensor in cached)
            torch.testing.assert_close(keys, cache.layers[layer].keys[0].transpose(0, 1), atol=1e-4, rtol=1e-4)
            torch.testing.assert_close(values, cache.layers[layer].values[0].transpose(0, 1), atol=1e-4, rtol=1e-4)
