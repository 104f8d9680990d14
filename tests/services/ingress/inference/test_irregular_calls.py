"""How each API reports calls that are cut short, malformed, unknown or followed by text."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from openai.lib.streaming.chat import ChatCompletionStreamState
from openai.types.chat import ChatCompletionChunk

from tests.services.ingress.anthropic.test_routes import create as create_message
from tests.services.ingress.responses.support import TEMPLATE, Api, accumulate_response, spelt_out, tool_call
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import parse_events, running
from tests.services.ingress.support.models import byte_level, write_folder

Json = dict[str, Any]

SCHEMA = {"type": "object"}
CHAT_TOOLS = [{"type": "function", "function": {"name": "write", "parameters": SCHEMA}}]
MESSAGES_TOOLS = [{"name": "write", "input_schema": SCHEMA}]
RESPONSES_TOOLS = [{"type": "function", "name": "write", "parameters": SCHEMA}, {"type": "custom", "name": "patch"}]
WRITE = tool_call("write", path="a.py", mode=644, lines=["one", "two"], text="long text")
MALFORMED = '<tool_call>\n{"name": "write", "arguments": {"path": "a.py", "text": "a "b" c"}}\n</tool_call>'
CUTS = ['"arguments":', '"mode": 64', '"one", ', '"long']

streamed_or_not = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])


@pytest.fixture(scope="module")
async def api(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Api]:
    folder = write_folder(tmp_path_factory.mktemp("calls"), byte_level(), chat_template=TEMPLATE)
    async with running(folder, generates([])) as harness:
        yield Api(harness)


def tokens_through(text: str, end: str) -> int:
    return len(spelt_out(text[: text.index(end) + len(end)]))


async def chat_choice(api: Api, stream: bool, **fields: Any) -> Json:
    response = await api.harness.chat(stream=stream, tools=CHAT_TOOLS, **fields)
    assert response.status_code == 200, response.text
    if not stream:
        return response.json()["choices"][0]
    state = ChatCompletionStreamState()
    for event in parse_events(response.text)[:-1]:
        state.handle_chunk(ChatCompletionChunk.model_validate(event))
    return state.current_completion_snapshot.choices[0].model_dump()


async def create_response(api: Api, stream: bool, **fields: Any) -> Json:
    if not stream:
        return await api.create(tools=RESPONSES_TOOLS, **fields)
    events = await api.stream(tools=RESPONSES_TOOLS, **fields)
    accumulate_response(events)
    return events[-1]["response"]


async def continue_response(api: Api, response: Json) -> None:
    """Answer every call, by the stored response's id and then by sending its items back."""
    calls = [item for item in response["output"] if "call_id" in item]
    results = [{"type": f"{call['type']}_output", "call_id": call["call_id"], "output": "refused"} for call in calls]
    history = [{"role": "user", "content": "hi"}, *response["output"]]
    for fields in ({"previous_response_id": response["id"], "input": results}, {"input": history + results}):
        await api.create(tools=RESPONSES_TOOLS, **fields)
        assert all(call["name"] in api.turns[-3] for call in calls) and "refused" in api.turns[-2]


@streamed_or_not
async def test_calls_follow_each_other_and_text_follows_them(api: Api, stream: bool) -> None:
    api.reply_with(f"{tool_call('write', path='a')}\n{tool_call('unknown')}Done.")

    choice = await chat_choice(api, stream)
    calls = [(call["function"]["name"], call["function"]["arguments"]) for call in choice["message"]["tool_calls"]]
    assert calls == [("write", '{"path": "a"}'), ("unknown", "{}")]
    assert (choice["message"]["content"], choice["finish_reason"]) == ("Done.", "tool_calls")

    message = await create_message(api.harness, stream, tools=MESSAGES_TOOLS)
    assert [block.get("input", block.get("text")) for block in message["content"]] == [{"path": "a"}, {}, "Done."]
    assert message["stop_reason"] == "tool_use"

    response = await create_response(api, stream)
    assert [item.get("name", item["type"]) for item in response["output"]] == ["write", "unknown", "message"]
    assert {item["status"] for item in [response, *response["output"]]} == {"completed"}
    await continue_response(api, response)


@pytest.mark.matrix
@streamed_or_not
@pytest.mark.parametrize("end", CUTS)
async def test_a_cut_call_is_reported_as_such(api: Api, stream: bool, end: str) -> None:
    api.reply_with(WRITE)
    limit = tokens_through(WRITE, end)

    choice = await chat_choice(api, stream, max_tokens=limit)
    (call,) = choice["message"]["tool_calls"]
    assert choice["finish_reason"] == "length" and call["function"]["arguments"] in WRITE[:limit]

    message = await create_message(api.harness, stream, tools=MESSAGES_TOOLS, max_tokens=limit)
    assert (message["stop_reason"], message["content"][-1]["type"]) == ("max_tokens", "tool_use")

    response = await create_response(api, stream, max_output_tokens=limit)
    (item,) = response["output"]
    assert response["status"] == item["status"] == "incomplete" and item["arguments"] == call["function"]["arguments"]
    await continue_response(api, response)


@pytest.mark.parametrize(("end", "members"), list(zip(CUTS, range(4), strict=True)))
async def test_the_input_of_a_cut_message_has_only_whole_values(api: Api, end: str, members: int) -> None:
    api.reply_with(WRITE)
    message = await create_message(
        api.harness, stream=False, tools=MESSAGES_TOOLS, max_tokens=tokens_through(WRITE, end)
    )
    whole = [("path", "a.py"), ("mode", 644), ("lines", ["one", "two"])]
    assert message["content"][-1]["input"] == dict(whole[:members])


@streamed_or_not
async def test_a_call_in_which_the_model_stops_is_not_blamed_on_the_context(api: Api, stream: bool) -> None:
    api.reply_with(WRITE.partition(" text")[0])
    assert (await create_message(api.harness, stream, tools=MESSAGES_TOOLS))["stop_reason"] == "max_tokens"


async def test_malformed_arguments_reach_the_client_and_can_be_sent_back(api: Api) -> None:
    api.reply_with(MALFORMED)
    assert (await create_message(api.harness, stream=False, tools=MESSAGES_TOOLS))["content"][-1]["input"] == {}
    for stream in (False, True):
        (call,) = (await chat_choice(api, stream))["message"]["tool_calls"]
        with pytest.raises(json.JSONDecodeError):
            json.loads(call["function"]["arguments"])
        await continue_response(api, await create_response(api, stream))


async def test_a_custom_input_with_an_unescaped_quote_is_not_shortened(api: Api) -> None:
    api.reply_with('<tool_call>\n{"name": "patch", "arguments": {"input": "rm "a b" now"}}\n</tool_call>')
    assert "now" in (await create_response(api, stream=True))["output"][0]["input"]


async def test_a_custom_tools_input_streams(api: Api) -> None:
    patch = '*** Begin Patch\n+print("é🙂")\n*** End Patch'
    api.reply_with(tool_call("patch", input=patch))
    events = await api.stream(tools=RESPONSES_TOOLS)
    deltas = [event["delta"] for event in events if event["type"] == "response.custom_tool_call_input.delta"]
    assert len(deltas) > 2 and "".join(deltas) == accumulate_response(events).output[0].input == patch


@pytest.mark.parametrize(
    ("text", "end", "expected"),
    [
        (WRITE, '"arguments":', {"arguments": ""}),
        (tool_call("patch", input="rm -r /tmp/x"), '"inp', {"input": ""}),
        (tool_call("patch", input="rm -r /tmp/x"), "-r /", {"input": "rm -r /"}),
    ],
)
async def test_a_cut_call_that_a_client_could_run_is_never_done(api: Api, text: str, end: str, expected: Json) -> None:
    api.reply_with(text)
    events = await api.stream(tools=RESPONSES_TOOLS, max_output_tokens=tokens_through(text, end))
    assert not [event for event in events if event["type"].endswith(".done")]
    (item,) = events[-1]["response"]["output"]
    assert item == item | expected | {"status": "incomplete"}
    await continue_response(api, events[-1]["response"])
