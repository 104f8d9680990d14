"""The model families that the native engine serves, and the features that it refuses.

transformers supplies each family's layers, but attention is Segue's own. A feature that lives in the attention function
or its mask would be ignored silently, so a family is listed only after comparison with transformers (docs/models.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from segue.models.errors import UnsupportedArchitectureError

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


@dataclass(frozen=True, slots=True)
class Family:
    """How a family's implementation in transformers reads its config.

    Attributes:
        name: The family's name in fingerprints.
        windowed_layers: The layers that `sliding_window` applies to: none, all, or those marked in `layer_types`.
        qk_norm: Whether queries and keys are normalized.
        rope_types: The accepted kinds of RoPE scaling. "dynamic" is never one, because it depends on the batch.
        partial_rotary: Whether RoPE can be limited to a part of each head.
        extra_fields: Config fields that change the results and have no attribute in `Descriptor`.
        legacy_layout: Exempts the family from keeping the first layer's whole history if all layers have windows
            (`Descriptor.layout`), which would change the fingerprints of its stored KV cache.
    """

    name: str
    windowed_layers: Literal["none", "all", "layer_types"]
    qk_norm: bool = False
    rope_types: tuple[str, ...] = ("default", "linear", "llama3", "proportional", "yarn")
    partial_rotary: bool = False
    extra_fields: tuple[str, ...] = ()
    legacy_layout: bool = False


_GEMMA3 = Family("gemma3", "layer_types", qk_norm=True, legacy_layout=True)
_GRANITE4 = Family(
    "granite4",
    "none",
    extra_fields=("embedding_multiplier", "residual_multiplier", "logits_scaling", "shared_intermediate_size"),
)
_EXPERT_FIELDS = (
    "num_experts",
    "num_experts_per_tok",
    "norm_topk_prob",
    "moe_intermediate_size",
    "decoder_sparse_step",
    "mlp_only_layers",
)

FAMILIES: Mapping[str, Family] = {
    "gemma3": _GEMMA3,
    "gemma3_text": _GEMMA3,
    "granitemoehybrid": _GRANITE4,  # Dense models have this type too, and only they are supported.
    "llama": Family("llama", "none", legacy_layout=True),
    "mistral": Family("mistral", "all"),
    # transformers gives this type to a Mistral config that has `layer_types`.
    "ministral": Family("mistral", "layer_types"),
    "olmo2": Family("olmo2", "none", qk_norm=True),
    "phi3": Family("phi3", "all", rope_types=("default", "longrope"), partial_rotary=True),
    "qwen2": Family("qwen2", "layer_types"),
    "qwen3": Family("qwen3", "layer_types", qk_norm=True, legacy_layout=True),
    "qwen3_moe": Family("qwen3_moe", "all", qk_norm=True, extra_fields=_EXPERT_FIELDS),
    "smollm3": Family("smollm3", "layer_types", extra_fields=("no_rope_layers",)),
}
"""The supported families, by transformers `model_type`."""

USE_VLLM = "Use the vLLM engine, with `--engine vllm` or `make up ENGINE=vllm` (docs/vllm.md)"
"""The remedy for a model that the native engine does not implement."""

_UNSUPPORTED_FIELDS = (
    "attn_logit_softcapping",
    "use_bidirectional_attention",
    "attention_chunk_size",
    "dual_chunk_attention_config",
)


def require_family(model_type: str) -> Family:
    """Return the family of a transformers `model_type`, or raise `UnsupportedArchitectureError`."""
    if model_type not in FAMILIES:
        names = ", ".join(sorted({family.name for family in FAMILIES.values()}))
        raise UnsupportedArchitectureError(
            f"architecture {model_type!r} is not supported by the native engine, whose families are {names}", USE_VLLM
        )
    return FAMILIES[model_type]


def check_architecture(fields: Mapping[str, Any]) -> None:
    """Raise `UnsupportedArchitectureError` if the fields of a config.json describe an unsupported architecture.

    This runs before the weights are downloaded, and does without transformers, whose import takes seconds.
    """
    family = require_family(str(fields["model_type"]))
    if family is _GRANITE4:
        _check_dense_granite(fields)


def check_attention(config: PreTrainedConfig, family: Family) -> None:
    """Raise `UnsupportedArchitectureError`, naming the field, if a text config needs an unimplemented feature."""
    if config.is_heterogeneous:
        raise _unsupported(family, "per_layer_config")
    for field in _UNSUPPORTED_FIELDS:
        value = getattr(config, field, None)
        if value:
            raise _unsupported(family, f"{field}={value!r}")
    if not getattr(config, "is_causal", True):
        raise _unsupported(family, "is_causal=False")
    cap = getattr(config, "final_logit_softcapping", None)
    if cap is not None and family is not _GEMMA3:
        raise _unsupported(family, f"final_logit_softcapping={cap!r}")
    if family is _GRANITE4:
        _check_dense_granite(config.to_dict())
    _check_layer_types(config, family)


def check_rope(config: PreTrainedConfig, parameters: Mapping[str, Any], family: Family) -> None:
    """Raise `UnsupportedArchitectureError` unless the family can be served with these RoPE parameters."""
    rope_type = parameters["rope_type"]
    if rope_type not in family.rope_types:
        remedy = f"{USE_VLLM}, or one of these types: {', '.join(family.rope_types)}"
        raise _unsupported(family, f"rope_type={rope_type!r}", remedy)

    fraction = parameters.get("partial_rotary_factor")
    supports_partial_rotary = family.partial_rotary or rope_type == "proportional"
    if fraction not in (None, 1) and not supports_partial_rotary:
        raise _unsupported(family, f"partial_rotary_factor={fraction!r}")

    # The fingerprint holds the RoPE parameter, but transformers prefers the top-level field when it builds the model.
    key = "original_max_position_embeddings"
    if key in parameters:
        top_level = getattr(config, key, parameters[key])
        if top_level != parameters[key]:
            raise _unsupported(
                family, f"{key}={top_level} but {parameters[key]} in its RoPE parameters", "Set both to the same value"
            )


def _check_dense_granite(fields: Mapping[str, Any]) -> None:
    """Refuse a Granite 4 with Mamba layers, experts or no RoPE. A missing field has such a default in transformers."""
    layer_types = fields.get("layer_types") or fields.get("layers_block_type") or ["mamba"]
    if "mamba" in layer_types or "linear_attention" in layer_types:  # transformers renames the first to the second.
        raise _unsupported(_GRANITE4, "Mamba layers")
    for field, supported in (("num_local_experts", 0), ("position_embedding_type", "rope")):
        value = fields.get(field)
        if value != supported:
            raise _unsupported(_GRANITE4, f"{field}={value!r}")


def _check_layer_types(config: PreTrainedConfig, family: Family) -> None:
    """Refuse unknown `layer_types`, and types that contradict how the family applies `sliding_window`."""
    window = getattr(config, "sliding_window", None)
    if window is None or family.windowed_layers == "none":
        allowed = {"full_attention"}
    elif family.windowed_layers == "all":
        allowed = {"sliding_attention"}
    else:
        allowed = {"full_attention", "sliding_attention"}

    for layer_type in getattr(config, "layer_types", None) or ():
        if layer_type not in allowed:
            raise _unsupported(family, f"{layer_type!r} in layer_types and sliding_window={window!r}")


def _unsupported(family: Family, feature: str, remedy: str = USE_VLLM) -> UnsupportedArchitectureError:
    return UnsupportedArchitectureError(f"{family.name} with {feature} is not supported by the native engine", remedy)
