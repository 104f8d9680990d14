"""Fingerprints never change. If a value here does, the KV cache that users have stored becomes unreachable."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from segue.continuation.fingerprint import fingerprint
from segue_worker.engines.native.model.load import inspect

SHAPE = {"num_hidden_layers": 8, "hidden_size": 64, "num_attention_heads": 8, "num_key_value_heads": 2}
WINDOW = {"use_sliding_window": True, "sliding_window": 128, "max_window_layers": 3}
LINEAR = {"rope_type": "linear", "factor": 8.0}
YARN = {"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 8192}
LONGROPE = {"type": "longrope", "short_factor": [1.0, 1.5], "long_factor": [2.0, 8.0]}
LLAMA3 = {
    "rope_type": "llama3",
    "factor": 32.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 1024,
}
GRANITE = {"layer_types": ["attention"] * 8, "position_embedding_type": "rope", "num_local_experts": 0}
PINNED = [
    ("llama", {}, "07219f361edb5012"),
    ("llama", {"rope_scaling": LLAMA3, "rope_theta": 500000, "tie_word_embeddings": True}, "a8dfbd61eb9e3c96"),
    ("llama", {"attention_bias": True, "mlp_bias": True, "head_dim": 32}, "b06aa12c152a971c"),
    ("llama", {"sliding_window": 128}, "07219f361edb5012"),
    ("qwen3", {}, "da266dd3baee6e22"),
    ("qwen3", WINDOW, "5b1518914c066d1e"),
    ("qwen3", WINDOW | {"sliding_window": 65536}, "0bda1551943c6261"),
    ("qwen3", {"rope_scaling": YARN}, "752afa10b7b11d19"),
    ("qwen3", {"rope_scaling": YARN | {"factor": None}}, "752afa10b7b11d19"),  # Its context implies the factor 4.
    ("llama", {"rope_scaling": YARN}, "59e9cc3ed12490cc"),
    ("llama", {"rope_scaling": YARN | {"truncate": False, "attention_factor": None}}, "074cb29544e8ed7a"),
    ("llama", {"rope_scaling": LINEAR}, "cfc8427618ac0c3a"),
    ("gemma3_text", {"rope_scaling": YARN | {"rope_type": "yarn"}}, "dbeff617dbbff4b8"),
    ("qwen2", {"rope_scaling": YARN | {"factor": None}}, "03481ebefae1f38e"),
    ("gemma3_text", {"sliding_window": 512, "final_logit_softcapping": 30.0}, "3147c28e46eb21de"),
    ("gemma3", {"text_config": SHAPE | {"rope_scaling": LINEAR, "sliding_window": 1024}}, "5af44bd2a6c3fef1"),
    ("granitemoehybrid", GRANITE | {"attention_multiplier": 0.125, "logits_scaling": 4}, "c5144caea4737016"),
    ("mistral", {"sliding_window": None}, "c8016640f6e88b15"),
    ("mistral", {"sliding_window": 128}, "96e210a1fb9e9a14"),
    ("olmo2", {}, "e8a07f8202b4069c"),
    (
        "phi3",
        {"rope_scaling": LONGROPE, "partial_rotary_factor": 0.5, "max_position_embeddings": 8192},
        "277fe60c331822b5",
    ),
    ("qwen2", WINDOW, "4039f1ced0a85b81"),
    ("qwen3_moe", {}, "966365dfbe486d38"),
    ("smollm3", {}, "281b68871e59597a"),
]


def fingerprint_of(folder: Path, model_type: str, fields: dict[str, Any]) -> str:
    (folder / "config.json").write_text(json.dumps({"model_type": model_type} | SHAPE | fields))
    descriptor, variant = inspect(folder, "cpu")
    return fingerprint("00" * 32, descriptor.arch(), descriptor.layout(variant.dtype), variant)[:16]


@pytest.mark.parametrize(("model_type", "fields", "expected"), PINNED)
def test_a_config_keeps_its_fingerprint(tmp_path: Path, model_type: str, fields: dict[str, Any], expected: str) -> None:
    assert fingerprint_of(tmp_path, model_type, fields) == expected


@pytest.mark.parametrize("model_type", ["llama", "qwen3", "gemma3_text", "qwen2", "mistral", "olmo2"])
@pytest.mark.parametrize(
    ("rope", "context_matters"),
    [
        ({"rope_type": "yarn", "factor": None, "original_max_position_embeddings": 1024}, True),
        ({"rope_type": "yarn", "factor": 4.0}, True),
        ({"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 1024}, False),
        (LLAMA3, False),
        (LINEAR, False),
    ],
)
def test_the_context_changes_the_fingerprint_only_if_rope_is_derived_from_it(
    tmp_path: Path, model_type: str, rope: dict[str, Any], context_matters: bool
) -> None:
    short, long = (
        fingerprint_of(tmp_path, model_type, {"rope_scaling": rope, "max_position_embeddings": context})
        for context in (8192, 16384)
    )
    assert (short != long) == context_matters


def test_a_null_that_changes_yarn_changes_the_fingerprint(tmp_path: Path) -> None:
    missing, null, false = (
        fingerprint_of(tmp_path, "qwen3", {"rope_scaling": YARN | change})
        for change in ({}, {"truncate": None}, {"truncate": False})
    )
    assert missing != null == false
