"""How each API reports calls that are cut short, malformed, unknown or followed by text."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from openai.lib.streaming.chat import ChatCompletionStreamState
from openai.types.chat import ChatCompletionChunk

from tests.services.ingress.anthropic.test_routes import create as create_message
from tests.services.ingress.responses.support import TEMPLATE, Api, accumulate_response, spelt_out, tool_call
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import parse_events, running
from tests.services.ingress.support.models import END, byte_level, write_folder

Json = dict[str, Any]

SCHEMA = {"type": "object"}
CHAT_TOOLS = [{"type": "function", "function": {"name": "write", "parameters": SCHEMA}}]
MESSAGES_TOOLS = [{"name": "write", "input_schema": SCHEMA}]
RESPONSES_TOOLS = [{"type": "function", "name": "write", "parameters": SCHEMA}, {"type": "custom", "name": "patch"}]
WRITE = tool_call("write", path="a.py", mode=644, lines=["one", "two"], text="long text")
MALFORMED = '<tool_call>\n{"name": "write", "arguments": {"path": "a.py", "text": "a "b" c"}}\n</tool_call>'
# The keys that have begun at each place where `WRITE` is cut.
CUTS = {
    '"arguments":': [],
    '"mode": 64': ["path", "mode"],
    '"one", ': ["path", "mode", "lines"],
    '"long': ["path", "mode", "lines", "text"],
}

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
async def test_a_cut_call_is_retracted_and_can_be_sent_back(api: Api, stream: bool, end: str) -> None:
    api.reply_with(WRITE)
    limit = tokens_through(WRITE, end)

    choice = await chat_choice(api, stream, max_tokens=limit)
    (call,) = choice["message"]["tool_calls"]
    assert choice["finish_reason"] == "length"
    assert json.loads(call["function"]["arguments"] + "}") == dict.fromkeys(CUTS[end])
    question = {"role": "user", "content": "hi"}
    result = {"role": "tool", "tool_call_id": call["id"], "content": "refused"}
    await chat_choice(api, stream, messages=[question, choice["message"], result])

    message = await create_message(api.harness, stream, tools=MESSAGES_TOOLS, max_tokens=limit)
    assert (message["stop_reason"], message["content"][-1]["type"]) == ("max_tokens", "tool_use")
    (block,) = message["content"]
    assert block["input"] == dict.fromkeys(CUTS[end])
    results = [{"type": "tool_result", "tool_use_id": block["id"], "content": "refused"}]
    history = [question, {"role": "assistant", "content": [block]}, {"role": "user", "content": results}]
    await create_message(api.harness, stream, tools=MESSAGES_TOOLS, messages=history)

    response = await create_response(api, stream, max_output_tokens=limit)
    (item,) = response["output"]
    assert response["status"] == item["status"] == "incomplete" and item["arguments"] == call["function"]["arguments"]
    await continue_response(api, response)


@pytest.mark.parametrize("status", [grpc.StatusCode.INTERNAL, grpc.StatusCode.DEADLINE_EXCEEDED])
@pytest.mark.parametrize("path", ["chat/completions", "messages", "responses"])
async def test_a_call_is_retracted_before_a_streams_error(api: Api, path: str, status: grpc.StatusCode) -> None:
    async def fails(call: RouterCall) -> None:
        call.tokens(spelt_out(WRITE.partition(".py")[0]), 0)
        call.fail(status, "it failed")

    api.harness.router.script = fails
    messages = [{"role": "user", "content": "hi"}]
    bodies: dict[str, Json] = {
        "chat/completions": {"messages": messages, "tools": CHAT_TOOLS},
        "messages": {"messages": messages, "tools": MESSAGES_TOOLS, "max_tokens": 200},
        "responses": {"input": messages, "tools": RESPONSES_TOOLS},
    }
    response = await api.http.post(f"/v1/{path}", json=bodies[path] | {"model": "m", "stream": True})
    assert response.text.index(json.dumps('", "path": null')) < response.text.index('"error":{')


@streamed_or_not
async def test_a_call_in_which_the_model_stops_is_not_blamed_on_the_context(api: Api, stream: bool) -> None:
    api.reply_with(WRITE.partition(" text")[0])
    assert (await create_message(api.harness, stream, tools=MESSAGES_TOOLS))["stop_reason"] == "max_tokens"


@pytest.mark.parametrize("ending", [[END], []], ids=["end of turn", "the server's limit"])
async def test_a_response_without_a_limit_of_its_own_completes_despite_a_cut_call(api: Api, ending: list[int]) -> None:
    api.harness.router.script = generates(spelt_out(WRITE.partition(".py")[0]) + ending)
    response = await create_response(api, stream=True)
    (item,) = response["output"]
    assert (response["status"], item["status"]) == ("completed", "incomplete")
    assert item["arguments"] == '{"path": "a", "path": null'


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


async def test_a_custom_tools_input_is_sent_whole(api: Api) -> None:
    patch = '*** Begin Patch\n+print("é🙂")\n*** End Patch'
    api.reply_with(tool_call("patch", input=patch))
    events = await api.stream(tools=RESPONSES_TOOLS)
    deltas = [event["delta"] for event in events if event["type"] == "response.custom_tool_call_input.delta"]
    assert len(deltas) == 1 and "".join(deltas) == accumulate_response(events).output[0].input == patch


@pytest.mark.parametrize("end", ['"inp', "-r /"])
async def test_a_cut_call_of_a_custom_tool_is_left_out(api: Api, end: str) -> None:
    whole = tool_call("patch", input="ls")
    cut = tool_call("patch", input="rm -r /tmp/x")
    api.reply_with(whole + cut)
    limit = len(spelt_out(whole)) + tokens_through(cut, end)
    events = await api.stream(tools=RESPONSES_TOOLS, max_output_tokens=limit)
    assert {event.get("output_index") for event in events} == {None, 0}
    for response in (events[-1]["response"], await create_response(api, stream=False, max_output_tokens=limit)):
        (item,) = response["output"]
        assert (response["status"], item["status"], item["input"]) == ("incomplete", "completed", "ls")
        await continue_response(api, response)
