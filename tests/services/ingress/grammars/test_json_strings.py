"""Inside a JSON string, a grammar masks only what JSON or the schema forbids."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from llguidance import LLMatcher, LLTokenizer

from segue_ingress.conversation.constraints import ANY_OBJECT, JsonSchema
from segue_ingress.conversation.formats import CALL_FORMATS, GEMMA4, HERMES, QWEN3_CODER, CallFormat
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.grammars.grammar import build_grammar
from segue_ingress.parsing.value_types import type_of
from tests.services.ingress.support.child_processes import SharedGrammarCompiler
from tests.services.ingress.support.tool_schemas import record
from tests.support.grammar_replay import replay_in_vllms_llguidance

BYTES = LLTokenizer("byte")
STRING = {"type": "string"}
ESCAPES = r"est\u00e1 \u2013 \u00BF \ud83d\ude00 \u0000 \u001b \/ \" \\ \b \f \n \r \t 東京 😀" + "\x7f"

# Each schema has an unconstrained string where its answer has "%s".
PLACES: dict[str, tuple[dict[str, Any], str]] = {
    "property": (record(v=STRING), '{"v": "%s"}'),
    "JSON mode": (dict(ANY_OBJECT.schema), '{"v": [{"w": "%s"}]}'),
    "key": (dict(ANY_OBJECT.schema), '{"%s": 1}'),
    "further key": (record(v=STRING) | {"additionalProperties": True}, '{"v": "", "w%s": 1}'),
    "length": (STRING | {"maxLength": 500}, '"%s"'),
    "unknown format": (STRING | {"format": "path"}, '"%s"'),
    "beside a pattern": (record(a=STRING | {"pattern": "^a$"}, b=STRING), '{"a": "a", "b": "%s"}'),
    "union": ({"anyOf": [STRING | {"format": "date"}, {"enum": ["a", 1]}, STRING]}, '"%s"'),
    "recursion": ({"type": ["array", "string"], "items": {"$ref": "#"}}, '[[], ["%s"]]'),
    "intersection": ({"allOf": [{"properties": {"v": STRING}}, {"required": ["v"]}]}, '{"v": "%s"}'),
    "counted map": ({"additionalProperties": STRING, "minProperties": 1, "maxProperties": 2}, '{"v": "%s"}'),
    "key pattern": ({"patternProperties": {"^x-": STRING}, "additionalProperties": False}, '{"x-a": "%s"}'),
}


@cache
def _matcher(grammar: str) -> LLMatcher:
    matcher = LLMatcher(BYTES, grammar, log_level=0)
    assert not matcher.get_error()
    return matcher


def allows(grammar: str, text: str) -> bool:
    """Return whether each byte of a whole answer is in its mask."""
    matcher = _matcher(grammar).deep_copy()
    is_unmasked = all(matcher.compute_logit_bias()[byte] and matcher.consume_token(byte) for byte in text.encode())
    return is_unmasked and matcher.is_accepting()


def content_grammar(schema: dict[str, Any]) -> str:
    return build_grammar(OutputPlan(constraint=JsonSchema(schema, strict=True)))


def plans_with(schema: JsonSchema, call_format: CallFormat) -> Iterator[OutputPlan]:
    """Yield a plan for each way in which a grammar comes to enforce a tool's schema."""
    yield OutputPlan(tools={"f": schema}, call_format=call_format, forced=True)
    yield OutputPlan(tools={"f": schema}, call_format=call_format, constraint=ANY_OBJECT)
    yield OutputPlan(tools={"f": schema}, call_format=call_format)


def spellings(character: str) -> st.SearchStrategy[str]:
    units = character.encode("utf-16-be").hex(" ", 2).split()
    escapes = ["".join(rf"\u{case(unit)}" for unit in units) for case in (str.lower, str.upper)]
    shortest = json.dumps(character, ensure_ascii=False)[1:-1]
    return st.sampled_from([shortest, shortest.replace("/", r"\/"), *escapes])


CHARACTERS = st.characters(codec="utf-8") | st.sampled_from('"\\/\b\f\n\r\t\x00\x7f')
STRING_TEXTS = st.lists(CHARACTERS.flatmap(spellings), max_size=8).map("".join)


@pytest.mark.parametrize(("schema", "answer"), PLACES.values(), ids=PLACES)
@settings(max_examples=25)
@given(text=STRING_TEXTS)
def test_no_valid_continuation_of_a_string_is_masked(schema: dict[str, Any], answer: str, text: str) -> None:
    assert allows(content_grammar(schema), answer % (text + ESCAPES))


@pytest.mark.parametrize("text", ['a"b', "\n", "\x00", r"\q", r"\x41", r"\u12", r"\u00g0", r"\ud83d", r"\ude00", "\\"])
def test_an_invalid_string_is_masked(text: str) -> None:
    assert not allows(content_grammar(STRING), f'"{text}"')


@pytest.mark.matrix
@pytest.mark.parametrize("name", [name for name, call_format in CALL_FORMATS.items() if call_format is not GEMMA4])
async def test_every_call_can_have_every_escape(name: str) -> None:
    """The formats with tags write JSON only within arrays and objects, and Gemma 4's has no escapes at all."""
    call_format = CALL_FORMATS[name]
    answer = call_format.spell([("f", {"v": ["%s"]})]) % ESCAPES
    for plan in plans_with(JsonSchema(record(v={"type": "array", "items": STRING}), strict=True), call_format):
        assert allows(await SharedGrammarCompiler().compile(plan, "t"), answer)


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        (STRING | {"minLength": 2, "maxLength": 2}, [r'"\ud83d\ude00\n"', '"é😀"'], [r'"\ud83d\ude00"', r'"\/\/\/"']),
        ({"enum": ["Zürich", "a/b"]}, ['"Zürich"', r'"Z\u00FCrich"', r'"a\/b"'], [r'"Z\u00f6rich"']),
        ({"const": {"é": ["\x1b[0m\x7f"]}}, [r'{"\u00e9": ["\u001b[0m\u007f"]}'], ['{"é": ["[0m"]}']),
        (
            {"properties": {"a": {"const": 1}}, "additionalProperties": True},
            [r'{"a": 1, "\u0062": 2}'],
            [r'{"a": 1, "\u0061": 2}'],
        ),
    ],
    ids=["length", "enum", "control characters", "repeated key"],
)
def test_an_escape_stands_for_its_character(schema: dict[str, Any], valid: list[str], invalid: list[str]) -> None:
    assert [text for text in valid + invalid if allows(content_grammar(schema), text)] == valid


@pytest.mark.parametrize(
    ("pattern", "valid", "invalid"),
    [
        (r"^(a\u0001b|c)$", ["c", "a\x01b"], ["ab"]),
        (r"^a[\x01\x02]?$", ["a", "a\x02"], ["a\x03"]),
        (r"^\x1b\[0m$", ["\x1b[0m"], ["[0m"]),
        (r"^[^\x00-\x1f]+$", ["ü"], ["\n"]),
        (r"^[\x00-\x7f]+$", ["a\n"], ["ü"]),
    ],
)
async def test_a_pattern_may_name_a_control_character(pattern: str, valid: list[str], invalid: list[str]) -> None:
    schema = JsonSchema(record(v=STRING | {"pattern": pattern}), strict=True)
    grammar = await SharedGrammarCompiler().compile(OutputPlan(tools={"f": schema}, forced=True), "t")
    assert [text for text in valid + invalid if allows(grammar, HERMES.spell([("f", {"v": text})]))] == valid


@pytest.mark.parametrize("value", [None, True, 10, [1], {}], ids=str)
def test_a_free_string_between_tags_leaves_room_for_another_type(value: object) -> None:
    """llguidance exceeds its limits only while it computes a mask, and not if it merely consumes the text."""
    schema = JsonSchema(record(v={"type": ["string", type_of(value)]}), strict=True)
    grammar = build_grammar(OutputPlan(tools={"f": schema}, forced=True, call_format=QWEN3_CODER))
    for each in (value, "nullable", "10 m"):
        assert allows(grammar, QWEN3_CODER.spell([("f", {"v": each})]))


def test_a_pattern_lets_no_escape_begin_that_could_end_only_as_a_control_character() -> None:
    matcher = _matcher(content_grammar(STRING | {"pattern": "^Z"})).deep_copy()
    assert matcher.consume_tokens(list(b'"Z\\')) and not matcher.compute_logit_bias()[ord("u")]


@pytest.mark.vllm
def test_the_llguidance_of_vllm_allows_the_same_strings() -> None:
    """It gets each grammar as the remote engine sends it, and as a host that cannot import the worker's passes it."""
    to_lark = pytest.importorskip("segue_worker.engines.remote.lark").to_lark
    file_name = STRING | {"pattern": r'^[^<>:"/\\|?*]+$'}
    answers = [(schema, answer % ESCAPES, True) for schema, answer in PLACES.values()]
    answers += [({"enum": ["é/"]}, r'"\u00E9\/"', True), (file_name, '"é"', True), (file_name, r'"..\\x"', False)]
    cases = []
    for schema, text, expected in answers:
        grammar = content_grammar(schema)
        cases += [(grammar, text, expected), (to_lark(grammar, stop_token_ids=[256]), text, expected)]
    replay_in_vllms_llguidance(cases)
