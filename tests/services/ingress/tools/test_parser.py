"""Generated text is split into reasoning, content and calls, in the same way however it arrives."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from segue_ingress.tools.constraints import JsonSchema
from segue_ingress.tools.deltas import ReasoningDelta, TextDelta, ToolCallArguments, ToolCallStart
from segue_ingress.tools.formats import (
    CALL_FORMATS,
    HERMES,
    LLAMA3,
    MISTRAL_ARGS,
    MISTRAL_NEMO,
    CallFormat,
    ReasoningFormat,
)
from segue_ingress.tools.parser import OutputParser
from segue_ingress.tools.plan import OutputPlan

THINK = ReasoningFormat("<think>", "</think>")
PLAN = OutputPlan(tools={"f": JsonSchema({}), "g": JsonSchema({})}, reasoning=THINK)
F, G = '{"name": "f", "arguments": {"a": 1.50}}', '{"parameters":{},"name":"g"}'
CALL_F, CALL_G = ("f", '{"a": 1.50}'), ("g", "{}")
Calls = list[tuple[str, str]]


def parse(plan: OutputPlan, pieces: Iterable[str], streaming: bool = False) -> tuple[str, str, Calls]:
    """Return the reasoning, content and calls. A string is fed one character at a time."""
    parser = OutputParser(plan)
    parser.streaming = streaming
    reasoning, content, calls = "", "", []
    for delta in [delta for piece in pieces for delta in parser.feed(piece)] + parser.finish():
        match delta:
            case ReasoningDelta(text):
                reasoning += text
            case TextDelta(text):
                content += text
            case ToolCallStart(index, _, name):
                assert index == len(calls)
                calls.append((name, ""))
            case ToolCallArguments(index, text):
                calls[index] = (calls[index][0], calls[index][1] + text)
    return reasoning, content, calls


@pytest.mark.parametrize(
    ("spelling", "text", "content", "calls"),
    [
        (HERMES, f"<tool_call>\n{F}\n</tool_call>\n<tool_call>{G}</tool_call>\n", "", [CALL_F, CALL_G]),
        (HERMES, f"a < b.\n<tool_call>{F}</tool_call>", "a < b.", [CALL_F]),
        (HERMES, f"<tool_call>[{F}, {G}]</tool_call> Done.", "Done.", [CALL_F, CALL_G]),
        (HERMES, f"<tool_call>{F}\n</tool_", "", [CALL_F]),
        (HERMES, f"<tool_call>{{<tool_call>{F}", "<tool_call>{", [CALL_F]),
        (HERMES, '<tool_call>{"name": "g"}', "", [CALL_G]),
        (HERMES, '<tool_call>{"name": "g", "arguments": null}', "", [CALL_G]),
        (HERMES, '<tool_call>{"name": "g", "arguments": "{}"}', "", [CALL_G]),
        (HERMES, f"<tool_call>\n{F}\n{G}\n</tool_call>", "", [CALL_F, CALL_G]),
        (LLAMA3, G, "", [CALL_G]),
        (LLAMA3, f"Sure.<|python_tag|>{F}; {G}", "Sure.", [CALL_F, CALL_G]),
        (MISTRAL_NEMO, f'[TOOL_CALLS] [{F[:-1]}, "id": "abcdefghi"}}, {G}]', "", [CALL_F, CALL_G]),
        (MISTRAL_ARGS, '[TOOL_CALLS]f[ARGS]{"a": 1.50}[TOOL_CALLS]g[CALL_ID]abc[ARGS]{}', "", [CALL_F, CALL_G]),
    ],
)
def test_calls_are_recognised(spelling: CallFormat, text: str, content: str, calls: Calls) -> None:
    plan = replace(PLAN, call_format=spelling)
    assert parse(plan, text) == parse(plan, [text]) == ("", content, calls)
    assert parse(replace(plan, parallel=False), text)[2] == calls[:1]


@pytest.mark.parametrize("spelling", CALL_FORMATS.values())
@pytest.mark.parametrize(
    "body",
    [
        *("", "[]", "print(1)", F[:-1], F[:-5], f"[{F}, ", '{"name": "unknown", "arguments": {}}', '{"name": ["f"]}'),
        *(f'{{"name": "f", "arguments": {bad}}}' for bad in ("[1]", "{'a': 1}", '{"a": NaN}', '{"a": "\\ud800"}')),
        pytest.param('{"name": "f", "arguments": {"a": ' + "[" * 2_000 + "]" * 2_000 + "}}", id="deep"),
    ],
)
def test_malformed_calls_are_text(spelling: CallFormat, body: str) -> None:
    text = f" Well, \n{spelling.start_marker}{body}{spelling.end_marker} "
    assert parse(replace(PLAN, call_format=spelling), text) == ("", text, [])


@pytest.mark.parametrize("text", ['{"name": "f"}', '{"name": "f", "age": 3}', f"Write {G}"])
def test_other_json_is_not_a_bare_call(text: str) -> None:
    assert parse(replace(PLAN, call_format=LLAMA3), text) == ("", text, [])


def test_marker_inside_constrained_content_is_content() -> None:
    text = f"x<tool_call>{F}</tool_call>"
    assert parse(replace(PLAN, constraint=JsonSchema({})), text) == ("", text, [])


def test_reasoning_is_separated() -> None:
    assert parse(PLAN, "<think>\nHm.\n</think>\n\nYes.") == ("Hm.", "Yes.", [])
    assert parse(PLAN, f"<think><tool_call>{G}</think><tool_call>{F}") == (f"<tool_call>{G}", "", [CALL_F])
    assert parse(PLAN, "<think>Cut </thi") == ("Cut </thi", "", [])
    assert parse(PLAN, "Use <think>a</think>") == ("", "Use <think>a</think>", [])
    assert parse(OutputPlan(reasoning=replace(THINK, start="")), "Hm.</think>Yes.") == ("Hm.", "Yes.", [])


def test_text_and_forced_arguments_are_not_held_back() -> None:
    assert OutputParser(PLAN).feed("Hello <tool") == [TextDelta("Hello")]
    parser = OutputParser(replace(PLAN, forced=True))
    parser.streaming = True
    assert parser.feed('<tool_call>\n{"name": "f", "arguments": {"a": "x')[1:] == [ToolCallArguments(0, '{"a": "x')]
    assert parser.finish() == []


FRAGMENTS = st.sampled_from(
    [
        *(marker for spelling in CALL_FORMATS.values() for marker in (*spelling.markers, spelling.opening + F)),
        *(F, G, F[:27], "<think>", "</think>", "<tool", "</tool_", *'{}[]",;:\\ \nfé<'),
    ]
)
TEXTS = st.lists(FRAGMENTS, max_size=10).map("".join)
SPELLINGS = st.sampled_from(list(CALL_FORMATS.values()))


@settings(max_examples=500)
@given(SPELLINGS, TEXTS, st.sets(st.integers(0, 120)), st.booleans())
def test_result_is_independent_of_the_split(spelling: CallFormat, text: str, cuts: set[int], forced: bool) -> None:
    plan = replace(PLAN, call_format=spelling, forced=forced)
    pieces = [text[start:end] for start, end in pairwise([0, *sorted(cuts), None])]
    _, content, calls = whole = parse(plan, [text], True)
    assert parse(plan, pieces, True) == parse(plan, text, True) == whole
    if not calls and not text.lstrip().startswith("<think>"):
        assert content == text


@given(SPELLINGS, st.dictionaries(TEXTS, TEXTS | st.lists(st.integers() | st.none()), max_size=3), st.booleans())
def test_forced_calls_are_verbatim_until_one_repeats(
    spelling: CallFormat, value: dict[str, Any], streaming: bool
) -> None:
    arguments = json.dumps(value, ensure_ascii=False)
    calls = spelling.separator.join(spelling.head % name + arguments + spelling.tail for name in "fgf")
    plan = replace(PLAN, call_format=spelling, forced=True)
    assert parse(plan, spelling.opening + calls + spelling.closing, streaming) == (
        "",
        "",
        [("f", arguments), ("g", arguments)],
    )
