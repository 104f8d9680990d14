"""Handler for POST /v1/chat/completions."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from services.ingress.errors import bad_request
from services.ingress.http.endpoint import Exchange, JsonResponse
from services.ingress.limits import PromptMeter, Reservation
from services.ingress.metrics import RequestCounters
from services.ingress.openai.context import ApiContext
from services.ingress.openai.generation import Choice
from services.ingress.openai.request_fields import ChatBody, Message
from services.ingress.openai.responses import generate_response
from services.ingress.openai.router_request import build_router_request
from services.ingress.openai.validation import parse_body
from services.ingress.tenants import Tenant
from services.ingress.text.chat_prompt import ChatPrompt, NoChatTemplateError, build_chat_prompt, cache_turn
from services.ingress.text.chat_template import TemplateRenderError
from services.ingress.text.messages import Conversation
from services.ingress.text.messages import Message as TemplateMessage
from services.ingress.text.output import OutputText
from services.ingress.text.token_cache import CacheScope
from services.ingress.upstream.model_directory import ServedModel


async def create_chat_completion(api: ApiContext, exchange: Exchange) -> JsonResponse | None:
    """Generate the assistant's next message. Return None if the response was streamed."""
    tenant = api.authenticate(exchange)
    body = await exchange.admit(partial(parse_body, ChatBody))
    model = await api.directory.find(body.model)
    return await exchange.run_while_connected(_chat(api, exchange, tenant, body, model))


async def _chat(
    api: ApiContext, exchange: Exchange, tenant: Tenant, body: ChatBody, model: ServedModel
) -> JsonResponse | None:
    scope = CacheScope(tenant.id, model.name)
    prompt = await tokenize_messages(api, model, scope, body.messages, exchange.memory)
    _count_cache_lookup(api.metrics.counters, prompt)
    request = build_router_request(exchange.request_id, body, prompt.ids, model, tenant, api.settings)
    output = OutputText(model.tokenizer.token_bytes, body.stop_strings, request.stop_token_ids)
    response = await generate_response(api, exchange, body, [Choice(request, output, prompt.spliced_tokens)])
    # The next turn must repeat these exact token ids to hit the worker's prefix cache.
    await cache_turn(
        model.tokenizer, api.token_cache, scope, prompt, TemplateMessage("assistant", output.text), output.ids
    )
    return response


async def tokenize_messages(
    api: ApiContext, model: ServedModel, scope: CacheScope, messages: Sequence[Message], memory: Reservation
) -> ChatPrompt:
    """Apply the model's chat template and tokenize the result.

    Raises:
        ApiError: 400 if the template rejects the messages or they exceed the context; 413 or 429 for lack of memory.
    """
    meter = PromptMeter(model.max_context, "messages", memory)
    template_messages = [_template_message(message) for message in messages]
    try:
        return await build_chat_prompt(model.tokenizer, api.token_cache, scope, Conversation(template_messages), meter)
    except (NoChatTemplateError, TemplateRenderError) as error:
        raise bad_request(f"Invalid 'messages': {error}.", "messages", "invalid_value") from None


def _template_message(message: Message) -> TemplateMessage:
    # `developer` is OpenAI's newer name for `system`, and chat templates do not recognize it.
    return TemplateMessage("system" if message.role == "developer" else message.role, message.text)


def _count_cache_lookup(counters: RequestCounters, prompt: ChatPrompt) -> None:
    if prompt.cache_entry is not None:
        counters.token_cache_hits += 1
        counters.token_cache_spliced_tokens += prompt.spliced_tokens
    elif any(message.role == "assistant" for message in prompt.conversation.messages):  # A first turn cannot hit.
        counters.token_cache_misses += 1
