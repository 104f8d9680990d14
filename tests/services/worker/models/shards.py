"""Small safetensors files, and a model of several, for tests of downloads."""

from __future__ import annotations

import json
import random

import numpy as np
from safetensors.numpy import save


def shard(tensor: str, size: int = 16) -> bytes:
    """Return a safetensors file with one tensor of `size` bytes, which depend on its name."""
    return save({tensor: np.frombuffer(random.Random(tensor).randbytes(size), np.uint8)})


def sharded_model(shards: int = 3, size: int = 16) -> dict[str, bytes]:
    """Return the files of a model by name. Its shards are 0.safetensors, 1.safetensors and so on."""
    index = {f"tensor{number}": f"{number}.safetensors" for number in range(shards)}
    return {
        "config.json": b'{"model_type": "llama"}',
        "tokenizer.json": b"{}",
        "model.safetensors.index.json": json.dumps({"weight_map": index}).encode(),
        **{name: shard(tensor, size) for tensor, name in index.items()},
    }
