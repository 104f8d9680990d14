"""Adapt vLLM's requests and outputs to resumed streams, growing reservations and Segue's grammars.

V1 is vLLM's older model runner (`versions.uses_v1_runner`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.v1.engine import FinishReason as VllmFinishReason
from vllm.v1.request import Request, RequestStatus

from segue.protocol.common import FinishReason, GenerationRequest
from segue_worker.engines.vllm.host.images import JobImages
from segue_worker.engines.vllm.host.internals.names import patch
from segue_worker.engines.vllm.host.internals.runner_patches import patch_model_runners
from segue_worker.engines.vllm.host.internals.versions import (
    mask_rows,
    prompt_token_ids,
    sample_logprobs,
    uses_v1_runner,
)
from segue_worker.engines.vllm.host.masks import JobMasks, fill_bitmask

_FINISH_REASONS = {
    RequestStatus.FINISHED_STOPPED: FinishReason.STOP,
    RequestStatus.FINISHED_LENGTH_CAPPED: FinishReason.LENGTH,
}


class JobRequest(Request):  # type: ignore[misc]
    """A request that may already have output, and whose grammar Segue evaluates.

    Attributes:
        input_tokens: Its length at the start, including earlier output.
        reserved_tokens: The length, input plus output, at which it waits for its reservation to grow.
        masks: Computes the masks of its grammar, or None without a grammar. `masks.is_slow` becomes true once they have
            delayed the batch too much.
        overtakes: Whether it goes before other prompts.
    """

    block_tables: Sequence[Sequence[int]] = ()  # The block ids of each cache group, once it has finished.
    images: JobImages | None = None
    speculates_on_v1 = False  # Whether its engine uses speculative decoding on V1. `host.sampling` sets this.
    spec_token_ids: list[int]  # The draft tokens for the next step. vLLM sets them.

    def __init__(
        self,
        request: GenerationRequest,
        parameters: Mapping[str, Any],
        masks: JobMasks | None,
        *,
        overtakes: bool = False,
    ) -> None:
        prompt = prompt_token_ids(request.tokens[: request.output_start])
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
        if overtakes:  # The scheduler looks for such a request at the head of the queue.
            priority = -1
        super().__init__(request.request_id, prompt, params, None, priority=priority, reasoning_ended=True)
        self.append_output_token_ids(output)
        self.input_tokens = len(request.tokens)
        self._final_tokens = len(prompt) + self.max_tokens
        self.reserved_tokens = self._final_tokens
        self.prefill_stats = None  # With these, the scheduler asserts that no output token is cached.
        self.overtakes = overtakes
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
        """The most tokens that the next step may add without exceeding the reservation.

        A step that is still in flight may add up to `num_output_placeholders` first. If the reservation covers the
        whole answer, the result is infinite, because vLLM itself ends the request at `max_tokens`.
        """
        if self.reserved_tokens >= self._final_tokens:
            return math.inf
        return int(self.reserved_tokens - self.num_tokens - self.num_output_placeholders)

    def can_join_step(self) -> bool:
        """Return whether a running request has a reserved token left, and a grammar mask for it if it needs one."""
        if self._reserved_tokens_left < 1:
            return False
        return self.masks is None or self.masks.can_join_step(token_pending=self.num_output_placeholders > 0)

    def limit_drafts(self) -> None:
        """Drop the draft tokens that the next step must not include."""
        if self.masks and self.masks.is_slow:  # Each of them needs a mask.
            self.spec_token_ids = []
            return
        max_step_tokens = self._reserved_tokens_left
        if self.speculates_on_v1:
            until_min_tokens = self.sampling_params.min_tokens - self.num_output_tokens
            if until_min_tokens > 0:  # V1 forbids stop tokens for a whole step, so the step must end at `min_tokens`.
                max_step_tokens = min(max_step_tokens, until_min_tokens)
        # A step adds one token more than it has drafts. Other requests may share the list, so it is replaced.
        if len(self.spec_token_ids) >= max_step_tokens:
            self.spec_token_ids = self.spec_token_ids[: max(0, int(max_step_tokens) - 1)]


class StepOutputs(NamedTuple):
    """The results of one step.

    Attributes:
        tokens: The new tokens of each job that has any, without a token that a failed grammar rejected.
        scores: For those that have either, vLLM's `LogprobsLists` for the tokens and `LogprobsTensors` for the prompt.
        finished: The jobs that have finished.
    """

    tokens: dict[int, list[int]]
    scores: dict[int, tuple[Any, Any]]
    finished: list[int]


def read_outputs(batches: Iterable[Any], result: Any) -> StepOutputs:
    """Read the `EngineCoreOutputs` that vLLM's scheduler has made of a step's `ModelRunnerOutput`."""
    tokens = {}
    scores = {}
    finished = []
    has_scores = result.logprobs is not None or bool(result.prompt_logprobs_dict)
    for batch in batches:
        for index, output in enumerate(batch.outputs):
            job = int(output.request_id)
            if output.finish_reason is not None:
                finished.append(job)
                if output.finish_reason == VllmFinishReason.ERROR:
                    continue
            if not output.new_token_ids:
                continue
            tokens[job] = output.new_token_ids
            if has_scores:
                logprobs = sample_logprobs(batch, index)
                if logprobs is not None or output.new_prompt_logprobs_tensors is not None:
                    scores[job] = (logprobs, output.new_prompt_logprobs_tensors)
    return StepOutputs(tokens, scores, finished)


def eos_token_ids(config: Any) -> list[int]:
    ids = config.model_config.try_get_generation_config().get("eos_token_id")
    return [ids] if isinstance(ids, int) else list(ids or ())


def speculates_on_v1(config: Any) -> bool:
    """Return whether the V1 model runner speculates, and so ignores `min_p` and `logit_bias` in all requests."""
    return uses_v1_runner(config) and config.speculative_config is not None


def prepare_sampling(config: Any, core: Any) -> None:
    """Make a started engine core accept `JobRequest`s."""
    patch(core.structured_output_manager, "grammar_bitmask", _BitmaskBuilder(config))
    patch_model_runners(config, core)


class _BitmaskBuilder:
    """Collects a step's grammar masks. vLLM's own method would compute even slow ones one after another."""

    def __init__(self, config: Any) -> None:
        self._max_drafts: int = config.num_speculative_tokens
        rows = config.scheduler_config.max_num_seqs * (1 + self._max_drafts)
        # One bit for each token id.
        self._bitmask = np.zeros((rows, math.ceil(config.model_config.get_vocab_size() / 32)), np.int32)

    def __call__(self, requests: Mapping[str, Any], ids: Sequence[str], drafts: Mapping[str, Sequence[int]]) -> Any:
        """Return the bitmask for the requests `ids`. Each has a row for its next token, and rows for its drafts."""
        jobs = []
        end = 0
        for request_id in ids:
            tokens = drafts.get(request_id, ())
            start = end
            end += mask_rows(len(tokens), self._max_drafts)
            jobs.append((requests[request_id].masks, tokens, self._bitmask[start:end]))
        fill_bitmask(jobs)
        return self._bitmask[:end]
