"""In a tool loop over HTTP, each family's next prompt begins with every token of the previous prompt and answer."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from segue_ingress.conversation.formats import CALL_FORMATS, THINK, ReasoningFormat
from segue_ingress.tokenizing.tokenizer import LocalTokenizer
from tests.services.ingress.support.fakes import fake_catalog, generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import byte_level, decode, write_folder
from tests.services.ingress.support.real_templates import FAMILIES, Family

PROPERTIES = {"text": {"type": "string"}, "force": {"type": "boolean"}, "at": {"type": "array"}}
TOOLS = [
    {"type": "function", "function": {"name": "write", "parameters": {"type": "object", "properties": PROPERTIES}}}
]
ARGUMENTS = {"text": '  the "<pad>"\n', "force": True, "at": [1.0, None]}  # `<pad>` is a special token.
WITHOUT_REASONING = ("qwen3_coder", "llama3", "deepseek_v3", "deepseek_v31", "kimi_k2")
"""The families whose templates show no reasoning, even in a tool loop."""


def answer(family: Family, prompt: str, *, reasons: bool, text: str, calls: int) -> str:
    """Write what a model of this family would generate."""
    spelling = CALL_FORMATS[family.call_format]
    markers = spelling.reasoning or (ReasoningFormat("[THINK]", "[/THINK]") if "[THINK]" in family.source else THINK)
    start = "" if prompt.rstrip().endswith(markers.start.rstrip()) else markers.start
    if text and spelling.channels:
        text = spelling.commentary_opening + text + markers.end
    elif text and spelling.bare:
        text += spelling.start_marker
    reasoning = f"{start}Plan the step.{markers.end}" if reasons else ""
    return reasoning + text + spelling.spell([("write", ARGUMENTS)] * calls) + (family.call_end or family.eos)


def unusual_ids(model: LocalTokenizer, text: str) -> list[int]:
    """Encode `the` letter by letter, so that a prompt that is tokenized again differs from what was generated."""
    return [
        token for piece in text.replace("the", "t\0h\0e").split("\0") for token in model.control_tokens.encode(piece)
    ]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(("special_markers", "with_schema"), [(True, False), (False, False), (True, True)])
@pytest.mark.parametrize("name", FAMILIES)
async def test_each_step_repeats_the_previous_prompt_and_answer(
    name: str, special_markers: bool, with_schema: bool, tmp_path: Path
) -> None:
    family = FAMILIES[name]
    reasons = name not in WITHOUT_REASONING
    model = family.model(special_markers=special_markers)
    parallel = 1 if name in ("llama3", "gpt_oss") else 2  # These models write one call in a turn.
    # With an output format, no text may precede a call, and a repeated call is dropped.
    steps = iter([("", 1)] * 4 if with_schema else [("", 1), ("Now the file.", 1), ("", parallel), ("", 1)])
    processed: list[list[int]] = []

    async def script(call: Any) -> None:
        text, calls = next(steps)
        prompt = decode(model.token_bytes, call.prompt)
        ids = unusual_ids(model, answer(family, prompt, reasons=reasons, text=text, calls=calls))
        processed.append(call.prompt + ids)
        await generates([*ids, *model.control_tokens.encode("overrun")], batch=64)(call)

    messages: list[dict[str, Any]] = [{"role": "user", "content": "Go."}]
    options = {"reasoning_effort": "high" if reasons else None, "guided_json": {"const": 1} if with_schema else None}
    folder = family.write_folder(tmp_path, special_markers=special_markers)
    # With one token for each byte, Muse Spark's system prompt nearly fills the usual context.
    async with fake_catalog(folder, 8_192) as catalog, running(folder, script, shared_catalog=catalog) as harness:
        for _ in range(4):
            response = await harness.chat(messages=messages, tools=TOOLS, **options)
            assert response.status_code == 200, response.text
            reply = response.json()["choices"][0]["message"]
            assert bool(reply.get("reasoning")) == reasons
            messages.append(reply)
            for call in reply["tool_calls"]:
                assert json.loads(call["function"]["arguments"]) == ARGUMENTS
                call["function"]["arguments"] = json.dumps(ARGUMENTS, sort_keys=True, indent=1)
                messages.append({"role": "tool", "tool_call_id": call["id"], "content": "Done."})
    assert ('{"const": 1}' in decode(model.token_bytes, processed[-1])) == with_schema
    for step, (earlier, later) in enumerate(pairwise(processed)):
        assert decode(model.token_bytes, later[: len(earlier)]) == decode(model.token_bytes, earlier), step
        assert later[: len(earlier)] == earlier, step


@pytest.mark.parametrize(
    ("template", "level", "reason"),
    [("qwen3_coder", "INFO", "detected"), ("smollm2", "INFO", "generic"), ("lfm2_2_5", "WARNING", "unknown")],
)
async def test_the_choice_of_format_is_logged(
    template: str, level: str, reason: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    async with running(replace(FAMILIES["qwen3"], template=template).write_folder(tmp_path), generates([])) as harness:
        await harness.chat()
    (record,) = [record for record in caplog.records if "tool call" in record.getMessage()]
    assert record.levelname == level
    assert reason in str(vars(record)) and "'model': 'm'" in str(vars(record))
    assert ("`tool_call_parser`" in record.getMessage()) == (reason == "unknown")


async def test_a_tool_cannot_have_the_name_of_muses_channel_for_text(tmp_path: Path) -> None:
    async with running(FAMILIES["muse_glimmer"].write_folder(tmp_path), generates([])) as harness:
        response = await harness.chat(tools=[{"type": "function", "function": {"name": "user"}}])
    assert response.status_code == 400
    assert "'user' is reserved" in response.json()["error"]["message"]


@pytest.mark.parametrize(("other_tool", "expected"), [("shell", ["git"]), ("git.push", [])])
async def test_muses_call_to_a_forbidden_tool_does_not_become_one_to_an_allowed_tool(
    other_tool: str, expected: list[str], tmp_path: Path
) -> None:
    family = FAMILIES["muse_glimmer"]
    ids = family.model().control_tokens.encode(CALL_FORMATS["muse"].spell([("git.push", {})]) + family.eos)
    tools = [{"type": "function", "function": {"name": name}} for name in ("git", other_tool)]
    choice = {"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": tools[:1]}}
    async with running(family.write_folder(tmp_path), generates(ids)) as harness:
        response = await harness.chat(tools=tools, tool_choice=choice)
    calls = response.json()["choices"][0]["message"].get("tool_calls") or []
    assert [call["function"]["name"] for call in calls] == expected


async def test_a_refusal_that_no_rewrite_avoids_is_a_400(tmp_path: Path) -> None:
    template = "{% if messages[-1].content == 'hi' %}{{ raise_exception('speak French') }}{% endif %}{{ messages }}"
    folder = write_folder(tmp_path, byte_level(), chat_template=template)
    async with running(folder, generates([])) as harness:
        response = await harness.chat()
    error = response.json()["error"]
    assert (response.status_code, error["param"]) == (400, "messages")
    assert "speak French" in error["message"]
