"""Adapt vLLM's requests, outputs and samplers to resumed streams, growing reservations and Segue's grammars.

`host.sampling` calls this in the host, the process with vLLM's scheduler. A job is one of the worker's requests. The
functions that take a `worker` run in each rank (vLLM's worker for one GPU) instead, and patch its model runner once.

V1 is vLLM's older model runner, which only vLLM 0.32 has. The rank patches have two purposes: with speculative decoding
they attribute NaN logits to the right request, and on V1 they let a request resume with earlier output.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.v1.engine import FinishReason as VllmFinishReason
from vllm.v1.request import Request, RequestStatus

from segue.protocol.messages import FinishReason, GenerationRequest
from segue_worker.engines.vllm.host.images import JobImages
from segue_worker.engines.vllm.host.internals.names import patch
from segue_worker.engines.vllm.host.internals.versions import mask_rows, sample_logprobs, uses_v1_runner
from segue_worker.engines.vllm.host.masks import JobMasks, fill_bitmask

# The sizes of the buffers in vllm.v1.worker.gpu.sample.logit_bias, which must not be imported before a rank starts.
MAX_NUM_LOGIT_BIAS_TOKENS = 1024
MAX_NUM_STOP_TOKEN_IDS = 128

_FINISH_REASONS = {
    RequestStatus.FINISHED_STOPPED: FinishReason.STOP,
    RequestStatus.FINISHED_LENGTH_CAPPED: FinishReason.LENGTH,
}


class JobRequest(Request):  # type: ignore[misc]
    """A request that may already have output, and whose grammar Segue evaluates.

    `next_decode_eligible_step` and `spec_token_ids` are plain attributes in vLLM, which its scheduler reads for every
    step. As properties, they let a request sit out a step or take fewer draft tokens.

    Attributes:
        input_tokens: Its length at the start, including earlier output.
        reserved_tokens: The length at which it waits for its reservation to grow.
        masks: Its grammar, if it has one. The grammar `is_slow` once its masks have delayed the batch too much.
    """

    block_tables: Sequence[Sequence[int]] = ()  # The block ids of each cache group, once it has finished.
    images: JobImages | None = None
    speculates_on_v1 = False  # The result of the function `speculates_on_v1` for its engine.

    def __init__(self, request: GenerationRequest, parameters: Mapping[str, Any], masks: JobMasks | None) -> None:
        prompt = request.tokens[: request.output_start].tolist()
        output = list(request.tokens[request.output_start :])
        # vLLM asks for masks only if a request has structured output. Its own backend never sees this grammar.
        structured = StructuredOutputsParams(grammar="never compiled") if masks else None
        try:
            params = SamplingParams(**parameters, structured_outputs=structured, extra_args={"earlier_output": output})
        except VLLMValidationError as error:
            raise ValueError(str(error)) from None

        # The worker has already ordered the requests fairly. A client's priority is not used, as it would overtake
        # other tenants. Only a resumed stream goes first, so that it need not wait for the queued prompts.
        priority = 0 if request.resumed else 1
        super().__init__(request.request_id, prompt, params, None, priority=priority, reasoning_ended=True)
        self.append_output_token_ids(output)
        self.input_tokens = len(request.tokens)
        self._final_tokens = len(prompt) + self.max_tokens
        self.reserved_tokens = self._final_tokens
        self.prefill_stats = None  # With these, the scheduler asserts that no output token is cached.
        self.masks = masks
        if masks:
            self.structured_output_request.grammar = masks.compiled()

    @property
    def finish_reason(self) -> FinishReason | None:
        """Why the request ended, or None if it failed."""
        return _FINISH_REASONS.get(self.status)

    @property
    def at_reservation_limit(self) -> bool:
        """Whether the request has generated all its reserved tokens."""
        return bool(self.num_tokens >= self.reserved_tokens)

    @property
    def _reserved_tokens_left(self) -> float:
        """The tokens that the next step may add, whatever the step in flight adds. vLLM itself enforces the end."""
        if self.reserved_tokens >= self._final_tokens:
            return math.inf
        return int(self.reserved_tokens - self.num_tokens - self.num_output_placeholders)

    @property
    def next_decode_eligible_step(self) -> float:
        """vLLM skips a running request until this step. Infinity makes it wait for growth or for its grammar mask."""
        if self._reserved_tokens_left < 1:
            return math.inf
        ready = self.masks is None or self.masks.can_join_step(token_pending=self.num_output_placeholders > 0)
        return 0 if ready else math.inf

    @next_decode_eligible_step.setter
    def next_decode_eligible_step(self, _step: int) -> None:
        """Ignore vLLM's own value, which matters only to pipeline parallelism."""

    @property
    def spec_token_ids(self) -> list[int]:
        """The draft tokens for the next step, each of which needs a mask."""
        if not self._drafts or (self.masks and self.masks.is_slow):
            return []
        max_tokens = self._reserved_tokens_left
        if self.speculates_on_v1:
            until_min_tokens = self.sampling_params.min_tokens - self.num_output_tokens
            if until_min_tokens > 0:  # After more drafts, V1 would forbid a stop token that is due.
                max_tokens = min(max_tokens, until_min_tokens)
        # A step adds one token more than it has drafts.
        if len(self._drafts) < max_tokens:
            return self._drafts
        return self._drafts[: max(0, int(max_tokens) - 1)]

    @spec_token_ids.setter
    def spec_token_ids(self, drafts: list[int]) -> None:
        self._drafts = drafts


class StepOutput(NamedTuple):
    """A job's new tokens, with vLLM's `LogprobsLists` for them and `LogprobsTensors` for its prompt, or None."""

    tokens: list[int]
    logprobs: Any
    prompt_logprobs: Any


def read_outputs(batch: Any) -> dict[int, StepOutput]:
    """Return the outputs in an `EngineCoreOutputs` by job, without a token that a failed grammar rejected."""
    return {
        int(output.request_id): StepOutput(
            output.new_token_ids, sample_logprobs(batch, index), output.new_prompt_logprobs_tensors
        )
        for index, output in enumerate(batch.outputs)
        if output.new_token_ids and output.finish_reason != VllmFinishReason.ERROR
    }


def eos_token_ids(config: Any) -> list[int]:
    ids = config.model_config.try_get_generation_config().get("eos_token_id")
    return [ids] if isinstance(ids, int) else list(ids or ())


def speculates_on_v1(config: Any) -> bool:
    """Return whether the V1 model runner speculates, and so ignores `min_p` and `logit_bias` in all requests."""
    return uses_v1_runner(config) and config.speculative_config is not None


def prepare_sampling(config: Any, core: Any) -> None:
    """Make a started engine core accept `JobRequest`s."""
    patch(core.structured_output_manager, "grammar_bitmask", _BitmaskBuilder(config))
    if uses_v1_runner(config):
        core.collective_rpc(_make_v1_resumable)
    if config.speculative_config is not None:
        core.collective_rpc(_count_nans_by_request_on_v1 if uses_v1_runner(config) else _count_nans_by_request)


class _BitmaskBuilder:
    """Collects a step's grammar masks. vLLM's own method would compute even slow ones one after another."""

    def __init__(self, config: Any) -> None:
        self._max_drafts: int = config.num_speculative_tokens
        rows = config.scheduler_config.max_num_seqs * (1 + self._max_drafts)
        # One bit for each token id.
        self._bitmask = np.zeros((rows, math.ceil(config.model_config.get_vocab_size() / 32)), np.int32)

    def __call__(self, requests: Mapping[str, Any], ids: Sequence[str], drafts: Mapping[str, Sequence[int]]) -> Any:
        jobs = []
        end = 0
        for request_id in ids:
            tokens = drafts.get(request_id, ())
            start = end
            end += mask_rows(len(tokens), self._max_drafts)
            jobs.append((requests[request_id].masks, tokens, self._bitmask[start:end]))
        fill_bitmask(jobs)
        return self._bitmask[:end]


def _sum_rows(counts: torch.Tensor, first_rows: torch.Tensor, sampled: torch.Tensor) -> torch.Tensor:
    """Add up each request's rows, without the rows of rejected draft tokens. An unfinished prefill has one row.

    Args:
        counts: `[rows]`, the NaNs in each row of logits.
        first_rows: `[requests]`, the index of each request's first row.
        sampled: `[requests]`, the number of tokens that each request has gained.
    """
    # `totals[i]` is the sum of the rows before row i, so a difference of two totals is the sum of a range of rows.
    totals = torch.nn.functional.pad(counts.cumsum(0), (1, 0))
    return totals[first_rows + sampled.clamp(min=1)] - totals[first_rows]


def _count_nans_by_request(worker: Any) -> None:
    """Correct `num_nans_in_logits`, for which vLLM takes row i to be request i even if draft tokens add rows."""
    sample = worker.model_runner.sample

    def sample_and_count(hidden_states: Any, batch: Any, *args: Any) -> Any:
        output, sampled, rejected = sample(hidden_states, batch, *args)
        if len(output.num_nans) != batch.num_reqs:
            output.num_nans = _sum_rows(output.num_nans, batch.cu_num_logits[: batch.num_reqs], sampled)
        return output, sampled, rejected

    patch(worker.model_runner, "sample", sample_and_count)


def _count_nans_by_request_on_v1(worker: Any) -> None:
    """Do the same for the older model runner, which counts after it has sampled."""
    from vllm.v1.worker import gpu_model_runner

    sample = worker.model_runner._sample
    count = gpu_model_runner.count_nans_per_row

    def sample_and_count(logits: Any, drafts: Any) -> Any:
        counts = count(logits)
        output = sample(logits, drafts)
        if drafts is not None:
            first_rows = torch.nn.functional.pad(drafts.cu_num_sampled_tokens[:-1], (1, 0))
            counts = _sum_rows(counts, first_rows, (output.sampled_token_ids >= 0).sum(1))
        gpu_model_runner.count_nans_per_row = lambda _: counts  # The runner calls this next.
        return output

    patch(worker.model_runner, "_sample", sample_and_count)


def _make_v1_resumable(worker: Any) -> None:
    """Adapt the older model runner, to which vLLM 0.32 falls back without Triton, as on most CPUs.

    It assumes that a new request has no output, and gives it a generator that depends on all earlier draws.
    """
    from vllm.v1.sample import rejection_sampler
    from vllm.v1.sample import sampler as sampler_module
    from vllm.v1.worker import gpu_model_runner

    runner = worker.model_runner
    request_state = gpu_model_runner.CachedRequestState
    sample = runner._sample

    def resumed_state(**fields: Any) -> Any:
        """Give a new request the output of its earlier attempts, and no generator of its own."""
        output = list(fields["sampling_params"].extra_args["earlier_output"])
        return request_state(**fields | {"output_token_ids": output, "generator": None})

    def sample_by_position(logits: Any, drafts: Any) -> Any:
        """Seed each request's draw with its position, so that a resumed stream draws the same."""
        generators = {
            row: torch.Generator(logits.device).manual_seed(state.sampling_params.seed + state.num_tokens)
            for row, state in enumerate(map(runner.requests.__getitem__, runner.input_batch.req_ids))
            if state.sampling_params.temperature
        }
        patch(runner.input_batch.sampling_metadata, "generators", generators)
        # The rejection sampler raises for top-k in a step that has no draft tokens.
        return sample(logits, drafts if drafts is not None and drafts.max_spec_len else None)

    def for_each_draft(values: Any, ends: Any, count: int, replace_from: int = 0, replace_to: int = 0) -> Any:
        """Repeat each request's value for each of its draft tokens, whose cumulative counts are `ends`."""
        drafts = ends.diff(prepend=ends.new_zeros(1))
        return values.masked_fill(values == replace_from, replace_to).repeat_interleave(drafts, output_size=count)

    # On a CPU, vLLM's function leaves the temperature, top-k and top-p of draft tokens uninitialized.
    patch(rejection_sampler, "expand_batch_to_tokens", for_each_draft)
    patch(gpu_model_runner, "CachedRequestState", resumed_state)
    patch(runner, "_sample", sample_by_position)
    # Otherwise the first request for logprobs stops every job while a C++ compiler runs.
    patch(sampler_module, "batched_count_greater_than", sampler_module.batched_count_greater_than.__wrapped__)
