"""The differences between the supported versions of vLLM, 0.32 and 0.36. No other module asks which version runs.

`config` is always a `VllmConfig`, and `step` a `SchedulerOutput`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import vllm
from vllm.platforms import current_platform

from segue.token_ids import TokenIds
from segue_worker.engines.vllm.host.internals.names import patch
from segue_worker.engines.vllm.host.protocol import VLLM_VERSION, HostStartError

VERSION: str = vllm.__version__.partition("+")[0]
_IS_0_32 = VERSION.startswith("0.32.")

ABSENT_ARGUMENTS = frozenset(
    ("async_scheduling_depth", "checkpoint_prepare_on_startup", "model_share_config") if _IS_0_32 else ()
)
"""The engine arguments that Segue sets or refuses, but that this version does not have."""


def check_device() -> None:
    """Raise `HostStartError` if Segue does not support this version on the device that vLLM has detected."""
    if _IS_0_32 and current_platform.device_type == "cuda":
        raise HostStartError(
            f"Segue supports vLLM {VERSION} only on a CPU. To run on a GPU, install vllm=={VLLM_VERSION} in the "
            "environment of --vllm-python"
        )


def check_images(config: Any) -> None:
    """Raise `ValueError` if this version cannot run a model's images correctly."""
    if _IS_0_32 and config.model_config.is_mm_prefix_lm:
        raise ValueError("vLLM 0.32 can split them between steps, which this model does not allow; use vLLM 0.36")
    if _IS_0_32 and config.parallel_config.distributed_executor_backend != "uni":  # See `send_encoder_input`.
        raise ValueError("vLLM 0.32 takes them only with one rank in the host's process; use vLLM 0.36")


def send_encoder_input(step: Any, request: Any, index: int, item: Any) -> None:
    """Give the ranks an image's pixels with the step that encodes it. 0.32's rank shares the scheduler's features."""
    if _IS_0_32:
        request.mm_features[index].data = item
    else:
        step.encoder_input_updates.setdefault(request.request_id, {})[index] = item


def free_encoder_inputs(step: Any, requests: Mapping[str, Any]) -> None:
    """Drop the pixels that a finished step has encoded. 0.36 does that itself."""
    if not _IS_0_32:
        return
    for request_id, indices in step.scheduled_encoder_inputs.items():
        if request_id not in requests:
            continue
        for index in indices:
            feature = requests[request_id].mm_features[index]
            # M-RoPE still needs the image's grid, which is the part that stays on the CPU.
            kept = {key: part for key, part in feature.data.items() if part.field.keep_on_cpu}
            feature.data = type(feature.data)(kept)


def uses_v1_runner(config: Any) -> bool:
    """Return whether the ranks use the older model runner, which only 0.32 has."""
    return _IS_0_32 and not config.use_v2_model_runner


class CacheGroup(NamedTuple):
    """A KV cache group. `manager` is the name of its manager's class, and `specs` has each layer's `KVCacheSpec`."""

    manager: str
    block_size: int
    sliding_window: int | None
    prefix_cacheable: bool
    specs: Mapping[str, Any]


def cache_group(group: Any) -> CacheGroup:
    """Read an entry of `KVCacheConfig.kv_cache_groups`. In 0.32, the class of a layer's spec selects the manager."""
    if not _IS_0_32:
        manager = group.manager_cls.__name__
        parameters = group.manager_config.params
        window = parameters.sliding_window if manager == "SlidingWindowManager" else None
        return CacheGroup(manager, group.block_size, window, group.prefix_cacheable, group.kv_cache_specs)

    from vllm.v1.kv_cache_interface import UniformTypeKVCacheSpecs
    from vllm.v1.kv_cache_spec_registry import KVCacheSpecRegistry

    shared = group.kv_cache_spec
    uniform = isinstance(shared, UniformTypeKVCacheSpecs)
    specs = shared.kv_cache_specs if uniform else dict.fromkeys(group.layer_names, shared)
    first = next(iter(specs.values()))
    manager = KVCacheSpecRegistry.get_manager_class(first, group.role).__name__
    window = first.sliding_window if manager == "SlidingWindowManager" else None
    return CacheGroup(manager, shared.block_size, window, shared.prefix_cacheable, specs)


def prompt_token_ids(prompt: TokenIds) -> Any:
    """Return a prompt for vLLM's `Request`. 0.36 keeps it packed, and so needs no Python integer for each token."""
    return prompt.tolist() if _IS_0_32 else np.frombuffer(prompt.data, np.int32)


def sample_logprobs(batch: Any, index: int) -> Any:
    """Return the `LogprobsLists` of an entry of `EngineCoreOutputs.outputs`, if its request asks for logprobs."""
    if _IS_0_32:
        return batch.outputs[index].new_logprobs
    packed = batch.packed_logprobs
    return None if packed is None else packed.slice_request(index)


def mask_rows(drafts: int, max_drafts: int) -> int:
    """Return how many rows of a step's grammar bitmask belong to a request that has this many draft tokens."""
    return 1 + (drafts if _IS_0_32 else max_drafts)


def save_states_only_after_steps(scheduler: Any) -> None:
    """Stop 0.36 from saving a recurrent state in the middle of every long prefill step.

    Each would take a block that no reservation counts, for a position that the worker does not store.
    """
    if _IS_0_32:
        return
    patch(scheduler, "mamba_has_prefill_checkpoint_blocks", False)
    for manager in scheduler.kv_cache_manager.coordinator.single_type_managers:
        if type(manager).__name__ == "MambaManager":
            patch(manager, "has_prefill_checkpoint_blocks", False)


def compute_whole_drafter_windows(executor_class: type[Any]) -> None:
    """Make a subclass of `Executor` report the sliding windows of a DFlash or DSpark drafter as ordinary ones.

    0.36 would give such a window blocks only at the end of each prefill step. The worker also stores windows that end
    within a step, such as the one at a prompt's last chunk.
    """
    if _IS_0_32:
        return
    from vllm.v1.core.single_type_kv_cache_manager import DFlashSlidingWindowManager, SlidingWindowManager

    get_layers_by_rank = executor_class.get_kv_cache_layer_configs

    def with_ordinary_window(layer: Any) -> Any:
        if layer.manager_cls is not DFlashSlidingWindowManager:
            return layer
        window = layer.manager_config.params.sliding_window
        return replace(layer, manager_config=SlidingWindowManager.config(sliding_window=window))

    def get_ordinary_layers_by_rank(executor: Any) -> list[dict[str, Any]]:
        ranks = get_layers_by_rank(executor)
        return [{name: with_ordinary_window(layer) for name, layer in layers.items()} for layers in ranks]

    patch(executor_class, "get_kv_cache_layer_configs", get_ordinary_layers_by_rank)


def reuse_whole_pages_with_drafter(config: Any) -> None:
    """Make the prefix cache treat a model with an EAGLE or MTP drafter like any other, before the engine starts.

    Such a drafter's KV cache at a position depends on the next token. So 0.32 drops the last block of a hit, and 0.36
    hashes a block together with the tokens after it. Segue needs a hit to be exactly the pages that it has pinned, and
    a recurrent state exists only at their end. The price is a stale entry in the drafter's cache where a reused prefix
    continues differently, which can make a draft worse but cannot change the output. The KV cache of a DFlash or DSpark
    drafter depends only on the prefix, so it has no such entry.
    """
    if _IS_0_32:
        patch(config.speculative_config, "disable_eagle_block_drop", True)
    else:
        patch(config, "num_hash_lookahead_tokens", 0)
