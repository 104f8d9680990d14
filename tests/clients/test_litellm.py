"""`litellm`, which uses Chat Completions by default."""

import json
from functools import partial

import litellm

from tests.clients.scenarios import (
    CAPITAL_QUESTION,
    FORECAST,
    MODEL,
    PARIS,
    SAMPLING,
    WEATHER_QUESTION,
    City,
    ask,
    get_weather,
)

complete = partial(litellm.completion, model=f"openai/{MODEL}", max_retries=0, **SAMPLING)
FUNCTION = {"name": "get_weather", "description": get_weather.__doc__, "parameters": City.model_json_schema()}
TOOLS = [{"type": "function", "function": FUNCTION}]


def test_chat() -> None:
    assert "Paris" in complete(messages=ask(CAPITAL_QUESTION)).choices[0].message.content


def test_streaming() -> None:
    chunks = complete(messages=ask(CAPITAL_QUESTION), stream=True)
    assert "Paris" in "".join(chunk.choices[0].delta.content or "" for chunk in chunks)


def test_tool_loop() -> None:
    messages = ask(WEATHER_QUESTION)
    chunks = complete(messages=messages, tools=TOOLS, tool_choice="required", stream=True)
    message = litellm.stream_chunk_builder(list(chunks)).choices[0].message
    (call,) = message.tool_calls
    result = get_weather(**json.loads(call.function.arguments))
    messages += [message, {"role": "tool", "tool_call_id": call.id, "name": call.function.name, "content": result}]
    assert FORECAST in complete(messages=messages, tools=TOOLS).choices[0].message.content


def test_structured_output() -> None:
    completion = complete(messages=ask(CAPITAL_QUESTION), response_format=City)
    assert City.model_validate_json(completion.choices[0].message.content) == PARIS
