"""The Messages API over real sockets. tests/clients checks the same responses against the SDK's types."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import grpc
import httpx2
import pytest
from pydantic_core import from_json

from tests.services.ingress.support.fakes import RouterCall, Script, generates
from tests.services.ingress.support.harness import Harness, running
from tests.services.ingress.support.models import CONTEXT, END, byte_level, write_folder

Json = dict[str, Any]

TOKENIZER = byte_level()
QUESTION = {"role": "user", "content": "hi"}
TOOL = {"name": "f", "input_schema": {"type": "object"}}
CALL = '<tool_call>\n{"name": "f", "arguments": {"a": 1, "b": "long text"}}\n</tool_call>'
THINKING_TEMPLATE = (
    "{% for m in messages %}<start_of_turn>{{ m.role }} "
    "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}<end_of_turn>"
    "{% endfor %}{% if add_generation_prompt %}<start_of_turn>assistant {% endif %}"
)


def encode(text: str) -> list[int]:
    return TOKENIZER.encode(text, add_special_tokens=False).ids


def answers(text: str) -> Script:
    return generates([*encode(text), END])


def last_prompt(harness: Harness) -> str:
    return TOKENIZER.decode(harness.router.calls[-1].prompt, skip_special_tokens=False)


async def post(harness: Harness, path: str = "", **fields: Any) -> httpx2.Response:
    body = {"model": "m", "max_tokens": 500, "messages": [QUESTION], **fields}
    return await harness.http.post(f"/v1/messages{path}?beta=true", json=body)


def named_events(response: httpx2.Response) -> list[Json]:
    events = []
    for frame in response.text.removesuffix("\n\n").split("\n\n"):
        name, data = frame.split("\ndata: ")
        events.append(json.loads(data))
        assert name == f"event: {events[-1]['type']}"
    return events


def accumulate(events: list[Json]) -> Json:
    """Rebuild the message as a client does, checking the order of the events."""
    start, *block_events, end, stop = (event for event in events if event["type"] != "ping")
    assert [start["type"], end["type"], stop["type"]] == ["message_start", "message_delta", "message_stop"]
    content = []
    block = None
    for event in block_events:
        assert event["index"] == len(content) and (block is None) == (event["type"] == "content_block_start")
        if block is None:
            block = event["content_block"]
        elif event["type"] == "content_block_delta":
            (key,) = event["delta"].keys() - {"type"}
            block[key] = block.get(key, "") + event["delta"][key]
        else:
            if "partial_json" in block:
                block["input"] = from_json(block.pop("partial_json"), allow_partial=True)
            content = [*content, block]
            block = None
    return start["message"] | end["delta"] | {"content": content, "usage": end["usage"]}


@pytest.fixture(params=[False, True], ids=["whole", "streamed"])
def stream(request: pytest.FixtureRequest) -> bool:
    return request.param


async def create(harness: Harness, stream: bool, **fields: Any) -> Json:
    response = await post(harness, stream=stream, **fields)
    assert response.status_code == 200, response.text
    return accumulate(named_events(response)) if stream else response.json()


async def test_text_sampling_and_usage(folder: Path, stream: bool) -> None:
    async with running(folder, answers("é🙂")) as harness:
        message = await create(harness, stream, temperature=0.5, top_p=0.25, top_k=3)
        (call,) = harness.router.calls
    sampling = call.submit.request.sampling
    usage = call.usage(0)
    assert (sampling.temperature, sampling.top_p, sampling.top_k) == (0.5, 0.25, 3)
    assert (message["type"], message["role"], message["model"]) == ("message", "assistant", "m")
    assert message["content"] == [{"type": "text", "text": "é🙂"}]
    assert message["usage"]["cache_read_input_tokens"] == usage.cached_tokens > 0
    assert (message["usage"]["input_tokens"], message["usage"]["output_tokens"]) == (usage.computed_tokens, 7)


async def test_stop_reasons(folder: Path, stream: bool) -> None:
    async with running(folder, answers("abcdef")) as harness:
        free_tokens = CONTEXT - (await post(harness, "/count_tokens")).json()["input_tokens"]
        nearly_full = [{"role": "user", "content": "hi" + "x" * (free_tokens - len("abc"))}]
        for fields, expected in [
            ({}, (["abcdef"], "end_turn", None)),
            ({"max_tokens": 2}, (["ab"], "max_tokens", None)),
            ({"max_tokens": 0}, ([], "max_tokens", None)),
            ({"stop_sequences": ["z", "cd"]}, (["ab"], "stop_sequence", "cd")),
            ({"stop_sequences": ["a"]}, ([""], "stop_sequence", "a")),
            ({"messages": nearly_full}, (["abc"], "model_context_window_exceeded", None)),
        ]:
            message = await create(harness, stream, **fields)
            texts = [block["text"] for block in message["content"]]
            assert (texts, message["stop_reason"], message["stop_sequence"]) == expected
            assert bool(message["usage"]["output_tokens"]) == bool(texts)


async def test_prefill_is_continued_and_not_repeated(folder: Path) -> None:
    async with running(folder, answers("B)")) as harness:
        message = await create(harness, False, messages=[QUESTION, {"role": "assistant", "content": "It is ("}])
        assert last_prompt(harness).endswith("model\nIt is (") and message["content"][0]["text"] == "B)"


async def test_tool_calls_sent_back_extend_the_same_tokens(folder: Path, stream: bool) -> None:
    unusual_spacing = CALL.replace("1, ", "2,")
    output = f"Wait.\n{CALL}\n{unusual_spacing}"
    async with running(folder, answers(output)) as harness:
        message = await create(harness, stream, tools=[TOOL])
        text, *calls = message["content"]
        assert (message["stop_reason"], text["text"].strip()) == ("tool_use", "Wait.")
        assert [(call["name"], call["input"]["a"]) for call in calls] == [("f", 1), ("f", 2)]

        processed = last_prompt(harness) + output
        results = [{"type": "tool_result", "tool_use_id": call["id"], "content": "ok"} for call in calls]
        history = [QUESTION, {"role": "assistant", "content": message["content"]}, {"role": "user", "content": results}]
        await create(harness, stream, tools=[TOOL], messages=history)
        assert last_prompt(harness).startswith(processed)


async def test_a_forced_call_that_is_cut_short_has_no_values(folder: Path, stream: bool) -> None:
    async with running(folder, answers(CALL)) as harness:
        limit = len(encode(CALL.partition(" text")[0]))
        message = await create(harness, stream, tools=[TOOL], tool_choice={"type": "any"}, max_tokens=limit)
        assert harness.router.calls[0].submit.request.sampling.grammar
    assert (message["stop_reason"], message["content"][0]["input"]) == ("max_tokens", {"a": None, "b": None})


async def test_both_names_of_the_output_format_give_one_grammar(folder: Path) -> None:
    output_format = {"type": "json_schema", "schema": {"type": "object"}}
    async with running(folder, answers("{}")) as harness:
        await create(harness, False, output_config={"format": output_format})
        await create(harness, False, output_format=output_format)
        current, earlier = (call.submit.request.sampling.grammar for call in harness.router.calls)
    assert current and current == earlier


@pytest.mark.parametrize(("display", "shown"), [("summarized", "Hm."), ("omitted", "")])
async def test_thinking_returns_to_the_next_prompt(tmp_path: Path, stream: bool, display: str, shown: str) -> None:
    folder = write_folder(tmp_path, TOKENIZER, chat_template=THINKING_TEMPLATE)
    async with running(folder, answers("<think>Hm.</think>Yes.")) as harness:
        message = await create(harness, stream, thinking={"type": "adaptive", "display": display})
        thinking, text = message["content"]
        assert (thinking["thinking"], text["text"]) == (shown, "Yes.")
        assert message["usage"]["output_tokens_details"]["thinking_tokens"] > 0
        # Another system prompt rules out the token cache as the source of the reasoning.
        history = [QUESTION, {"role": "assistant", "content": message["content"]}, QUESTION]
        await create(harness, stream, messages=history, system="New.")
        assert "<think>Hm.</think>Yes." in last_prompt(harness)


async def test_request_in_the_shape_of_claude_code(folder: Path) -> None:
    def block(text: str) -> Json:
        return {"type": "text", "text": text, "cache_control": {"type": "ephemeral"}}

    fields = {
        "max_tokens": 32_000,
        "system": [block("x-anthropic-billing-header: cc_version=2.1.358.79a;"), block("Be brief.")],
        "messages": [QUESTION, {"role": "system", "content": [block("# Environment")]}],
        "tools": [TOOL | {"defer_loading": True}],
        "metadata": {"user_id": "someone"},
        "thinking": {"type": "adaptive", "display": "omitted"},
        "context_management": {"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]},
        "output_config": {"effort": "high"},
    }
    async with running(folder, answers("ok")) as harness:
        response = await post(harness, **fields)
        assert response.status_code == 200, response.text
        assert response.headers["x-segue-ignored-fields"] == "tools[].defer_loading, context_management.edits[].keep"
        assert "hi\n\n# Environment" in last_prompt(harness)
        count = await post(harness, "/count_tokens", **fields)
        assert count.json() == {"input_tokens": len(harness.router.calls[0].prompt)}


async def test_a_prompt_beyond_the_context_is_counted_but_not_run(folder: Path) -> None:
    async with running(folder, answers("")) as harness:
        assert (await post(harness, "/count_tokens", system="x" * CONTEXT)).json()["input_tokens"] > CONTEXT
        assert "prompt is too long" in (await post(harness, system="x" * CONTEXT)).json()["error"]["message"]


async def test_errors_have_anthropics_format(folder: Path) -> None:
    invalid = (400, "invalid_request_error")
    async with running(folder, answers("")) as harness:
        for fields, expected, phrase in [
            ({"model": "claude"}, (404, "not_found_error"), "claude"),
            ({"max_tokens": None}, invalid, "max_tokens"),
            ({"tools": [TOOL], "tool_choice": {"type": "tool"}}, invalid, "tool_choice.name"),
            ({"tools": [TOOL], "tool_choice": {"type": "tool", "name": "other"}}, invalid, "other"),
            ({"output_config": {"format": {"type": "json_schema", "schema": {"type": 1}}}}, invalid, "output_config"),
            ({"compaction": {"type": "summarize"}}, invalid, "compaction"),
            ({"container": "c"}, invalid, "container"),
        ]:
            response = await post(harness, stream=True, **fields)
            body = response.json()
            assert (response.status_code, body["error"]["type"]) == expected and phrase in body["error"]["message"]
            assert body["type"] == "error" and response.headers["request-id"]
        assert not harness.router.calls


async def test_threads_are_refused_with_the_code_on_which_the_sdk_falls_back(folder: Path) -> None:
    async with running(folder, answers("")) as harness:
        response = await post(harness, thread={"type": "create"})
    assert response.status_code == 400
    assert response.json()["error"]["details"] == {"error_code": "thread_unsupported_request"}


async def test_a_failure_in_a_stream_is_its_last_event(folder: Path) -> None:
    async def fails(call: RouterCall) -> None:
        call.tokens(encode("a"), 0)
        call.fail(grpc.StatusCode.INTERNAL, "broken")

    async with running(folder, fails) as harness:
        events = named_events(await post(harness, stream=True))
    assert [event["type"] for event in events[-2:]] == ["content_block_delta", "error"]
    assert events[-1]["error"]["type"] == "api_error"
