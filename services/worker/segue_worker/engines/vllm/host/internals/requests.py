"""vLLM's requests, outputs and samplers."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import torch
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.v1.engine import FinishReason as VllmFinishReason
from vllm.v1.request import Request, RequestStatus
from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p

from segue.controller.protocol import FinishReason, GenerationRequest
from segue_worker.engines.vllm.host.masks import JobMasks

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
