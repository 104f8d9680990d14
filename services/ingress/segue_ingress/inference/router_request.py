"""Convert an `InferenceRequest` to the `GenerationRequest` that routers and workers receive, applying the defaults.

`generation.prepare` calls `build_router_request` once for each prompt. protos/segue/v1/common.proto explains the
fields of the result.
"""

from __future__ import annotations

import math
import secrets
from typing import Any

from segue.contracts.v1.common_pb2 import (
    TASK_STEP_FIRST,
    TASK_STEP_LATER,
    TASK_STEP_UNSPECIFIED,
    GenerationRequest,
    Sampling,
    TaskStep,
)
from segue.protocol.common import SamplingFeature
from segue.token_ids import TokenIds
from segue_ingress.conversation.messages import Conversation
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.errors import bad_request, context_exceeded
from segue_ingress.inference.prompts import check_token_ids
from segue_ingress.inference.request import SAMPLING_DEFAULTS, InferenceRequest
from segue_ingress.settings import IngressSettings
from segue_ingress.tenants import Tenant
from segue_ingress.upstream.model_directory import ServedModel

# In the API, top_p = 0 keeps only the most likely token. In the proto, 0 disables the filter.
_MIN_TOP_P = 1e-6
_MAX_INT32 = 2**31 - 1
_UINT64_MASK = 2**64 - 1


def build_router_request(
    request: InferenceRequest,
    prompt_ids: TokenIds,
    plan: OutputPlan,
    grammar: str,
    model: ServedModel,
    tenant: Tenant,
    settings: IngressSettings,
    *,
    has_other_tenants: bool,
) -> GenerationRequest:
    """Build the fields that the choices of one prompt share: all but `tokens`, `request_id` and `choice_index`.

    Raises:
        ApiError: 400 if the prompt is empty, a token id is unknown, or the output does not fit in the context.
    """
    if not prompt_ids:
        raise bad_request("The prompt is empty.", request.input_param, "invalid_value")
    check_token_ids(request.logit_bias, model, "logit_bias")
    check_token_ids(request.stop_token_ids, model, "stop_token_ids")
    max_new_tokens = _max_new_tokens(request, len(prompt_ids), model)  # It also checks `min_tokens`.
    sampling = _sampling(request, plan, grammar, model)
    return GenerationRequest(
        tenant=tenant.id,
        tenant_salt=tenant.salt,
        cache_salt=tenant.cache_salt,
        model=model.name,
        tokenizer=model.tokenizer.digest.hex(),
        output_start=len(prompt_ids),
        max_new_tokens=max_new_tokens,
        sampling=sampling,
        stop_token_ids=_stop_token_ids(request, grammar, model),
        deadline_ms=math.ceil(settings.request_deadline_s * 1_000),
        priority=max(-_MAX_INT32, min(request.priority, _MAX_INT32)),
        non_preemptible=_is_non_preemptible(plan, sampling, model),
        task_step=task_step_of(request),
        has_other_tenants=has_other_tenants,
        memory_only=tenant.memory_only,
    )


def task_step_of(request: InferenceRequest) -> TaskStep:
    """Infer the request's place in an agent's task from its conversation."""
    conversation = request.input
    if not isinstance(conversation, Conversation):
        return TASK_STEP_UNSPECIFIED
    if conversation.has_unanswered_tool_result:
        return TASK_STEP_LATER
    may_call_tool = bool(conversation.tools) and request.tool_choice != "none"
    if may_call_tool:
        return TASK_STEP_FIRST
    # An agent that asks about its earlier steps and offers no tool has its context summarized.
    has_earlier_steps = any(message.role == "tool" for message in conversation.messages)
    return TASK_STEP_LATER if has_earlier_steps else TASK_STEP_UNSPECIFIED


def _is_non_preemptible(plan: OutputPlan, sampling: Sampling, model: ServedModel) -> bool:
    """Return whether the request uses a feature that one of the model's workers cannot resume exactly and quickly."""
    used = {
        # Only a grammar for the whole answer counts. One that constrains just the calls of strict tools resumes fast.
        SamplingFeature.GRAMMAR: plan.fully_constrained,
        SamplingFeature.PENALTIES: bool(sampling.presence_penalty or sampling.frequency_penalty),
        SamplingFeature.SEED: sampling.has_client_seed,
    }
    return any(is_used and feature in model.non_preemptible_features for feature, is_used in used.items())


def _sampling(request: InferenceRequest, plan: OutputPlan, grammar: str, model: ServedModel) -> Sampling:
    values: dict[str, Any] = {}
    for name, default in SAMPLING_DEFAULTS.items():
        requested = request.sampling.get(name)
        values[name] = model.tokenizer.sampling_defaults.get(name, default) if requested is None else requested

    values["top_p"] = max(values["top_p"], _MIN_TOP_P)
    if not 0 < values["top_k"] < model.vocab_size:
        values["top_k"] = 0  # Such a value removes no token.

    return Sampling(
        **values,
        logit_bias=request.logit_bias,
        suppress_tokens=_suppressed_tokens(plan),
        # The API counts only the alternatives. The proto also counts the chosen token, so that 0 can mean none.
        logprobs=0 if request.logprobs is None else request.logprobs + 1,
        prompt_logprobs=0 if request.prompt_logprobs is None else request.prompt_logprobs + 1,
        grammar=grammar,
        min_tokens=request.min_tokens,
        # The seed is chosen here so that a stream resumed on another worker samples the same tokens.
        seed=secrets.randbits(64) if request.seed is None else request.seed & _UINT64_MASK,
        has_client_seed=request.seed is not None and values["temperature"] > 0,
    )


def _suppressed_tokens(plan: OutputPlan) -> list[int]:
    """Return the token that begins a call if every call would be dropped, so that the model answers in text instead."""
    call_format = plan.call_format
    drops_every_call = plan.exclusive and not plan.tools
    if not drops_every_call or call_format.channels:  # With channels, a header has announced the call by then.
        return []
    token = plan.marker_ids.get(call_format.start_marker)
    return [] if token is None else [token]


def _stop_token_ids(request: InferenceRequest, grammar: str, model: ServedModel) -> list[int]:
    # A grammar overrides `ignore_eos`, because only a stop token may follow once the grammar is complete.
    if request.ignore_eos and not grammar:
        return sorted(request.stop_token_ids)
    eos = model.tokenizer.chat_stop_ids if isinstance(request.input, Conversation) else model.tokenizer.stop_ids
    return sorted({*eos, *request.stop_token_ids})


def _max_new_tokens(request: InferenceRequest, prompt_tokens: int, model: ServedModel) -> int:
    """Return the client's output limit, or else the model's default, within the remaining context."""
    remaining = model.max_context - prompt_tokens
    limit = request.max_tokens
    param = "max_tokens"  # The field that an error blames.
    if limit is None:
        limit = int(model.tokenizer.sampling_defaults.get("max_new_tokens") or remaining)
    if request.clip_max_tokens:
        limit = min(limit, remaining)
        param = request.input_param
    limit = max(limit, 1)  # Reading a prompt always yields a token. With `max_tokens` 0 it is dropped.

    if limit > remaining:
        raise context_exceeded(model.max_context, prompt_tokens, limit, param)
    if request.min_tokens > limit:
        message = f"Invalid 'min_tokens': {request.min_tokens} is more than the output limit of {limit} tokens."
        raise bad_request(message, "min_tokens", "invalid_value")
    return limit
