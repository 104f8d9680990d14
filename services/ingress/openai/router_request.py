"""Convert a validated OpenAI request to the `GenerationRequest` that routers and workers receive.

The defaults of omitted request fields are applied here.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence

from libs.contracts.segue.v1.common_pb2 import GenerationRequest, Sampling
from services.ingress.errors import bad_request, context_exceeded
from services.ingress.openai.request_fields import ChatBody, GenerationBody
from services.ingress.settings import IngressSettings
from services.ingress.tenants import Tenant
from services.ingress.upstream.model_directory import ServedModel

_DEFAULT_COMPLETION_TOKENS = 16  # OpenAI's default for /v1/completions.
# In the API, top_p = 0 keeps only the most likely token. In the proto, 0 disables the filter.
_MIN_TOP_P = 1e-6


def build_router_request(
    request_id: str,
    body: GenerationBody,
    prompt_ids: Sequence[int],
    model: ServedModel,
    tenant: Tenant,
    settings: IngressSettings,
) -> GenerationRequest:
    """Build the request for one prompt.

    Raises:
        ApiError: 400 if the prompt is empty, or the prompt and the output limit together exceed the context.
    """
    if not prompt_ids:
        raise bad_request("The prompt is empty.", "prompt", "invalid_value")
    return GenerationRequest(
        request_id=request_id,
        tenant=tenant.id,
        tenant_salt=tenant.salt,
        model=model.name,
        tokens=prompt_ids,
        output_start=len(prompt_ids),
        max_new_tokens=_max_new_tokens(body, len(prompt_ids), model.max_context, settings.default_max_tokens),
        sampling=_sampling(body),
        stop_token_ids=model.tokenizer.chat_stop_ids if isinstance(body, ChatBody) else model.tokenizer.stop_ids,
        deadline_ms=int(settings.request_deadline_s * 1_000),
    )


def _sampling(body: GenerationBody) -> Sampling:
    return Sampling(
        temperature=1.0 if body.temperature is None else body.temperature,
        top_p=1.0 if body.top_p is None else max(body.top_p, _MIN_TOP_P),
        presence_penalty=body.presence_penalty or 0.0,
        frequency_penalty=body.frequency_penalty or 0.0,
        # The seed is chosen here so that a stream resumed on another worker samples the same tokens.
        seed=secrets.randbits(64) if body.seed is None else body.seed & 0xFFFF_FFFF_FFFF_FFFF,
    )


def _max_new_tokens(body: GenerationBody, prompt_tokens: int, max_context: int, chat_default: int) -> int:
    """Return the client's output limit, or the default clipped to the remaining context.

    Workers reserve KV cache for the whole limit at admission, so the default is not the whole remaining context.
    """
    limit, default, error_param = body.max_tokens, _DEFAULT_COMPLETION_TOKENS, "max_tokens"
    if isinstance(body, ChatBody):
        default = chat_default
        if body.max_completion_tokens is not None:
            limit, error_param = body.max_completion_tokens, "max_completion_tokens"
        elif "max_tokens" not in body.model_fields_set:
            error_param = "messages"
    remaining = max_context - prompt_tokens
    if limit is None:
        limit = min(default, max(remaining, 1))
    if limit > remaining:
        raise context_exceeded(max_context, prompt_tokens, limit, error_param)
    return limit
