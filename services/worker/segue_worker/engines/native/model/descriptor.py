"""Extract a stable description of a model's architecture from its transformers config.

The description is part of the fingerprint. Hashing the config itself would invalidate the stored KV cache whenever a
transformers release adds a field. Any feature that affects the model's results must therefore be either a field of
`Descriptor` or refused in `families.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from segue.continuation.canonical import JsonValue
from segue.continuation.layout import LayerGroup, LayerSpec, Layout
from segue.models.errors import UnsupportedArchitectureError
from segue_worker.engines.native.model.families import FAMILIES, Family, check_attention, check_rope, require_family

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

RopeValue = str | int | float | bool | tuple[float, ...]
RopeKind = tuple[tuple[str, RopeValue], ...]
"""One RoPE configuration, as sorted pairs such as `(("rope_theta", 10000.0), ("rope_type", "default"))`."""

_ALL_LAYERS = "*"  # Stands for the layer type if all layers share their RoPE parameters.


class _LayerRopes(NamedTuple):
    """A model's distinct RoPE configurations, and each layer's index into them."""

    kinds: tuple[RopeKind, ...]
    index_by_layer: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Descriptor:
    """A model's architecture. Most fields mirror the transformers config.

    Attributes:
        windows: Each layer's sliding window in tokens, or None for full attention. A query at position p attends to the
            keys in (p - window, p].
        rope: Each layer's index into `rope_kinds`. It is (0, 0, 0, 0, 0, 1, ...) for Gemma 3, in which every sixth
            layer has full attention and a RoPE configuration of its own.
        rope_kinds: One RoPE configuration for each layer type, or a single one if all layers share it.
        tied_head: Whether the output head shares the embedding matrix.
        extras: The values of the family's `extra_fields`.
        max_context: The longest sequence that can be served exactly.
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
    rope_kinds: tuple[RopeKind, ...]
    attention_scale: float
    attention_bias: bool
    mlp_bias: bool
    qk_norm: bool
    tied_head: bool
    norm_eps: float
    activation: str
    final_softcap: float | None
    extras: Mapping[str, JsonValue]
    max_context: int
    eos: tuple[int, ...]

    def arch(self) -> dict[str, JsonValue]:
        """Return the fields that enter the fingerprint. Changing this mapping invalidates all stored KV cache.

        `max_context` and `eos` are left out because they do not affect keys and values.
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
            **self.extras,
        }

    def layout(self, dtype: str) -> Layout[LayerGroup]:
        """Return the KV cache's layer groups for a dtype name such as "bfloat16".

        If all layers have a window, the first layer keeps all its tokens, although it still attends only to its window.
        This is for checkpoints, which run in the background. Pages that leave a window are reused, so a slow checkpoint
        could otherwise find no page of its chunk left, and have nothing to store. A chunk can be stored only after its
        parent, so the rest of that conversation could not be stored either.
        """
        kept = self.windows  # The tokens that each layer keeps in the KV cache, or None for all.
        all_layers_have_windows = None not in kept
        if all_layers_have_windows and not FAMILIES[self.family].legacy_layout:
            kept = (None, *kept[1:])
        return Layout.from_layers(
            LayerSpec(index, window, self.kv_heads, self.head_dim, dtype) for index, window in enumerate(kept)
        )


def describe(config: PreTrainedConfig, *, eos: tuple[int, ...] | None = None) -> Descriptor:
    """Describe a model, or the text part of a multimodal one. A non-empty `eos` overrides the config's ids.

    Raises:
        UnsupportedArchitectureError: If the model's family or one of its features is not supported.
    """
    family = require_family(config.model_type)
    text_config = config.get_text_config()
    check_attention(text_config, family)
    max_context = _max_context(text_config, family)
    layers = int(text_config.num_hidden_layers)
    heads = int(text_config.num_attention_heads)
    head_dim = int(getattr(text_config, "head_dim", None) or text_config.hidden_size // heads)
    ropes = _layer_ropes(text_config, family, layers)
    return Descriptor(
        family=family.name,
        layers=layers,
        hidden=int(text_config.hidden_size),
        intermediate=int(text_config.intermediate_size),
        heads=heads,
        kv_heads=int(text_config.num_key_value_heads),
        head_dim=head_dim,
        vocab=int(text_config.vocab_size),
        windows=_windows(text_config, family, layers, max_context),
        rope=ropes.index_by_layer,
        rope_kinds=ropes.kinds,
        attention_scale=_attention_scale(text_config, family, head_dim),
        attention_bias=bool(getattr(text_config, "attention_bias", False)),
        mlp_bias=bool(getattr(text_config, "mlp_bias", False)),
        qk_norm=family.qk_norm,
        tied_head=bool(text_config.tie_word_embeddings),
        norm_eps=float(text_config.rms_norm_eps),
        activation=str(text_config.hidden_activation if family.name == "gemma3" else text_config.hidden_act),
        final_softcap=_optional_float(getattr(text_config, "final_logit_softcapping", None)),
        extras={field: getattr(text_config, field) for field in family.extra_fields},
        max_context=max_context,
        eos=eos if eos else token_ids(text_config.eos_token_id),
    )


def token_ids(value: int | list[int] | None) -> tuple[int, ...]:
    """Normalize a config field that may hold no token id, one, or a list."""
    if value is None:
        return ()
    return (int(value),) if isinstance(value, int) else tuple(int(item) for item in value)


def _attention_scale(text_config: PreTrainedConfig, family: Family, head_dim: int) -> float:
    """Return the factor by which attention multiplies the product of a query and a key."""
    if family.name == "granite4":
        return float(text_config.attention_multiplier)
    scale_base = text_config.query_pre_attn_scalar if family.name == "gemma3" else head_dim
    return float(float(scale_base) ** -0.5)


def _max_context(text_config: PreTrainedConfig, family: Family) -> int:
    """Return the longest sequence for which a token's keys do not depend on the sequence's length.

    Beyond its original context, LongRoPE switches frequencies for all positions, which invalidates any cached prefix.
    """
    ropes = _rope_by_layer_type(text_config, family).values()
    limits = [rope["original_max_position_embeddings"] for rope in ropes if rope["rope_type"] == "longrope"]
    return int(min([text_config.max_position_embeddings, *limits]))


def _windows(text_config: PreTrainedConfig, family: Family, layers: int, max_context: int) -> tuple[int | None, ...]:
    """Return each layer's sliding window in tokens, or None for full attention."""
    window = getattr(text_config, "sliding_window", None)
    if window is None or family.windowed_layers == "none":
        return (None,) * layers
    if family.windowed_layers == "all":
        # Some Phi configs turn the window off by making it larger than the context.
        windows: tuple[int | None, ...] = (int(window) if window < max_context else None,) * layers
    else:
        types = text_config.layer_types[:layers]
        windows = tuple(int(window) if layer_type == "sliding_attention" else None for layer_type in types)
    is_window_used = window in windows  # False if every layer has full attention after all.
    if is_window_used and window < 1:
        raise UnsupportedArchitectureError(f"sliding_window={window} is not supported", "Use null for full attention")
    return windows


def _rope_by_layer_type(text_config: PreTrainedConfig, family: Family) -> dict[str, dict[str, Any]]:
    """Return the checked RoPE parameters by layer type, or under `_ALL_LAYERS` if all layers share them.

    A config's `rope_parameters` has one of two forms:

        shared          {"rope_type": "default", "rope_theta": 10000}
        by layer type   {"sliding_attention": {"rope_type": ...}, "full_attention": {"rope_type": ...}}
    """
    parameters = text_config.rope_parameters
    is_by_layer_type = all(isinstance(value, dict) for value in parameters.values())
    if not is_by_layer_type:
        parameters = {_ALL_LAYERS: parameters}
    by_layer_type = {name: dict(rope) for name, rope in parameters.items()}

    # LongRoPE and YaRN derive a missing factor from `max_position_embeddings`, which is not in the fingerprint. Writing
    # the factor out makes the fingerprint depend on it.
    for rope in by_layer_type.values():
        check_rope(text_config, rope, family)
        if rope["rope_type"] in ("longrope", "yarn") and rope.get("factor") is None:
            rope["factor"] = text_config.max_position_embeddings / rope["original_max_position_embeddings"]
        # The fingerprint leaves out nulls, but YaRN reads this one as false, and a missing one as true.
        if rope["rope_type"] == "yarn" and rope.get("truncate", True) is None:
            rope["truncate"] = False
    return by_layer_type


def _layer_ropes(text_config: PreTrainedConfig, family: Family, layers: int) -> _LayerRopes:
    """List one RoPE configuration for each layer type, in the order in which the layers first use them."""
    by_layer_type = _rope_by_layer_type(text_config, family)
    layer_types = [_ALL_LAYERS] * layers if _ALL_LAYERS in by_layer_type else list(text_config.layer_types[:layers])
    distinct_types = list(dict.fromkeys(layer_types))
    return _LayerRopes(
        kinds=tuple(_rope_kind(by_layer_type[layer_type]) for layer_type in distinct_types),
        index_by_layer=tuple(distinct_types.index(layer_type) for layer_type in layer_types),
    )


def _rope_kind(parameters: Mapping[str, Any]) -> RopeKind:
    return tuple(sorted((name, _canonical_value(value)) for name, value in parameters.items() if value is not None))


def _canonical_value(value: RopeValue | list[float]) -> RopeValue:
    """Make all numbers floats, so that 10000 and 10000.0 in a config give the same fingerprint."""
    if isinstance(value, bool | str):
        return value
    return tuple(float(item) for item in value) if isinstance(value, list | tuple) else float(value)


def _optional_float(value: float | None) -> float | None:
    return None if value is None else float(value)
