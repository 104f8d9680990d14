"""Every family matches transformers, published configs are accepted, and unimplemented features are refused."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from segue.models.errors import ModelFilesError, UnsupportedArchitectureError
from segue_worker.engines.native.attention.backend import paged_attention
from segue_worker.engines.native.model.families import FAMILIES
from segue_worker.engines.native.model.load import inspect, load
from tests.services.worker.engines.native.harness import Harness, ModelPair, prefill_logits
from tests.services.worker.engines.native.toy_models import (
    LONGROPE_CONTEXT,
    SHAPE,
    TOY_MODELS,
    write_config,
    write_toy_model,
)

TOLERANCE = 1e-4


def test_every_family_has_a_toy_model() -> None:
    covered = {FAMILIES[config["model_type"]].name for config in TOY_MODELS.values()}
    assert covered == {family.name for family in FAMILIES.values()}


@pytest.mark.slow
@pytest.mark.parametrize("name", TOY_MODELS)
def test_a_batch_below_across_and_beyond_the_window_matches_transformers(tmp_path: Path, name: str) -> None:
    pair = ModelPair.load(write_toy_model(tmp_path, name))
    prompts = {length: pair.prompt(length, seed=length) for length in (1, 55, 300)}
    harness = Harness(pair, max_context=512, pages=64)
    for key, prompt in prompts.items():
        harness.loop.submit(harness.job(key, prompt, 20))
    with harness:
        harness.finish(*prompts)
    for key, prompt in prompts.items():
        assert len(harness.output(key)) == 20
        assert pair.max_logit_gap(prompt, harness.output(key)) < TOLERANCE


@pytest.mark.slow
def test_longrope_is_served_up_to_the_length_at_which_its_frequencies_change(tmp_path: Path) -> None:
    pair = ModelPair.load(write_toy_model(tmp_path, "phi3-longrope"))
    assert pair.model.descriptor.max_context == LONGROPE_CONTEXT
    prompt = pair.prompt(LONGROPE_CONTEXT - 8, seed=1)
    with Harness(pair, max_context=LONGROPE_CONTEXT, token_budget=512) as harness:
        output = harness.run(harness.job("a", prompt, 8))
    assert pair.max_logit_gap(prompt, output) < TOLERANCE
    one_longer = pair.logits([*prompt, *output, 7])
    assert not torch.allclose(one_longer[:32], pair.logits(prompt[:32]), atol=0.1), "even the first tokens change"


@pytest.mark.parametrize(
    ("model", "context", "layers_by_group"),
    [
        ("Qwen/Qwen2.5-7B-Instruct", 32768, {"full-kv4-d128": 28}),
        ("Qwen/Qwen3-30B-A3B-Instruct-2507", 262144, {"full-kv4-d128": 48}),
        ("mistralai/Mistral-7B-v0.1", 32768, {"full-kv8-d128": 1, "w4096-kv8-d128": 31}),
        ("mistralai/Mistral-7B-Instruct-v0.3", 32768, {"full-kv8-d128": 32}),
        ("microsoft/Phi-3-mini-4k-instruct", 4096, {"full-kv32-d96": 1, "w2047-kv32-d96": 31}),
        ("microsoft/Phi-4-mini-instruct", 4096, {"full-kv8-d128": 32}),
        ("microsoft/phi-4", 16384, {"full-kv10-d128": 40}),
        ("allenai/OLMo-2-0425-1B-Instruct", 4096, {"full-kv16-d128": 16}),
        ("HuggingFaceTB/SmolLM3-3B", 65536, {"full-kv4-d128": 36}),
    ],
)
def test_published_configs_are_accepted(
    tmp_path: Path, model: str, context: int, layers_by_group: dict[str, int]
) -> None:
    configs = json.loads(Path(__file__).with_name("published_configs.json").read_text())
    descriptor, _ = inspect(write_config(tmp_path, configs[model]), "cpu")
    groups = descriptor.layout("float32").groups
    assert {group.name.removesuffix("-float32"): len(group.layers) for group in groups} == layers_by_group
    assert descriptor.max_context == context


@pytest.mark.parametrize(
    ("model_type", "fields", "named"),
    [
        ("mistral", {"attn_logit_softcapping": 50.0}, "attn_logit_softcapping=50.0"),
        ("mistral", {"final_logit_softcapping": 30.0}, "final_logit_softcapping=30.0"),
        ("mistral", {"is_causal": False}, "is_causal=False"),
        ("mistral", {"sliding_window": 0}, "sliding_window=0"),
        ("mistral", {"per_layer_config": {"1": {"sliding_window": 8}}}, "per_layer_config"),
        ("gemma3_text", {"use_bidirectional_attention": True}, "use_bidirectional_attention"),
        ("llama", {"attention_chunk_size": 64}, "attention_chunk_size=64"),
        (
            "llama",
            {"layer_types": ["sliding_attention"] * 3, "sliding_window": 8},
            "'sliding_attention' in layer_types",
        ),
        ("phi3", {"layer_types": ["full_attention"] * 3, "sliding_window": 8}, "'full_attention' in layer_types"),
        ("qwen2", {"layer_types": ["linear_attention"] * 3}, "'linear_attention' in layer_types"),
        ("qwen2", {"layer_types": ["sliding_attention"] * 3}, "sliding_window=None"),
        ("qwen2", {"dual_chunk_attention_config": {"chunk_size": 262144}}, "dual_chunk_attention_config"),
        ("qwen2", {"rope_scaling": {"type": "dynamic", "factor": 2.0}}, "rope_type='dynamic'"),
        ("olmo2", {"rope_scaling": {"type": "novel"}}, "rope_type='novel'"),
        ("olmo2", {"partial_rotary_factor": 0.5}, "partial_rotary_factor=0.5"),
    ],
)
def test_unimplemented_features_are_refused_by_name(
    tmp_path: Path, model_type: str, fields: dict[str, Any], named: str
) -> None:
    with pytest.raises(UnsupportedArchitectureError, match=named):
        inspect(write_config(tmp_path, SHAPE | fields | {"model_type": model_type}), "cpu")


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"layer_types": ["mamba", "attention", "mamba"]}, "Mamba layers"),
        ({"layer_types": None}, "Mamba layers"),
        ({"num_local_experts": 8}, "num_local_experts=8"),
        ({"position_embedding_type": "nope"}, "position_embedding_type='nope'"),
        ({"position_embedding_type": None}, "position_embedding_type=None"),
    ],
)
def test_only_the_dense_granite_is_accepted(tmp_path: Path, fields: dict[str, Any], named: str) -> None:
    with pytest.raises(UnsupportedArchitectureError, match=f"granite4 with {named} is not supported"):
        inspect(write_config(tmp_path, SHAPE | TOY_MODELS["granite4"] | fields), "cpu")


@pytest.mark.slow
def test_granite_divides_its_logits_as_transformers_does(tmp_path: Path) -> None:
    """Greedy tokens are the same without the division, so only the logits' values show it."""
    pair = ModelPair.load(write_toy_model(tmp_path, "granite4"))
    prompt = pair.prompt(20, seed=1)
    assert torch.allclose(prefill_logits(pair.model, prompt), pair.logits(prompt), atol=TOLERANCE)


@pytest.mark.parametrize("option", ["softcap", "s_aux"])
def test_attention_refuses_options_that_it_would_ignore(option: str) -> None:
    with pytest.raises(NotImplementedError, match=option):
        paged_attention(*[Mock()] * 5, scaling=1.0, segue_step=Mock(), **{option: 1.0})


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"sliding_window": "wide"}, "sliding_window"),
        ({"rope_scaling": {"type": "linear"}}, "factor"),
        ({"num_hidden_layers": 4}, r"lacks .*layers\.3\."),
    ],
)
def test_a_broken_config_is_explained(tmp_path: Path, fields: dict[str, Any], named: str) -> None:
    write_config(write_toy_model(tmp_path, "mistral"), SHAPE | TOY_MODELS["mistral"] | fields)
    with pytest.raises(ModelFilesError, match=named):
        load(tmp_path, "cpu")
