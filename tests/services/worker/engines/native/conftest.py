"""Small random models of each supported family, loaded both by the engine and by plain transformers."""

from __future__ import annotations

import os

os.environ.setdefault("OMP_NUM_THREADS", "1")

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM, Qwen3Config, Qwen3ForCausalLM

from services.worker.engines.native.model.load import LoadedModel, load
from services.worker.models.tiny import write_tiny
from tests.services.worker.engines.native.harness import Harness, ModelPair


def _write_random_model(folder: Path, family: str) -> None:
    """Write a Llama or Qwen3 checkpoint. Its weights are larger than transformers' defaults, to spread the logits."""
    torch.manual_seed(7)
    shared = {
        "vocab_size": 300,
        "hidden_size": 48,
        "intermediate_size": 96,
        "num_hidden_layers": 3,
        "num_attention_heads": 6,
        "num_key_value_heads": 2,
        "head_dim": 16,
        "max_position_embeddings": 4096,
        "bos_token_id": 2,
        "eos_token_id": 1,
        "initializer_range": 0.25,
    }
    if family == "llama":
        rope = {
            "rope_type": "llama3",
            "rope_theta": 10000.0,
            "factor": 4.0,
            "low_freq_factor": 1.0,
            "high_freq_factor": 4.0,
            "original_max_position_embeddings": 1024,
        }
        LlamaForCausalLM(LlamaConfig(**shared, rope_parameters=rope)).save_pretrained(folder)
    else:
        layers = ["full_attention", "sliding_attention", "full_attention"]
        window = {"use_sliding_window": True, "sliding_window": 64, "layer_types": layers}
        Qwen3ForCausalLM(Qwen3Config(**shared, **window, tie_word_embeddings=True)).save_pretrained(folder)


@pytest.fixture(scope="session")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("models")
    write_tiny(root / "tiny")
    for family in ("llama", "qwen3"):
        _write_random_model(root / family, family)
    return {name: root / name for name in ("tiny", "llama", "qwen3")}


@pytest.fixture(scope="session")
def pairs(folders: dict[str, Path]) -> dict[str, ModelPair]:
    torch.set_num_threads(1)
    return {
        name: ModelPair(load(folder, "cpu"), AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).eval())
        for name, folder in folders.items()
    }


@pytest.fixture
def tiny(pairs: dict[str, ModelPair]) -> ModelPair:
    return pairs["tiny"]


@pytest.fixture
def model(tiny: ModelPair) -> LoadedModel:
    return tiny.model


@pytest.fixture
def harness(tiny: ModelPair) -> Iterator[Harness]:
    with Harness(tiny) as running:
        yield running
