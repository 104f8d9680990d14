"""A client of the Responses API that validates everything it receives against the openai package's types.

It also demands the keys that Open Responses requires and that package treats as optional.
"""

from __future__ import annotations

import json
from functools import cache, cached_property
from typing import Any, get_args

import httpx2
import openai
from openai.lib.streaming.responses import ResponseStreamState
from openai.types.responses import Response, ResponseStreamEvent

from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import Harness
from tests.services.ingress.support.models import END, byte_level

TEMPLATE = (
    "{% for m in messages %}<start_of_turn>{{ m.role }}:"
    "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}"
    "{{ m.content }}<end_of_turn>{% endfor %}"
    "{% if add_generation_prompt %}<start_of_turn>assistant:{% endif %}"
)
WEATHER = {
    "type": "function",
    "name": "weather",
    "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
}
_TOKENIZER = byte_level()
_NUMBERS = ("temperature", "top_p", "presence_penalty", "frequency_penalty", "top_logprobs")
_NOT_NULL = ("status", "truncation", "text", "store", "background", "service_tier")
_NULLABLE = {
    "completed_at", "incomplete_details", "previous_response_id", "instructions", "error", "reasoning", "usage",
    "max_output_tokens", "max_tool_calls", "metadata", "safety_identifier", "prompt_cache_key",
}  # fmt: skip


def tool_call(name: str, **arguments: object) -> str:
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


def spelt_out(text: str) -> list[int]:
    """Return one id per byte, which is not how the tokenizer encodes "the" or "ll"."""
    return [token for character in text for token in _TOKENIZER.encode(character, add_special_tokens=False).ids]


@cache
def _event_models() -> dict[str, Any]:
    models = get_args(get_args(ResponseStreamEvent)[0])
    return {get_args(model.model_fields["type"].annotation)[0]: model for model in models}


def check_response(response: Any) -> None:
    Response.model_validate(response, strict=True)
    assert all(type(response[name]) in (int, float) for name in _NUMBERS)
    assert all(response[name] is not None for name in _NOT_NULL) and response.keys() >= _NULLABLE
    assert response["reasoning"].keys() == {"effort", "summary"}
    for tool in response["tools"]:
        assert tool["type"] != "function" or tool.keys() >= {"description", "parameters", "strict"}
    text_format = response["text"]["format"]
    if text_format["type"] == "json_schema":
        assert "description" in text_format and isinstance(text_format["strict"], bool)
    assert all(item["id"] and item["status"] for item in response["output"])


def _validate_event(event: Any, sequence_number: int) -> Any:
    assert event["sequence_number"] == sequence_number
    if "response" in event:
        check_response(event["response"])
    if event["type"] == "error":
        assert event["error"].keys() == {"type", "code", "message", "param"}
    return _event_models()[event["type"]].model_validate(event, strict=True)


def parse_stream(text: str) -> list[Any]:
    """Return the validated events of a whole stream."""
    *blocks, last = text.strip().split("\n\n")
    assert last == "data: [DONE]"
    events = []
    for number, block in enumerate(blocks):
        name, data = block.removeprefix("event: ").split("\ndata: ")
        event = json.loads(data)
        events.append(event)
        assert _validate_event(event, number).type == name
    return events


def accumulate_response(events: list[Any]) -> Any:
    """Pass a stream through the SDK's accumulator, and return the response of its last event."""
    state = ResponseStreamState[None](input_tools=openai.omit, text_format=openai.omit)
    for number, event in enumerate(event for event in events if event != "[DONE]"):
        handled = state.handle_event(_validate_event(event, number))
    return handled[-1].response


class Api:
    def __init__(self, harness: Harness) -> None:
        self.harness = harness
        self.http = harness.http

    @cached_property
    def sdk(self) -> Any:
        """The package's own client. Few tests need it, and creating it takes longer than starting an ingress."""
        return openai.AsyncOpenAI(base_url=f"{self.harness.base_url}/v1", api_key="none", max_retries=0).responses

    def reply_with(self, text: str) -> None:
        self.harness.router.script = generates([*spelt_out(text), END], batch=7)

    @property
    def routed(self) -> Any:
        """The latest request that reached the router."""
        return self.harness.router.calls[-1].submit.request

    @property
    def turns(self) -> list[str]:
        """The latest prompt as "role:content" strings."""
        text = _TOKENIZER.decode(self.routed.tokens, skip_special_tokens=False)
        return text.replace("<start_of_turn>", "").split("<end_of_turn>")

    async def post(self, **fields: Any) -> httpx2.Response:
        return await self.http.post("/v1/responses", json={"model": "m", "input": "hi", **fields})

    async def create(self, **fields: Any) -> Any:
        response = await self.post(**fields)
        assert response.status_code == 200, response.text
        assert "x-segue-ignored-fields" not in response.headers
        check_response(response.json())
        return response.json()

    async def stream(self, **fields: Any) -> list[Any]:
        response = await self.post(stream=True, **fields)
        assert response.status_code == 200, response.text
        return parse_stream(response.text)

    async def error(self, status: int, **fields: Any) -> Any:
        response = await self.post(**fields)
        assert response.status_code == status, response.text
        return response.json()["error"]
