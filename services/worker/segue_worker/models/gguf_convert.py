"""Convert a GGUF file to a Hugging Face model folder with float32 weights.

Besides dequantizing, this undoes three changes made by llama.cpp's converter: it shortens tensor names, adds 1 to
Gemma's norm weights, and interleaves Llama's query and key rows. transformers produces the same weights, but needs
`accelerate` and builds the whole model to do so. It is used here only for the config and the tokenizer.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import numpy.typing as npt

from segue.models.errors import ModelFilesError, UnsupportedArchitectureError

Progress = Callable[[str, float], None]
"""Receives a description of the current stage, and the overall progress from 0 to 1."""

# GGUF tensor names, mapped to their names in transformers.
_LAYER_NAMES = {
    "attn_q": "self_attn.q_proj",
    "attn_k": "self_attn.k_proj",
    "attn_v": "self_attn.v_proj",
    "attn_output": "self_attn.o_proj",
    "attn_q_norm": "self_attn.q_norm",
    "attn_k_norm": "self_attn.k_norm",
    "ffn_gate": "mlp.gate_proj",
    "ffn_up": "mlp.up_proj",
    "ffn_down": "mlp.down_proj",
    "attn_norm": "input_layernorm",
}
_LAYER_NAMES_BY_FAMILY = {
    "gemma3": {
        "post_attention_norm": "post_attention_layernorm",
        "ffn_norm": "pre_feedforward_layernorm",
        "post_ffw_norm": "post_feedforward_layernorm",
    },
    "llama": {"ffn_norm": "post_attention_layernorm"},
    "qwen3": {"ffn_norm": "post_attention_layernorm"},
}
_TOP_LEVEL_NAMES = {"token_embd": "model.embed_tokens", "output_norm": "model.norm", "output": "lm_head"}


def convert_gguf(source: Path, folder: Path, progress: Progress) -> None:
    """Write the config, weights and tokenizer of the GGUF file `source` to `folder`.

    Raises:
        ModelFilesError: If the file is corrupt.
        UnsupportedArchitectureError: If it holds an unsupported model.
    """
    from safetensors.numpy import save_file

    folder.mkdir(parents=True, exist_ok=True)
    progress("reading the GGUF header", 0.0)
    family = gguf_architecture(source)
    _write_config(source, folder)
    progress("reading the GGUF tensors", 0.3)
    weights: dict[str, npt.NDArray[np.float32]] = {}
    for name, weight, fraction in _read_tensors(source, family):
        weights[name] = weight
        progress("dequantizing", 0.6 + 0.15 * fraction)
    progress("writing weights", 0.8)
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    del weights
    progress("building the tokenizer", 0.85)
    _write_tokenizer(source, folder)
    progress("converted", 1.0)


def gguf_architecture(source: Path) -> str:
    """Return the model family in a file's header, after checking that it can be converted."""
    from transformers.integrations.gguf.reader import read_gguf_metadata

    try:
        metadata, names = read_gguf_metadata(str(source))
    except (ValueError, OSError, KeyError, IndexError) as error:
        raise ModelFilesError(f"{source} is not a readable GGUF file ({error})", "Fetch it again") from error
    family = str(metadata["general.architecture"])
    if family not in _LAYER_NAMES_BY_FAMILY:
        raise UnsupportedArchitectureError(
            f"GGUF architecture {family!r} is not supported", f"Supported: {', '.join(sorted(_LAYER_NAMES_BY_FAMILY))}"
        )
    if "rope_freqs.weight" in names:
        raise UnsupportedArchitectureError(
            f"{source} scales its rotary frequencies with a tensor, which a config cannot express",
            "Use the model's original safetensors folder",
        )
    return family


def _write_config(source: Path, folder: Path) -> None:
    from transformers import AutoConfig, GenerationConfig

    config = AutoConfig.from_pretrained(str(source.parent), gguf_file=source.name)
    config.dtype = "float32"
    config.save_pretrained(folder)
    GenerationConfig.from_model_config(config).save_pretrained(folder)


def _read_tensors(source: Path, family: str) -> Iterator[tuple[str, npt.NDArray[np.float32], float]]:
    """Yield each tensor's name in transformers, its values, and the fraction of tensors read so far."""
    from gguf import GGUFReader
    from gguf.quants import dequantize

    reader = GGUFReader(source)
    heads = _metadata_int(reader, f"{family}.attention.head_count")
    kv_heads = _metadata_int(reader, f"{family}.attention.head_count_kv")
    for index, tensor in enumerate(reader.tensors):
        name = _transformers_name(tensor.name, family, source)
        weight = np.ascontiguousarray(dequantize(tensor.data, tensor.tensor_type), dtype=np.float32)
        if family == "gemma3" and name.endswith("norm.weight"):
            weight = weight - np.float32(1.0)
        if family == "llama" and ".q_proj." in name:
            weight = _uninterleave(weight, heads)
        if family == "llama" and ".k_proj." in name:
            weight = _uninterleave(weight, kv_heads)
        yield name, weight, (index + 1) / len(reader.tensors)


def _metadata_int(reader: object, key: str) -> int:
    field = reader.get_field(key)  # type: ignore[attr-defined]
    if field is None:
        raise ModelFilesError(f"the GGUF metadata lacks {key}", "Convert the model to GGUF again")
    return int(field.contents())


def _transformers_name(name: str, family: str, source: Path) -> str:
    layer = re.fullmatch(r"blk\.(\d+)\.(\w+)\.(weight|bias)", name)
    if layer is not None:
        part = _LAYER_NAMES.get(layer[2]) or _LAYER_NAMES_BY_FAMILY[family].get(layer[2])
        if part is not None:
            return f"model.layers.{layer[1]}.{part}.{layer[3]}"
    top = re.fullmatch(r"(\w+)\.weight", name)
    if top is not None and top[1] in _TOP_LEVEL_NAMES:
        return f"{_TOP_LEVEL_NAMES[top[1]]}.weight"
    raise UnsupportedArchitectureError(
        f"{source} holds the tensor {name!r}, which family {family} does not have", "Use a text-only checkpoint of it"
    )


def _uninterleave(weight: npt.NDArray[np.float32], heads: int) -> npt.NDArray[np.float32]:
    """Reorder each head's rows from RoPE pairs (x0, y0, x1, y1, ...) to halves (x0, x1, ..., y0, y1, ...)."""
    half = weight.shape[0] // heads // 2
    pairs = weight.reshape(heads, half, 2, *weight.shape[1:])
    return np.ascontiguousarray(pairs.swapaxes(1, 2).reshape(weight.shape))


def _write_tokenizer(source: Path, folder: Path) -> None:
    from transformers import GemmaTokenizer, PreTrainedTokenizerFast

    tokenizer_class = GemmaTokenizer if gguf_architecture(source) == "gemma3" else PreTrainedTokenizerFast
    tokenizer_class.from_pretrained(str(source.parent), gguf_file=source.name).save_pretrained(folder)
