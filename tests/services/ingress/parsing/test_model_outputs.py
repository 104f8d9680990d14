"""Through the HTTP API, each family's raw output becomes the right reasoning, content and calls.

The cases in `outputs.jsonl` are written after the public bug reports that they name as their source. A case's
`plain_text` lists the parts of its output that the model spells with plain tokens. `refused` marks an output that
has another reading than the `expected` one, so that no client may run it.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.services.ingress.anthropic.test_routes import create as create_message
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import Harness, parse_events, running, streamed_text
from tests.services.ingress.support.parsing import is_json
from tests.services.ingress.support.real_templates import FAMILIES

CASES = [json.loads(line) for line in (Path(__file__).parent / "outputs.jsonl").read_text("utf-8").splitlines()]
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"properties": {"s": {"type": "string"}}}}}]


@asynccontextmanager
async def answering(
    folder: Path, family_name: str, output: str, plain: Sequence[str] = (), **changes: str
) -> AsyncIterator[Harness]:
    family = replace(FAMILIES[family_name], **changes)
    async with running(family.write_folder(folder), generates(family.encode(output, plain))) as harness:
        yield harness


@pytest.mark.matrix
@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
async def test_reported_output_is_parsed(tmp_path: Path, case: dict[str, Any]) -> None:
    fields = case["request"] | ({"tools": case["tools"]} if case["tools"] else {})
    expected = case["expected"]
    async with answering(tmp_path, case["family"], case["output"], case.get("plain_text", ())) as harness:
        (choice,) = (await harness.chat(**fields)).json()["choices"]
        events = parse_events((await harness.chat(**fields, stream=True)).text)[:-1]
        refusals = harness.metric("tool_calls_refused_total")
    message = choice["message"]
    calls = [call["function"] for call in message.get("tool_calls") or ()]
    if case.get("refused"):
        (call,) = calls
        assert not is_json(call["arguments"])
        finish_reason = "length"
    else:
        assert [call | {"arguments": json.loads(call["arguments"])} for call in calls] == expected["calls"]
        finish_reason = "tool_calls" if calls else "stop"
    assert refusals == (2 if case.get("refused") else 0)  # The case is sent whole and streamed.
    assert (message.get("reasoning") or "").strip() == (expected["reasoning"] or "")
    assert (message["content"] or "") == streamed_text(events) == expected["content"]
    assert choice["finish_reason"] == events[-1]["choices"][0]["finish_reason"] == finish_reason
    pieces = [call["function"] for event in events for call in event["choices"][0]["delta"].get("tool_calls", ())]
    assert "".join(piece["arguments"] for piece in pieces) == "".join(call["arguments"] for call in calls)


async def test_only_arguments_keep_special_tokens_and_only_content_has_stop_strings(tmp_path: Path) -> None:
    text = "a<|im_start|>b END"
    call = f"<tool_call>\n<function=f>\n<parameter=s>\n{text}\n</parameter>\n</function>\n</tool_call>"
    async with answering(tmp_path, "qwen3_5", f"{text}</think>EN{call}{text} more") as harness:
        (choice,) = (await harness.chat(tools=TOOLS, stop="END")).json()["choices"]
    message = choice["message"]
    assert (message["reasoning"], message["content"], choice["stop_reason"]) == ("ab END", "ENab ", "END")
    assert json.loads(message["tool_calls"][0]["function"]["arguments"]) == {"s": text}


async def test_a_call_that_the_model_abandons_is_reported_as_cut_short(tmp_path: Path) -> None:
    async with answering(tmp_path, "qwen3_coder", "<tool_call>\n<function=f>\n<parameter=s>\nhalf a") as harness:
        (choice,) = (await harness.chat(tools=TOOLS)).json()["choices"]
    assert choice["finish_reason"] == "length"
    assert choice["message"]["tool_calls"][0]["function"] == {"name": "f", "arguments": '{"s": "half a", "s": null'}


CALL = "<tool_call>\n<function=f>\n<parameter=s>\n%s\n</parameter>\n</function>\n</tool_call>"


async def test_no_api_returns_a_doubtful_call_that_a_client_could_run(tmp_path: Path) -> None:
    async with answering(tmp_path, "qwen3_coder", CALL % "a\n</parameter>\n<parameter=s>\nb" + CALL % "c") as harness:
        (choice,) = (await harness.chat(tools=TOOLS)).json()["choices"]
        body = {"model": "m", "input": "hi", "store": False, "tools": [TOOLS[0]["function"] | {"type": "function"}]}
        response = (await harness.http.post("/v1/responses", json=body)).json()
        message = await create_message(harness, False, tools=[{"name": "f", "input_schema": {}}])
    (call,), (item,), (block,) = choice["message"]["tool_calls"], response["output"], message["content"]
    assert call["function"]["arguments"] == item["arguments"] == '{"s": "a", "s": null'
    assert (choice["finish_reason"], item["status"], response["status"]) == ("length", "incomplete", "completed")
    assert (block["input"], message["stop_reason"]) == ({"s": None}, "max_tokens")


async def test_a_doubtful_call_of_a_custom_tool_is_left_out(tmp_path: Path) -> None:
    output = CALL.replace("=s>", "=input>") % "a\n</parameter>\n<parameter=input>\nb"
    body = {"model": "m", "input": "hi", "store": False, "tools": [{"type": "custom", "name": "f"}]}
    async with answering(tmp_path, "qwen3_coder", output) as harness:
        response = (await harness.http.post("/v1/responses", json=body)).json()
        stream = (await harness.http.post("/v1/responses", json=body | {"stream": True})).text
    assert (response["status"], [item["type"] for item in response["output"]]) == ("incomplete", ["message"])
    assert "response.incomplete" in stream and "custom_tool_call" not in stream


async def test_the_next_prompt_keeps_plain_tokens_apart_from_control_tokens(tmp_path: Path) -> None:
    quote = CALL % "x"
    family = FAMILIES["qwen3_coder"]
    output = f"It says {quote}.\n\n" + CALL % quote
    start = family.tokenizer().token_to_id("<tool_call>")
    async with answering(tmp_path, "qwen3_coder", output, [quote]) as harness:
        message = (await harness.chat(tools=TOOLS)).json()["choices"][0]["message"]
        result = {"role": "tool", "tool_call_id": message["tool_calls"][0]["id"], "content": "1"}
        for reply in (message, message | {"content": f"{message['content']}!"}):  # The second is tokenized anew.
            await harness.chat(tools=TOOLS, messages=[{"role": "user", "content": "hi"}, reply, result])
        first, spliced, tokenized = (call.prompt for call in harness.router.calls)
    history = first + family.encode(output, [quote])
    assert spliced[: len(history)] == history != tokenized[: len(history)]
    assert spliced.count(start) == tokenized.count(start) == first.count(start) + 1


async def test_a_stop_token_of_the_client_does_not_end_the_models_turn(tmp_path: Path) -> None:
    (backtick,) = FAMILIES["qwen3_coder"].encode("`")[:-1]
    async with answering(tmp_path, "qwen3_coder", f"~~~\n{CALL % 'x'}\n`") as harness:
        (choice,) = (await harness.chat(tools=TOOLS, stop_token_ids=[backtick])).json()["choices"]
    assert (choice["stop_reason"], choice["message"].get("tool_calls")) == (backtick, None)


async def test_a_stop_token_of_the_client_that_is_special_markup_cuts_a_call(tmp_path: Path) -> None:
    family = FAMILIES["mistral"]
    marker = family.tokenizer().token_to_id("[ARGS]")
    assert family.tokenizer().get_added_tokens_decoder()[marker].special
    async with answering(tmp_path, "mistral", '[TOOL_CALLS]f[ARGS]{"s": "x"}') as harness:
        (choice,) = (await harness.chat(tools=TOOLS, stop_token_ids=[marker])).json()["choices"]
    assert (choice["stop_reason"], choice["message"].get("tool_calls")) == (marker, None)


async def test_a_continued_answer_stays_in_its_code_fence(tmp_path: Path) -> None:
    messages = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "It says:\n```\nand"}]
    async with answering(tmp_path, "qwen3_coder", f"\n{CALL % 'x'}\n```") as harness:
        response = await harness.chat(tools=TOOLS, messages=messages, continue_final_message=True)
    assert response.json()["choices"][0]["message"]["content"] == f"\n{CALL % 'x'}\n```"


@pytest.mark.parametrize("fields", [{}, {"tools": TOOLS}])
async def test_gemma_may_think_anywhere_even_with_thinking_off(tmp_path: Path, fields: dict[str, Any]) -> None:
    output = "<|channel>thought\nOne.<channel|>Yes. <|channel>thought\nTwo.<channel|>Sure.<channel|>"
    async with answering(tmp_path, "gemma4", output, template="gemma4_v10") as harness:  # Its prompt closes a thought.
        message = (await harness.chat(**fields)).json()["choices"][0]["message"]
    assert (message["reasoning"], message["content"]) == ("One.Two.", "Yes. Sure.")
