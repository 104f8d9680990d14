"""Without `strict`, a schema loses only the keywords that cannot be compiled. With it, the error names the culprit."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from llguidance import LLMatcher, LLTokenizer

from segue_ingress.conversation.constraints import JsonSchema, Regex
from segue_ingress.conversation.formats import GEMMA4, HERMES, QWEN3_CODER, CallFormat
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.errors import ApiError
from segue_ingress.grammars import compiler_process
from segue_ingress.grammars.compiler import GrammarCompiler
from tests.support.hostile_schemas import reference_chain

BYTES = LLTokenizer("byte")
NOTATIONS = pytest.mark.parametrize("spelling", [HERMES, QWEN3_CODER, GEMMA4], ids=["JSON", "tagged", "raw strings"])
SHORT = {"type": "string", "maxLength": 3}
FLAGS = {"type": "object", "properties": {name: {"type": "boolean"} for name in "abc"}}


@pytest.fixture(scope="module")
async def compiler() -> AsyncIterator[GrammarCompiler]:
    compiler = GrammarCompiler()
    yield compiler
    await compiler.aclose()


def accepts(grammar: str, text: str) -> bool:
    matcher = LLMatcher(BYTES, grammar, log_level=0)
    assert not matcher.get_error()
    return matcher.consume_tokens(list(text.encode())) and matcher.is_accepting()


def holding(schema: object) -> dict[str, Any]:
    return {"type": "object", "properties": {"v": schema, "w": {"enum": [1]}}, "required": ["v", "w"]}


FAULTS = {  # A schema, a value that it must allow, and one that its other keywords must still forbid.
    "word boundary": (SHORT | {"pattern": r"^a\b"}, "b", "long"),
    "lookahead": (SHORT | {"pattern": "^(?!b)"}, "b", "long"),
    "backreference": (SHORT | {"pattern": r"(a)\1"}, "b", "long"),
    "invalid value": (SHORT | {"minLength": "one"}, "b", "long"),
    "too large a value": (SHORT | {"minLength": 2**63}, "b", "long"),
    "unknown type": ({"type": "text", "enum": ["a"]}, "a", "b"),
    "draft 3": (FLAGS | {"required": True}, {"a": True}, {"a": 1}),
    "invalid member": ({"type": "object", "properties": {"a": "int", "b": SHORT}}, {"a": 1}, {"b": "long"}),
    "invalid key pattern": (FLAGS | {"patternProperties": {"(": {}}}, {"z": 1}, {"a": 1}),
    "contradiction": ({"type": "integer", "minimum": 2, "maximum": 1}, 2, 0),
    "dangling reference": (SHORT | {"$ref": "#/$defs/missing"}, "b", "long"),
    "external reference": (SHORT | {"$ref": "https://example.org/a"}, "b", "long"),
}


@pytest.mark.matrix
@NOTATIONS
@pytest.mark.parametrize(("schema", "valid", "invalid"), FAULTS.values(), ids=FAULTS)
async def test_only_the_faulty_keyword_is_dropped(
    compiler: GrammarCompiler, spelling: CallFormat, schema: Any, valid: Any, invalid: Any
) -> None:
    def plan(strict: bool) -> OutputPlan:
        tools = {"good": JsonSchema({}, strict=True), "f": JsonSchema(holding(schema), strict)}
        return OutputPlan(tools=tools, forced=True, call_format=spelling)

    call = await compiler.compile(plan(strict=False), "a")
    content = await compiler.compile(OutputPlan(constraint=JsonSchema(holding(schema))), "a")
    for value, fits in [({"v": valid, "w": 1}, True), ({"v": invalid, "w": 1}, False), ({"v": valid, "w": 2}, False)]:
        assert accepts(call, spelling.spell([("f", value)])) == accepts(content, json.dumps(value)) == fits, value
    with pytest.raises(ApiError, match="cannot be enforced") as refusal:
        await compiler.compile(plan(strict=True), "a")
    assert refusal.value.message.startswith("The schema of the tool 'f'")


@pytest.mark.parametrize("spelling", [QWEN3_CODER, GEMMA4], ids=["tagged", "raw strings"])
async def test_a_keyword_that_fails_only_in_a_raw_notation(compiler: GrammarCompiler, spelling: CallFormat) -> None:
    tool = JsonSchema(holding(SHORT | {"minLength": 5}) | {"required": ["w"]})
    grammar = await compiler.compile(OutputPlan(tools={"f": tool}, forced=True, call_format=spelling), "a")
    assert accepts(grammar, spelling.spell([("f", {"v": "a", "w": 1})]))
    assert not accepts(grammar, spelling.spell([("f", {"v": "longer", "w": 1})]))


@NOTATIONS
@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        ({"type": "string", "pattern": r"^[a-z[\]_]+$"}, "a[]", "A"),
        ({"type": "string", "pattern": r"^{[[:digit:]]{2}}\Z"}, "{12}", "{1}"),
        ({"type": "string", "pattern": r"^\p{Lu}[^]\>$"}, "Ab>", "ab>"),
        ({"type": "string", "pattern": "^.+$"}, "one line", "one\rtwo"),
        (SHORT | {"$id": "#ticket"}, "b", "long"),
        (SHORT | {"$id": "#/properties/v"}, "b", "long"),
        ({"$id": "https://example.org/v", "$ref": "#/properties/w"}, 1, 2),
        ({"type": "array", "items": {"$ref": "#a"}, "definitions": {"a": SHORT | {"$id": "#a"}}}, ["b"], ["long"]),
        ({"anyOf": [{"type": "null"}, {"type": "object", "$ref": "#"}]}, {"v": None, "w": 1}, {"v": None, "w": 2}),
    ],
)
async def test_valid_spellings_are_enforced_even_with_strict(
    compiler: GrammarCompiler, spelling: CallFormat, schema: Any, valid: Any, invalid: Any
) -> None:
    plan = OutputPlan(tools={"f": JsonSchema(holding(schema), strict=True)}, forced=True, call_format=spelling)
    grammar = await compiler.compile(plan, "a")
    assert accepts(grammar, spelling.spell([("f", {"v": valid, "w": 1})]))
    assert not accepts(grammar, spelling.spell([("f", {"v": invalid, "w": 1})]))


FURTHER = {"properties": {"d": {"type": "boolean"}}, "required": ["d"]}


@NOTATIONS
@pytest.mark.parametrize(
    "keywords",
    [
        {"if": {"required": ["a"]}, "then": FURTHER},
        {"if": {"required": ["b"]}, "else": {"$ref": "#/$defs/further"}, "$defs": {"further": FURTHER}},
        {"dependentSchemas": {"a": FURTHER}},
        {"dependentRequired": {"a": ["d"]}},
        {"dependencies": {"a": ["d"]}},
        {"unevaluatedProperties": {"type": "boolean"}},
    ],
    ids=lambda keywords: " ".join(keywords),
)
async def test_an_ignored_keyword_does_not_forbid_its_properties(
    compiler: GrammarCompiler, spelling: CallFormat, keywords: Any
) -> None:
    plan = OutputPlan(tools={"f": JsonSchema(FLAGS | keywords)}, forced=True, call_format=spelling)
    grammar = await compiler.compile(plan, "a")
    assert accepts(grammar, spelling.spell([("f", {"a": True, "d": True})]))
    assert not accepts(grammar, spelling.spell([("f", {"a": 1, "d": True})]))


async def test_a_condition_can_add_a_property_to_an_inner_object(compiler: GrammarCompiler) -> None:
    schema = holding(FLAGS) | {"if": {"required": ["w"]}, "then": {"properties": {"v": FURTHER}}}
    grammar = await compiler.compile(OutputPlan(constraint=JsonSchema(schema)), "a")
    assert accepts(grammar, '{"v": {"d": true}, "w": 1}')


@pytest.mark.parametrize("target", ["#/properties/v", "#/$defs/a"])
async def test_a_circular_reference_is_dropped(compiler: GrammarCompiler, target: str) -> None:
    schema = holding({"$ref": target}) | {"$defs": {"a": {"allOf": [{"$ref": "#/properties/v"}]}}}
    content = await compiler.compile(OutputPlan(constraint=JsonSchema(schema)), "a")
    assert accepts(content, '{"v": 5, "w": 1}') and not accepts(content, '{"v": 5, "w": 2}')
    call = await compiler.compile(OutputPlan(tools={"f": JsonSchema(schema)}, forced=True, call_format=HERMES), "a")
    assert accepts(call, HERMES.spell([("f", {"v": 5, "w": 1})]))
    with pytest.raises(ApiError, match="cannot be enforced"):
        await compiler.compile(OutputPlan(constraint=JsonSchema(schema, strict=True)), "a")


async def test_a_recursive_reference_outlasts_its_sibling(compiler: GrammarCompiler) -> None:
    schema = holding({"$ref": "#", "type": ["object", "null"]}) | {"required": ["w"]}
    grammar = await compiler.compile(OutputPlan(constraint=JsonSchema(schema)), "a")
    assert accepts(grammar, '{"v": {"w": 1}, "w": 1}') and not accepts(grammar, '{"v": {"w": 2}, "w": 1}')


@NOTATIONS
@pytest.mark.parametrize(
    "schema",
    [
        FLAGS | {"minProperties": 1},
        FLAGS | {"minProperties": 2, "required": ["a"]},
        FLAGS | {"minProperties": 2},
        FLAGS | {"minProperties": 1, "maxProperties": 2},
        FLAGS | {"minProperties": 1, "additionalProperties": True},
        {"allOf": [FLAGS, {"minProperties": 1}]},
        {"type": "object", "minProperties": 1},
    ],
)
async def test_min_properties_needs_no_invented_key(
    compiler: GrammarCompiler, spelling: CallFormat, schema: Any
) -> None:
    plan = OutputPlan(tools={"f": JsonSchema(schema)}, forced=True, call_format=spelling)
    grammar = await compiler.compile(plan, "a")
    assert accepts(grammar, spelling.spell([("f", {"a": True, "b": True})]))
    assert not accepts(grammar, spelling.spell([("f", {})]))


@NOTATIONS
@pytest.mark.parametrize(
    "schema",
    [
        {"type": "array"},
        {"$ref": "#/missing"},
        {"$ref": "#"},
        {"allOf": [False]},
        {"properties": [1]},
        pytest.param({"properties": {"a": {"const": "a" * 1_200_000}}}, marks=pytest.mark.slow, id="huge"),
        pytest.param(reference_chain(), marks=pytest.mark.slow, id="stack overflow"),
    ],
)
async def test_a_useless_tool_schema_allows_any_arguments(
    compiler: GrammarCompiler, spelling: CallFormat, schema: Any
) -> None:
    tools = {"f": JsonSchema(schema), "g": JsonSchema(holding(SHORT), strict=True)}
    grammar = await compiler.compile(OutputPlan(tools=tools, constraint=Regex("x"), call_format=spelling), "a")
    assert accepts(grammar, spelling.spell([("f", {"any": "thing"})]))
    assert not accepts(grammar, spelling.spell([("g", {"any": "thing"})]))


async def test_an_error_names_the_part_that_failed(compiler: GrammarCompiler) -> None:
    bad = JsonSchema(holding({"uniqueItems": True}), strict=True)
    good = JsonSchema(FLAGS, strict=True)
    for tool, constraint, subject, param in [
        (bad, good, "The schema of the tool 'f' cannot", "tools"),
        (good, bad, "The output format cannot", "text.format"),
        (good, Regex("("), "The output format cannot", "text.format"),
    ]:
        with pytest.raises(ApiError) as refusal:
            await compiler.compile(OutputPlan(tools={"e": good, "f": tool}, constraint=constraint), "a", "text.format")
        assert refusal.value.message.startswith(subject) and refusal.value.param == param


def test_the_search_takes_few_checks_for_each_of_many_tools(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiler_process, "limit_cpu", lambda _: None)
    checks = []

    def check(plan: OutputPlan) -> str:
        checks.append(plan)
        return compiler_process._check_as_json(plan)

    tools = {f"t{i}": JsonSchema(holding(SHORT | {"pattern": rf"\b{i}", "title": str(i)})) for i in range(128)}
    repaired = compiler_process._repair(OutputPlan(tools=tools, forced=True), check)
    assert list(repaired.tools.values()) == [JsonSchema(holding(SHORT))] * len(tools)
    assert len(checks) < 4 * len(tools)
