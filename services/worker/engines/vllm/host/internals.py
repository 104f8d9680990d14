"""Every use of vLLM's internals, none of which is a stable interface. Review this file when `VLLM_VERSION` changes."""

from __future__ import annotations

import argparse
import bisect
import math
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NamedTuple, NoReturn

import torch
from vllm.config import KVTransferConfig as KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, SupportsHMA
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.exceptions import VLLMValidationError
from vllm.logger import configure_logging_if_needed
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id, make_block_hash_with_group_id
from vllm.v1.engine import FinishReason as VllmFinishReason
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor import Executor
from vllm.v1.request import Request, RequestStatus
from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p

from libs.controller.protocol import FinishReason, GenerationRequest
from services.worker.engines.vllm.host.masks import JobMasks
from services.worker.engines.vllm.host.protocol import KEY_BYTES, ModelDescription, Ready, StartError, page_keys

# --- Engine arguments ---


def parse_arguments(arguments: Sequence[str]) -> dict[str, Any]:
    """Parse engine arguments as `vllm serve` does, and return those that differ from the defaults."""

    def refuse(message: str) -> NoReturn:
        raise StartError(f"--vllm-args: {message} (it takes vLLM's engine arguments, but not those of its HTTP server)")

    parser = AsyncEngineArgs.add_cli_args(FlexibleArgumentParser(add_help=False))
    parser.error = refuse
    defaults, parsed = vars(parser.parse_args([])), vars(parser.parse_args(list(arguments)))
    return {name: value for name, value in parsed.items() if name not in defaults or value != defaults[name]}


def create_config(arguments: Mapping[str, Any]) -> Any:
    """Return the `VllmConfig` for these engine arguments, with the defaults of `vllm serve`."""
    engine_args = AsyncEngineArgs.from_cli_args(argparse.Namespace(**arguments))
    config = engine_args.create_engine_config(UsageContext.OPENAI_API_SERVER)
    configure_logging_if_needed(config.logging_config)
    return config


# --- The engine core, its scheduler and its block pool ---


class PassiveConnector(KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    """A KV connector that takes no part in steps, and so works with full CUDA graphs."""

    def _ignore(self, *args: Any, **kwargs: Any) -> None:
        pass

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = update_state_after_alloc = _ignore

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        return KVConnectorMetadata()

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return False, None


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
            raise StartError("vLLM cannot cache prefixes of this model, which Segue depends on: choose another model")
        self._scheduler = self.engine.scheduler
        self._managers = self._scheduler.kv_cache_manager.coordinator.single_type_managers  # One per cache group.
        self.connector = self._scheduler.connector
        self.page_size: int = self._scheduler.block_size
        self.rank_count: int = config.parallel_config.world_size
        self.pool = VllmBlockPool(self._scheduler)
        self.preemptions = 0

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
                step = schedule(*args)
                on_scheduled([self._rows(*scheduled) for scheduled in step.num_scheduled_tokens.items()])
                return step

        def observed_preempt(request: Any, *args: Any, **kwargs: Any) -> None:
            self.preemptions += 1
            on_preempted(int(request.request_id))
            preempt(request, *args, **kwargs)

        def observed_update(*args: Any) -> Any:
            with lock:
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
        return self.pool.free_blocks - sum(
            self._blocks_to_finish(request, manager, manager.req_to_blocks[request.request_id])
            for request in self._scheduler.running
            for manager in self._managers
        )

    def can_finish(self, request: Any) -> bool:
        """Return whether a waiting request could start now and never cause a preemption.

        The worker's ledger normally ensures this, but it counts equal pages once, and vLLM may hold them twice.
        """
        if not self._scheduler.running:
            return True
        reused = self._scheduler.kv_cache_manager.get_computed_blocks(request)[0].blocks
        return self.spare_blocks() >= sum(
            self._blocks_to_finish(request, manager, table) + manager._get_num_evictable_blocks(table)
            for manager, table in zip(self._managers, reused, strict=True)
        )

    def _blocks_to_finish(self, request: Any, manager: Any, table: Sequence[Any]) -> int:
        tokens = request.num_prompt_tokens + request.max_tokens - 1  # The last token is never computed.
        left_window = bisect.bisect_left(table, True, key=lambda block: not block.is_null)
        peak: int = min(math.ceil(tokens / manager.block_size), left_window + self._max_blocks(manager))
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
        # A client's priority ranks only its own tenant's requests, at the router. Here it would overtake other tenants.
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
