"""A client of the Responses API that validates everything it receives against the openai package's types."""

from __future__ import annotations

import json
from functools import cache
from typing import Any, get_args

import httpx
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


def tool_call(name: str, **arguments: object) -> str:
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


def spelt_out(text: str) -> list[int]:
    """Return one id per byte, which is not how the tokenizer encodes "the" or "ll"."""
    return [token for character in text for token in _TOKENIZER.encode(character, add_special_tokens=False).ids]


@cache
def _event_models() -> dict[str, Any]:
    models = get_args(get_args(ResponseStreamEvent)[0])
    return {get_args(model.model_fields["type"].annotation)[0]: model for model in models}


def accumulate_response(events: list[Any]) -> Any:
    """Pass a stream through the SDK's accumulator, and return the response of its last event."""
    state = ResponseStreamState[None](input_tools=openai.omit, text_format=openai.omit)
    for number, event in enumerate(events):
        assert event["sequence_number"] == number
        handled = state.handle_event(_event_models()[event["type"]].model_validate(event))
    return handled[-1].response


class Api:
    def __init__(self, harness: Harness) -> None:
        self.harness = harness
        self.http = harness.http
        self.sdk = openai.AsyncOpenAI(base_url=f"{harness.base_url}/v1", api_key="none", max_retries=0).responses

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

    async def post(self, **fields: Any) -> httpx.Response:
        return await self.http.post("/v1/responses", json={"model": "m", "input": "hi", **fields})

    async def create(self, **fields: Any) -> Any:
        response = await self.post(**fields)
        assert response.status_code == 200, response.text
        assert "x-segue-ignored-fields" not in response.headers
        Response.model_validate(response.json())
        return response.json()

    async def stream(self, **fields: Any) -> list[Any]:
        response = await self.post(stream=True, **fields)
        assert response.status_code == 200, response.text
        events = []
        for number, block in enumerate(response.text.strip().split("\n\n")):
            name, data = block.removeprefix("event: ").split("\ndata: ")
            events.append(json.loads(data))
            assert _event_models()[name].model_validate(events[-1]).sequence_number == number
        return events

    async def error(self, status: int, **fields: Any) -> Any:
        response = await self.post(**fields)
        assert response.status_code == status, response.text
        return response.json()["error"]
