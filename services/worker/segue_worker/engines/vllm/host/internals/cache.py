"""Fill the `...Properties` classes of `host.model` from vLLM's config and tensors.

The host calls `model_properties` and `check_windows` before it loads the weights. Each rank calls `rank_cache` when
vLLM registers its KV cache with the connector. The results go into the fingerprint, so even the keys of their
dictionaries must not change.
"""

from __future__ import annotations

import math
import platform
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from vllm import envs
from vllm.distributed import get_tensor_model_parallel_rank
from vllm.model_executor.model_loader.weight_utils import download_weights_from_hf
from vllm.transformers_utils.config import iter_rope_parameters
from vllm.v1.kv_cache_interface import MambaSpec

from segue.continuation.layout import STATE_WINDOW
from segue_worker.engines.vllm.host.internals import versions
from segue_worker.engines.vllm.host.model import (
    CacheGroupProperties,
    LayerProperties,
    ModelProperties,
    check_model,
    unstorable,
)
from segue_worker.engines.vllm.host.rank import RankCache, by_block, extents_of
from segue_worker.engines.vllm.host.selftest import self_test_failed


def model_properties(config: Any) -> ModelProperties:
    """Extract what affects the KV cache from a `VllmConfig`. Building the model may still change it.

    A draft model that is given by its Hub id is downloaded, because the fingerprint needs its files.
    """
    model = _read_model_config(config, config.model_config, config.load_config, Path(config.model_config.model))
    speculation = config.speculative_config
    draft = speculation.draft_model_config if speculation else None
    if draft is None or draft is config.model_config:  # Drafting from n-grams leaves attention's blocks as they are.
        return model

    load_config = speculation.draft_load_config or config.load_config
    folder = draft.model
    if not Path(folder).is_dir():
        check_model(model)  # A refusal must not wait for the download.
        folder = download_weights_from_hf(draft.model, load_config.download_dir, ["*.safetensors"], draft.revision)
    draft_model = _read_model_config(config, draft, load_config, Path(folder))
    # These decide which inputs the draft layers' keys and values come from.
    options = {name: getattr(speculation, name) for name in ("method", "num_speculative_tokens", "parallel_drafting")}
    return replace(model, draft=replace(draft_model, options={**draft_model.options, **options}, unstorable=()))


def _read_model_config(config: Any, model_config: Any, load_config: Any, folder: Path) -> ModelProperties:
    """Describe the main model or the draft model. `config` is the `VllmConfig` that both belong to."""
    text_config = model_config.hf_text_config
    is_bidirectional = config.attention_config.use_non_causal or not getattr(text_config, "is_causal", True)
    dual_chunk_attention = getattr(text_config, "dual_chunk_attention_config", None)
    unstorable_features = {
        "recurrent layers but no full attention": model_config.is_attention_free,
        "an encoder and cross-attention": model_config.is_encoder_decoder,
        "diffusion decoding": model_config.is_diffusion,
        "bidirectional attention": is_bidirectional,
        "dual chunk attention, which depends on the sequence length": dual_chunk_attention,
        f"a {model_config.runner_type} runner, which generates no text": model_config.runner_type != "generate",
    }
    options = ("architecture", "disable_sliding_window", "model_class_overrides", "quantization_config")
    engine_options = {"batch_invariant": envs.VLLM_BATCH_INVARIANT, "kv_dtype": config.cache_config.cache_dtype}
    return ModelProperties(
        folder=folder,
        config=model_config.hf_config.to_dict(),
        options={name: getattr(model_config, name) for name in options} | engine_options,
        unstorable=[name for name, present in unstorable_features.items() if present],
        ropes=list(iter_rope_parameters(text_config)),
        trained_positions=getattr(text_config, "max_position_embeddings", 0),
        max_model_len=model_config.max_model_len,
        auto_max_model_len=model_config.original_max_model_len == -1,  # vLLM's value for `auto`.
        in_transformers=model_config.using_transformers_backend(),
        remote_code=model_config.trust_remote_code,
        load_format=load_config.load_format,
        device=config.device_config.device_type,
        dtype=_dtype_name(model_config.dtype),
        head_dtype=_dtype_name(model_config.head_dtype),
        quantization=model_config.quantization,
        vllm_version=versions.VERSION,
        runner="v1" if versions.uses_v1_runner(config) else "v2",
        tensor_parallel_size=config.parallel_config.tensor_parallel_size,
    )


def check_windows(config: Any) -> None:
    """Refuse the model families whose windows are known not to be storable.

    `_window` would refuse them too, but only after the weights are downloaded and loaded.
    """
    family = config.model_config.hf_config.model_type
    is_hybrid = not config.scheduler_config.disable_hybrid_kv_cache_manager
    if family.startswith("llama4") and config.model_config.attention_chunk_size and is_hybrid:
        raise _chunked_window_error()
    if family == "deepseek_v41" and getattr(config.cache_config, "swa_bounded_replay", False):
        raise _replayed_window_error()


def rank_cache(config: Any, cache_config: Any, caches: Mapping[str, Any]) -> RankCache:
    """Wrap the tensors that vLLM registers with a rank's connector. Raise `HostStartError` if they cannot be stored."""
    model = model_properties(config)
    check_model(model)  # Building the model can change the configuration.
    modules = config.compilation_config.static_forward_context
    contents = read_cache(cache_config, caches, modules, model.tensor_parallel_size, config.num_speculative_tokens)
    return RankCache(model, contents.groups, contents.views, get_tensor_model_parallel_rank())


class CacheContents(NamedTuple):
    """A rank's cache groups, and the `by_block` views of each layer to store, by layer name."""

    groups: list[CacheGroupProperties]
    views: dict[str, list[Tensor]]


def read_cache(
    cache_config: Any, caches: Mapping[str, Any], modules: Mapping[str, Any], ranks: int, draft_tokens: int
) -> CacheContents:
    """Describe a rank's KV cache, and view its tensors by block.

    Args:
        cache_config: vLLM's `KVCacheConfig`.
        caches: The tensors that vLLM registers with connectors, by layer name.
        modules: The layers, which hold the tensors that their kernels use.
        ranks: The tensor-parallel size.
        draft_tokens: The most draft tokens that a step verifies for one request.

    Raises:
        HostStartError: If a cache group or a layer cannot be stored.
    """
    # This leaves out layers that read another layer's KV cache.
    layers_with_cache = {name for tensor in cache_config.kv_cache_tensors for name in tensor.layers}
    groups = []
    views = {}
    for group in map(versions.cache_group, cache_config.kv_cache_groups):
        window = _window(group)
        layers = []
        for name, spec in group.specs.items():
            if name in layers_with_cache and group.prefix_cacheable:
                if name not in modules:
                    raise unstorable(f"state outside its layers ({name})")
                views[name] = _checked_views(name, modules[name], spec, caches[name], cache_config.num_blocks)
                if isinstance(spec, MambaSpec):  # Its first tensor is the convolution state.
                    views[name][0] = _without_drafts(views[name][0], modules[name], draft_tokens)
                layers.append(_layer_properties(name, modules[name], spec, views[name], ranks))
        groups.append(CacheGroupProperties(window, group.block_size, layers))
    return CacheContents(groups, views)


def _window(group: versions.CacheGroup) -> int | None:
    """Return a cache group's window in tokens, or None for full attention.

    The manager is matched by its exact name. `host.block_usage` has rules for only these classes, and their subclasses
    allocate differently. `CircularBuffer` is a ring buffer, which is not prefix-cached and so has no layers to store.
    """
    match group.manager.removesuffix("Manager"):
        case "FullAttention" | "CircularBuffer":
            return None  # The layers may have a window, but vLLM then keeps all blocks and needs them for a cache hit.
        case "SlidingWindow" if group.prefix_cacheable and group.sliding_window:
            return max(group.sliding_window, STATE_WINDOW + 1)  # It must not be mistaken for recurrent state.
        case "SlidingWindow":
            raise _replayed_window_error()
        case "Mamba":  # With prefix caching, vLLM always aligns states with blocks.
            return STATE_WINDOW
        case "ChunkedLocalAttention":
            raise _chunked_window_error()
        case other:
            raise unstorable(f"{other} layers")


def _chunked_window_error() -> Exception:
    return unstorable("chunked local attention", "add --disable-hybrid-kv-cache-manager to --vllm-args")


def _replayed_window_error() -> Exception:
    return unstorable("a window that vLLM replays after a hit", "add --no-swa-bounded-replay to --vllm-args")


def _checked_views(name: str, module: Any, spec: Any, registered: Tensor, blocks: int) -> list[Tensor]:
    """Return the layer's own tensors by block, and check them against the size and place that vLLM has allocated.

    `registered` is the tensor that vLLM gives to connectors. It serves only to locate the blocks, because it includes
    the gaps between states, and has the wrong bytes where a layer spreads its kernel blocks over a padded block.
    """
    tensors = module.kv_cache if isinstance(spec, MambaSpec) else [module.kv_cache]
    indices_per_block = len(registered) // blocks
    block_stride = indices_per_block * registered.stride(0) * registered.element_size()  # In bytes.
    try:
        views = [by_block(tensor, blocks, block_stride) for tensor in tensors]
    except ValueError as error:
        raise self_test_failed(f"in {name}, {error}") from error

    if isinstance(spec, MambaSpec):
        sizes = [math.prod(shape) * dtype.itemsize for shape, dtype in zip(spec.shapes, spec.dtypes, strict=True)]
    else:
        sizes = [spec.unpadded_page_size_bytes]
    actual = [view[0].numel() for view in views]
    if actual != sizes:
        raise self_test_failed(f"{name} uses {actual} bytes of each block, but declares {sizes}")
    if views[0].data_ptr() != registered.data_ptr():
        raise self_test_failed(f"{name} does not use the memory that vLLM has allocated for it")
    return views


def _without_drafts(state: Tensor, module: Any, draft_tokens: int) -> Tensor:
    """Drop the rows that a convolution state `[blocks, 1, rows, channels, bytes]` has for draft tokens.

    A cached state is in the first rows. vLLM need not have written the others, which then hold another request's bytes.
    """
    kernel_widths = {weight.shape[-1] for name, weight in module.named_parameters() if name == "conv1d.weight"}
    rows = state.shape[2] - draft_tokens
    # A convolution remembers one input fewer than its width. Any other shape is not understood, and is stored whole.
    return state[:, :, :rows] if kernel_widths == {rows + 1} else state


def _layer_properties(name: str, module: Any, spec: Any, views: Sequence[Tensor], ranks: int) -> LayerProperties:
    # `shards` is the number of ranks that hold different bytes. A model's config does not tell for certain which layers
    # replicate their KV heads, so a layer counts as replicated only if its spec says so.
    if not isinstance(spec, MambaSpec):
        shards = spec.max_tp_shards or ranks
    elif spec.tp_replicated:
        shards = 1
    else:
        shards = ranks

    hardware = _hardware(spec, views[0].device)
    return LayerProperties(
        name=name,
        backend=module.get_attn_backend().get_name(),
        format={"spec": spec, "axes": [_axes(view) for view in views], "processor": hardware},
        extent_bytes=tuple(length for view in views for _, length in extents_of(view)),
        replicas=ranks // shards if ranks % shards == 0 else 1,
    )


def _axes(view: Tensor) -> list[tuple[int, int]]:
    """Return the position and size of a block's axes in memory order.

    These go into the fingerprint in place of the strides, which could depend on the cache's size.
    """
    order = sorted(range(1, view.dim()), key=view.stride)
    return [(axis, view.shape[axis]) for axis in order if view.shape[axis] > 1]


def _hardware(spec: Any, device: torch.device) -> object:
    """Describe the hardware if the layout of a layer's bytes may depend on it, and return None otherwise.

    An attention backend may choose its layout by the hardware on any CPU, and on a GPU for a quantized KV cache.
    """
    if device.type == "cpu":
        return platform.machine(), torch.backends.cpu.get_cpu_capability(), torch.cpu._is_amx_tile_supported()
    quantized = not isinstance(spec, MambaSpec) and spec.dtype.itemsize == 1
    return torch.cuda.get_device_capability(device) if quantized else None


def _dtype_name(dtype: object) -> str:
    return str(dtype).removeprefix("torch.")
