"""The official `anthropic` client, through the Messages API."""

import anthropic
import pytest

from tests.clients.scenarios import (
    CAPITAL_QUESTION,
    FORECAST,
    MAX_TOKENS,
    MODEL,
    PARIS,
    WEATHER_QUESTION,
    City,
    ask,
    get_weather,
)

# The client no longer has a parameter for the temperature.
OPTIONS = {"model": MODEL, "max_tokens": MAX_TOKENS, "extra_body": {"temperature": 0}}
TOOL = anthropic.beta_tool(get_weather)


@pytest.fixture
def client() -> anthropic.Anthropic:
    # Strict validation checks every response and event against the client's types.
    return anthropic.Anthropic(max_retries=0, _strict_response_validation=True)


def test_chat(client: anthropic.Anthropic) -> None:
    message = client.messages.create(messages=ask(CAPITAL_QUESTION), **OPTIONS)
    assert "Paris" in message.content[0].text
    count = client.messages.count_tokens(model=MODEL, messages=ask(CAPITAL_QUESTION))
    assert count.input_tokens == message.usage.input_tokens + message.usage.cache_read_input_tokens


def test_streaming(client: anthropic.Anthropic) -> None:
    with client.messages.stream(messages=ask(CAPITAL_QUESTION), **OPTIONS) as stream:
        assert "Paris" in "".join(stream.text_stream)


def test_tool_loop(client: anthropic.Anthropic) -> None:
    messages = ask(WEATHER_QUESTION)
    tools = [TOOL.to_dict()]
    with client.messages.stream(messages=messages, tools=tools, tool_choice={"type": "any"}, **OPTIONS) as stream:
        first = stream.get_final_message()
    assert first.stop_reason == "tool_use"
    (call,) = first.content
    result = {"type": "tool_result", "tool_use_id": call.id, "content": TOOL.call(call.input)}
    messages += [{"role": "assistant", "content": first.content}, {"role": "user", "content": [result]}]
    answer = client.beta.messages.tool_runner(messages=messages, tools=[TOOL], max_iterations=1, **OPTIONS).until_done()
    assert FORECAST in answer.content[0].text
    assert answer.usage.cache_read_input_tokens > answer.usage.input_tokens


def test_structured_output(client: anthropic.Anthropic) -> None:
    assert client.messages.parse(messages=ask(CAPITAL_QUESTION), output_format=City, **OPTIONS).parsed_output == PARIS


def test_prefill_and_stop_sequence(client: anthropic.Anthropic) -> None:
    messages = [*ask(CAPITAL_QUESTION), {"role": "assistant", "content": "The capital of France is"}]
    message = client.messages.create(messages=messages, stop_sequences=["."], **OPTIONS)
    assert (message.content[0].text, message.stop_reason, message.stop_sequence) == (" Paris", "stop_sequence", ".")


def test_errors_become_the_clients_exception_types(client: anthropic.Anthropic) -> None:
    with pytest.raises(anthropic.NotFoundError) as raised:
        client.messages.create(model="no-such-model", max_tokens=1, messages=ask(CAPITAL_QUESTION))
    assert anthropic.types.ErrorResponse.model_validate(raised.value.body).error.type == "not_found_error"
    assert raised.value.request_id
