"""Small models of any family, with random weights. vLLM has no kernel for the 16-dimensional heads of `tiny`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

from segue_worker.models.tiny import VOCAB, write_tiny

_CONFIG = {
    "vocab_size": VOCAB,
    "hidden_size": 128,
    "intermediate_size": 128,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "max_position_embeddings": 4096,
    "initializer_range": 0.15,  # Large weights make each token depend on distant ones, so a wrong KV cache shows.
    "pad_token_id": 0,
    "eos_token_id": 1,
    "bos_token_id": 2,
}
SLIDING_WINDOW_MODEL = {
    "model_type": "gemma3_text",
    "sliding_window": 300,
    "layer_types": ["sliding_attention", "full_attention", "sliding_attention"],
}


def write_random_model(folder: Path, model_type: str = "llama", **config: Any) -> Path:
    """Write a model with the tokenizer of `tiny`. `config` overrides fields of its transformers config."""
    write_tiny(folder)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, **_CONFIG | config))
    model.get_input_embeddings().weight.data *= 0.25  # Otherwise a tied head would repeat its input.
    model.save_pretrained(folder)
    return folder


def take_out_tokenizer(folder: Path) -> Path:
    """Leave a model with a tokenizer that exists only as code, as Kimi's does. Return its tokenizer.json's new path."""
    config = json.loads((folder / "tokenizer_config.json").read_text())
    config |= {"tokenizer_class": "Own", "auto_map": {"AutoTokenizer": ["tokenization_own.Own", None]}}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    (folder / "tokenization_own.py").write_text("raise SystemExit('the code of the model was run')")
    return (folder / "tokenizer.json").rename(folder.with_name(f"{folder.name}-tokenizer.json"))


def quantize_to_int8(folder: Path) -> None:
    """Rewrite a Llama model in the W8A8 format of compressed-tensors, which vLLM runs on CPUs and GPUs."""
    tensors = {name: tensor.clone() for name, tensor in load_file(folder / "model.safetensors").items()}
    for name in [name for name in tensors if name.endswith("_proj.weight")]:
        scale = tensors[f"{name}_scale"] = tensors[name].abs().amax(dim=1, keepdim=True) / 127
        tensors[name] = (tensors[name] / scale).round().to(torch.int8)
    save_file(tensors, folder / "model.safetensors")
    int8 = {"num_bits": 8, "type": "int", "symmetric": True}
    scheme = {
        "targets": ["Linear"],
        "weights": int8 | {"strategy": "channel", "dynamic": False},
        "input_activations": int8 | {"strategy": "token", "dynamic": True},
    }
    config = json.loads((folder / "config.json").read_text())
    config["quantization_config"] = {
        "quant_method": "compressed-tensors",
        "format": "int-quantized",
        "config_groups": {"group_0": scheme},
        "ignore": ["lm_head"],
    }
    (folder / "config.json").write_text(json.dumps(config))
