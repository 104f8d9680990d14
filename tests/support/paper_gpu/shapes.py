"""The shapes of current models, written from their published figures, as keyword arguments of their config classes.

Only what decides the KV cache and the size of the weights is here. Rotary embeddings, norms and routing keep the
defaults, or have the least that vLLM insists on, so these configs could not run the real weights.
"""

from __future__ import annotations

from typing import Any

Shape = dict[str, Any]

_FP8 = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}
_OWN_CODE = {"auto_map": {"AutoConfig": "absent.Config"}}  # The repository has code, which Segue does not download.
_MLA = {"kv_lora_rank": 512, "q_lora_rank": 1536, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128}


def _decoder(
    kind: str, layers: int, width: int, heads: tuple[int, int], vocab: int, context: int, **rest: Any
) -> Shape:
    """Return the figures that every model has. `heads` are those of the queries and of the KV cache."""
    return {
        "model_type": kind,
        "num_hidden_layers": layers,
        "hidden_size": width,
        "num_attention_heads": heads[0],
        "num_key_value_heads": heads[1],
        "vocab_size": vocab,
        "max_position_embeddings": context,
        "dtype": "bfloat16",
        **rest,
    }


def _model(architecture: str, *parts: Shape) -> Shape:
    return {"architectures": [architecture], **{name: value for part in parts for name, value in part.items()}}


def _with_vision(architecture: str, kind: str, text: Shape, **vision: Any) -> Shape:
    """Wrap a text model. The vision encoder has its class's defaults, apart from `vision`."""
    return _model(architecture, {"model_type": kind, "dtype": "bfloat16", "text_config": text, "vision_config": vision})


def _full_attention_every(period: int, layers: int, others: str) -> list[str]:
    return [others if number % period else "full_attention" for number in range(1, layers + 1)]


def _all_but_first(count: int, layers: int) -> list[int]:
    return [0] * count + [1] * (layers - count)


def _four_bit_experts(packing: str, number: str) -> Shape:
    weights = {"num_bits": 4, "type": number, "strategy": "group", "group_size": 32, "symmetric": True}
    return {
        "quant_method": "compressed-tensors",
        "format": packing,
        "config_groups": {"experts": {"targets": ["Linear"], "weights": weights}},
        "ignore": [r"re:.*(lm_head|self_attn|shared_experts|mlp\.\w+_proj).*"],
    }


def _qwen3(layers: int, width: int, heads: int, mlp: int) -> Shape:
    text = _decoder("qwen3", layers, width, (heads, 8), 151_936, 40_960, head_dim=128, intermediate_size=mlp)
    return _model("Qwen3ForCausalLM", text)


def _qwen3_5(kind: str, layers: int, width: int, heads: tuple[int, int], value_heads: int, **rest: Any) -> Shape:
    return _decoder(kind, layers, width, heads, 248_320, 262_144, head_dim=256, **rest) | {
        "layer_types": _full_attention_every(4, layers, "linear_attention"),
        "linear_num_value_heads": value_heads,
        "mamba_ssm_dtype": "float32",
        "mtp_num_hidden_layers": 1,
    }


def dflash_drafter(target: Shape, window: int | None = None) -> Shape:
    """Return a typical DFlash drafter, which is not a published one. Four of its five layers have the `window`."""
    text = target.get("text_config", target)
    drafter = _qwen3(5, text["hidden_size"], 32, 12_288) | {
        "architectures": ["DFlashDraftModel"],
        "vocab_size": text["vocab_size"],
        "dflash_config": {"mask_token_id": 0, "target_layer_ids": [1, 9, 17, 25, 33]},
    }
    if window:
        layer_types = _full_attention_every(5, 5, "sliding_attention")
        drafter |= {"use_sliding_window": True, "sliding_window": window, "layer_types": layer_types}
    return drafter


QWEN3_8B = _qwen3(36, 4096, 32, 12_288)
QWEN3_32B = _qwen3(64, 5120, 64, 25_600)

LLAMA_70B = _model("LlamaForCausalLM", _decoder("llama", 80, 8192, (64, 8), 128_256, 131_072, intermediate_size=28_672))

QWEN3_5_27B = _with_vision(
    "Qwen3_5ForConditionalGeneration",
    "qwen3_5",
    _qwen3_5("qwen3_5_text", 64, 5120, (24, 4), 48, intermediate_size=17_408),
    depth=27,
    hidden_size=1152,
    intermediate_size=4304,
    num_heads=16,
    out_hidden_size=5120,
)

QWEN3_5_35B = _with_vision(
    "Qwen3_5MoeForConditionalGeneration",
    "qwen3_5_moe",
    _qwen3_5("qwen3_5_moe_text", 40, 2048, (16, 2), 32, num_experts=256, moe_intermediate_size=512),
)

GEMMA4_31B = _with_vision(
    "Gemma4ForConditionalGeneration",
    "gemma4",
    _decoder("gemma4_text", 60, 5376, (32, 16), 262_144, 262_144, head_dim=256, intermediate_size=21_504)
    | {"layer_types": _full_attention_every(6, 60, "sliding_attention"), "sliding_window": 1024}
    | {"global_head_dim": 512, "num_global_key_value_heads": 4, "attention_k_eq_v": True}
    | {"hidden_size_per_layer_input": 0, "use_bidirectional_attention": "vision"},
    num_hidden_layers=27,
    hidden_size=1152,
    intermediate_size=4304,
    default_output_length=280,
    num_attention_heads=16,
    num_key_value_heads=16,
    head_dim=72,
)

GPT_OSS_120B = _model(
    "GptOssForCausalLM",
    _decoder("gpt_oss", 36, 2880, (64, 8), 201_088, 131_072, head_dim=64, intermediate_size=2880),
    {"layer_types": _full_attention_every(2, 36, "sliding_attention"), "sliding_window": 128},
    {"num_local_experts": 128, "num_experts_per_tok": 4, "quantization_config": {"quant_method": "mxfp4"}},
)

DEEPSEEK_V4_FLASH = _model(
    "DeepseekV4ForCausalLM",
    _decoder("deepseek_v4", 43, 4096, (64, 1), 129_280, 1 << 20, head_dim=512, qk_rope_head_dim=64),
    {"q_lora_rank": 1024, "o_lora_rank": 1024, "o_groups": 8, "sliding_window": 128},
    # The last entry is that of the layer for multi-token prediction.
    {"compress_ratios": [0, 0, *[4, 128] * 20, 4, 0], "num_nextn_predict_layers": 1},
    {"index_head_dim": 128, "index_n_heads": 64, "index_topk": 512},
    {"n_routed_experts": 256, "n_shared_experts": 1, "num_experts_per_tok": 6, "moe_intermediate_size": 2048},
    {"num_hash_layers": 3, "hc_mult": 4, "expert_dtype": "fp4", "quantization_config": _FP8 | {"scale_fmt": "ue8m0"}},
)

# The release whose DSpark drafter, of three layers, is among the model's own weights.
DEEPSEEK_V4_FLASH_DSPARK = DEEPSEEK_V4_FLASH | {
    "compress_ratios": [*DEEPSEEK_V4_FLASH["compress_ratios"], 0, 0],
    "dspark_target_layer_ids": [40, 41, 42],
    "dspark_markov_rank": 256,
    "dspark_noise_token_id": 0,
}

GLM_5_2 = _model(
    "GlmMoeDsaForCausalLM",
    _decoder("glm_moe_dsa", 78, 6144, (64, 64), 154_880, 1 << 20, intermediate_size=12_288),
    _MLA | {"q_lora_rank": 2048, "qk_nope_head_dim": 192, "v_head_dim": 256},
    # After the first three layers, four layers share one index.
    {"index_head_dim": 128, "index_n_heads": 32, "index_topk": 2048, "index_topk_freq": 4, "index_skip_topk_offset": 3},
    {"n_routed_experts": 256, "num_experts_per_tok": 8, "moe_intermediate_size": 2048, "first_k_dense_replace": 3},
    {"num_nextn_predict_layers": 1, "quantization_config": _FP8},
)

KIMI_K2_5 = _OWN_CODE | _with_vision(
    "KimiK25ForConditionalGeneration",
    "kimi_k25",
    _decoder("kimi_k2", 61, 7168, (64, 64), 163_840, 262_144, intermediate_size=18_432, **_MLA)
    | {"n_routed_experts": 384, "num_experts_per_tok": 8, "moe_intermediate_size": 2048, "first_k_dense_replace": 1}
    | {"n_group": 1, "topk_group": 1, "quantization_config": _four_bit_experts("pack-quantized", "int")},
)

_KIMI_K3_MLA_LAYERS = [*range(4, 93, 4), 93]  # Counted from 1.
KIMI_K3 = _OWN_CODE | _with_vision(
    "KimiK3ForConditionalGeneration",
    "kimi_k3",
    _decoder("kimi_linear", 93, 7168, (96, 96), 163_840, 1 << 20, intermediate_size=33_792, **_MLA)
    | {"mla_use_nope": True, "mla_use_output_gate": True, "attn_res_block_size": 12, "first_k_dense_replace": 1}
    | {"num_experts": 896, "num_experts_per_token": 16, "num_shared_experts": 2, "moe_intermediate_size": 3072}
    | {"routed_expert_hidden_size": 3584, "quantization_config": _four_bit_experts("mxfp4-pack-quantized", "float")}
    | {
        "linear_attn_config": {
            "full_attn_layers": _KIMI_K3_MLA_LAYERS,
            "kda_layers": [number for number in range(1, 94) if number not in _KIMI_K3_MLA_LAYERS],
            "num_heads": 96,
            "head_dim": 128,
            "short_conv_kernel_size": 4,
            "use_full_rank_gate": True,
        }
    },
)

MINIMAX_M3 = _OWN_CODE | _with_vision(
    "MiniMaxM3SparseForConditionalGeneration",
    "minimax_m3_vl",
    _decoder("minimax_m3_text", 60, 6144, (64, 4), 200_064, 1 << 20, head_dim=128, intermediate_size=3072)
    | {"num_local_experts": 128, "num_experts_per_tok": 4, "moe_layer_freq": _all_but_first(3, 60)}
    | {
        "sparse_attention_config": {
            **dict.fromkeys(("sparse_attention_freq", "sparse_disable_index_value"), _all_but_first(3, 60)),
            "sparse_index_dim": 128,
            "sparse_num_index_heads": 4,
            "sparse_topk_blocks": 16,
            "sparse_block_size": 128,
            "use_sparse_attention": True,
        }
    },
)

MINIMAX_M2_7 = _model(
    "MiniMaxM2ForCausalLM",
    _decoder("minimax_m2", 62, 3072, (48, 8), 200_064, 204_800, head_dim=128, intermediate_size=1536, rotary_dim=64),
    {"num_local_experts": 256, "num_experts_per_tok": 8, "scoring_func": "sigmoid", "quantization_config": _FP8},
    _OWN_CODE,
)

MIMO_V2_FLASH = _model(
    "MiMoV2FlashForCausalLM",
    _decoder("mimo_v2_flash", 48, 4096, (64, 4), 152_576, 262_144, head_dim=192, v_head_dim=128),
    {"swa_num_attention_heads": 64, "swa_num_key_value_heads": 8, "swa_head_dim": 192, "swa_v_head_dim": 128},
    # 1 is a layer with a sliding window.
    {"hybrid_layer_pattern": [int(number > 1 and number % 6 > 0) for number in range(1, 49)]},
    {"sliding_window": 128, "sliding_window_size": 128, "add_swa_attention_sink_bias": True},
    {"n_routed_experts": 256, "num_experts_per_tok": 8, "moe_intermediate_size": 2048, "intermediate_size": 16_384},
    {"moe_layer_freq": _all_but_first(1, 48), "layernorm_epsilon": 1e-5, "quantization_config": _FP8},
)

HY3 = _model(
    "HYV3ForCausalLM",
    _decoder("hy_v3", 80, 4096, (64, 8), 120_832, 262_144, head_dim=128, intermediate_size=13_312),
    {"num_experts": 192, "num_experts_per_tok": 8, "num_shared_experts": 1, "expert_hidden_dim": 1536},
    {"first_k_dense_replace": 1, "num_nextn_predict_layers": 1, "qk_norm": True, "route_norm": True},
)

# M is Mamba2, E a layer of experts, and * attention.
_NEMOTRON_LAYERS = "".join("ME" * pairs + "M*E" for pairs in (3, 3, 3, 4, 4, 4, 4, 3)) + "ME" * 4
NEMOTRON_3_SUPER = _model(
    "NemotronHForCausalLM",
    _decoder("nemotron_h", 88, 4096, (32, 2), 131_072, 262_144, head_dim=128, intermediate_size=2688),
    {"hybrid_override_pattern": _NEMOTRON_LAYERS, "mtp_hybrid_override_pattern": "*E", "num_nextn_predict_layers": 1},
    {"mamba_num_heads": 128, "mamba_head_dim": 64, "ssm_state_size": 128, "mamba_ssm_cache_dtype": "float32"},
    {"n_routed_experts": 512, "num_experts_per_tok": 22, "moe_intermediate_size": 2688, "moe_latent_size": 1024},
    {"moe_shared_expert_intermediate_size": 5376},
    _OWN_CODE,
)
