r"""Constrained JSON has no `\u` escapes, and a schema that would need one is refused before the answer begins."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from llguidance import LLMatcher, LLTokenizer

from segue_ingress.conversation.constraints import ANY_OBJECT, JsonSchema
from segue_ingress.conversation.formats import CALL_FORMATS, GEMMA4, HERMES, QWEN3_CODER, CallFormat
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.errors import ApiError
from tests.services.ingress.support.child_processes import SharedGrammarCompiler

BYTES = LLTokenizer("byte")
STRING = {"type": "string"}


def holding(schema: object, *, strict: bool = True) -> JsonSchema:
    return JsonSchema({"type": "object", "properties": {"v": schema}, "required": ["v"]}, strict)


def plans_with(schema: JsonSchema, call_format: CallFormat) -> Iterator[OutputPlan]:
    """Yield a plan for each way in which a grammar comes to enforce a tool's schema."""
    yield OutputPlan(tools={"f": schema}, call_format=call_format, forced=True)
    yield OutputPlan(tools={"f": schema}, call_format=call_format, constraint=ANY_OBJECT)
    if schema.strict:
        yield OutputPlan(tools={"f": schema}, call_format=call_format)


async def can_begin_with(plan: OutputPlan, text: str) -> bool:
    matcher = LLMatcher(BYTES, await SharedGrammarCompiler().compile(plan, "t"), log_level=0)
    assert not matcher.get_error()
    return matcher.consume_tokens(list(text.encode()))


async def assert_has_no_unicode_escapes(plan: OutputPlan, answer: str) -> None:
    """`answer` has "Zürich" in a JSON string."""
    assert await can_begin_with(plan, answer.replace("Zürich", r"Zürich 東京 😀 \" \\ \b \f \n \r \t"))
    assert not await can_begin_with(plan, answer.partition("Zürich")[0] + r"Z\u")


@pytest.mark.matrix
@pytest.mark.parametrize("name", [name for name, call_format in CALL_FORMATS.items() if call_format is not GEMMA4])
async def test_no_call_has_a_unicode_escape(name: str) -> None:
    """The formats with tags write JSON only within arrays and objects, and Gemma 4's has no escapes at all."""
    call_format = CALL_FORMATS[name]
    for plan in plans_with(holding({"type": "array", "items": STRING}), call_format):
        await assert_has_no_unicode_escapes(plan, call_format.spell([("f", {"v": ["Zürich"]})]))


@pytest.mark.parametrize(
    ("schema", "answer"),
    [
        (ANY_OBJECT, '{"v": "Zürich"}'),
        (ANY_OBJECT, '{"Zürich": 1}'),
        (holding(STRING), '{"v": "Zürich"}'),
        (holding(STRING | {"maxLength": 40}, strict=False), '{"v": "Zürich"}'),
        (holding(STRING | {"pattern": "^Z"}), '{"v": "Zürich"}'),
    ],
    ids=["JSON mode", "a key", "strict", "lenient", "pattern"],
)
async def test_no_output_format_has_a_unicode_escape(schema: JsonSchema, answer: str) -> None:
    await assert_has_no_unicode_escapes(OutputPlan(constraint=schema), answer)


@pytest.mark.parametrize("strict", [True, False])
@pytest.mark.parametrize(
    ("schema", "named"),
    [
        ({"const": "a\x00b"}, r'value "a\u0000b"'),
        ({"enum": [",", "a\x1f"]}, r'value "a\u001f"'),
        ({"anyOf": [{"type": "null"}, {"const": {"keys": ["a\x7f"]}}]}, r'value "a\u007f"'),
        (STRING | {"pattern": r"^a[\x01\x02]$"}, r'pattern "^a[\\x01\\x02]$"'),
        (STRING | {"pattern": r"^(a\u0001b|c)$"}, r'pattern "^(a\\u0001b|c)$"'),
        ({"$ref": "#/properties/v/x", "x": {"const": "\x1b[0m"}}, r'value "\u001b[0m"'),
    ],
    ids=["const", "enum", "nested", "pattern", "alternative", "reference"],
)
async def test_a_schema_that_needs_a_control_character_is_refused(
    schema: dict[str, Any], named: str, strict: bool
) -> None:
    faulty = holding(schema, strict=strict)
    cases = [("response_format", "The output format", OutputPlan(constraint=faulty))]
    for plan in plans_with(faulty, HERMES):
        with_other_tool = replace(plan, tools={"other": holding(STRING), **plan.tools})
        cases.append(("tools", "The schema of the tool 'f'", with_other_tool))
    for param, part, plan in cases:
        with pytest.raises(ApiError) as refusal:
            await SharedGrammarCompiler().compile(plan, "t")
        assert (refusal.value.status, refusal.value.code, refusal.value.param) == (400, "invalid_schema", param)
        assert f"{part} cannot be enforced: the {named} needs a control character" in refusal.value.message


@pytest.mark.parametrize(
    ("call_format", "schema", "value"),
    [
        (HERMES, {"enum": ["\r\n", "\t"]}, "\r\n"),
        (HERMES, STRING | {"pattern": r"^[^\x00-\x1f]+$"}, "ü"),
        (HERMES, STRING | {"default": "\x00", "examples": ["\x1b"]}, "a"),
        (HERMES, STRING | {"$defs": {"unused": {"const": "\x00"}}}, "a"),
        (HERMES, {"const": {"\x01": 1}}, {"\x01": 1}),
        (QWEN3_CODER, {"const": "\x1b[0m"}, "\x1b[0m"),
        (GEMMA4, {"type": "array", "items": {"const": "\x1b[0m"}}, ["\x1b[0m"]),
    ],
    ids=["short escapes", "excluded", "annotations", "unused", "a key", "between tags", "raw string"],
)
async def test_a_control_character_that_needs_no_unicode_escape_is_allowed(
    call_format: CallFormat, schema: dict[str, Any], value: object
) -> None:
    for plan in plans_with(holding(schema), call_format):
        assert await can_begin_with(plan, call_format.spell([("f", {"v": value})]))
