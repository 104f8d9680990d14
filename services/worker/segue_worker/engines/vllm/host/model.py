"""Decide whether a model's KV cache can be stored, and describe it for the stored format and the fingerprint.

The `...Properties` classes hold plain values from vLLM's objects, so that this module need not import vLLM.

vLLM allocates blocks in KV cache groups, and Segue stores pages of layer groups. vLLM gives all cache groups the same
number of layers, so that they can draw on one pool. Segue joins the cache groups that have the same window again.
Take a model with 2 full-attention and 10 sliding-window layers, on two GPUs. On each GPU, one layer's block of 16
tokens takes 32 KiB:

    vLLM's cache group   |    0     |    1     |    2     |    3     |    4     |    5     |
    layers               |  2 full  | 2 window | 2 window | 2 window | 2 window | 2 window |
    a block on one GPU   |  64 KiB  |  64 KiB  |  64 KiB  |  64 KiB  |  64 KiB  |  64 KiB  |

    Segue's layer group  |   full   |                        window                        |
    a page of 16 tokens  | 1 block  |                       5 blocks                       |
    stored for both GPUs | 128 KiB  |                       640 KiB                        |

If the cache groups differ in block size, a page has the fewest tokens that make whole blocks in all of them. Bytes that
are the same on several GPUs, such as MLA's latent, are stored once. `rank` shows the order of the bytes in a page.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from segue.continuation.canonical import JsonValue
from segue.continuation.fingerprint import NumericVariant
from segue.continuation.layout import STATE_WINDOW, Layout, OpaqueGroup
from segue_worker.engines.vllm.host.protocol import HostStartError, ModelDescription, stored_blocks

_REVISION = 2  # Raise this when a change in Segue alters the bytes that are stored for the same vLLM.
_SAFETENSORS_LOADERS = ("auto", "hf", "safetensors", "fastsafetensors", "instanttensor", "mistral", "runai_streamer")
# These config fields only record where a model came from, so the fingerprint leaves them out.
_PROVENANCE_FIELDS = ("_name_or_path", "name_or_path", "_commit_hash", "transformers_version")
_LLAMA4_TUNING_CONTEXT = 32_768


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelProperties:
    """The parts of vLLM's resolved configuration that affect the KV cache.

    Attributes:
        config: The transformers config, after `--hf-overrides` and vLLM's own changes.
        options: Other engine arguments that change what the model computes.
        unstorable: The names of the model's features whose KV cache cannot be stored, such as cross-attention.
        ropes: The RoPE parameters of each layer type.
        trained_positions: The config's `max_position_embeddings`.
        auto_max_model_len: Whether vLLM may lower `max_model_len` after it has built the model.
        in_transformers: Whether vLLM runs transformers' implementation of the model instead of its own.
        remote_code: Whether Python files in `folder` may be run.
        head_dtype: The dtype in which the LM head computes.
        runner: The model runner, "v1" or "v2".
        draft: The draft model, whose layers share the blocks. For multi-token prediction it has the same folder.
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
    quantization: str | None
    vllm_version: str
    runner: str
    tensor_parallel_size: int
    draft: ModelProperties | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LayerProperties:
    """One layer that has a KV cache of its own.

    Attributes:
        backend: vLLM's name of its attention backend.
        format: Whatever else decides the meaning of its bytes, such as dtypes, shapes and strides within a block.
        extent_bytes: The length of each extent (contiguous range of memory) of one block on one rank. Most layers have
            only one.
        replicas: How many consecutive ranks hold the same bytes.
    """

    name: str
    backend: str
    format: Mapping[str, Any]
    extent_bytes: tuple[int, ...]
    replicas: int = 1


@dataclass(frozen=True, slots=True)
class CacheGroupProperties:
    """One of vLLM's cache groups.

    Attributes:
        window: The attention window in tokens: None for full attention, and `STATE_WINDOW` for recurrent state.
        block_size: Tokens per block.
        layers: The layers to store. A group that vLLM does not prefix-cache has none.
    """

    window: int | None
    block_size: int
    layers: Sequence[LayerProperties]


class ShardShape(NamedTuple):
    """The shape of a shard: the part of a page that one rank copies in one call.

    A call can copy only extents of one length, to or from one place in the stored page. So a rank has several shards
    if its layers differ in `extent_bytes` or `replicas`, and otherwise one.

    Attributes:
        stored_shards: How many shards of this shape a stored page has, one for each set of `replicas` ranks.
    """

    extent_bytes: int
    extent_count: int
    replicas: int
    stored_shards: int

    @property
    def shard_bytes(self) -> int:
        return self.extent_count * self.extent_bytes


class PageContents(NamedTuple):
    """What one page of a layer group consists of.

    Attributes:
        blocks_per_page: On the device, its number of blocks in each cache group, by that group's index. A block that
            lies before the window at the page's end is left out.
        shard_shapes: In storage, the shapes of its shards, in order.
    """

    blocks_per_page: Mapping[int, int]
    shard_shapes: Sequence[ShardShape]

    @property
    def shard_bytes(self) -> tuple[int, ...]:
        """The size of every shard, in the order in which they are stored."""
        return tuple(shape.shard_bytes for shape in self.shard_shapes for _ in range(shape.stored_shards))

    @property
    def page_bytes(self) -> int:
        return sum(self.shard_bytes)


def unstorable(feature: str, remedy: str = "choose another model") -> HostStartError:
    """Return the error that refuses a model because of `feature`."""
    return HostStartError(f"Segue cannot store the KV cache of a model with {feature}: {remedy}")


def check_model(model: ModelProperties) -> None:
    """Raise `HostStartError` if the configuration rules out storing the KV cache. This needs no weights."""
    if model.unstorable:
        raise unstorable(" and ".join(model.unstorable))
    if model.load_format not in _SAFETENSORS_LOADERS:
        raise HostStartError(
            f"remove --load-format {model.load_format} from --vllm-args: "
            "the fingerprint covers only weights that come from the model's safetensors files"
        )
    if model.load_format == "mistral" and any(model.folder.glob("model.safetensors*")):
        raise HostStartError(
            "remove --load-format mistral and --config-format mistral from --vllm-args: "
            "the model also has weights in the format of transformers, and the fingerprint covers only those"
        )
    if "quantization_config_file" in model.config:
        raise unstorable(
            "the override quantization_config_file, which the fingerprint cannot cover",
            "pass quantization_config_dict_json",
        )
    if model.draft:
        check_model(model.draft)
        # An MTP head or DeepSeek's DSpark is among the model's own weights, which may not be downloaded yet.
        if model.draft.folder != model.folder and not any(model.draft.folder.glob("*.safetensors")):
            raise unstorable(f"a draft model without safetensors files ({model.draft.folder})", "convert its weights")
    # vLLM's own RoPE fixes its frequencies at start-up. The RoPE of transformers instead recomputes them for the
    # longest sequence in a batch, once that exceeds a limit. The keys of a prefix would then depend on other requests.
    if model.in_transformers:
        for kind, limit in _rope_limits(model):
            if model.max_model_len > limit:
                raise unstorable(
                    f"{kind} RoPE scaling in vLLM's transformers backend, where keys depend on the sequence length",
                    f"set --max-context to at most {limit}",
                )


def layer_groups(groups: Sequence[CacheGroupProperties], tensor_parallel_size: int) -> dict[OpaqueGroup, PageContents]:
    """Join the cache groups that have the same window. Full attention comes first, and recurrent state last.

    This is the module's example:

    >>> layer = LayerProperties(name="", backend="", format={}, extent_bytes=(32 * 1024,))
    >>> full = CacheGroupProperties(window=None, block_size=16, layers=[layer, layer])
    >>> sliding = CacheGroupProperties(window=512, block_size=16, layers=[layer, layer])
    >>> for group, contents in layer_groups([full] + 5 * [sliding], tensor_parallel_size=2).items():
    ...     print(group.window, contents.blocks_per_page, contents.page_bytes // 1024, "KiB")
    None {0: 1} 128 KiB
    512 {1: 1, 2: 1, 3: 1, 4: 1, 5: 1} 640 KiB

    Raises:
        HostStartError: If the model has no attention layers, or recurrent layers but no full attention.
    """
    page_tokens = math.lcm(*(group.block_size for group in groups))
    windows = {group.window for group in groups if group.layers}
    if STATE_WINDOW in windows and None not in windows:
        raise unstorable("recurrent layers but no full attention")
    if not windows:
        raise unstorable("no attention layers")

    joined = {}
    # Longest window first. None is full attention, and `STATE_WINDOW` (one token) is recurrent state.
    for window in sorted(windows, key=lambda window: window or math.inf, reverse=True):
        blocks_per_page = {
            index: stored_blocks(window, page_tokens, group.block_size)
            for index, group in enumerate(groups)
            if group.layers and group.window == window
        }
        contents = PageContents(blocks_per_page, _shard_shapes(groups, blocks_per_page, tensor_parallel_size))
        joined[OpaqueGroup(window, page_tokens, contents.page_bytes)] = contents
    return joined


def _shard_shapes(
    groups: Sequence[CacheGroupProperties], blocks_per_page: Mapping[int, int], tensor_parallel_size: int
) -> list[ShardShape]:
    """Count one rank's extents in a page, with one shape for each combination of length and replicas."""
    extent_counts: Counter[tuple[int, int]] = Counter()
    for index, blocks in blocks_per_page.items():
        for layer in groups[index].layers:
            for extent_bytes in layer.extent_bytes:
                extent_counts[extent_bytes, layer.replicas] += blocks
    return [
        ShardShape(extent_bytes, extent_count, replicas, stored_shards=tensor_parallel_size // replicas)
        for (extent_bytes, replicas), extent_count in extent_counts.items()
    ]


def describe_model(model: ModelProperties, groups: Sequence[CacheGroupProperties]) -> ModelDescription:
    """Describe a loaded model. The result is the same on every rank, and does not depend on the model's path.

    Raises:
        HostStartError: If the cache groups cannot be stored.
    """
    joined = layer_groups(groups, model.tensor_parallel_size)
    hashed_groups = _to_json([_fingerprint_fields(group) for group in groups], model.folder)
    return ModelDescription(
        layout=Layout(tuple(joined)),
        cache_groups={group.name: tuple(contents.blocks_per_page) for group, contents in joined.items()},
        architecture=_architecture(model) | {"cache_groups": hashed_groups},
        variant=_variant(model, [layer for group in groups for layer in group.layers]),
        shard_bytes={group.name: contents.shard_bytes for group, contents in joined.items()},
        draft_folder=str(model.draft.folder) if model.draft and model.draft.folder != model.folder else "",
    )


def _fingerprint_fields(group: CacheGroupProperties) -> dict[str, Any]:
    """Return a cache group as it is hashed. These keys are frozen, because a change would invalidate every cache."""
    layers = [
        {
            "name": layer.name,
            "backend": layer.backend,
            "format": layer.format,
            "runs": layer.extent_bytes,  # An extent is a run of contiguous bytes.
            "replicas": layer.replicas,
        }
        for layer in group.layers
    ]
    return {"window": group.window, "block_size": group.block_size, "layers": layers}


def _rope_limits(model: ModelProperties) -> list[tuple[str, int]]:
    """Return each type of RoPE scaling that changes all frequencies beyond some length, with that length."""
    limits = []
    for rope in model.ropes:
        if rope.get("rope_type") == "dynamic":
            limits.append(("dynamic", model.trained_positions))
        elif rope.get("rope_type") == "longrope":
            limits.append(("longrope", rope.get("original_max_position_embeddings", model.trained_positions)))
    return limits


def _architecture(model: ModelProperties) -> dict[str, JsonValue]:
    """Describe the computation. Any field may matter to a family that Segue does not know, so all are included."""
    patterns = ["*quant*config.json", "*.py"] if model.remote_code else ["*quant*config.json"]
    limits = [limit for _, limit in _rope_limits(model)]
    if model.config.get("model_type") == "llama4":
        # vLLM tunes its attention's temperature by the generation config, or else by the context limit. It records
        # that only in a copy of the config.
        patterns.append("generation_config.json")
        limits.append(_LLAMA4_TUNING_CONTEXT)
    files = [file for pattern in patterns for file in model.folder.glob(pattern)]
    draft = model.draft
    return {
        "config": _to_json(model.config, model.folder),
        "options": _to_json(model.options, model.folder),
        "files": {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in files},
        "in_transformers": model.in_transformers,
        "draft": [draft.dtype, draft.quantization, _architecture(draft)] if draft else None,
        # vLLM chooses LongRoPE's factors by whether the context limit exceeds the RoPE's own. Only that comparison is
        # hashed, so that workers with different context limits can otherwise share KV cache.
        "extended_rope": ["auto" if model.auto_max_model_len else model.max_model_len > limit for limit in limits],
    }


def _variant(model: ModelProperties, layers: Sequence[LayerProperties]) -> NumericVariant:
    """Return a variant such as `cuda.bfloat16.awq.vllm-0_36_0-v2-flash_attn-tp2.bfloat16.2`."""
    backends = sorted({layer.backend for layer in layers})
    engine = "-".join(("vllm", model.vllm_version, model.runner, *backends, f"tp{model.tensor_parallel_size}"))
    quantization = _sanitize(model.quantization or "none")
    return NumericVariant(model.device, model.dtype, quantization, _sanitize(engine), model.head_dtype, _REVISION)


def _sanitize(text: str) -> str:
    """Replace the characters that a part of a variant's name must not have."""
    return re.sub(r"[^a-z0-9-]", "_", text.lower())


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
    if isinstance(value, enum.Enum):
        return value.name
    if value is None or isinstance(value, int):
        return value
    if isinstance(value, float) and math.isfinite(value):
        return value
    # Anything else becomes text, without the folder's path and the addresses in a default `repr`.
    return re.sub(r" at 0x[0-9a-f]+", "", str(value).replace(str(folder), "."))
