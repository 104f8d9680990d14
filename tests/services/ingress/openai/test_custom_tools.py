"""A chat takes custom tools, whose input is free text, as the Responses API does."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import grpc
import openai
import pytest

from tests.services.ingress.responses.support import TEMPLATE, Api, spelt_out, tool_call
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import byte_level, write_folder

Json = dict[str, Any]

GRAMMAR = {"syntax": "lark", "definition": 'start: "a"'}
PATCH = {"name": "patch", "description": "Change files."}
CUSTOM = {"type": "custom", "custom": PATCH | {"format": {"type": "grammar", "grammar": GRAMMAR}}}
TOOLS = [{"type": "function", "function": {"name": "write"}}, CUSTOM]
RESPONSES_TOOLS = [
    {"type": "function", "name": "write"},
    {"type": "custom", **PATCH, "format": {"type": "grammar", **GRAMMAR}},
]
NAMED = {"type": "custom", "custom": {"name": "patch"}}
QUESTION = {"role": "user", "content": "hi"}
DIFF = '*** Begin Patch\n+print("é🙂")\n*** End Patch'

streamed_or_not = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])


@pytest.fixture(scope="module")
async def api(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Api]:
    folder = write_folder(tmp_path_factory.mktemp("calls"), byte_level(), chat_template=TEMPLATE)
    async with running(folder, generates([]), token_cache_bytes=0) as harness:
        yield Api(harness)


async def choices(api: Api, stream: bool, **fields: Any) -> list[Any]:
    """Send a chat through OpenAI's SDK. Its types for chunks lack `custom`, so a stream is not validated."""
    url = api.http.base_url.join("/v1")
    fields = {"model": "m", "messages": [QUESTION], "tools": TOOLS} | fields
    async with openai.AsyncOpenAI(base_url=str(url), api_key="none", _strict_response_validation=not stream) as client:
        if not stream:
            return list((await client.chat.completions.create(**fields)).choices)
        async with client.chat.completions.stream(**fields) as events:
            async for _ in events:
                pass
            return list(events.current_completion_snapshot.choices)


def calls_of(choice: Any) -> list[Json]:
    return [call.model_dump(exclude_none=True)[call.type] for call in choice.message.tool_calls or ()]


@streamed_or_not
async def test_custom_calls_arrive_as_text_among_other_output(api: Api, stream: bool) -> None:
    api.reply_with(tool_call("patch", input=DIFF) + tool_call("write", a=1) + tool_call("patch", input="") + "Done.")
    both = await choices(api, stream, n=2)
    assert len(both) == 2
    for choice in both:
        assert calls_of(choice) == [
            {"name": "patch", "input": DIFF},
            {"name": "write", "arguments": '{"a": 1}'},
            {"name": "patch", "input": ""},
        ]
        assert (choice.message.content, choice.finish_reason) == ("Done.", "tool_calls")


@streamed_or_not
async def test_the_history_gives_the_same_prompt_as_in_the_responses_api(api: Api, stream: bool) -> None:
    api.reply_with(tool_call("patch", input=DIFF))
    (choice,) = await choices(api, stream)
    call_id = choice.message.tool_calls[0].id
    result = {"role": "tool", "tool_call_id": call_id, "content": "Applied."}
    await choices(api, stream, messages=[QUESTION, choice.message, result])
    call = {"type": "custom_tool_call", "call_id": call_id, "name": "patch", "input": DIFF}
    output = {"type": "custom_tool_call_output", "call_id": call_id, "output": "Applied."}
    await api.create(tools=RESPONSES_TOOLS, input=[QUESTION, call, output])
    chat, response = (sent.submit.request.tokens for sent in api.harness.router.calls[-2:])
    assert chat == response and "Begin Patch" in byte_level().decode(chat)


@pytest.mark.parametrize(
    "choice", [NAMED, {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": [NAMED]}}]
)
async def test_a_custom_call_can_be_forced(api: Api, choice: Json) -> None:
    api.reply_with(tool_call("patch", input="a"))
    (answer,) = await choices(api, stream=False, tool_choice=choice)
    assert calls_of(answer) == [{"name": "patch", "input": "a"}]
    grammar = api.harness.router.calls[-1].submit.request.sampling.grammar
    assert "patch" in grammar and "write" not in grammar


@streamed_or_not
async def test_a_cut_call_is_left_out(api: Api, stream: bool) -> None:
    output = tool_call("patch", input="ls") + tool_call("patch", input="rm -r /tmp/x")
    api.reply_with(output)
    (choice,) = await choices(api, stream, max_tokens=len(spelt_out(output.partition("tmp/x")[0])))
    assert (calls_of(choice), choice.finish_reason) == ([{"name": "patch", "input": "ls"}], "length")


async def test_a_failed_stream_sends_no_part_of_a_call(api: Api) -> None:
    async def fails(call: RouterCall) -> None:
        call.tokens(spelt_out(tool_call("patch", input="rm -r /tmp/x").partition("tmp/x")[0]), 0)
        call.fail(grpc.StatusCode.INTERNAL, "it failed")

    api.harness.router.script = fails
    response = await api.harness.chat(stream=True, tools=TOOLS)
    assert '"error":{' in response.text and "tool_calls" not in response.text


@pytest.mark.parametrize("kind", ["function", "custom"])
async def test_a_tool_without_its_definition_is_refused(api: Api, kind: str) -> None:
    response = await api.harness.chat(tools=[{"type": kind}])
    assert (response.status_code, response.json()["error"]["param"]) == (400, f"tools[0].{kind}")
