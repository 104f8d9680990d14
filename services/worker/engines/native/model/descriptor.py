"""Extract a stable description of a model's architecture from its transformers config.

The description is part of the fingerprint under which KV cache is stored. Hashing the config itself would invalidate
that cache whenever a transformers release adds a field. Any feature that affects the model's results must therefore be
either a field of `Descriptor` or rejected here.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from libs.continuation.canonical import JsonValue
from libs.continuation.layout import LayerSpec, Layout
from services.worker.models.errors import UnsupportedArchitectureError

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

FAMILIES: Mapping[str, str] = {"gemma3_text": "gemma3", "gemma3": "gemma3", "llama": "llama", "qwen3": "qwen3"}
"""The supported families, by transformers `model_type`."""

RopeValue = str | int | float | bool | tuple[float, ...]


@dataclass(frozen=True, slots=True)
class Descriptor:
    """A model's architecture. Most fields mirror the transformers config.

    Attributes:
        windows: Each layer's sliding window in tokens, or None for full attention. A query at position p attends to the
            keys in (p - window, p].
        rope: Each layer's index into `rope_kinds`.
        rope_kinds: The distinct RoPE configurations, each as sorted (name, value) pairs.
        tied_head: Whether the output head shares the embedding matrix.
        bos: The beginning-of-sequence token id.
        eos: The end-of-sequence token ids.
    """

    family: str
    layers: int
    hidden: int
    intermediate: int
    heads: int
    kv_heads: int
    head_dim: int
    vocab: int
    windows: tuple[int | None, ...]
    rope: tuple[int, ...]
    rope_kinds: tuple[tuple[tuple[str, RopeValue], ...], ...]
    attention_scale: float
    attention_bias: bool
    mlp_bias: bool
    qk_norm: bool
    tied_head: bool
    norm_eps: float
    activation: str
    final_softcap: float | None
    max_context: int
    bos: int | None
    eos: tuple[int, ...]

    def arch(self) -> dict[str, JsonValue]:
        """Return the fields that enter the fingerprint. Changing this mapping invalidates all stored KV cache.

        `max_context`, `bos` and `eos` are left out because they do not affect keys and values.
        """
        return {
            "family": self.family,
            "layers": self.layers,
            "hidden": self.hidden,
            "intermediate": self.intermediate,
            "heads": self.heads,
            "kv_heads": self.kv_heads,
            "head_dim": self.head_dim,
            "vocab": self.vocab,
            "windows": list(self.windows),
            "rope": list(self.rope),
            "rope_kinds": [dict(kind) for kind in self.rope_kinds],
            "attention_scale": self.attention_scale,
            "attention_bias": self.attention_bias,
            "mlp_bias": self.mlp_bias,
            "qk_norm": self.qk_norm,
            "tied_head": self.tied_head,
            "norm_eps": self.norm_eps,
            "activation": self.activation,
            "final_softcap": self.final_softcap,
        }

    def layout(self, dtype: str) -> Layout:
        """Return the KV cache's layer groups for a dtype name such as "bfloat16"."""
        return Layout.from_layers(
            LayerSpec(index, window, self.kv_heads, self.head_dim, dtype) for index, window in enumerate(self.windows)
        )


def describe(config: PreTrainedConfig, *, eos: tuple[int, ...] | None = None) -> Descriptor:
    """Describe a model, or the text part of a multimodal one. `eos` overrides the config's end-of-sequence ids.

    Raises:
        UnsupportedArchitectureError: If the model's family or one of its features is not supported.
    """
    family = require_family(config.model_type)
    text_config = config.get_text_config()
    _reject_unsupported_features(text_config, family)
    layers = int(text_config.num_hidden_layers)
    heads = int(text_config.num_attention_heads)
    head_dim = int(getattr(text_config, "head_dim", None) or text_config.hidden_size // heads)
    kinds, rope = _rope_by_layer(text_config, layers)
    scale_base = text_config.query_pre_attn_scalar if family == "gemma3" else head_dim
    return Descriptor(
        family=family,
        layers=layers,
        hidden=int(text_config.hidden_size),
        intermediate=int(text_config.intermediate_size),
        heads=heads,
        kv_heads=int(text_config.num_key_value_heads),
        head_dim=head_dim,
        vocab=int(text_config.vocab_size),
        windows=_windows(text_config, layers),
        rope=rope,
        rope_kinds=kinds,
        attention_scale=float(scale_base) ** -0.5,
        attention_bias=bool(text_config.attention_bias),
        mlp_bias=bool(getattr(text_config, "mlp_bias", False)),
        qk_norm=family in ("gemma3", "qwen3"),
        tied_head=bool(text_config.tie_word_embeddings),
        norm_eps=float(text_config.rms_norm_eps),
        activation=str(text_config.hidden_activation if family == "gemma3" else text_config.hidden_act),
        final_softcap=_optional_float(getattr(text_config, "final_logit_softcapping", None)),
        max_context=int(text_config.max_position_embeddings),
        bos=_first_id(text_config.bos_token_id),
        eos=eos if eos else token_ids(text_config.eos_token_id),
    )


def require_family(model_type: str) -> str:
    """Return the family of a transformers `model_type`, or raise `UnsupportedArchitectureError`."""
    family = FAMILIES.get(model_type)
    if family is None:
        raise UnsupportedArchitectureError(
            f"architecture {model_type!r} is not supported",
            f"Supported families: {', '.join(sorted(set(FAMILIES.values())))}",
        )
    return family


def token_ids(value: int | list[int] | None) -> tuple[int, ...]:
    """Normalize a config field that may hold no token id, one, or a list."""
    if value is None:
        return ()
    return (int(value),) if isinstance(value, int) else tuple(int(item) for item in value)


def _first_id(value: int | list[int] | None) -> int | None:
    ids = token_ids(value)
    return ids[0] if ids else None


def _reject_unsupported_features(text_config: PreTrainedConfig, family: str) -> None:
    for field in ("attn_logit_softcapping", "use_bidirectional_attention"):
        if getattr(text_config, field, None):
            raise UnsupportedArchitectureError(
                f"{family} with {field}={getattr(text_config, field)!r} is not supported",
                "Use a checkpoint without it",
            )
    for kind in _rope_by_type(text_config).values():
        if kind.get("rope_type") in ("dynamic", "longrope"):
            raise UnsupportedArchitectureError(
                f"rope type {kind['rope_type']!r} is not supported",
                "Its angles depend on the length of the batch, so cached keys would not be reusable; "
                "use a checkpoint with default, linear, yarn or llama3 scaling",
            )


def _windows(text_config: PreTrainedConfig, layers: int) -> tuple[int | None, ...]:
    types = getattr(text_config, "layer_types", None)
    if types is None:
        return (None,) * layers
    return tuple(int(text_config.sliding_window) if kind == "sliding_attention" else None for kind in types[:layers])


def _rope_by_type(text_config: PreTrainedConfig) -> dict[str, dict[str, RopeValue]]:
    """Return the RoPE parameters by layer type, or under "*" if all layers share them."""
    parameters = text_config.rope_parameters
    nested = all(isinstance(value, dict) for value in parameters.values())
    return dict(parameters) if nested else {"*": dict(parameters)}


def _rope_by_layer(
    text_config: PreTrainedConfig, layers: int
) -> tuple[tuple[tuple[tuple[str, RopeValue], ...], ...], tuple[int, ...]]:
    """Return the values of `Descriptor.rope_kinds` and `Descriptor.rope`."""
    by_type = _rope_by_type(text_config)
    types = ["*"] * layers if "*" in by_type else list(text_config.layer_types[:layers])
    names = list(dict.fromkeys(types))
    kinds = tuple(
        tuple(sorted((key, _canonical_value(value)) for key, value in by_type[name].items() if value is not None))
        for name in names
    )
    return kinds, tuple(names.index(kind) for kind in types)


def _canonical_value(value: RopeValue | list[float]) -> RopeValue:
    if isinstance(value, bool | str):
        return value
    return tuple(float(item) for item in value) if isinstance(value, list | tuple) else float(value)


def _optional_float(value: float | None) -> float | None:
    return None if value is None else float(value)
