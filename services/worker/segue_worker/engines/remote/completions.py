"""Translate a job into the body of a `/v1/completions` request, and the stream's events into tokens. No I/O.

Bodies and events are in vLLM's format. Every sampling parameter is sent, and the server's EOS is ignored, because the
ingress has already applied the model's defaults.

A resumed job's earlier output can only be sent as part of the prompt. The features that depend on it fare as follows:

    repetition penalty                Unaffected, because it counts the prompt too.
    min_tokens                        Reduced here by the length of the earlier output.
    presence and frequency penalty    The server would forget the earlier output. `penalties.py` sends it as a bias.
    grammar                           The server would start it anew, so it is left out. `answer.py` checks each token,
                                      and uses the `restrict_*` functions here to replace a forbidden token.

A stream has events like these, of which only the fields that are read are shown:

    {"choices": [{"token_ids": [42], "finish_reason": null}]}
    {"choices": [{"token_ids": [7, 9], "finish_reason": "length"}]}
    {"choices": [], "usage": {"prompt_tokens_details": {"cached_tokens": 256}}}

If logprobs were requested, a choice also has three lists with one entry per token. They name tokens by their ids:

    "logprobs": {"tokens": ["token_id:42"], "token_logprobs": [-0.5], "top_logprobs": [{"token_id:42": -0.5}]}
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from segue.protocol.common import NO_PROMPT_LOGPROBS, FinishReason, GenerationRequest, PromptLogprobs, TokenLogprobs
from segue_worker.engines.base import MIN_LOGPROB, InvalidJobError
from segue_worker.engines.remote.lark import mask_grammar, to_lark
from segue_worker.engines.vllm_sampling import (
    MAX_ALLOWED_TOKENS,
    MAX_BIASED_TOKENS,
    MAX_STOP_TOKENS,
    choice_seed,
    clamped_bias,
    distribution_parameters,
    validate_for_vllm,
)

Json = dict[str, Any]

_MAX_BIAS = 100.0  # vLLM's API clamps to this, and JSON has no infinity.
# The server adds its model's EOS tokens to a request's stop tokens, even with `ignore_eos`. Its API does not list them.
_MAX_SERVER_EOS_TOKENS = 32
# More than `MAX_STOP_TOKENS` in all end vLLM's engine: behind the Python front end only with `min_tokens`, but behind
# the Rust one always. The worker does not tell the two apart, so this one limit applies to every request and server.
_MAX_STOP_TOKENS = MAX_STOP_TOKENS - _MAX_SERVER_EOS_TOKENS
# An event's finish reason is null until the request ends.
_FINISH_REASONS = {None: FinishReason.UNSPECIFIED, "stop": FinishReason.STOP, "length": FinishReason.LENGTH}


class TooLargeError(InvalidJobError):
    """The request exceeds a limit of the server, or of a proxy, on its bytes or on the pixels of its files."""


class ImageCacheMissError(InvalidJobError):
    """The request leaves out the file of an image that the server has not cached."""


class QueueFullError(Exception):
    """The server has no room for the request now. This is not a `ServerError`, because the server works."""


class ServerError(Exception):
    """The server failed a request, or cannot be reached. Another server may succeed."""


class EngineError(ServerError):
    """The server itself reports an internal error, as it does when its engine has crashed."""


class AbortedError(ServerError):
    """The server has aborted the request, as it does in an orderly shutdown."""


class NotReadyError(ServerError):
    """The server asks for no new requests, as SGLang does while it starts or shuts down."""


class PathRefusedError(ServerError):
    """The server, or a proxy in front of it, forbids the request's path or does not know it."""


class BrokenStreamError(ServerError):
    """The connection ended after the server had accepted the request."""


class CompletionEvent(NamedTuple):
    """One server-sent event of a completion.

    The stream's last event has only the usage: no tokens, and `cached_tokens` if the server reports its cache hits.
    vLLM's Rust front end also sends `prompt_logprobs` and `finish_reason` in events without tokens.
    """

    tokens: tuple[int, ...] = ()
    logprobs: tuple[TokenLogprobs, ...] = ()
    prompt_logprobs: PromptLogprobs = NO_PROMPT_LOGPROBS
    finish_reason: FinishReason = FinishReason.UNSPECIFIED
    cached_tokens: int | None = None


class _Restriction(NamedTuple):
    """The ascending ids that a request's first token may have, and the `min_tokens` to send with them."""

    allowed: npt.NDArray[np.intp]
    min_tokens: int


def cache_salt(prefix_salt: str) -> str:
    """Return the salt that keeps a request's prefixes apart in the server. It does not reveal `prefix_salt`."""
    return hmac.new(prefix_salt.encode(), b"segue remote cache salt", "sha256").hexdigest()


def request_body(job: GenerationRequest, vocab: int, *, seeded: bool) -> Json:
    """Return the body of a job's request, without the model's name.

    Args:
        job: The prompt and sampling parameters.
        vocab: The size of the model's vocabulary.
        seeded: Whether to send the seed.

    Raises:
        InvalidJobError: If no server could run the job.
    """
    validate_for_vllm(job, vocab)
    stops = len(job.stop_token_ids)
    if stops > _MAX_STOP_TOKENS:
        raise InvalidJobError(f"there are {stops} stop tokens, including EOS; use at most {_MAX_STOP_TOKENS}")

    sampling = job.sampling
    earlier_tokens = len(job.tokens) - job.output_start
    remaining_min_tokens = max(0, sampling.min_tokens - earlier_tokens)
    stop_token_ids = [token for token in job.stop_token_ids if token < vocab]
    body: Json = {
        "prompt": job.tokens.tolist(),
        "max_tokens": job.max_new_tokens,
        "min_tokens": min(remaining_min_tokens, job.max_new_tokens),
        **distribution_parameters(sampling, vocab),
        "stop_token_ids": stop_token_ids,
        "ignore_eos": True,
        "cache_salt": cache_salt(job.prefix_salt),
        "return_token_ids": True,
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    if seeded:
        body["seed"] = choice_seed(job)  # Each of a client's `n` choices gets its own seed.
    if sampling.logit_bias:
        body["logit_bias"] = clamped_bias(sampling, _MAX_BIAS)
    if sampling.grammar and not job.resumed:
        body["structured_outputs"] = {"grammar": to_lark(sampling.grammar, stop_token_ids)}

    # Segue counts the chosen token among a position's logprobs, and vLLM counts only the alternatives. So Segue's 0
    # means no logprobs, and its 1 is vLLM's 0.
    logprobs_per_token = max(sampling.logprobs, sampling.prompt_logprobs if job.scores_prompt else 0)
    if logprobs_per_token:
        body["logprobs"] = logprobs_per_token - 1
        # A stream has the prompt's logprobs only with `echo`, and then with as many alternatives as the output's.
        body["echo"] = job.scores_prompt
        # vLLM 0.36 echoes nothing if `return_token_ids` is on. A job that needs the echo therefore turns it off, and
        # its token ids are read from the names in the logprobs.
        body["return_tokens_as_token_ids"] = True
        body["return_token_ids"] = not job.scores_prompt
    return body


def restrict_first_token(body: Json, mask: npt.NDArray[np.bool_]) -> Json:
    """Return the body of a request that must draw its first token from `mask`, and is free afterwards.

    `mask` is bool `[vocab]`. It is sent as a grammar, so the server must follow grammars.
    """
    allowed, min_tokens = _first_token_restriction(body, mask)
    grammar = mask_grammar(allowed, len(mask), body["stop_token_ids"])
    return body | {"min_tokens": min_tokens, "structured_outputs": {"grammar": grammar}}


def restrict_to_one_token(body: Json, mask: npt.NDArray[np.bool_]) -> Json:
    """Return the body of a request for the next token alone, which the server must draw from `mask`.

    `mask` is bool `[vocab]`. This is the fallback for a server that does not follow grammars. It sends
    `allowed_token_ids`, which would restrict every token of a longer request. A mask of over 1,024 tokens is still sent
    as a grammar.
    """
    allowed = _first_token_restriction(body, mask).allowed
    if allowed.size <= MAX_ALLOWED_TOKENS:
        body = body | {"allowed_token_ids": allowed.tolist()}
        body.pop("structured_outputs", None)
    else:
        body = restrict_first_token(body, mask)
    return body | {"max_tokens": 1, "min_tokens": 0}


def rule_out(body: Json, token: int, *, takes_bias: bool) -> Json:
    """Return the body of a request for one token that cannot be `token`, even if the server ignores a large mask.

    Without a bias, the token takes the place of the stop tokens, none of which a server draws before `min_tokens`.
    """
    if "allowed_token_ids" in body:
        return body
    bias = body.get("logit_bias", {})
    if takes_bias and len(bias) < MAX_BIASED_TOKENS:
        return body | {"logit_bias": bias | {token: -_MAX_BIAS}}
    return body | {"min_tokens": 1, "stop_token_ids": [token]}


def _first_token_restriction(body: Json, mask: npt.NDArray[np.bool_]) -> _Restriction:
    """Combine a mask with `min_tokens`, which forbids stop tokens unless the mask allows nothing else."""
    allowed = np.flatnonzero(mask)
    if body["min_tokens"]:
        without_stop_tokens = np.setdiff1d(allowed, body["stop_token_ids"])
        if without_stop_tokens.size:
            return _Restriction(without_stop_tokens, body["min_tokens"])
    return _Restriction(allowed, min_tokens=0)


def read_event(event: Mapping[str, Any], job: GenerationRequest, vocab: int) -> CompletionEvent:
    """Convert one event of a job's stream.

    Args:
        event: The event's JSON object.
        job: The job that was passed to `request_body`.
        vocab: The size of the model's vocabulary.

    Raises:
        ServerError: If the server gave up on the request, or the event is malformed or has a token outside `vocab`.
    """
    try:
        if not event["choices"]:
            return _read_usage(event["usage"], job)
        (choice,) = event["choices"]
        result = _read_choice(choice, job)
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError) as error:
        raise ServerError(f"the server's answer has an unexpected format ({type(error).__name__})") from None

    ids = result.tokens + result.prompt_logprobs.top_ids
    if result.logprobs:
        ids += tuple(token for entry in result.logprobs for token in entry.top_ids)
    for token in ids:
        if type(token) is not int or not 0 <= token < vocab:
            raise ServerError(
                f"the server sent a token id outside the vocabulary of {vocab}; check that it runs the worker's model"
            )
    return result


def _read_usage(usage: Mapping[str, Any], job: GenerationRequest) -> CompletionEvent:
    details = usage.get("prompt_tokens_details") or {}
    cached_tokens = details.get("cached_tokens")
    if cached_tokens is None:
        return CompletionEvent()
    max_cached_tokens = len(job.tokens) - 1  # The last token is always computed.
    return CompletionEvent(cached_tokens=min(max(int(cached_tokens), 0), max_cached_tokens))


def _read_choice(choice: Mapping[str, Any], job: GenerationRequest) -> CompletionEvent:
    reason = _FINISH_REASONS.get(choice.get("finish_reason"))
    if reason is None:
        problem = f"the server ended the request with finish reason {choice['finish_reason']!r}"
        raise AbortedError(problem) if choice["finish_reason"] == "abort" else ServerError(problem)

    if job.scores_prompt:
        return _read_echoing_choice(choice, job, reason)
    tokens = tuple(choice["token_ids"])
    logprobs = _read_output_logprobs(choice, range(len(tokens)), job) if job.sampling.logprobs else ()
    return CompletionEvent(tokens, logprobs, NO_PROMPT_LOGPROBS, reason)


def _read_echoing_choice(choice: Mapping[str, Any], job: GenerationRequest, reason: FinishReason) -> CompletionEvent:
    """Read a choice of a job with prompt logprobs.

    Its tokens come as names such as "token_id:42", and the stream's first names repeat the prompt. For a prompt of 3
    tokens, the indices 1 and 2 give its logprobs, and the output starts at index 3.
    """
    echoed_tokens = 0
    names = choice["logprobs"]["tokens"] if choice.get("logprobs") else ()
    if names and choice["logprobs"]["top_logprobs"][0] is None:  # Nothing predicts the prompt's first token.
        echoed_tokens = len(job.tokens)
    tokens = tuple(_token_id(name) for name in names[echoed_tokens:])

    sampling = job.sampling
    logprobs = _read_output_logprobs(choice, range(echoed_tokens, len(names)), job) if sampling.logprobs else ()
    prompt = [_read_logprobs(choice["logprobs"], index, sampling.prompt_logprobs) for index in range(1, echoed_tokens)]
    prompt_logprobs = PromptLogprobs(
        tuple(entry.logprob for entry in prompt),
        tuple(token for entry in prompt for token in entry.top_ids),
        tuple(value for entry in prompt for value in entry.top_logprobs),
    )
    return CompletionEvent(tokens, logprobs, prompt_logprobs, reason)


def _read_output_logprobs(
    choice: Mapping[str, Any], indices: range, job: GenerationRequest
) -> tuple[TokenLogprobs, ...]:
    return tuple(_read_logprobs(choice["logprobs"], index, job.sampling.logprobs) for index in indices)


def _token_id(name: str) -> int:
    return int(name.removeprefix("token_id:"))


def _read_logprobs(choice_logprobs: Mapping[str, Any], index: int, logprobs_per_token: int) -> TokenLogprobs:
    """Read the logprobs of the event's token at `index`: its own, and those of the most likely alternatives."""
    alternatives = logprobs_per_token - 1
    # The server always lists the chosen token too, so there can be one entry too many. Keep the most likely ones.
    listed = [(_token_id(name), _finite(value)) for name, value in choice_logprobs["top_logprobs"][index].items()]
    top = sorted(listed, key=lambda entry: -entry[1])[:alternatives]
    if len(top) < alternatives:
        raise ValueError("too few alternatives")
    chosen = _finite(choice_logprobs["token_logprobs"][index])
    return TokenLogprobs(chosen, tuple(token for token, _ in top), tuple(value for _, value in top))


def _finite(logprob: float | None) -> float:
    """Replace NaN, which the server writes as null, and -inf with `MIN_LOGPROB`."""
    return MIN_LOGPROB if logprob is None or math.isnan(logprob) else max(float(logprob), MIN_LOGPROB)
