"""Handler for POST /tokenize, which shows a prompt's token ids without generating anything."""

from __future__ import annotations

from functools import partial

from services.ingress.http.endpoint import Exchange, JsonResponse
from services.ingress.openai.chat import tokenize_messages
from services.ingress.openai.completions import tokenize_prompt
from services.ingress.openai.context import ApiContext
from services.ingress.openai.request_fields import TokenizeBody
from services.ingress.openai.validation import parse_body
from services.ingress.text.token_cache import CacheScope


async def tokenize(api: ApiContext, exchange: Exchange) -> JsonResponse:
    """Return exactly the ids that a chat or completion with the same input would send to the router.

    For a chat, `spliced_tokens` counts the leading ids that came from the token cache of earlier turns.
    """
    tenant = api.authenticate(exchange)
    body = await exchange.admit(partial(parse_body, TokenizeBody))
    model = await api.directory.find(body.model)
    if body.messages is not None:
        prompt = await exchange.run_while_connected(
            tokenize_messages(api, model, CacheScope(tenant.id, model.name), body.messages, exchange.memory)
        )
        ids, spliced_tokens = prompt.ids, prompt.spliced_tokens
    else:
        ids = await exchange.run_while_connected(tokenize_prompt(model, body.prompt or "", exchange.memory))
        spliced_tokens = 0
    return JsonResponse(
        {
            "model": model.name,
            "tokens": ids,
            "count": len(ids),
            "spliced_tokens": spliced_tokens,
            "max_context": model.max_context,
        }
    )
