"""Install llama.cpp from conda-forge, convert a Llama-architecture model for it, and describe its server."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path

import gguf
import httpx2

from benchmarks.support.report import progress
from benchmarks.support.servers import health_probe, server_spec
from segue_cli.embedded.binaries import Program, find
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.state import user_cache

# A copy on PATH is ignored, because it may be another version or a GPU build.
LLAMA_SERVER = Program("llama-server", "llama.cpp ==9222 cpu_*", usable=lambda _path: False)


def llama_server(http: httpx2.AsyncClient, weights: Path, port: int, arguments: Sequence[str]) -> ChildSpec:
    """Describe `llama-server` on loopback."""
    argv = (str(find(LLAMA_SERVER)), "--model", str(weights), "--host", "127.0.0.1", "--port", str(port), *arguments)
    return server_spec("llama-server", argv, health_probe(http, port))


def convert(folder: Path, precision: str) -> Path:
    """Return a GGUF file of the model in `folder` with F32, F16 or Q8_0 weights, from the user's cache if possible."""
    path = user_cache() / "benchmarks" / f"{folder.name}-{precision}.gguf"
    if not path.exists():
        progress(f"preparing llama.cpp and its {precision} weights (first run only)")
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_suffix(".partial")
        if precision == "F32":
            _write_gguf(folder, partial)
        else:
            quantize = find(LLAMA_SERVER).with_name("llama-quantize")
            subprocess.run([quantize, convert(folder, "F32"), partial, precision], check=True, capture_output=True)
        partial.replace(path)
    return path


def _write_gguf(folder: Path, path: Path) -> None:
    """Write F32 weights. The conda package lacks llama.cpp's converter, so this covers only the SmolLM2 family."""
    from safetensors.torch import load_file  # Only the first run needs torch.

    config = json.loads((folder / "config.json").read_text())
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    if config["model_type"] != "llama" or config.get("rope_scaling") or tokenizer["model"].get("byte_fallback"):
        raise SystemExit(f"cannot convert {folder} for llama.cpp: use a SmolLM2 model, or leave out its --systems")
    heads = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(heads["q_proj"])
    writer.add_head_count_kv(heads["k_proj"])
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])

    vocabulary = tokenizer["model"]["vocab"]
    tokens = sorted(vocabulary, key=vocabulary.get)
    special = {token["content"] for token in tokenizer["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.CONTROL if token in special else gguf.TokenType.NORMAL for token in tokens])
    writer.add_token_merges(
        [pair if isinstance(pair, str) else " ".join(pair) for pair in tokenizer["model"]["merges"]]
    )
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(False)

    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    for file in sorted(folder.glob("*.safetensors")):
        for name, tensor in load_file(file).items():
            weight = tensor.float().numpy()
            count = heads.get(name.split(".")[-2])
            if count:
                # RoPE pairs a head's two halves in transformers, but adjacent rows in llama.cpp.
                weight = weight.reshape(count, 2, -1, weight.shape[1]).swapaxes(1, 2).reshape(weight.shape)
            gguf_name = names.get_name(name, try_suffixes=(".weight",))
            if gguf_name is None:
                raise SystemExit(f"llama.cpp has no tensor for {name}: use a SmolLM2 model, or leave out its --systems")
            writer.add_tensor(gguf_name, weight)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
