"""Decide whether a model's KV cache can be stored, and describe it for the stored format and the fingerprint.

vLLM splits the layers into *cache groups* of equal size, so that all can draw on one pool of blocks. Five
sliding-window layers and one full-attention layer make six cache groups, but only two of Segue's layer groups.
"""

from __future__ import annotations

import dataclasses
import hashlib
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from segue.continuation.canonical import JsonValue
from segue.continuation.fingerprint import NumericVariant
from segue.continuation.layout import DTYPES, LayerSpec, Layout
from segue_worker.engines.vllm.host.protocol import HostStartError, ModelDescription

_REVISION = 1  # Raise this when a change in Segue alters the bytes that are stored for the same vLLM.
_SAFETENSORS_LOADERS = ("auto", "hf", "safetensors", "fastsafetensors", "instanttensor", "mistral", "runai_streamer")
_PROVENANCE_FIELDS = ("_name_or_path", "name_or_path", "_commit_hash", "transformers_version")


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelFacts:
    """The parts of vLLM's resolved configuration that affect the KV cache.

    Attributes:
        config: The transformers config, after `--hf-overrides` and vLLM's own changes.
        options: Other engine arguments that change what the model computes.
        unstorable: The names of the model's features whose KV cache cannot be stored, such as MLA.
        ropes: The RoPE parameters of each layer type.
        trained_positions: The config's `max_position_embeddings`.
        auto_max_model_len: Whether vLLM may lower `max_model_len` after it has built the model.
        in_transformers: Whether vLLM runs transformers' implementation of the model instead of its own.
        remote_code: Whether Python files in `folder` may be run.
        head_dtype: The dtype in which the LM head computes.
        runner: The model runner, "v1" or "v2".
        kv_heads: The most KV heads in any layer, before they are split across ranks. None if that is unknown.
    """

    folder: Path
    config: Mapping[str, Any]
    options: Mapping[str, Any]
    unstorable: Sequence[str]
    ropes: Sequence[Mapping[str, Any]]
    trained_positions: int
    max_model_len: int
    auto_max_model_len: bool
    in_transformers: bool
    remote_code: bool
    load_format: str
    device: str
    dtype: str
    head_dtype: str
    kv_dtype: str
    quantization: str | None
    vllm_version: str
    runner: str
    ranks: int
    kv_heads: int | None

    @property
    def head_replicas(self) -> int:
        """How many consecutive ranks hold the same KV head. It exceeds 1 if there are more ranks than heads."""
        return self.ranks // self.kv_heads if self.kv_heads and self.ranks % self.kv_heads == 0 else 1


@dataclass(frozen=True, slots=True)
class LayerFacts:
    """One layer that has a KV cache of its own.

    Attributes:
        spec: Its shape on one rank. The index counts only such layers.
        cache_group: The index of its vLLM cache group.
        block_size: Tokens per block in that group.
        backend: vLLM's name of its attention backend.
    """

    spec: LayerSpec
    cache_group: int
    block_size: int
    backend: str


def unstorable(
    feature: str, remedy: str = "choose a text model with full or sliding-window attention"
) -> HostStartError:
    """Return the error that refuses a model because of `feature`."""
    return HostStartError(f"Segue cannot store the KV cache of a model with {feature}: {remedy}")


def check_model(model: ModelFacts) -> None:
    """Raise `HostStartError` if the configuration rules out storing the KV cache. This needs no weights."""
    if model.unstorable:
        raise unstorable(" and ".join(model.unstorable))
    if model.kv_dtype not in ("auto", *DTYPES):
        raise HostStartError(
            f"Segue cannot store a quantized KV cache ({model.kv_dtype}): remove --kv-cache-dtype from --vllm-args, "
            "or set it to the model's dtype if the checkpoint itself asks for one"
        )
    if model.load_format not in _SAFETENSORS_LOADERS:
        raise HostStartError(
            f"remove --load-format {model.load_format} from --vllm-args: "
            "the fingerprint covers only weights that come from the model's safetensors files"
        )
    if "quantization_config_file" in model.config:
        raise HostStartError(
            "the fingerprint cannot cover the override quantization_config_file: pass quantization_config_dict_json"
        )
    # vLLM's own RoPE fixes its frequencies at start-up. That of transformers follows the longest sequence in a batch.
    if model.in_transformers:
        for kind, limit in _rope_limits(model):
            if model.max_model_len > limit:
                raise unstorable(
                    f"{kind} RoPE scaling in vLLM's transformers backend, where keys depend on the sequence length",
                    f"set --max-context to at most {limit}",
                )


def describe_model(model: ModelFacts, layers: Sequence[LayerFacts]) -> ModelDescription:
    """Describe a loaded model. The result is the same on every rank, and does not depend on the model's path.

    Raises:
        HostStartError: If the layers cannot be stored.
    """
    shards = model.ranks // model.head_replicas
    layout = Layout.from_layers(
        dataclasses.replace(layer.spec, kv_heads=layer.spec.kv_heads * shards) for layer in layers
    )
    cache_groups = {
        group.name: tuple(sorted({layers[index].cache_group for index in group.layers})) for group in layout.groups
    }
    if sum(map(len, cache_groups.values())) > len({layer.cache_group for layer in layers}):
        # Layer groups are loaded and evicted separately, so they cannot share a block.
        raise unstorable(
            f"layers of different shapes in the same blocks ({', '.join(cache_groups)})",
            "remove --disable-hybrid-kv-cache-manager from --vllm-args if it is there, or choose another model",
        )
    return ModelDescription(layout, cache_groups, _architecture(model), _variant(model, layers))


def _rope_limits(model: ModelFacts) -> list[tuple[str, int]]:
    """Return each type of RoPE scaling that changes all frequencies beyond some length, with that length."""
    limits = []
    for rope in model.ropes:
        if rope.get("rope_type") == "dynamic":
            limits.append(("dynamic", model.trained_positions))
        elif rope.get("rope_type") == "longrope":
            limits.append(("longrope", rope.get("original_max_position_embeddings", model.trained_positions)))
    return limits


def _architecture(model: ModelFacts) -> dict[str, JsonValue]:
    """Describe the computation. Any field may matter to a family that Segue does not know, so all are included."""
    patterns = ("*quant*config.json", "*.py") if model.remote_code else ("*quant*config.json",)
    files = [file for pattern in patterns for file in model.folder.glob(pattern)]
    return {
        "config": _to_json(model.config, model.folder),
        "options": _to_json(model.options, model.folder),
        "files": {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in files},
        "in_transformers": model.in_transformers,
        # vLLM chooses LongRoPE's factors by the context limit. Otherwise workers with different limits share KV cache.
        "extended_rope": [
            "auto" if model.auto_max_model_len else model.max_model_len > limit for _, limit in _rope_limits(model)
        ],
    }


def _variant(model: ModelFacts, layers: Sequence[LayerFacts]) -> NumericVariant:
    """Return a variant such as `cuda.bfloat16.awq.vllm-0_35_0-v2-flash_attn-tp2.bfloat16.1`."""
    backends = sorted({layer.backend for layer in layers})
    engine = "-".join(("vllm", model.vllm_version, model.runner, *backends, f"tp{model.ranks}"))
    quantization, engine = (re.sub(r"[^a-z0-9-]", "_", part.lower()) for part in (model.quantization or "none", engine))
    return NumericVariant(model.device, model.dtype, quantization, engine, model.head_dtype, _REVISION)


def _to_json(value: object, folder: Path) -> JsonValue:
    """Convert a config value to JSON that is the same in every process, wherever the model's files are."""
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {str(key): _to_json(item, folder) for key, item in value.items() if key not in _PROVENANCE_FIELDS}
    if isinstance(value, set | frozenset):
        value = sorted(value, key=str)
    if isinstance(value, list | tuple):
        return [_to_json(item, folder) for item in value]
    if value is None or isinstance(value, int) or (isinstance(value, float) and math.isfinite(value)):
        return value
    return re.sub(r" at 0x[0-9a-f]+", "", str(value).replace(str(folder), "."))
