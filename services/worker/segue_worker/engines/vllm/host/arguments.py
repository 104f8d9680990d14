"""The engine arguments of vLLM that Segue sets or refuses. All others pass through unchanged.

Arguments are named by their `EngineArgs` fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from segue_worker.engines.vllm.host.protocol import HostStartError

REQUIRED: Mapping[str, Any] = {
    "enable_prefix_caching": True,
    "prefix_cache_retention_interval": None,  # `retention` decides which sliding windows stay cached.
    "scheduling_policy": "priority",  # Resumed requests go first.
    "skip_tokenizer_init": True,  # vLLM sees only token ids, and a model's own tokenizer may be missing or be code.
    "language_model_only": True,  # A model that takes images overrides this argument and the previous one.
}

# Arguments that must keep vLLM's default, by reason.
_REFUSED: Mapping[str, tuple[str, ...]] = {
    "the model comes from the worker's own settings": (
        "model",
        "model_share_config",
        "model_weights",
        "served_model_name",
        "weight_transfer_config",
    ),
    "the equivalent is to give the model as OWNER/NAME@REVISION": ("revision",),
    "the equivalent is the worker's setting `tokenizer`, which names a tokenizer.json": ("tokenizer",),
    "Segue moves and stores the KV cache itself": ("kv_transfer_config", "kv_offloading_size", "ec_transfer_config"),
    "KV cache events would publish tenants' tokens, and routers need no equivalent": ("kv_events_config",),
    "Segue names the blocks in the prefix cache": ("prefix_caching_hash_algo", "prefix_match_unit"),
    "Segue decides which requests to admit, up to the worker's setting `max_requests`": (
        "scheduler_cls",
        "watermark",
        "max_num_queued_reqs",
        "max_num_queued_tokens",
        "async_scheduling_depth",
    ),
    "restored blocks would lack these outputs, and count as misses": (
        "enable_return_routed_experts",
        "aux_output_config",
    ),
    "only vLLM's own server can take a snapshot of its process": ("checkpoint_prepare_on_startup",),
    "only the remote engine serves LoRA adapters": ("enable_lora",),
    "a worker is one replica, so start more workers instead": ("data_parallel_size", "enable_elastic_ep"),
    "a model can be split only with --tensor-parallel-size, on one machine": (
        "pipeline_parallel_size",
        "prefill_context_parallel_size",
        "decode_context_parallel_size",
        "nnodes",
    ),
}
REFUSED_NAMES = tuple(name for names in _REFUSED.values() for name in names)
# These make another model of the same files. Others, such as the dtype or the parallelism, change only its rounding.
_MODEL_OVERRIDES = ("hf_overrides", "hf_config_path", "disable_sliding_window", "model_class_overrides")
_LOCAL_EXECUTORS = ("uni", "mp")
# These keep only a request's tokens and a causal KV cache. DFlash and DSpark attend in both directions, but only among
# positions that the model has yet to compute, and then overwrites. `suffix` would draft from other tenants' answers.
_SPECULATION_METHODS = ("ngram", "ngram_gpu", "mtp", "eagle", "eagle3", "dflash", "dspark", "draft_model")
_EXACT_VERIFICATIONS = ("standard", "block")  # The others accept tokens that the model would not have chosen.
_PREFILL_ONLY_OPTIONS = ("prefill_skip_draft_verification", "prefill_context_kv_only")


def check_arguments(given: Mapping[str, Any], required: Mapping[str, Any], spellings: Mapping[str, str]) -> None:
    """Raise `HostStartError` for an argument that Segue cannot honour.

    Args:
        given: The operator's arguments that differ from vLLM's defaults, by `EngineArgs` field.
        required: The values that Segue sets.
        spellings: The flags as the operator has written them, by field.
    """

    def refusal(name: str, reason: str) -> HostStartError:
        flag = spellings.get(name, f"--{name.replace('_', '-')}")
        return HostStartError(f"remove {flag} from --vllm-args: {reason}")

    for reason, names in _REFUSED.items():
        for name in names:
            if name in given:
                raise refusal(name, reason)
    for name, value in required.items():
        if given.get(name, value) != value:
            raise refusal(name, f"Segue needs {name} to be {value!r}, not {given[name]!r}")
    if given.get("distributed_executor_backend", "mp") not in _LOCAL_EXECUTORS:
        raise refusal("distributed_executor_backend", "the ranks must be local processes ('uni' or 'mp')")


def model_overrides(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the operator's arguments that must be equal on two workers for a stream to move between them."""
    overrides = {name: given[name] for name in _MODEL_OVERRIDES if given.get(name)}
    if "hf_config_path" in overrides:
        config = Path(overrides["hf_config_path"]) / "config.json"
        if config.is_file():  # Otherwise it is a Hub id.
            overrides["hf_config_path"] = config.read_text()
    return overrides


def check_speculation(options: Mapping[str, Any]) -> None:
    """Raise `HostStartError` unless Segue supports these fields of vLLM's resolved `SpeculativeConfig`."""
    for field in _PREFILL_ONLY_OPTIONS:
        if options.get(field):
            raise HostStartError(
                f"remove {field} from --speculative-config: it is for a server that only prefills, "
                "and a worker also decodes"
            )
    for field, supported in (("method", _SPECULATION_METHODS), ("rejection_sample_method", _EXACT_VERIFICATIONS)):
        value = options[field]
        if value not in supported:
            raise HostStartError(
                f"--speculative-config has the {field} {value!r}, which Segue does not support: "
                f"use one of {', '.join(supported)}"
            )
