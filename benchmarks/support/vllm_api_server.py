"""Run `vllm serve` on a model that is so small that a CPU can load its API server as a GPU would."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx2
import numpy as np
from safetensors.numpy import save_file

from benchmarks.support.servers import plain_vllm
from segue_cli.embedded.children import Child, Sink, Supervisor
from segue_cli.embedded.ports import free_ports
from segue_worker.settings import WorkerSettings
from tests.support.engines import vllm_settings

_WIDTH = 32
_CONFIG = {
    # Mistral is Llama with a sliding window, without which a long prompt would take minutes.
    "architectures": ["MistralForCausalLM"],
    "model_type": "mistral",
    "sliding_window": 128,
    "hidden_size": _WIDTH,
    "intermediate_size": _WIDTH,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
}


@asynccontextmanager
async def run_vllm(model: Path, sink: Sink, *, lanes: int) -> AsyncIterator[tuple[str, Child]]:
    """Add random weights to the folder `model`, serve it as "echo", and yield the API server's HOST:PORT and process.

    The engine runs in a child of that process.
    """
    _write_weights(model)
    settings = WorkerSettings.model_validate(vllm_settings() | {"lanes": lanes, "threads": 1})
    (port,) = free_ports(1)
    arguments = ("--enable-auto-tool-choice", "--tool-call-parser", "qwen3_coder")
    async with httpx2.AsyncClient() as http, Supervisor(sink) as supervisor:
        server = await supervisor.start(plain_vllm(http, model, "echo", settings, port, arguments))
        yield f"127.0.0.1:{port}", server


def _write_weights(folder: Path) -> None:
    config = json.loads((folder / "config.json").read_text()) | _CONFIG
    (folder / "config.json").write_text(json.dumps(config))
    shapes: dict[str, tuple[int, ...]] = {"embed_tokens": (config["vocab_size"], _WIDTH), "norm": (_WIDTH,)}
    shapes |= {f"layers.0.{name}_layernorm": (_WIDTH,) for name in ("input", "post_attention")}
    shapes |= {f"layers.0.self_attn.{name}_proj": (_WIDTH, _WIDTH) for name in ("q", "k", "v", "o")}
    shapes |= {f"layers.0.mlp.{name}_proj": (_WIDTH, _WIDTH) for name in ("gate", "up", "down")}
    rng = np.random.default_rng(0)
    tensors = {f"model.{name}.weight": 0.3 * rng.standard_normal(shape, np.float32) for name, shape in shapes.items()}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
