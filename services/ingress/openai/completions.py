"""Handler for POST /v1/completions."""

from __future__ import annotations

import asyncio
from functools import partial

from services.ingress.errors import bad_request
from services.ingress.http.endpoint import Exchange, JsonResponse
from services.ingress.limits import PromptMeter, Reservation, check_context
from services.ingress.openai.context import ApiContext
from services.ingress.openai.generation import Choice
from services.ingress.openai.request_fields import CompletionBody
from services.ingress.openai.responses import generate_response
from services.ingress.openai.router_request import build_router_request
from services.ingress.openai.validation import parse_body
from services.ingress.tenants import Tenant
from services.ingress.text.output import OutputText
from services.ingress.upstream.model_directory import ServedModel


async def create_completion(api: ApiContext, exchange: Exchange) -> JsonResponse | None:
    """Generate one choice per prompt, each as its own router request. Return None if the response was streamed."""
    tenant = api.authenticate(exchange)
    body = await exchange.admit(partial(parse_body, CompletionBody))
    model = await api.directory.find(body.model)
    return await exchange.run_while_connected(_complete(api, exchange, tenant, body, model))


async def _complete(
    api: ApiContext, exchange: Exchange, tenant: Tenant, body: CompletionBody, model: ServedModel
) -> JsonResponse | None:
    choices: list[Choice] = []
    for index, prompt in enumerate(body.prompts):
        if index:
            await asyncio.sleep(0)  # Short prompts are tokenized on the event loop, so yield to other streams.
        prompt_ids = await tokenize_prompt(model, prompt, exchange.memory)
        request_id = f"{exchange.request_id}-{index}" if index else exchange.request_id
        request = build_router_request(request_id, body, prompt_ids, model, tenant, api.settings)
        output = OutputText(model.tokenizer.token_bytes, body.stop_strings, request.stop_token_ids)
        choices.append(Choice(request, output))
    return await generate_response(api, exchange, body, choices)


async def tokenize_prompt(model: ServedModel, prompt: str | list[int], memory: Reservation) -> list[int]:
    """Tokenize a text prompt, or validate a prompt of token ids and return it unchanged.

    Raises:
        ApiError: 400 if the prompt exceeds the context or has an unknown id; 413 or 429 for lack of memory.
    """
    if isinstance(prompt, str):
        return await model.tokenizer.encode_prompt(prompt, PromptMeter(model.max_context, "prompt", memory))
    check_context(len(prompt), model.max_context, "prompt")
    invalid_id = next((token for token in prompt if token >= model.vocab_size), None)
    if invalid_id is not None:
        raise bad_request(
            f"Invalid 'prompt': token id {invalid_id} is not below the vocabulary's {model.vocab_size}.",
            "prompt",
            "invalid_value",
        )
    return prompt
