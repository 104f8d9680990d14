"""Translate the worker's jobs into vLLM's requests, and vLLM's outputs into events for the worker.

Requests go straight to the engine core. That skips vLLM's front end, which would add the model's EOS tokens and
sampling defaults a second time. It also skips most of vLLM's checks, and a bad value raises in the middle of a step and
ends every job, so everything is checked here.

A resumed job enters vLLM like a preempted request, with its earlier output in place as output. Penalties and
`min_tokens` therefore count that output, and random draws depend only on the seed, the choice and the position.
"""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from segue.protocol.common import NO_PROMPT_LOGPROBS, GenerationRequest, PromptLogprobs, TokenLogprobs
from segue_worker.engines.base import MIN_LOGPROB, InvalidJobError
from segue_worker.engines.grammar import Grammar, load_grammar_tokenizer, validate_grammar
from segue_worker.engines.vllm.host.internals.images import ExpandedPrompt, ImageProcessor
from segue_worker.engines.vllm.host.internals.requests import (
    JobRequest,
    eos_token_ids,
    prepare_sampling,
    speculates_on_v1,
)
from segue_worker.engines.vllm.host.masks import JobMasks
from segue_worker.engines.vllm.host.protocol import Ended, Scores, Submit
from segue_worker.engines.vllm_sampling import (
    MAX_BIASED_TOKENS,
    choice_seed,
    clamped_bias,
    distribution_parameters,
    validate_for_vllm,
)

ENGINE_ARGUMENTS: Mapping[str, Any] = {
    "logprobs_mode": "raw_logprobs",
    "kv_sharing_fast_prefill": False,  # It makes prompt logprobs wrong.
    "watermark_config": None,  # Only vLLM's front end turns it on for a request.
    # Ingress applies the model's sampling defaults, so these two could have no effect.
    "generation_config": "vllm",
    "override_generation_config": {},
}

_MAX_BIAS = 1e6  # An infinite bias would turn masked logits into NaN.


class Translator:
    """Converts between the messages of `protocol` and one started engine core.

    Args:
        config: The `VllmConfig`.
        core: vLLM's `EngineCore`.
        tokenizer: A file that replaces the model's tokenizer.json, for grammars.
        images: The model's processor for images, or None if it is text-only.
    """

    def __init__(self, config: Any, core: Any, tokenizer: Path | None, images: ImageProcessor | None) -> None:
        model = config.model_config
        scheduler = core.scheduler
        self._images = images
        self._max_embeddings = min(scheduler.max_num_encoder_input_tokens, scheduler.encoder_cache_manager.cache_size)
        self._vocab: int = model.get_vocab_size()
        self._max_context: int = model.max_model_len
        self._tokenizer = load_grammar_tokenizer(Path(model.model), eos_token_ids(config), tokenizer)
        # With a thread per lane, one slow grammar does not delay the masks of other jobs.
        self._grammar_threads = ThreadPoolExecutor(config.scheduler_config.max_num_seqs, thread_name_prefix="grammar")
        self._speculates_on_v1 = speculates_on_v1(config)
        prepare_sampling(config, core)

    def request(self, submit: Submit, files: Mapping[str, bytes]) -> JobRequest:
        """Return vLLM's request for a job, and start compiling its grammar. `files` has its images by digest.

        Raises:
            ValueError: If the job is invalid.
        """
        context_left = self._max_context - len(submit.tokens)
        reserved = submit.max_new_tokens if submit.output_tokens is None else submit.output_tokens
        if not 0 < reserved <= context_left:
            raise InvalidJobError(
                f"the {reserved} reserved tokens of max_new_tokens={submit.max_new_tokens} must be positive and, with "
                f"{len(submit.tokens)} prompt tokens, fit the context of {self._max_context}"
            )

        prompt = ExpandedPrompt(submit.tokens, features=[], images=None)
        if self._images:
            prompt = self._images.expand(submit, files, self._max_embeddings)
        sampling = submit.sampling
        if not self._speculates_on_v1:
            sampling = sampling.with_suppression_as_bias(MAX_BIASED_TOKENS)
        request = GenerationRequest(
            request_id=str(submit.job),
            model="",
            tokens=prompt.tokens,
            output_start=submit.output_start,
            max_new_tokens=min(submit.max_new_tokens, context_left),
            sampling=sampling,
            stop_token_ids=tuple(token for token in submit.stop_token_ids if token < self._vocab),
            choice_index=submit.choice_index,
        )
        self._validate(request)

        job = JobRequest(
            request, _sampling_parameters(request, self._vocab), self._masks(request), overtakes=submit.overtakes
        )
        job.speculates_on_v1 = self._speculates_on_v1
        job.reserved_tokens = job.input_tokens + reserved
        job.mm_features = prompt.features
        job.images = prompt.images
        return job

    def scores(self, submit: Submit, scores: Any, prompt_scores: Any) -> Scores:
        """Convert a job's entry of `StepOutputs.scores`."""
        logprobs: tuple[TokenLogprobs, ...] = ()
        prompt_logprobs = NO_PROMPT_LOGPROBS
        if submit.sampling.logprobs:
            parts = _split(scores, submit.sampling.logprobs)
            rows = zip(*(part.tolist() for part in parts), strict=True)
            logprobs = tuple(TokenLogprobs(chosen, tuple(ids), tuple(top)) for chosen, ids, top in rows)
        if prompt_scores is not None:
            parts = _split(prompt_scores, submit.sampling.prompt_logprobs)
            prompt_logprobs = PromptLogprobs(*(tuple(part.ravel().tolist()) for part in parts))
        return logprobs, prompt_logprobs

    def ended(self, submit: Submit, request: JobRequest) -> Ended:
        """Return the last event of a job that vLLM has finished."""
        if request.finish_reason is not None:
            return Ended(submit.job, request.finish_reason)
        error = request.masks.error if request.masks else None
        return Ended(submit.job, error=str(error or "vLLM failed the job"), invalid=isinstance(error, InvalidJobError))

    def _validate(self, request: GenerationRequest) -> None:
        length = len(request.tokens)
        sampling = request.sampling
        if not 0 < request.output_start <= length:
            raise InvalidJobError(f"output_start={request.output_start} must be between 1 and the {length} tokens")
        validate_for_vllm(request, self._vocab)
        if sampling.grammar:
            validate_grammar(request, self._tokenizer)

        uses_min_p = sampling.min_p and sampling.temperature  # Greedy sampling ignores it.
        if self._speculates_on_v1 and (sampling.logit_bias or uses_min_p):
            raise InvalidJobError(
                "this worker speculates on vLLM's V1 model runner, which cannot apply min_p or logit_bias; "
                "set min_p to 0 and leave logit_bias out"
            )

    def _masks(self, request: GenerationRequest) -> JobMasks | None:
        if not request.sampling.grammar or self._tokenizer is None:
            return None
        return JobMasks(Grammar(request, self._tokenizer, self._vocab, self._grammar_threads), request.stop_token_ids)


def _sampling_parameters(request: GenerationRequest, vocab: int) -> dict[str, Any]:
    """Return the arguments of vLLM's `SamplingParams`, whose token counts include the output of earlier attempts."""
    sampling = request.sampling
    max_tokens = len(request.tokens) - request.output_start + request.max_new_tokens
    return {
        **distribution_parameters(sampling, vocab),
        "logit_bias": clamped_bias(sampling, _MAX_BIAS) or None,
        "seed": choice_seed(request),
        "max_tokens": max_tokens,
        "min_tokens": min(sampling.min_tokens, max_tokens),  # An attempt may end before the minimum.
        "stop_token_ids": list(request.stop_token_ids),
        # Segue's counts include the chosen token, so that 0 can mean none. vLLM counts only the alternatives.
        "logprobs": sampling.logprobs - 1 if sampling.logprobs else None,
        "prompt_logprobs": sampling.prompt_logprobs - 1 if request.scores_prompt else None,
    }


def _split(scores: Any, width: int) -> tuple[npt.NDArray[Any], ...]:
    """Return the tokens' own logprobs `[rows]`, and their alternatives' ids and logprobs `[rows, width - 1]`.

    `scores` starts with vLLM's arrays of ids and logprobs, which are as wide as the widest request in the batch.
    """
    ids, values = (np.asarray(array)[:, :width] for array in scores[:2])
    values = np.fmax(values, MIN_LOGPROB)  # JSON has no infinity.
    return values[:, 0], ids[:, 1:], values[:, 1:]
