"""Generated text is split into reasoning, content and calls, in the same way however it arrives."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import (
    CALL_FORMATS,
    GEMMA4,
    GLM47,
    HARMONY,
    HERMES,
    KIMI_K2,
    LLAMA3,
    MINIMAX_M2,
    MISTRAL_ARGS,
    MISTRAL_NEMO,
    QWEN3_CODER,
    THINK,
    CallFormat,
)
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.deltas import TextDelta
from segue_ingress.parsing.parser import OutputParser
from tests.services.ingress.support.parsing import Calls, parse, split, total

STRINGS = {"properties": {"s": {"type": "string"}, "t": {"type": "string"}}}
PLAN = OutputPlan(tools={"f": JsonSchema(STRINGS), "g": JsonSchema({})}, reasoning=THINK)
F = '{"name": "f", "arguments": {"a": 1.50}}'
G = '{"parameters":{},"name":"g"}'
CALL_F = ("f", '{"a": 1.50}')
CALL_G = ("g", "{}")
BLOCK_F = f"<tool_call>{F}</tool_call>"
BLOCK_G = f"<tool_call>{G}</tool_call>"
DSML = CALL_FORMATS["deepseek_v4"]


def qwen(parameters: str, name: str = "f") -> str:
    return f"<tool_call>\n<function={name}>\n{parameters}\n</function>\n</tool_call>"


@pytest.mark.parametrize(
    ("call_format", "text", "content", "calls"),
    [
        (HERMES, f"<tool_call>\n{F}\n</tool_call>\n{BLOCK_G}\n", "", [CALL_F, CALL_G]),
        (HERMES, f"a < b.\n{BLOCK_F}", "a < b.", [CALL_F]),
        (HERMES, f"<tool_call>[{F}, {G}]</tool_call> Done.", "Done.", [CALL_F, CALL_G]),
        (HERMES, f"<tool_call>{F}\n</tool_", "", [CALL_F]),
        (HERMES, f"<tool_call>{{<tool_call>{F}", "<tool_call>{", [CALL_F]),
        (HERMES, '<tool_call>{"name": "g"}', "", [CALL_G]),
        (HERMES, '<tool_call>{"name": "g", "arguments": null}', "", [CALL_G]),
        (HERMES, '<tool_call>{"name": "g", "arguments": "{}"}', "", [CALL_G]),
        (HERMES, f"<tool_call>\n{F}\n{G}\n</tool_call>", "", [CALL_F, CALL_G]),
        (HERMES, '<tool_call>{"name": "Unknown", "arguments": {}}', "", [("Unknown", "{}")]),
        (HERMES, f"<tool_call>{F[:-2]}</tool_call>", "", [CALL_F]),
        (LLAMA3, G, "", [CALL_G]),
        (LLAMA3, f"Sure.<|python_tag|>{F}; {G}", "Sure.", [CALL_F, CALL_G]),
        (MISTRAL_NEMO, f'[TOOL_CALLS] [{F[:-1]}, "id": "abcdefghi"}}, {G}]', "", [CALL_F, CALL_G]),
        (MISTRAL_ARGS, '[TOOL_CALLS]f[ARGS]{"a": 1.50}[TOOL_CALLS]g[CALL_ID]abc[ARGS]{}', "", [CALL_F, CALL_G]),
        (QWEN3_CODER, "Look.\n<function=g>\n</function>\n</tool_call>", "Look.", [CALL_G]),
        (QWEN3_CODER, "<tool_call><function=g></function><function=h></function>", "", [CALL_G, ("h", "{}")]),
        (QWEN3_CODER, BLOCK_F + qwen('{"a": 1.50}'), "", [CALL_F, CALL_F]),
        (MINIMAX_M2, "<invoke name=f><parameter name='a'>1.50</parameter></invoke>", "", [CALL_F]),
        (MINIMAX_M2, '<invoke name="g"/><invoke name="g" />', "", [CALL_G, CALL_G]),
        (MISTRAL_ARGS, "[TOOL_CALLS]g[ARGS][TOOL_CALLS]h[ARGS]", "", [CALL_G, ("h", "{}")]),
        (LLAMA3, f'{F} {{"a": 1}}', ' {"a": 1}', [CALL_F]),
        (QWEN3_CODER, "<function=g></function><function=?>", "<function=?>", [CALL_G]),
        (GLM47, "<tool_call>g</tool_call><tool_call>g\n</tool_call>", "", [CALL_G, CALL_G]),
        (KIMI_K2, "<|tool_call_begin|> g:12 <|tool_call_argument_begin|> {} <|tool_call_end|>", "", [CALL_G]),
        (GEMMA4, '<|tool_call>call:f{a b:[None],1:<|"|>"<|"|>}', "", [("f", '{"a b":[null],"1":"\\""}')]),
    ],
)
def test_calls_are_recognised(call_format: CallFormat, text: str, content: str, calls: Calls) -> None:
    plan = replace(PLAN, call_format=call_format)
    assert parse(plan, text) == parse(plan, [text]) == ("", content, calls)
    assert parse(replace(plan, parallel=False), text).calls == calls[:1]


@pytest.mark.matrix
@pytest.mark.parametrize(
    "call_format", [call_format for call_format in CALL_FORMATS.values() if not call_format.channels]
)
@pytest.mark.parametrize(
    "body", ["[]", "print(1)", " tags hold calls.", '{"name": ["f"]}', '{"name": "f", "arguments": [1]}', '{"a": 1}']
)
def test_markup_that_begins_no_call_is_text(call_format: CallFormat, body: str) -> None:
    text = f" Well, \n{call_format.start_marker}{body}{call_format.end_marker} "
    assert parse(replace(PLAN, call_format=call_format), text) == ("", text, [])


@pytest.mark.parametrize(
    ("call_format", "text"),
    [
        *((LLAMA3, text) for text in ('{"name": "f"}', '{"name": "f", "age": 3}', f"Write {G}")),
        *((QWEN3_CODER, text) for text in ("<function=other>\n</function>", "Write <function=f> to call it.")),
        *((GLM47, text) for text in ("Write <tool_call>...</tool_call>", "It uses <tool_call> tags")),
    ],
)
def test_similar_text_is_not_a_call(call_format: CallFormat, text: str) -> None:
    assert parse(replace(PLAN, call_format=call_format), text) == ("", text, [])


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("{'a': 'it\\'s \"b\"', b: True}", {"a": 'it\'s "b"', "b": True}),
        ('{"a": "two\nlines\t"}', {"a": "two\nlines\t"}),
        (r'{"a": "C:\users\x64 \d+ \u00e9"}', {"a": "C:\\users\\x64 \\d+ é"}),
        ('{"a": [1, ",]",],\n}', {"a": [1, ",]"]}),
        ('{"a": NaN, "b": "</tool_call>"}', {"a": "NaN", "b": "</tool_call>"}),
    ],
)
def test_slips_in_json_are_repaired(written: str, value: dict[str, Any]) -> None:
    assert parse(PLAN, f'<tool_call>{{"name": "f", "arguments": {written}}}').decoded_calls == [("f", value)]


@pytest.mark.parametrize(
    ("schema", "written", "value"),
    [
        ({"type": "string"}, "12", "12"),
        ({"type": "string"}, "null", "null"),
        ({"type": "string"}, "\n  a\n", "\n  a\n"),
        ({"type": "string"}, "a\n</parameter>\nb </function>", "a\n</parameter>\nb </function>"),
        ({"type": "string"}, "a\n<parameter=other>\nb", "a\n<parameter=other>\nb"),
        ({"enum": ["1", "2"]}, "1", "1"),
        ({"$ref": "#/$defs/text"}, "[1]", "[1]"),
        ({"$ref": "#/$defs/loop"}, "[1]", [1]),
        ({"type": "integer"}, " 12 ", 12),
        ({"type": "integer"}, "twelve", "twelve"),
        ({"type": "integer"}, "None", None),
        ({"type": "boolean"}, "True", True),
        ({"type": "array"}, "['a\\x00', {'k': None}]", ["a\0", {"k": None}]),
        ({"type": "string", "nullable": True}, "null", None),
        ({"type": ["string", "null"]}, "none", "none"),
        ({"anyOf": [{"type": "string"}, {"type": "null"}]}, "12", "12"),
        ({"anyOf": [{"type": "string"}, {"type": "array"}]}, "[1]", [1]),
        ({"anyOf": [{"type": "string"}, {"type": "array"}]}, "[a link](b)", "[a link](b)"),
        ({}, "1.5", 1.5),
        ({}, "007", "007"),
    ],
)
def test_values_get_the_types_of_their_schema(schema: dict[str, Any], written: str, value: object) -> None:
    definitions = {"text": {"type": "string"}, "loop": {"anyOf": [{"$ref": "#/$defs/loop"}] * 2}}
    parameters = {"allOf": [{"properties": {"a": schema}}], "$defs": definitions}
    plan = OutputPlan(tools={"f": JsonSchema(parameters)}, call_format=QWEN3_CODER)
    text = qwen(f"<parameter=a>\n{written}\n</parameter>")
    assert parse(plan, text).decoded_calls == parse(plan, [text]).decoded_calls == [("f", {"a": value})]


@pytest.mark.parametrize(
    ("kind", "written", "value"),
    [
        ("integer", '"2"', 2),
        ("integer", '"two"', "two"),
        ("integer", '"true"', "true"),
        ("boolean", '"True"', True),
        ("array", '"[1, 2]"', [1, 2]),
        ("array", '["2"]', ["2"]),
        ("string", "1.10", "1.10"),
        ("string", "null", None),
        (["string", "integer"], '"2"', "2"),
    ],
)
def test_json_values_are_quoted_as_their_schema_says(kind: str | list[str], written: str, value: object) -> None:
    tools = {"f": JsonSchema({"properties": {"a": {"type": kind}}})}
    arguments = f'{{"a": {written} , "b": "2"}}'
    for call_format in (HERMES, HARMONY, GEMMA4):
        text = (
            call_format.opening
            + call_format.head % "f"
            + arguments.replace('"', '<|"|>' if call_format is GEMMA4 else '"')
        )
        parsed = parse(OutputPlan(tools=tools, call_format=call_format), text)
        assert parsed.decoded_calls == [("f", {"a": value, "b": "2"})]


def test_a_string_flag_types_the_values_that_the_schema_does_not() -> None:
    values = [("a", "true"), ("b", "false"), ("s", "false")]
    tags = "".join(f'<｜DSML｜parameter name="{key}" string="{flag}">1</｜DSML｜parameter>' for key, flag in values)
    text = f"{DSML.opening}{DSML.head % 'f'}{tags}{DSML.tail}{DSML.closing}"
    assert parse(replace(PLAN, call_format=DSML), text).decoded_calls == [("f", {"a": "1", "b": 1, "s": "1"})]


@pytest.mark.parametrize(
    ("call_format", "text"),
    [
        (QWEN3_CODER, qwen("<parameter=s>\na\n<parameter=t>\nb")),
        (GLM47, "<tool_call>f<arg_key>s</arg_key><arg_value>a<arg_key>t</arg_key>b</arg_value></tool_call>"),
        (MINIMAX_M2, '<invoke name="f"><parameter name="s">a</parameter><parameter name="t">b</invoke>'),
    ],
)
def test_missing_tags_are_tolerated(call_format: CallFormat, text: str) -> None:
    assert parse(replace(PLAN, call_format=call_format), text * 2).decoded_calls == [("f", {"s": "a", "t": "b"})] * 2


def test_a_limit_leaves_a_value_open_even_at_text_that_resembles_the_end_of_the_call() -> None:
    text = "<tool_call><function=f><parameter=s>\n<function>a</function>"
    _, content, [(_, arguments)] = parse(replace(PLAN, call_format=QWEN3_CODER), text, cut_short=True)
    assert not content
    assert not arguments.endswith("}")


def test_looking_up_types_does_not_grow_with_the_schema() -> None:
    class Huge(dict[str, Any]):
        def refuse(self) -> Any:
            raise AssertionError("the parser went through all of it")

        __iter__ = __repr__ = items = refuse

    long_name = "x" * 1_000
    properties = Huge(s={"type": ["string", Huge()]}, t={"$ref": f"#/{long_name}"})
    parameters = {"properties": properties, long_name: {"type": "string"}}
    plan = OutputPlan(tools={"f": JsonSchema(parameters)}, call_format=GLM47)
    assert parse(plan, GLM47.spell([("f", {"s": 1, "t": 1})])).decoded_calls == [("f", {"s": "1", "t": 1})]


def test_marker_inside_constrained_content_is_content() -> None:
    assert parse(replace(PLAN, constraint=JsonSchema({})), f"x{BLOCK_F}") == ("", f"x{BLOCK_F}", [])


def test_calls_that_the_client_has_ruled_out_are_dropped() -> None:
    text = f"Hm. {BLOCK_F}{BLOCK_G}"
    assert parse(replace(PLAN, tools={}, exclusive=True), text) == ("", "Hm.", [])
    assert parse(replace(PLAN, tools={"g": JsonSchema({})}, exclusive=True), text) == ("", "Hm.", [CALL_G])
    assert parse(replace(PLAN, tools={}), text) == ("", text, [])


def test_reasoning_is_separated() -> None:
    assert parse(PLAN, "<think>\nHm.\n</think>\n\nYes.") == ("Hm.", "Yes.", [])
    assert parse(PLAN, "<think>Cut </thi") == ("Cut </thi", "", [])
    assert parse(PLAN, "Use <think>a</think>") == ("", "Use <think>a</think>", [])
    opened = OutputPlan(reasoning=THINK, reasoning_open=True)
    assert parse(opened, "Hm.</think>Yes.") == parse(opened, "<think>\nHm.</think>Yes.") == ("Hm.", "Yes.", [])


def test_a_call_inside_reasoning_counts_only_if_the_model_ends_there() -> None:
    thought = f"Hm.\n{BLOCK_G}"
    assert parse(PLAN, f"<think>{thought}\n{BLOCK_F}\n") == ("Hm.", "", [CALL_G, CALL_F])
    assert parse(PLAN, f"<think>{thought} No.\n{BLOCK_F}") == (f"{thought} No.", "", [CALL_F])
    assert parse(PLAN, f"<think>{thought}</think>{BLOCK_F}") == (thought, "", [CALL_F])
    assert parse(PLAN, f"<think>{thought}", cut_short=True) == (thought, "", [])
    draft = '<tool_call>{"name": "f", "arguments": {"s": "a'
    assert parse(PLAN, f"<think>{draft}") == (draft, "", [])
    assert parse(PLAN, f"<think>{draft}</think>Yes.") == (draft, "Yes.", [])
    parser = OutputParser(PLAN)
    assert total(parser.feed(f"<think>{thought}")) == ("Hm.", "", [])
    assert total(parser.feed(" Or not.")) == (f"\n{BLOCK_G} Or not.", "", [])


NEXT = "<|end|><|start|>assistant"
LONG = "word " * 120


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"<|channel|>analysis<|message|>Hm.{NEXT}<|channel|>final<|message|>a <|end|> b", ("Hm.", "a <|end|> b", [])),
        (
            f"<|channel|>commentary<|message|>A{NEXT} to=functions.g<|channel|>commentary<|message|>",
            ("", "A", [CALL_G]),
        ),
        ('<|channel|>analysis to=functions.f code<|message|>{"a": 1.50}', ("", "", [CALL_F])),
        ("<|channel|>analysis to=python<|message|>print(1)", ("", "", [("python", "print(1)")])),
        ('<|channel|>commentary to=functions.f <|constrain|>json{"a": 1.50}', ("", "", [CALL_F])),
        ("<|channel|>final Yes.", ("", "Yes.", [])),
        (f"<|channel|>final {LONG}to=g<|message|>", ("", f"{LONG}to=g<|message|>", [])),
        (" Yes.", ("", " Yes.", [])),
    ],
)
def test_harmony_headers_decide_what_a_message_is(text: str, expected: tuple[str, str, Calls]) -> None:
    plan = replace(PLAN, call_format=HARMONY)
    assert parse(plan, text) == parse(plan, [text]) == expected


def test_only_a_possible_marker_is_held_back() -> None:
    assert OutputParser(PLAN).feed("Hello <tool") == [TextDelta("Hello")]


def test_a_forced_call_is_held_back_only_while_it_repeats_an_earlier_one() -> None:
    parser = OutputParser(replace(PLAN, forced=True))
    repeated_start = BLOCK_F.removesuffix("0}}</tool_call>")  # It ends in "1.5".
    assert total(parser.feed(BLOCK_F + repeated_start)).calls == [CALL_F]
    assert [getattr(delta, "text", None) for delta in parser.feed('1, "b"')] == [None, '{"a": 1.51, "b"']


def markup(call_format: CallFormat) -> list[str]:
    tags = [tag.replace("%s", "s") for tag in vars(call_format.arguments).values()]
    parts = [
        call_format.opening,
        call_format.header("f") + call_format.head % "f",
        call_format.tail,
        call_format.closing,
        call_format.content_opening,
    ]
    parts += vars(call_format.reasoning or THINK).values()
    return [*call_format.markers, *parts, *tags, call_format.opening + call_format.head % "f" + tags[0]]


FRAGMENTS = [F, G, F[:27], "<think>", "</think>", "<tool", "</tool_", " " * 70, "\\u00", *"{}[]\"',;:\\ \nf1é<"]


@pytest.mark.slow
@settings(max_examples=600)
@given(st.sampled_from(list(CALL_FORMATS.values())), st.data(), st.booleans(), st.booleans())
def test_result_is_independent_of_the_split(
    call_format: CallFormat, data: st.DataObject, forced: bool, cut: bool
) -> None:
    fragments = st.sampled_from(markup(call_format)) | st.sampled_from(FRAGMENTS)
    text = "".join(data.draw(st.lists(fragments, max_size=12)))
    pieces = split(text, data.draw(st.sets(st.integers(0, 999))))
    plan = replace(PLAN, call_format=call_format, reasoning=call_format.reasoning or THINK, forced=forced)
    whole = parse(plan, [text], cut_short=cut)
    assert parse(plan, pieces, cut_short=cut) == parse(plan, text, cut_short=cut) == whole
    if not (
        whole.calls or cut or call_format.channels or call_format.reasoning_recurs or text.lstrip().startswith("<think")
    ):
        assert whole.content == text


TEXTS = st.lists(st.sampled_from([*FRAGMENTS, *markup(HERMES)]), max_size=6).map("".join)


@pytest.mark.slow
@given(
    st.sampled_from([HERMES, LLAMA3, MISTRAL_NEMO, MISTRAL_ARGS, KIMI_K2]),
    st.dictionaries(TEXTS, TEXTS | st.lists(st.integers() | st.floats(-1e300, 1e300) | st.none()), max_size=3),
    st.sampled_from([None, 2]),
)
def test_forced_calls_are_verbatim_until_one_repeats(
    call_format: CallFormat, value: dict[str, Any], indent: int | None
) -> None:
    arguments = json.dumps(value, ensure_ascii=bool(indent), indent=indent)
    assert call_format.separator is not None
    calls = call_format.separator.join(call_format.head % name + arguments + call_format.tail for name in "fgf")
    parsed = parse(
        replace(PLAN, call_format=call_format, forced=True), call_format.opening + calls + call_format.closing
    )
    assert parsed == ("", "", [("f", arguments), ("g", arguments)])
