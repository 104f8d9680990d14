"""Produce chat and completion responses in OpenAI's format, as one JSON body or as a stream of chunks."""

from __future__ import annotations

import time
from collections.abc import Sequence

from services.ingress.http.endpoint import Exchange, JsonResponse
from services.ingress.openai.context import ApiContext
from services.ingress.openai.generation import Choice, FinishedChoice, generate_choices
from services.ingress.openai.request_fields import ChatBody, GenerationBody
from services.ingress.openai.serving_details import Json, serving_details


async def generate_response(
    api: ApiContext, exchange: Exchange, body: GenerationBody, choices: Sequence[Choice]
) -> JsonResponse | None:
    """Generate the choices and return the response, or stream it and return None if the request sets `stream`."""
    builder = _ResponseBuilder(exchange, body)
    if not body.stream:
        return JsonResponse(builder.full_response(await generate_choices(api.router_client, choices, api.metrics)))

    response = exchange.response
    needs_role_chunk = set(range(len(choices))) if isinstance(body, ChatBody) else set()

    async def send_chunk(index: int, text: str, finish_reason: str | None = None) -> None:
        # The role chunk waits for the first output, so that an earlier error can still set the HTTP status.
        if index in needs_role_chunk:
            needs_role_chunk.remove(index)
            await response.send_event(builder.role_chunk(index))
        await response.send_event(builder.text_chunk(index, text, finish_reason))

    finished = await generate_choices(api.router_client, choices, api.metrics, send_chunk)
    for index, choice in enumerate(choices):
        await send_chunk(index, "", choice.output.finish_reason)
    if body.include_usage:
        await response.send_event(builder.usage_chunk(finished))
    await response.send_event("[DONE]")
    await response.end_stream()
    return None


class _ResponseBuilder:
    """Build the JSON objects of one response, which all share an id, a type, a creation time and a model."""

    def __init__(self, exchange: Exchange, body: GenerationBody) -> None:
        self._is_chat = isinstance(body, ChatBody)
        self._include_usage = body.include_usage
        self._include_token_ids = exchange.request.headers.get("x-segue-token-ids") == "1"
        if self._is_chat:
            id_prefix, object_type = "chatcmpl", "chat.completion.chunk" if body.stream else "chat.completion"
        else:
            id_prefix, object_type = "cmpl", "text_completion"
        self._header: Json = {
            "id": f"{id_prefix}-{exchange.request_id}",
            "object": object_type,
            "created": int(time.time()),
            "model": body.model,
        }

    def full_response(self, finished: Sequence[FinishedChoice]) -> Json:
        """Return the body of a non-streaming response."""
        choices = []
        for index, item in enumerate(finished):
            text = item.choice.output.text
            content: Json = {"message": {"role": "assistant", "content": text}} if self._is_chat else {"text": text}
            choices.append(_choice_object(index, content, item.choice.output.finish_reason))
        return self._with_usage(choices, finished)

    def role_chunk(self, index: int) -> Json:
        """Return the first chunk of a streamed chat choice."""
        return self._chunk(_choice_object(index, {"delta": {"role": "assistant", "content": ""}}, None))

    def text_chunk(self, index: int, text: str, finish_reason: str | None) -> Json:
        """Return a chunk with new text or, at the end of the choice, its finish reason."""
        delta = {"content": text} if text else {}
        return self._chunk(_choice_object(index, {"delta": delta} if self._is_chat else {"text": text}, finish_reason))

    def usage_chunk(self, finished: Sequence[FinishedChoice]) -> Json:
        """Return the last chunk of a stream with `include_usage`."""
        return self._with_usage([], finished)

    def _chunk(self, choice: Json) -> Json:
        chunk = self._header | {"choices": [choice]}
        if self._include_usage:
            chunk["usage"] = None  # OpenAI sends the field in every chunk and fills it only in the last.
        return chunk

    def _with_usage(self, choices: list[Json], finished: Sequence[FinishedChoice]) -> Json:
        details = [serving_details(choice, self._include_token_ids) for choice in finished]
        return self._header | {
            "choices": choices,
            "usage": _total_usage(finished),
            "segue": details[0] if len(details) == 1 else details,
        }


def _choice_object(index: int, content: Json, finish_reason: str | None) -> Json:
    return {"index": index, **content, "logprobs": None, "finish_reason": finish_reason}


def _total_usage(finished: Sequence[FinishedChoice]) -> Json:
    prompt_tokens = sum(choice.prompt_tokens for choice in finished)
    completion_tokens = sum(choice.completion_tokens for choice in finished)
    return {
        "prompt_tokens": prompt_tokens,
        "completion_tokens": completion_tokens,
        "total_tokens": prompt_tokens + completion_tokens,
        "prompt_tokens_details": {"cached_tokens": sum(choice.cached_tokens for choice in finished)},
    }
