"""What vLLM's config and tensors say about the model and one rank's KV cache."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from vllm import envs
from vllm.distributed import get_tensor_model_parallel_rank
from vllm.transformers_utils.config import iter_rope_parameters
from vllm.v1 import kv_cache_interface as cache_specs

from segue.continuation.layout import DTYPES, LayerSpec
from segue_worker.engines.vllm.host.internals import versions
from segue_worker.engines.vllm.host.model import LayerFacts, ModelFacts, check_model, unstorable
from segue_worker.engines.vllm.host.rank import Layer, RankCache


def model_facts(config: Any) -> ModelFacts:
    """Extract what affects the KV cache from a `VllmConfig`. Building the model may still change it."""
    model, text_config = config.model_config, config.model_config.hf_text_config
    features = {
        "multi-head latent attention (MLA)": model.use_mla,
        "Mamba or linear-attention layers": model.is_hybrid or model.is_attention_free,
        "an encoder and cross-attention": model.is_encoder_decoder,
        "diffusion decoding": model.is_diffusion,
        "bidirectional attention": config.attention_config.use_non_causal
        or not getattr(text_config, "is_causal", True),
        "dual chunk attention, which depends on the sequence length": getattr(
            text_config, "dual_chunk_attention_config", None
        ),
        f"a {model.runner_type} runner, which generates no text": model.runner_type != "generate",
    }
    options = ("architecture", "disable_sliding_window", "model_class_overrides", "quantization_config")
    return ModelFacts(
        folder=Path(model.model),
        config=model.hf_config.to_dict(),
        options={name: getattr(model, name) for name in options} | {"batch_invariant": envs.VLLM_BATCH_INVARIANT},
        unstorable=[name for name, present in features.items() if present],
        ropes=list(iter_rope_parameters(text_config)),
        trained_positions=getattr(text_config, "max_position_embeddings", 0),
        max_model_len=model.max_model_len,
        auto_max_model_len=model.original_max_model_len == -1,
        in_transformers=model.using_transformers_backend(),
        remote_code=model.trust_remote_code,
        load_format=config.load_config.load_format,
        device=config.device_config.device_type,
        dtype=_dtype_name(model.dtype),
        head_dtype=_dtype_name(model.head_dtype),
        kv_dtype=config.cache_config.cache_dtype,
        quantization=model.quantization,
        vllm_version=versions.VERSION,
        runner="v1" if versions.uses_v1_runner(config) else "v2",
        ranks=config.parallel_config.tensor_parallel_size,
        # For a model with a separate config for each block, vLLM reports only the first block's heads.
        kv_heads=None if hasattr(text_config, "block_configs") else model.get_total_num_kv_heads(),
    )


def rank_cache(config: Any, cache_config: Any, caches: Mapping[str, Any]) -> RankCache:
    """Wrap the tensors that vLLM registers with a rank's connector. Raise `HostStartError` if they cannot be stored."""
    model = model_facts(config)
    check_model(model)  # A checkpoint can turn on KV cache quantization while it loads.
    groups = cache_config.kv_cache_groups
    group_of = {name: index for index, group in enumerate(groups) for name in group.layer_names}
    modules = config.compilation_config.static_forward_context  # In the order in which the model built them.
    # This leaves out layers that read another layer's KV cache.
    owners = {name for tensor in cache_config.kv_cache_tensors for name in tensor.layers}
    if unknown := owners - modules.keys():
        raise unstorable(f"state outside its attention layers ({min(unknown)})")
    layers = []
    for index, name in enumerate(name for name in modules if name in owners):
        module, spec = modules[name], groups[group_of[name]].kv_cache_spec
        if isinstance(spec, cache_specs.UniformTypeKVCacheSpecs):
            spec = spec.kv_cache_specs[name]
        facts = LayerFacts(
            layer_spec(index, spec), group_of[name], spec.block_size, module.get_attn_backend().get_name()
        )
        if not hasattr(getattr(module, "impl", None), "do_kv_cache_update"):
            raise unstorable(f"the attention backend {facts.backend}", "set another --attention-backend in --vllm-args")
        layers.append(Layer(facts, caches[name], partial(module.impl.do_kv_cache_update, module)))
    return RankCache(model, layers, get_tensor_model_parallel_rank())


def layer_spec(index: int, spec: Any) -> LayerSpec:
    """Convert a layer's `KVCacheSpec`, or raise `HostStartError`. Subclasses have other rules and are refused."""
    if type(spec) is cache_specs.ChunkedLocalAttentionSpec:
        raise unstorable("chunked local attention", "add --disable-hybrid-kv-cache-manager to --vllm-args")
    if type(spec) not in (cache_specs.FullAttentionSpec, cache_specs.SlidingWindowSpec):
        raise unstorable(f"{type(spec).__name__.removesuffix('Spec')} layers")
    dtype = _dtype_name(spec.dtype)
    if spec.kv_quant_mode or dtype not in DTYPES or spec.tokens_per_state != 1:
        raise unstorable(f"quantized or compressed keys and values ({dtype})")
    if spec.head_size != spec.head_size_v:
        raise unstorable(f"keys and values of different sizes ({spec.head_size} and {spec.head_size_v})")
    if getattr(spec, "non_causal", False):
        raise unstorable("bidirectional attention")
    # A FullAttentionSpec may have a window too, but vLLM then keeps all its blocks and needs them for a cache hit.
    window = spec.sliding_window if type(spec) is cache_specs.SlidingWindowSpec else None
    return LayerSpec(index, window, spec.num_kv_heads, spec.head_size, dtype)


def _dtype_name(dtype: object) -> str:
    return str(dtype).removeprefix("torch.")
