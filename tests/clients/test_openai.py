"""The official `openai` client, through Chat Completions and Responses."""

import openai
import pytest

from tests.clients.scenarios import (
    CAPITAL_QUESTION,
    FORECAST,
    MAX_TOKENS,
    MODEL,
    PARIS,
    SAMPLING,
    WEATHER_QUESTION,
    City,
    ask,
    get_weather,
)

CHAT = {"model": MODEL, **SAMPLING}
RESPONSES = {"model": MODEL, "temperature": 0, "max_output_tokens": MAX_TOKENS}
TOOLS = [openai.pydantic_function_tool(City, name="get_weather", description=get_weather.__doc__)]


@pytest.fixture
def client() -> openai.OpenAI:
    # Strict validation checks every response and event against the client's types.
    return openai.OpenAI(max_retries=0, _strict_response_validation=True)


def test_chat(client: openai.OpenAI) -> None:
    completion = client.chat.completions.create(messages=ask(CAPITAL_QUESTION), **CHAT)
    assert "Paris" in completion.choices[0].message.content


def test_streaming(client: openai.OpenAI) -> None:
    with client.chat.completions.stream(messages=ask(CAPITAL_QUESTION), **CHAT) as stream:
        deltas = [event.delta for event in stream if event.type == "content.delta"]
    assert "Paris" in "".join(deltas)


def test_tool_loop(client: openai.OpenAI) -> None:
    messages = ask(WEATHER_QUESTION)
    with client.chat.completions.stream(messages=messages, tools=TOOLS, tool_choice="required", **CHAT) as stream:
        message = stream.get_final_completion().choices[0].message
    (call,) = message.tool_calls
    result = get_weather(call.function.parsed_arguments.city)
    messages += [message, {"role": "tool", "tool_call_id": call.id, "content": result}]
    answer = client.chat.completions.create(messages=messages, tools=TOOLS, **CHAT)
    assert FORECAST in answer.choices[0].message.content


def test_structured_output(client: openai.OpenAI) -> None:
    completion = client.chat.completions.parse(messages=ask(CAPITAL_QUESTION), response_format=City, **CHAT)
    assert completion.choices[0].message.parsed == PARIS


def test_responses_chat(client: openai.OpenAI) -> None:
    response = client.responses.create(input=CAPITAL_QUESTION, **RESPONSES)
    assert "Paris" in response.output_text
    assert client.responses.retrieve(response.id).output_text == response.output_text


def test_responses_streaming(client: openai.OpenAI) -> None:
    with client.responses.stream(input=CAPITAL_QUESTION, **RESPONSES) as stream:
        deltas = [event.delta for event in stream if event.type == "response.output_text.delta"]
    assert "Paris" in "".join(deltas)


def test_responses_tool_loop(client: openai.OpenAI) -> None:
    with client.responses.stream(input=WEATHER_QUESTION, tools=TOOLS, tool_choice="required", **RESPONSES) as stream:
        first = stream.get_final_response()
    (call,) = first.output
    result = {
        "type": "function_call_output",
        "call_id": call.call_id,
        "output": get_weather(call.parsed_arguments.city),
    }
    answer = client.responses.parse(input=[result], previous_response_id=first.id, tools=TOOLS, **RESPONSES)
    assert FORECAST in answer.output_text


def test_responses_structured_output(client: openai.OpenAI) -> None:
    assert client.responses.parse(input=CAPITAL_QUESTION, text_format=City, **RESPONSES).output_parsed == PARIS
