"""A strict schema's grammar, and the check of finished output, agree with a validator."""

from __future__ import annotations

import json
import random
from functools import reduce
from itertools import product
from typing import Any

import jsonschema_rs
import pytest
from llguidance import LLMatcher, LLTokenizer

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.grammars.grammar import build_grammar
from segue_ingress.grammars.validation import is_valid, violated_keyword
from tests.services.ingress.support.tool_schemas import record

Json = dict[str, Any]
BYTES = LLTokenizer("byte")
STRING = {"type": "string"}
PATTERNS = [
    *(r'^[^"]+$', r"^[^\\]+$", r'^[^<>:"/\\|?*]+$', r'^[^"\n]*$', r"^[^\r\n]*$", r"^[^a]\\?$", r'^(?i)[^"A]+$'),
    *(r"^[\x00-\x20]+$", r"^\p{Cc}+$", r"^\P{P}+$", r"^[^\p{P}]+$", r'^[^\d"]+$', r"^[^\w\\]+$", r'[^"\\]', r"^[^]$"),
    *(r"^\S+$", r"^\W+$", r"^[\w\s]+$", r"^[ -~]+$", r"^[a-z\t]+$", r"^\d+$", "a", '"$', r"^a|/$"),
]
ALPHABET = 'aA1 /"\\\n\té'
NAMES = ["a", "b", "x1", "x2"]  # Values have their keys in this order, as grammars do.
SCALARS = [None, True, False, 0, 1, 4, -3, 1.5, "", "a", "ab", 'a"', "\\", "é\n", "2024-02-29"]


def grammar_of(schema: Json) -> LLMatcher:
    matcher = LLMatcher(BYTES, build_grammar(OutputPlan(constraint=JsonSchema(schema, strict=True))), log_level=0)
    assert not matcher.get_error(), schema
    return matcher


def accepts(grammar: LLMatcher, value: object) -> bool:
    matcher = grammar.deep_copy()
    return matcher.consume_tokens(list(json.dumps(value, ensure_ascii=False).encode())) and matcher.is_accepting()


@pytest.mark.parametrize("pattern", PATTERNS)
def test_a_pattern_allows_exactly_the_strings_that_match(pattern: str) -> None:
    schema = STRING | {"pattern": pattern}
    grammar = grammar_of(schema)
    validator = jsonschema_rs.validator_for(STRING | {"pattern": pattern.replace("[^]", "(?s:.)")})
    texts = ["", *ALPHABET, *map("".join, product(ALPHABET, repeat=2)), "..\\..\\x"]
    assert [text for text in texts if accepts(grammar, text) != validator.is_valid(text)] == []


@pytest.mark.parametrize("pattern", ["^a.b$", r"^a\\?.+b$", "^a(?:.|x)b$", "(?s)^a.b$", "^a(?s:.)b$", "^a[.]b$"])
def test_a_dot_matches_no_line_break_without_the_flag_s(pattern: str) -> None:
    grammar = grammar_of(STRING | {"pattern": pattern})
    others = '.é"\\\t'
    line_breaks = "\n\r\u2028\u2029"
    expected = "." if "[.]" in pattern else others + line_breaks * ("?s" in pattern)
    assert "".join(middle for middle in others + line_breaks if accepts(grammar, f"a{middle}b")) == expected


def random_schema(rng: random.Random, depth: int, unions: list[str]) -> Json:
    def some(**keywords: object) -> Json:
        return {keyword: value for keyword, value in keywords.items() if rng.random() < 0.4}

    def inner() -> Json:
        return random_schema(rng, depth - 1, unions)

    def count() -> int:
        return rng.randint(0, 3)

    match rng.choice(
        ["string", "number", "enum", "types", *(["array", "object", "object", "union"] * 2 * (depth > 0))]
    ):
        case "string":
            return STRING | some(minLength=count(), maxLength=count(), pattern=rng.choice(PATTERNS[:5]))
        case "number":
            bounds = some(minimum=count(), exclusiveMaximum=count() + 2, multipleOf=2)
            return {"type": rng.choice(["integer", "number"])} | bounds
        case "enum":
            return {"enum": rng.sample([*SCALARS, [1], {"a": "é"}], 4)} | some(maxLength=1, pattern="a", minimum=1)
        case "types":
            return some(type=rng.sample(["null", "boolean", "string", "integer"], 2), format="date")
        case "array":
            items = some(items=inner(), prefixItems=[inner()], minItems=count(), maxItems=count())
            return {"type": "array"} | items
        case "object":
            names = NAMES[: count()]
            return {
                "type": "object",
                "properties": {name: rng.choice([inner(), inner(), {"$ref": "#/$defs/tree"}]) for name in names},
                "required": [name for name in names if rng.random() < 0.3],
                "additionalProperties": rng.choice([False, True, inner()]),
            } | some(minProperties=count(), maxProperties=count(), patternProperties={"^x": rng.choice([STRING, {}])})
    return {rng.choice(unions): [inner(), inner()]}


def random_value(rng: random.Random, depth: int) -> object:
    kind = rng.choice(["scalar", "array", "object", "object"]) if depth else "scalar"
    if kind == "array":
        return [random_value(rng, rng.randrange(depth)) for _ in range(rng.randint(0, 3))]
    if kind == "object":
        return {name: random_value(rng, rng.randrange(depth)) for name in NAMES if rng.random() < 0.4}
    return rng.choice(SCALARS)


DEFINITIONS = {"$defs": {"tree": {"type": ["array", "integer", "string"], "items": {"$ref": "#/$defs/tree"}}}}


@pytest.mark.slow
def test_a_grammar_allows_exactly_the_valid_values(soak: bool) -> None:
    rng = random.Random(0)
    values = [*SCALARS, *(random_value(rng, 2) for _ in range(100))]
    valid_count = 0
    for _ in range(5_000 if soak else 100):
        schema = random_schema(rng, 2, ["anyOf"]) | DEFINITIONS
        valid = list(filter(jsonschema_rs.validator_for(schema, validate_formats=True).is_valid, values))
        try:
            grammar = grammar_of(schema)
        except ValueError as error:
            assert "no output can match" in str(error) and not valid, schema
            continue
        assert [value for value in values if accepts(grammar, value)] == valid, schema
        valid_count += len(valid)
    assert valid_count > 500


def test_the_check_of_finished_output_agrees_with_a_validator(soak: bool) -> None:
    rng = random.Random(0)
    values = [*SCALARS, *(random_value(rng, 2) for _ in range(30))]
    for _ in range(5_000 if soak else 100):
        schema = random_schema(rng, 2, ["anyOf", "oneOf", "allOf"]) | DEFINITIONS
        valid = list(filter(jsonschema_rs.validator_for(schema, validate_formats=True).is_valid, values))
        assert all(is_valid(value, schema) for value in valid), schema
        # Only within `oneOf` is every keyword checked, and no pattern left to the grammar.
        assert [value for value in values if is_valid(value, {"oneOf": [schema]} | DEFINITIONS)] == valid, schema


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        (STRING | {"format": "date"}, "2024-02-29", "2023-02-29"),
        (STRING | {"format": "email", "pattern": r"^(?!a)\S+$"}, "b@example.org", "a@example.org"),
        ({"oneOf": [STRING | {"format": "ipv4"}, STRING | {"format": "ipv6"}]}, "::1", "a"),
        ({"type": "integer", "nullable": True, "maximum": None}, None, "a"),
        ({"type": "number", "minimum": 1, "exclusiveMinimum": True}, 2, 1),
        ({"items": [STRING], "additionalItems": False}, ["a"], ["a", "b"]),
        ({"$ref": "#/$defs/Page[é]", "$defs": {"Page[é]": STRING}}, "a", 1),
        (STRING | {"pattern": r"^[\p{L} ]{1,255}$", "minLength": 2}, "éa", "é"),
        ({"$ref": "#name", "definitions": {"a": STRING | {"$id": "#name"}}}, "a", 1),
    ],
    ids=["leap year", "lookahead", "formats", "nullable", "draft 4", "draft 7", "generic", "large pattern", "anchor"],
)
def test_the_check_reads_the_schemas_that_clients_write(schema: Json, valid: object, invalid: object) -> None:
    assert is_valid(valid, schema) and not is_valid(invalid, schema)


def test_the_check_ends_for_costly_schemas_and_values() -> None:
    def nested(depth: int) -> object:
        return reduce(lambda inner, _: [inner], range(depth), None)

    def level(number: int) -> Json:
        return {"anyOf": [{"items": {"$ref": f"#/$defs/{number + 1}"}, "maxItems": size} for size in (3, 4)]}

    doubling = {"$ref": "#/$defs/0", "$defs": {str(number): level(number) for number in range(60)} | {"60": STRING}}
    assert not is_valid(nested(60), doubling)
    # Past its limits, the check trusts the grammar. It keeps a violation that it has found before.
    assert is_valid(nested(5_000), {"items": {"$ref": "#"}})
    overlapping = {"items": {"oneOf": [{"minimum": 0}, {"minimum": 99_999}]}}
    assert is_valid(list(range(99_999)), overlapping)
    assert not is_valid([99_999, *range(99_999)], overlapping)


def test_the_verdict_does_not_depend_on_the_callers_stack() -> None:
    """A background response is checked again when it is replayed, from another place."""
    schema = {"type": "array", "items": {"$ref": "#"}}

    def verdicts(frames: int) -> list[str | None]:
        if frames:
            return verdicts(frames - 1)
        return [violated_keyword("[" * depth + "1" + "]" * depth, schema) for depth in range(0, 400, 7)]

    assert verdicts(0) == verdicts(200)
    assert set(verdicts(0)) == {"type", None}


def one_of(*options: Json) -> Json:
    return {"oneOf": list(options)}


def array_of(item: Json) -> Json:
    return {"type": "array", "items": item}


def matching(pattern: str) -> Json:
    return STRING | {"pattern": pattern}


NUMBER = {"type": "number"}
HOST_OR_URI = one_of(STRING | {"format": "hostname"}, STRING | {"format": "uri"})
TOO_LARGE_PATTERN = r"^[^/]{1,255}$"
CELL = one_of(STRING, NUMBER, {"type": "null"})
COUNTRY = one_of(*({"const": f"C{number}", "title": "A country"} for number in range(250)))
KINDS = one_of(*(record(kind={"const": str(number)}, text=STRING) for number in range(40)))
VALID_OUTPUT: dict[str, tuple[Json, str]] = {
    "host name": (STRING | {"format": "hostname"}, '"r3--sn.example.com"'),
    "email": (STRING | {"format": "email"}, '"me@my--shop.com"'),
    "email in oneOf": (one_of(STRING | {"format": "email"}, {"type": "null"}), '"me@my--shop.com"'),
    "URI beside a host name": (HOST_OR_URI, '"https://example.com/a"'),
    "host name beside a URI": (HOST_OR_URI, '"r3--sn.example.com"'),
    "beside an unknown format": (one_of(STRING | {"format": "iri", "minLength": 1}, matching(r"^\d$")), '"1"'),
    "beside a large pattern": (one_of(matching(TOO_LARGE_PATTERN), matching("^/.+$")), '"/etc/hosts"'),
    "large pattern": (one_of(matching(TOO_LARGE_PATTERN), matching("^/.+$")), '"hosts"'),
    "named class": (matching("^[[:alnum:]_]+$"), '"user_1"'),
    "named class in oneOf": (one_of(matching("^[[:alnum:]_]+$"), NUMBER), '"user_1"'),
    "named class in a key": ({"patternProperties": {"^[[:alpha:]]+$": {}}, "additionalProperties": False}, '{"a": 1}'),
    "backtracking": (matching("^(?:(a|b|ab)*(?=c)|(ab)+$)") | {"format": "hostname"}, json.dumps("ab" * 30)),
    "beyond a float's range": (NUMBER, "1e999"),
    "beyond a decimal's range": (NUMBER, "1e" + "9" * 30),
    "beyond a float's precision": (NUMBER | {"exclusiveMaximum": 1}, "0." + "9" * 20),
    "many rows": (array_of(record(a=COUNTRY, b=CELL)), json.dumps([{"a": "C7", "b": None}] * 200)),
    "many cells": (array_of(CELL), json.dumps(list(range(10_500)))),
    "many of a tagged union": (array_of(KINDS), json.dumps([{"kind": "7", "text": "a"}] * 500)),
    "many patterns": (
        record(**{f"f{number}": matching(f"^{number}$") for number in range(200)}, cell=CELL),
        json.dumps({f"f{number}": str(number) for number in range(200)} | {"cell": 1}),
    ),
}


@pytest.mark.parametrize(("schema", "text"), VALID_OUTPUT.values(), ids=VALID_OUTPUT)
def test_valid_output_is_never_taken_for_a_violation(schema: Json, text: str) -> None:
    grammar = grammar_of(schema)
    assert grammar.consume_tokens(list(text.encode())) and grammar.is_accepting()
    assert violated_keyword(text, schema) is None


@pytest.mark.parametrize(
    ("schema", "value", "keyword"),
    [
        (one_of(matching("^a"), matching("b$")), "ab", "oneOf"),
        (one_of(matching(TOO_LARGE_PATTERN), matching("^a"), matching("b$")), "ab", "oneOf"),
        (one_of(STRING | {"format": "email"}, matching("@")), "me@example.org", "oneOf"),
        (record(a=HOST_OR_URI, b=STRING | {"format": "date"}), {"a": "a", "b": "2023-02-29"}, "format"),
        (matching("^(?!a)") | {"format": "email"}, "a@my--shop.com", "pattern"),
    ],
)
def test_a_proven_violation_is_found_even_beside_an_unknown(schema: Json, value: object, keyword: str) -> None:
    assert accepts(grammar_of(schema), value)
    assert violated_keyword(json.dumps(value), schema) == keyword


@pytest.mark.parametrize(
    "options",
    [
        [{"type": "integer"}, {"type": "number"}],
        [STRING, STRING | {"format": "date"}],
        [{"type": "object", "properties": {name: STRING}} for name in ("meow", "bark")],
    ],
)
def test_a_strict_one_of_with_an_alternative_that_is_never_valid_is_refused(options: list[Json]) -> None:
    schema = record(v={"oneOf": options})
    with pytest.raises(ValueError, match="use anyOf"):
        grammar_of(schema)
    assert build_grammar(OutputPlan(constraint=JsonSchema(schema)))
