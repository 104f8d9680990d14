"""Through the HTTP API, each family's raw output becomes the right reasoning, content and calls.

The cases in `outputs.jsonl` are written after the public bug reports that they name as their source.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import Harness, parse_events, running, streamed_text
from tests.services.ingress.support.real_templates import FAMILIES

CASES = [json.loads(line) for line in (Path(__file__).parent / "outputs.jsonl").read_text("utf-8").splitlines()]
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"properties": {"s": {"type": "string"}}}}}]


@asynccontextmanager
async def answering(folder: Path, family_name: str, output: str, **changes: str) -> AsyncIterator[Harness]:
    family = replace(FAMILIES[family_name], **changes)
    ids = family.tokenizer().encode(output + family.eos, add_special_tokens=False).ids
    async with running(family.write_folder(folder), generates(ids)) as harness:
        yield harness


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
async def test_reported_output_is_parsed(tmp_path: Path, case: dict[str, Any]) -> None:
    fields, expected = case["request"] | ({"tools": case["tools"]} if case["tools"] else {}), case["expected"]
    async with answering(tmp_path, case["family"], case["output"]) as harness:
        (choice,) = (await harness.chat(**fields)).json()["choices"]
        events = parse_events((await harness.chat(**fields, stream=True)).text)[:-1]
    message = choice["message"]
    calls = [call["function"] for call in message.get("tool_calls") or ()]
    assert [call | {"arguments": json.loads(call["arguments"])} for call in calls] == expected["calls"]
    assert (message.get("reasoning") or "").strip() == (expected["reasoning"] or "")
    assert (message["content"] or "") == streamed_text(events) == expected["content"]
    assert choice["finish_reason"] == events[-1]["choices"][0]["finish_reason"] == ("tool_calls" if calls else "stop")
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
    assert choice["message"]["tool_calls"][0]["function"] == {"name": "f", "arguments": '{"s": "half a'}


@pytest.mark.parametrize("fields", [{}, {"tools": TOOLS}])
async def test_gemma_may_think_anywhere_even_with_thinking_off(tmp_path: Path, fields: dict[str, Any]) -> None:
    output = "<|channel>thought\nOne.<channel|>Yes. <|channel>thought\nTwo.<channel|>Sure.<channel|>"
    async with answering(tmp_path, "gemma4", output, template="gemma4_v10") as harness:  # Its prompt closes a thought.
        message = (await harness.chat(**fields)).json()["choices"][0]["message"]
    assert (message["reasoning"], message["content"]) == ("One.Two.", "Yes. Sure.")
