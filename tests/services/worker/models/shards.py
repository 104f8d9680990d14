"""Small safetensors files, and a model of several, for tests of downloads."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping
from contextlib import closing

import numpy as np
from safetensors.numpy import save

from segue.s3.client import S3Client
from segue.s3.settings import S3Config
from segue_cli.embedded.minio import MinioServer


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


def upload(server: MinioServer, prefix: str, files: Mapping[str, bytes]) -> str:
    """Put files into the server's bucket `models`, and return their source."""
    config = S3Config(server.endpoint, "models", server.access_key, server.secret_key)
    with closing(S3Client(config, connections=1, timeout_s=60)) as client:
        client.ensure_bucket(create=True)
        for name, body in files.items():
            client.put(f"{prefix}/{name}", body, overwrite=True)
    return f"s3://models/{prefix}"
