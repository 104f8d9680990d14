"""Small random checkpoints that cover each family and the config features that set it apart."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM

SHAPE = {
    "vocab_size": 300,
    "hidden_size": 48,
    "intermediate_size": 96,
    "num_hidden_layers": 3,
    "num_attention_heads": 6,
    "num_key_value_heads": 2,
    "max_position_embeddings": 4096,
    "pad_token_id": 0,
    "bos_token_id": 2,
    "eos_token_id": 1,
    "initializer_range": 0.25,  # Larger than the default, to spread the logits.
}
LONGROPE_CONTEXT = 2048

_WINDOW = {"use_sliding_window": True, "sliding_window": 64}
_MIXED = {
    "head_dim": 16,
    "sliding_window": 64,
    "layer_types": ["full_attention", "sliding_attention", "full_attention"],
}
_EXPERTS = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 32, "head_dim": 16}
_YARN = {"type": "yarn", "factor": None, "original_max_position_embeddings": 1024}
_LLAMA3 = {
    "rope_type": "llama3",
    "factor": 4.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 1024,
}

TOY_MODELS: dict[str, dict[str, Any]] = {
    "gemma3": {"model_type": "gemma3_text", **_MIXED, "final_logit_softcapping": 30.0},
    "granite4": {
        "model_type": "granitemoehybrid",
        "layer_types": ["attention"] * 3,
        "position_embedding_type": "rope",
        "num_local_experts": 0,
        "shared_intermediate_size": 64,
        "mamba_n_heads": 6,  # transformers validates this even without Mamba layers.
        "attention_multiplier": 0.2,
        "embedding_multiplier": 3,
        "residual_multiplier": 0.5,
        "logits_scaling": 2,
    },
    "llama": {"model_type": "llama", "head_dim": 16, "rope_scaling": _LLAMA3},
    "mistral": {"model_type": "mistral", "sliding_window": None, "head_dim": 16},
    "mistral-window": {"model_type": "mistral", "sliding_window": 64},
    "mistral-mixed": {"model_type": "mistral", **_MIXED},
    "olmo2": {"model_type": "olmo2"},
    "phi3-window": {"model_type": "phi3", "sliding_window": 63},
    "phi3-longrope": {
        "model_type": "phi3",
        "sliding_window": 262144,
        "partial_rotary_factor": 0.75,
        "original_max_position_embeddings": LONGROPE_CONTEXT,
        "rope_scaling": {"type": "longrope", "short_factor": [1.0, 1.2, 1.5], "long_factor": [2.0, 8.0, 30.0]},
    },
    "qwen2-yarn": {"model_type": "qwen2", "sliding_window": 64, "max_window_layers": 1, "rope_scaling": _YARN},
    "qwen2-window": {"model_type": "qwen2", **_WINDOW, "max_window_layers": 1},
    "qwen3": {"model_type": "qwen3", **_WINDOW, **_MIXED, "tie_word_embeddings": True},
    "qwen3-moe": {"model_type": "qwen3_moe", **_EXPERTS, "norm_topk_prob": True},
    "qwen3-moe-window": {"model_type": "qwen3_moe", **_EXPERTS, **_WINDOW, "mlp_only_layers": [1]},
    "smollm3": {"model_type": "smollm3", "no_rope_layers": [1, 0, 1]},
    "smollm3-window": {"model_type": "smollm3", **_WINDOW, "no_rope_layer_interval": 2},
}


def write_config(folder: Path, config: dict[str, Any]) -> Path:
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def write_toy_model(folder: Path, name: str) -> Path:
    """Write a checkpoint without a tokenizer. Its config leaves derived fields out, as published ones do."""
    config = SHAPE | TOY_MODELS[name]
    torch.manual_seed(7)
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(write_config(folder, config)))
    for weight in model.parameters():
        if weight.ndim == 1:  # Biases and norm weights start as constants that have no effect.
            weight.data += 0.1 * torch.randn_like(weight)
    model.save_pretrained(folder)
    return write_config(folder, config)
