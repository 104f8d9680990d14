"""Translate a job into the body of a `/v1/completions` request, and the stream's events into tokens. No I/O.

Every sampling parameter is sent, and the server's EOS is ignored, because the ingress has already applied the model's
defaults. A resumed job's earlier output can only be sent as part of the prompt. That is faithful for the repetition
penalty and `min_tokens`. The server would begin a grammar anew, so a resumed job is sent without it. The modules
`answer` and `penalties` make up for that, and for the presence and frequency penalties.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from segue.protocol.messages import NO_PROMPT_LOGPROBS, FinishReason, GenerationRequest, PromptLogprobs, TokenLogprobs
from segue_worker.engines.base import MIN_LOGPROB
from segue_worker.engines.remote.lark import mask_grammar, to_lark
from segue_worker.engines.validation import validate_prompt_logprobs, validate_sampling, validate_tokens
from segue_worker.engines.vllm_sampling import choice_seed, clamped_bias, distribution_parameters

Json = dict[str, Any]

_MAX_BIAS = 100.0  # vLLM's API clamps to this, and JSON has no infinity.
_MAX_ALLOWED_IDS = 1_024  # A longer `allowed_token_ids` raises an error inside vLLM's V2 model runner.
_FINISH_REASONS = {None: FinishReason.UNSPECIFIED, "stop": FinishReason.STOP, "length": FinishReason.LENGTH}


class ServerError(Exception):
    """The server failed a request, or cannot be reached. Another server may succeed."""


@dataclass(frozen=True, slots=True)
class Step:
    """One event of a stream. The last one has no tokens, and has `cached_tokens` if the server reports them."""

    tokens: tuple[int, ...] = ()
    logprobs: tuple[TokenLogprobs, ...] = ()
    prompt_logprobs: PromptLogprobs = NO_PROMPT_LOGPROBS
    finish_reason: FinishReason = FinishReason.UNSPECIFIED
    cached_tokens: int | None = None


def cache_salt(tenant_salt: str) -> str:
    """Return the salt that keeps a tenant's prefixes apart in the server. It does not reveal the tenant's own."""
    return hmac.new(tenant_salt.encode(), b"segue remote cache salt", "sha256").hexdigest()


def request_body(request: GenerationRequest, vocab: int, *, seeded: bool) -> Json:
    """Return the body of a job's request, without the model's name.

    Args:
        request: The job.
        vocab: The size of the model's vocabulary.
        seeded: Whether to send the seed.

    Raises:
        InvalidJobError: If no server could run the job.
    """
    _validate(request, vocab)
    sampling = request.sampling
    earlier_tokens = len(request.tokens) - request.output_start
    stop_token_ids = [token for token in request.stop_token_ids if token < vocab]
    body: Json = {
        "prompt": request.tokens.tolist(),
        "max_tokens": request.max_new_tokens,
        "min_tokens": min(max(0, sampling.min_tokens - earlier_tokens), request.max_new_tokens),
        **distribution_parameters(sampling, vocab),
        "stop_token_ids": stop_token_ids,
        "ignore_eos": True,
        "cache_salt": cache_salt(request.tenant_salt),
        "return_token_ids": True,
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    if seeded:
        body["seed"] = choice_seed(request)
    if sampling.logit_bias:
        body["logit_bias"] = clamped_bias(sampling, _MAX_BIAS)
    if sampling.grammar and not request.resumed:
        body["structured_outputs"] = {"grammar": to_lark(sampling.grammar, stop_token_ids)}
    width = max(sampling.logprobs, sampling.prompt_logprobs if request.scores_prompt else 0)
    if width:
        # A stream has the prompt's logprobs only as an echo, which is as wide as the output's.
        body |= {"logprobs": width - 1, "echo": request.scores_prompt, "return_tokens_as_token_ids": True}
        # Beside token ids, vLLM 0.36 echoes nothing. The logprobs then name the tokens.
        body["return_token_ids"] = not request.scores_prompt
    return body


def restrict_first_token(body: Json, mask: npt.NDArray[np.bool_]) -> Json:
    """Return the body of a request that must draw its first token from `mask`, and is free afterwards.

    The server must follow grammars.
    """
    allowed, min_tokens = _allowed_tokens(body, mask)
    grammar = mask_grammar(allowed, len(mask), body["stop_token_ids"])
    return body | {"min_tokens": min_tokens, "structured_outputs": {"grammar": grammar}}


def restrict_to_one_token(body: Json, mask: npt.NDArray[np.bool_]) -> Json:
    """Return the body of a request for the next token alone, which the server must draw from `mask`.

    Unless the mask is large, this works on a server that does not follow grammars.
    """
    allowed, _ = _allowed_tokens(body, mask)
    if allowed.size <= _MAX_ALLOWED_IDS:
        body = body | {"allowed_token_ids": allowed.tolist()}
        body.pop("structured_outputs", None)
    else:
        body = restrict_first_token(body, mask)
    return body | {"max_tokens": 1, "min_tokens": 0}


def _allowed_tokens(body: Json, mask: npt.NDArray[np.bool_]) -> tuple[npt.NDArray[np.intp], int]:
    """Return the tokens that may come next, and `min_tokens`. That limit gives way if the answer can only stop."""
    allowed = np.flatnonzero(mask)
    if not body["min_tokens"]:
        return allowed, 0
    others = np.setdiff1d(allowed, body["stop_token_ids"])
    return (others, body["min_tokens"]) if others.size else (allowed, 0)


def read_event(event: Mapping[str, Any], request: GenerationRequest, vocab: int, *, first: bool) -> Step:
    """Convert one event of a job's stream. `first` says that no earlier event had tokens.

    Raises:
        ServerError: If the server gave up on the request, or the event is malformed or has a token outside `vocab`.
    """
    try:
        if not event["choices"]:
            cached = (event["usage"].get("prompt_tokens_details") or {}).get("cached_tokens")
            return Step(cached_tokens=None if cached is None else min(max(int(cached), 0), len(request.tokens) - 1))
        (choice,) = event["choices"]
        reason = _FINISH_REASONS.get(choice.get("finish_reason"))
        if reason is None:
            raise ServerError(f"the vLLM server ended the request with finish reason {choice['finish_reason']!r}")
        sampling = request.sampling
        echoed = 0
        if request.scores_prompt:
            names = choice["logprobs"]["tokens"] if choice["logprobs"] else ()
            echoed = len(request.tokens) if first and names else 0
            tokens = tuple(int(name.removeprefix("token_id:")) for name in names[echoed:])
        else:
            tokens = tuple(choice["token_ids"])
        rows = range(echoed, echoed + len(tokens)) if sampling.logprobs else ()
        logprobs = tuple(_logprobs(choice["logprobs"], row, sampling.logprobs) for row in rows)
        prompt = [_logprobs(choice["logprobs"], row, sampling.prompt_logprobs) for row in range(1, echoed)]
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError) as error:
        raise ServerError(f"the server's answer is not in vLLM's format ({type(error).__name__})") from None
    ids = (*tokens, *(token for entry in (*logprobs, *prompt) for token in entry.top_ids))
    if not all(type(token) is int and 0 <= token < vocab for token in ids):
        raise ServerError(
            f"the vLLM server sent a token id outside the vocabulary of {vocab}; check that it runs the worker's model"
        )
    prompt_logprobs = PromptLogprobs(
        tuple(entry.logprob for entry in prompt),
        tuple(token for entry in prompt for token in entry.top_ids),
        tuple(value for entry in prompt for value in entry.top_logprobs),
    )
    return Step(tokens, logprobs, prompt_logprobs, reason)


def _validate(request: GenerationRequest, vocab: int) -> None:
    validate_tokens(request.tokens, vocab)
    sampling = request.sampling
    validate_sampling(sampling, vocab)
    validate_prompt_logprobs(request)


def _logprobs(table: Mapping[str, Any], row: int, width: int) -> TokenLogprobs:
    """Read one position. The server lists the chosen token among the alternatives, even if it is not that likely."""
    listed = [(int(key.removeprefix("token_id:")), _finite(value)) for key, value in table["top_logprobs"][row].items()]
    top = sorted(listed, key=lambda entry: -entry[1])[: width - 1]
    if len(top) < width - 1:
        raise ValueError("too few alternatives")
    chosen = _finite(table["token_logprobs"][row])
    return TokenLogprobs(chosen, tuple(token for token, _ in top), tuple(value for _, value in top))


def _finite(logprob: float | None) -> float:
    """The server writes NaN as null."""
    return MIN_LOGPROB if logprob is None or math.isnan(logprob) else max(float(logprob), MIN_LOGPROB)
