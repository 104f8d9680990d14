"""Every use of vLLM's internals, none of which is a stable interface. Review this file when `VLLM_VERSION` changes."""

from __future__ import annotations

import argparse
import bisect
import math
import multiprocessing.connection
import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, NoReturn

import torch
from pydantic import ValidationError
from vllm import envs
from vllm.config import KVTransferConfig as KVTransferConfig
from vllm.distributed import get_tensor_model_parallel_rank
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, SupportsHMA
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.exceptions import VLLMValidationError
from vllm.logger import configure_logging_if_needed
from vllm.platforms import current_platform
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.transformers_utils.config import iter_rope_parameters, maybe_register_config_serialize_by_value
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1 import kv_cache_interface as cache_specs
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id, make_block_hash_with_group_id
from vllm.v1.engine import FinishReason as VllmFinishReason
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor import Executor
from vllm.v1.request import Request, RequestStatus
from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p

from segue.continuation.layout import DTYPES, LayerSpec
from segue.controller.protocol import FinishReason, GenerationRequest
from segue_worker.engines.vllm.host.masks import JobMasks
from segue_worker.engines.vllm.host.model import LayerFacts, ModelFacts, check_model, unstorable
from segue_worker.engines.vllm.host.protocol import (
    KEY_BYTES,
    MIN_WINDOW_TOKENS,
    HostStartError,
    ModelDescription,
    Ready,
    page_keys,
)
from segue_worker.engines.vllm.host.rank import Layer, RankCache

# --- Engine arguments ---


def parse_arguments(arguments: Sequence[str]) -> dict[str, Any]:
    """Parse engine arguments as `vllm serve` does, and return those that differ from the defaults."""

    def refuse(message: str) -> NoReturn:
        raise HostStartError(
            f"--vllm-args: {message} (it takes vLLM's engine arguments, but not those of its HTTP server)"
        )

    parser = AsyncEngineArgs.add_cli_args(FlexibleArgumentParser(add_help=False))
    parser.error = refuse
    defaults, parsed = vars(parser.parse_args([])), vars(parser.parse_args(list(arguments)))
    return {name: value for name, value in parsed.items() if name not in defaults or value != defaults[name]}


def create_config(arguments: Mapping[str, Any]) -> Any:
    """Return the `VllmConfig` for these engine arguments, with the defaults of `vllm serve`."""
    if current_platform.is_cpu():
        # vLLM would choose bfloat16, which most CPUs only emulate, and fill most of the RAM with KV cache.
        arguments = {"dtype": "float32", "kv_cache_memory_bytes": 1 << 30, **arguments}
    engine_args = AsyncEngineArgs.from_cli_args(argparse.Namespace(**arguments))
    try:
        return engine_args.create_engine_config(UsageContext.OPENAI_API_SERVER)
    except ValidationError as error:
        problems = ((*map(str, found["loc"]), found["msg"].removeprefix("Value error, ")) for found in error.errors())
        raise HostStartError("; ".join(map(": ".join, problems))) from None


def prepare_process(config: Any) -> None:
    """Set up this process as `vllm serve` sets up that of its engine core."""
    configure_logging_if_needed(config.logging_config)
    maybe_register_config_serialize_by_value()  # The ranks cannot import a config class from remote code.
    if config.device_config.device_type != "cpu":
        # Only without this variable does vLLM drop to one thread after loading. More would spin and delay the steps.
        os.environ.pop("OMP_NUM_THREADS", None)


# --- The engine core, its scheduler and its block pool ---


class PassiveConnector(KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    """A KV connector that takes no part in steps, and so works with full CUDA graphs."""

    def _ignore(self, *args: Any, **kwargs: Any) -> None:
        pass

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = update_state_after_alloc = _ignore

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        return KVConnectorMetadata()

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return False, None


def watch_ranks() -> NoReturn:
    """Raise when a rank's process exits. vLLM can miss that during start-up, and later takes seconds to act on it."""
    ranks: set[Any] = set()
    while not multiprocessing.connection.wait([rank.sentinel for rank in ranks], timeout=1.0):
        ranks.update(child for child in multiprocessing.active_children() if child.name.startswith("VllmWorker"))
    raise ChildProcessError("a vLLM rank has exited")


class Rows(NamedTuple):
    """The token positions [start, end) that a step computes for a job."""

    job: int
    start: int
    end: int


class StepOutput(NamedTuple):
    """What a step did for a job. `raw` is vLLM's `EngineCoreOutput`."""

    job: int
    has_tokens: bool
    finished: bool
    raw: Any


class Core:
    """vLLM's engine core, run in this process. A request's id is its job's id in decimal."""

    def __init__(self, config: Any) -> None:
        self.config = config
        self.engine = EngineCore(config, Executor.get_class(config), log_stats=False)
        if not config.cache_config.enable_prefix_caching:
            raise HostStartError(
                "vLLM cannot cache prefixes of this model, which Segue depends on: choose another model"
            )
        self._scheduler = self.engine.scheduler
        self._managers = self._scheduler.kv_cache_manager.coordinator.single_type_managers  # One per cache group.
        self.connector = self._scheduler.connector
        self.page_size: int = self._scheduler.block_size
        self.rank_count: int = config.parallel_config.world_size
        self.pool = VllmBlockPool(self._scheduler)
        self.preemptions = 0
        # The blocks that each running request may still take. Cleared whenever the scheduler changes those requests.
        self._owed: list[int] = []
        # A connector can also delay a request, but vLLM ignores that if the request asks for prompt logprobs.
        is_ready = self._scheduler._handle_blocked_waiting_request
        self._scheduler._handle_blocked_waiting_request = lambda request: is_ready(request) and self._fits(request)
        for manager in self._managers:
            if (extra := MIN_WINDOW_TOKENS - getattr(manager, "sliding_window", MIN_WINDOW_TOKENS)) > 0:
                manager.extra_retained_tokens += extra
                manager.max_admission_blocks_per_request += math.ceil(extra / manager.block_size)

    def describe(self, model: ModelDescription) -> Ready:
        blocks_per_page, max_job_pages = {}, {}
        for group, indices in model.cache_groups.items():
            managers = [self._managers[index] for index in indices]
            blocks_per_page[group] = sum(self.page_size // manager.block_size for manager in managers)
            max_job_pages[group] = math.ceil(sum(map(self._max_blocks, managers)) / blocks_per_page[group])
        return Ready(
            model=model,
            block_size=self.page_size,
            total_blocks=self.pool.free_blocks,
            blocks_per_page=blocks_per_page,
            max_job_pages=max_job_pages,
            max_model_len=self._scheduler.max_model_len,
            vocab_size=self.config.model_config.get_vocab_size(),
            max_num_seqs=self._scheduler.max_num_active_reqs,
            max_num_batched_tokens=self._scheduler.max_num_scheduled_tokens,
        )

    def observe_steps(
        self,
        lock: threading.Lock,
        on_scheduled: Callable[[Sequence[Rows]], None],
        on_preempted: Callable[[int], None],
        on_done: Callable[[Sequence[StepOutput]], None],
    ) -> None:
        """Make the scheduler work under `lock` and report each step. The next may be scheduled before one is done."""
        scheduler = self._scheduler
        schedule, preempt, update = scheduler.schedule, scheduler._preempt_request, scheduler.update_from_output

        def observed_schedule(*args: Any) -> Any:
            with lock:
                self._owed.clear()
                step = schedule(*args)
                on_scheduled([self._rows(*scheduled) for scheduled in step.num_scheduled_tokens.items()])
                return step

        def observed_preempt(request: Any, *args: Any, **kwargs: Any) -> None:
            self.preemptions += 1
            on_preempted(int(request.request_id))
            preempt(request, *args, **kwargs)

        def observed_update(*args: Any) -> Any:
            with lock:
                self._owed.clear()
                by_client = update(*args)
                outputs = (output for batch in by_client.values() for output in batch.outputs)
                on_done([StepOutput(int(raw.request_id), has_tokens(raw), raw.finished, raw) for raw in outputs])
                return by_client

        scheduler.schedule = observed_schedule
        scheduler._preempt_request = observed_preempt
        scheduler.update_from_output = observed_update

    def add(self, request: Any) -> None:
        self.engine.add_request(request)

    def abort(self, job: int) -> bool:
        """Abort a job, and return False if it is unknown or already finished."""
        self._owed.clear()
        return bool(self._scheduler.finish_requests(str(job), RequestStatus.FINISHED_ABORTED))

    def has_work(self) -> bool:
        return bool(self._scheduler.has_requests() or self.engine.batch_queue)

    def step(self) -> bool:
        """Schedule a step and wait for it, or with async scheduling for the one before. Return whether it had rows."""
        _, executed = self.engine.step_fn()
        self.engine.post_step(executed)
        return bool(executed)

    def blocks(self, job: int, pages: range, *, windowed: bool) -> list[int]:
        """Return a running job's full-attention blocks for these pages, and with `windowed` also all the others."""
        tables = [
            (manager.req_to_blocks[str(job)], self.page_size // manager.block_size)
            for manager in self._managers
            if windowed or manager.max_admission_blocks_per_request is None
        ]
        blocks = (
            block for page in pages for table, count in tables for block in table[page * count : (page + 1) * count]
        )
        return [block.block_id for block in blocks if not block.is_null]

    def spare_blocks(self) -> int:
        """Return the free blocks that the running requests will not need, however long their answers get."""
        for request in self._scheduler.running[len(self._owed) :]:  # Hundreds can start in one step.
            tables = ((manager, manager.req_to_blocks[request.request_id]) for manager in self._managers)
            self._owed.append(sum(self._blocks_to_finish(request, manager, table) for manager, table in tables))
        return self.pool.free_blocks - sum(self._owed)

    def _fits(self, request: Any) -> bool:
        """Return whether a waiting request could start now and never cause a preemption.

        The worker's ledger normally ensures this, but it counts equal pages once, and vLLM may hold them twice.
        """
        if not self._scheduler.running:
            return True
        reused = self._scheduler.kv_cache_manager.get_computed_blocks(request)[0].blocks
        needed: int = sum(
            self._blocks_to_finish(request, manager, table) + manager._get_num_evictable_blocks(table)
            for manager, table in zip(self._managers, reused, strict=True)
        )
        return needed <= self.spare_blocks()

    def _blocks_to_finish(self, request: Any, manager: Any, table: Sequence[Any]) -> int:
        tokens = request.num_prompt_tokens + request.max_tokens - 1  # The last token is never computed.
        left_window = bisect.bisect_left(table, True, key=lambda block: not block.is_null)
        at_once = self._max_blocks(manager)
        decoding = request.num_computed_tokens - request.num_in_flight_tokens >= request.num_tokens - 1
        if decoding and hasattr(manager, "sliding_window"):  # As in the ledger, it needs no room for prefill steps.
            kept = manager.sliding_window + manager.extra_retained_tokens + self.engine.batch_queue_size
            at_once = min(at_once, math.ceil(kept / manager.block_size) + 1)
        peak: int = min(math.ceil(tokens / manager.block_size), left_window + at_once)
        return max(0, peak - len(table))

    def _max_blocks(self, manager: Any) -> int:
        whole_context: int = math.ceil(self._scheduler.max_model_len / manager.block_size)
        return manager.max_admission_blocks_per_request or whole_context

    def _rows(self, request_id: str, count: int) -> Rows:
        end = self._scheduler.requests[request_id].num_computed_tokens
        return Rows(int(request_id), end - count, end)


class VllmBlockPool:
    """Implements `pages.BlockPool`.

    Cache groups may have blocks smaller than a page. A block's hash is therefore its page's key followed by one byte:
    the offset of the block's last token in the page.
    """

    def __init__(self, scheduler: Any) -> None:
        self._pool = scheduler.kv_cache_manager.block_pool
        self._page_size: int = scheduler.block_size
        self._block_sizes: Sequence[int] = scheduler.kv_cache_manager.coordinator.group_block_sizes
        self.size = len(self._pool.blocks)

    @property
    def free_blocks(self) -> int:
        return int(self._pool.get_num_free_blocks())

    def use_page_keys(self, request: Any, root: bytes) -> None:
        """Make vLLM derive a new request's block hashes from `page_keys`."""
        unit = self._pool.hash_block_size

        def new_hashes(request: Any) -> list[bytes]:
            known = request.block_hashes
            parent = known[-1][:KEY_BYTES] if known else root
            keys = page_keys(parent, request.all_token_ids[len(known) * unit :], self._page_size)
            return [digest for key in keys for digest in self._hashes(key, unit)]

        request.block_hashes.clear()
        request._block_hasher = new_hashes
        request.update_block_hashes()

    def observe_evictions(self, on_evicting: Callable[[int], None]) -> None:
        """Report each block just before it is evicted or allocated."""
        evict = self._pool._maybe_evict_cached_block

        def observed_evict(block: Any) -> Any:
            on_evicting(block.block_id)
            return evict(block)

        self._pool._maybe_evict_cached_block = observed_evict

    def names(self, cache_group: int, key: bytes) -> list[tuple[int, bytes]]:
        return [(cache_group, digest) for digest in self._hashes(key, self._block_sizes[cache_group])]

    def find(self, name: tuple[int, bytes]) -> int | None:
        cache_group, digest = name
        found = self._pool.get_cached_block(digest, [cache_group])
        return found[0].block_id if found else None

    def name_of(self, block: int) -> tuple[int, bytes] | None:
        packed = self._pool.blocks[block].block_hash
        return None if packed is None else (get_group_id(packed), get_block_hash(packed))

    def allocate(self, count: int) -> list[int]:
        return [block.block_id for block in self._pool.get_new_blocks(count)]

    def insert(self, name: tuple[int, bytes], block: int) -> None:
        cache_group, digest = name
        packed = make_block_hash_with_group_id(digest, cache_group)
        self._pool._insert_block_hash(packed, self._pool.blocks[block], num_tokens=None)

    def pin(self, blocks: Sequence[int]) -> None:
        self._pool.touch([self._pool.blocks[block] for block in blocks])

    def unpin(self, blocks: Sequence[int]) -> None:
        self._pool.free_blocks(self._pool.blocks[block] for block in reversed(blocks))

    def evict_unused(self, blocks: Iterable[int]) -> None:
        self._pool.evict_blocks({block for block in blocks if not self._pool.blocks[block].ref_cnt})

    def _hashes(self, key: bytes, block_size: int) -> list[bytes]:
        return [key + bytes([last]) for last in range(block_size - 1, self._page_size, block_size)]


# --- Requests and sampling ---

# The sizes of the buffers in vllm.v1.worker.gpu.sample.logit_bias, which must not be imported before a rank starts.
MAX_NUM_LOGIT_BIAS_TOKENS = 1024
MAX_NUM_STOP_TOKEN_IDS = 128

_FINISH_REASONS = {
    RequestStatus.FINISHED_STOPPED: FinishReason.STOP,
    RequestStatus.FINISHED_LENGTH_CAPPED: FinishReason.LENGTH,
}


class JobRequest(Request):  # type: ignore[misc]
    """A request that may already have output, and whose grammar Segue evaluates."""

    def __init__(self, request: GenerationRequest, parameters: Mapping[str, Any], masks: JobMasks | None) -> None:
        prompt, output = list(request.tokens[: request.output_start]), list(request.tokens[request.output_start :])
        structured = StructuredOutputsParams(grammar="never compiled") if masks else None
        try:
            params = SamplingParams(**parameters, structured_outputs=structured, extra_args={"earlier_output": output})
        except VLLMValidationError as error:
            raise ValueError(str(error)) from None
        # Every request here has had its fair turn and has a lane. A stream goes on decoding in it instead of waiting
        # for the queued prompts. A client's priority would overtake other tenants, so it is not used.
        priority = 0 if request.resumed else 1
        super().__init__(request.request_id, prompt, params, None, priority=priority, reasoning_ended=True)
        self.append_output_token_ids(output)
        self.prefill_stats = None  # With these, the scheduler asserts that no output token is cached.
        self.masks = masks
        if masks:
            self.structured_output_request.grammar = masks.compiled()

    @property
    def finish_reason(self) -> FinishReason | None:
        """Why the request ended, or None if it failed."""
        return _FINISH_REASONS.get(self.status)

    @property
    def next_decode_eligible_step(self) -> float:
        """The scheduler skips a running request until this step."""
        ready = self.masks is None or self.masks.can_join_step(token_pending=self.num_output_placeholders > 0)
        return 0 if ready else math.inf

    @next_decode_eligible_step.setter
    def next_decode_eligible_step(self, _step: int) -> None:
        """Ignore vLLM's own value, which matters only to pipeline parallelism."""


def has_tokens(output: Any) -> bool:
    """Return whether an `EngineCoreOutput` has tokens, other than one that a failed grammar rejected."""
    return bool(output.new_token_ids) and output.finish_reason != VllmFinishReason.ERROR


def read_output(output: Any) -> tuple[list[int], Any, Any]:
    """Return an `EngineCoreOutput`'s tokens, logprobs and prompt logprobs. The last two may be None."""
    return output.new_token_ids, output.new_logprobs, output.new_prompt_logprobs_tensors


def eos_token_ids(config: Any) -> list[int]:
    ids = config.model_config.try_get_generation_config().get("eos_token_id")
    return [ids] if isinstance(ids, int) else list(ids or ())


def prepare_sampling(config: Any, core: Any) -> None:
    """Make a started engine core accept `JobRequest`s, and sample as the native engine does.

    vLLM's kernels stay, but three pairs of stages swap places: logprobs now precede the grammar's mask, penalties
    precede the logit bias, and top-p precedes min-p.
    """
    shape = (config.scheduler_config.max_num_seqs, math.ceil(config.model_config.get_vocab_size() / 32))
    core.structured_output_manager._grammar_bitmask = torch.zeros(shape, dtype=torch.int32, device="cpu")
    core.collective_rpc(_adapt_v2_sampler if config.use_v2_model_runner else _adapt_v1_sampler)


def _adapt_v2_sampler(worker: Any) -> None:
    sampler, masker = worker.model_runner.sampler, worker.model_runner.structured_outputs_worker
    sample, draw = sampler.sample, sampler._sample_random
    apply_mask, apply_min_p = masker.apply_grammar_bitmask, sampler.sampling_states.apply_min_p
    deferred_mask: list[Any] = []

    def mask_and_sample(logits: Any, *args: Any, return_logprobs: bool = False) -> Any:
        if deferred_mask:
            logits = logits.clone() if return_logprobs else logits
            apply_mask(logits, *deferred_mask.pop())
        return sample(logits, *args, return_logprobs=return_logprobs)

    def truncate_and_draw(logits: Any, rows: Any, rows_np: Any, position: Any, top_k: Any, top_p: Any, _: bool) -> Any:
        logits = apply_top_k_top_p(logits, top_k, top_p)
        apply_min_p(logits, rows, rows_np)
        return draw(logits, rows, rows_np, position, None, None, False)

    masker.apply_grammar_bitmask = lambda _logits, *args: deferred_mask.append(args)
    sampler.sampling_states.apply_min_p = lambda *_: None
    sampler.sample, sampler._sample_random = mask_and_sample, truncate_and_draw
    sampler.logits_processors.sort(key=lambda processor: processor is not sampler.penalties_state)


def _adapt_v1_sampler(worker: Any) -> None:
    """Adapt the older model runner, to which vLLM falls back without Triton, as on most CPUs."""
    from vllm.v1.sample import sampler as sampler_module
    from vllm.v1.worker import gpu_model_runner

    runner, sampler = worker.model_runner, worker.model_runner.sampler
    process, draw = sampler.apply_logits_processors, sampler.sample
    apply_mask, request_state = gpu_model_runner.apply_grammar_bitmask, gpu_model_runner.CachedRequestState
    deferred_mask: list[Any] = []

    def resumed_state(**fields: Any) -> Any:
        # V1 assumes that a new request has no output, and gives it a generator that depends on all earlier draws.
        output = list(fields["sampling_params"].extra_args["earlier_output"])
        return request_state(**fields | {"output_token_ids": output, "generator": None})

    def mask_and_process(logits: Any, metadata: Any, *args: Any) -> Any:
        if deferred_mask:
            apply_mask(*deferred_mask.pop(), logits)
        logits = sampler.apply_penalties(logits, metadata, metadata.output_token_ids)
        return process(logits, replace(metadata, no_penalties=True), *args)

    def truncate_and_draw(logits: Any, metadata: Any) -> Any:
        generators = {
            row: torch.Generator(logits.device).manual_seed(state.sampling_params.seed + state.num_tokens)
            for row, state in enumerate(map(runner.requests.__getitem__, runner.input_batch.req_ids))
            if state.sampling_params.temperature
        }
        truncate = SimpleNamespace(apply=lambda scaled: apply_top_k_top_p(scaled, metadata.top_k, metadata.top_p))
        stages = SimpleNamespace(argmax_invariant=[truncate, *metadata.logitsprocs.argmax_invariant])
        return draw(logits, replace(metadata, generators=generators, logitsprocs=stages, top_k=None, top_p=None))

    gpu_model_runner.CachedRequestState = resumed_state
    gpu_model_runner.apply_grammar_bitmask = lambda *args: deferred_mask.append(args[:-1])
    sampler.apply_logits_processors, sampler.sample = mask_and_process, truncate_and_draw
    # Otherwise the first request for logprobs stops every job while a C++ compiler runs.
    sampler_module.batched_count_greater_than = sampler_module.batched_count_greater_than.__wrapped__


# --- The model and a rank's KV cache ---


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
        runner="v2" if config.use_v2_model_runner else "v1",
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
