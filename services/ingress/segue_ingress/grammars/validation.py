"""Look for proof that finished output violates a strict schema.

A grammar cannot tell that a value matches two alternatives of `oneOf`, or that a year has no 29 February. It also
leaves out a pattern with lookaround that stands beside a format.

    >>> schema = {"oneOf": [{"maximum": 5}, {"minimum": 3}]}
    >>> [violated_keyword(text, schema) for text in ("2", "4", "6")]
    [None, 'oneOf', None]

A check has three results: a match, a violation, or unknown if it cannot be made. The output has passed its grammar, so
only a violation counts against it. An unknown alternative of `oneOf` is neither a second match nor a mismatch.

This runs on the event loop, and the schema is untrusted. Given a whole schema, jsonschema-rs can take exponential time
or overflow its stack. It therefore checks only single keywords, and the walk over the nodes is done here. The walk's
limits count steps and not time, because a background response is checked again whenever it is replayed.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal, InvalidOperation
from functools import cache
from typing import Any, NamedTuple

import jsonschema_rs

from segue_ingress.grammars.branches import item_schemas, resolve_to_object
from segue_ingress.grammars.patterns import has_lookaround
from segue_ingress.grammars.schemas import Json, is_pattern_left_out, standardize_in_place

_ASSERTIONS = (
    *("type", "const", "enum", "format", "minLength", "maxLength"),
    *("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"),
    *("required", "minProperties", "maxProperties", "minItems", "maxItems"),
)
# jsonschema-rs refuses names in use, such as "r3--sn.example", so for these formats it can prove only a match.
_FORMATS_WITH_HOST_NAMES = ("hostname", "email")
# Named classes such as `[:alpha:]` and operations on classes, which jsonschema-rs reads otherwise than llguidance.
_RUST_CLASS_SYNTAX = re.compile(r"\[:\^?[a-z]+:\]|&&")

_MAX_STEPS = 50_000  # A step checks one value against one node, which takes a few microseconds.
_MAX_DEPTH = 200  # Each level takes three frames. Python's own limit would depend on the caller's stack.
_STEPS_TO_COMPILE = 5
_STEPS_TO_COMPILE_PATTERN = 250
_PATTERN_LIMITS = jsonschema_rs.FancyRegexOptions(backtrack_limit=10_000, size_limit=256 << 10)


class _Verdict(NamedTuple):
    matches: bool | None  # None if that is unknown.
    violated_keyword: str | None = None


_MATCH = _Verdict(matches=True)
_UNKNOWN = _Verdict(matches=None)


class _OutOfStepsError(Exception):
    """A walk has used up its steps. It would have ended earlier if it had found a violation."""


def violated_keyword(text: str, schema: Mapping[str, Any]) -> str | None:
    """Return a keyword of JSON Schema that the JSON value at the start of a text is proven to violate, if any.

    Args:
        text: Output that has passed the schema's grammar.
        schema: The client's schema, which has been compiled as `strict`.
    """
    try:
        value, _ = json.JSONDecoder(parse_float=_float_or_nan).raw_decode(text.lstrip())
    except ValueError, RecursionError:
        return None
    return _Walk(schema).verdict(value).violated_keyword


def violates(text: str, schema: Mapping[str, Any]) -> bool:
    """Return whether there is a `violated_keyword`."""
    return violated_keyword(text, schema) is not None


def is_valid(value: object, schema: Mapping[str, Any]) -> bool:
    """Return False if a decoded value is proven to violate a strict schema."""
    return _Walk(schema).verdict(value).matches is not False


def _float_or_nan(text: str) -> float:
    """Decode a number, or return NaN if a float would stand for another number. Nothing is known about NaN.

    >>> [_float_or_nan(text) for text in ("19.90", "0.99999999999999999999", "1e999")]
    [19.9, nan, nan]
    """
    number = float(text)
    try:
        return number if Decimal(repr(number)) == Decimal(text) else math.nan
    except InvalidOperation:  # The exponent is too large even for a decimal.
        return math.nan


@cache
def _violation(keyword: str) -> _Verdict:
    return _Verdict(matches=False, violated_keyword=keyword)


def _all_of(verdicts: Iterable[_Verdict]) -> _Verdict:
    """Return the first violation. Without one, the result is a match only if no verdict is unknown."""
    result = _MATCH
    for verdict in verdicts:
        if verdict.matches is False:
            return verdict
        if verdict.matches is None:
            result = _UNKNOWN
    return result


def _one_of(verdicts: list[_Verdict]) -> _Verdict:
    matches = verdicts.count(_MATCH)
    if matches <= 1 and _UNKNOWN in verdicts:
        return _UNKNOWN
    return _MATCH if matches == 1 else _violation("oneOf")


class _Assertion:
    """One keyword that restricts a value without any further schema, such as `"maximum": 5`."""

    def __init__(self, keyword: str, argument: Any) -> None:
        self._keyword = keyword
        self._proves_only_match = keyword == "format" and argument in _FORMATS_WITH_HOST_NAMES
        is_misread = keyword == "pattern" and _RUST_CLASS_SYNTAX.search(argument)
        self._validator = None if is_misread else _compile(keyword, argument)

        # Lookaround needs backtracking, and jsonschema-rs reports its limit on that as a mismatch. Only a match of the
        # opposite pattern is therefore proof of a violation.
        self._opposite: jsonschema_rs.Validator | None = None
        if keyword == "pattern" and has_lookaround(argument):
            self._proves_only_match = True
            self._opposite = _compile(keyword, f"^(?!(?s:.*?)(?:{argument}))")

    def check(self, value: object) -> _Verdict:
        if self._validator is None:
            return _UNKNOWN
        try:
            if self._validator.is_valid(value):
                return _MATCH
            if self._opposite is not None and self._opposite.is_valid(value):
                return _violation(self._keyword)
        except ValueError:  # jsonschema-rs cannot represent the value, as with half of a surrogate pair.
            return _UNKNOWN
        return _UNKNOWN if self._proves_only_match else _violation(self._keyword)


def _compile(keyword: str, argument: object) -> jsonschema_rs.Validator | None:
    """Return a keyword's validator, or None if only llguidance can compile it, as with a very large pattern."""
    schema = {keyword: argument}
    try:
        return jsonschema_rs.Draft202012Validator(schema, validate_formats=True, pattern_options=_PATTERN_LIMITS)
    except ValueError:
        return None


class _Walk:
    """One walk over a value. It compiles only the nodes that the value reaches."""

    def __init__(self, root: Mapping[str, Any]) -> None:
        self._root = dict(root)
        self._steps = 0
        self._depth = 0
        self._nodes: dict[int, tuple[Json, list[_Assertion]]] = {}  # By the id of the client's node.
        self._patterns: dict[str, _Assertion] = {}
        self._verdicts: dict[tuple[int, int, bool], _Verdict] = {}  # By the arguments of `_check`, or their ids.

    def verdict(self, value: object) -> _Verdict:
        try:
            return self._check(value, self._root, in_one_of=False)
        except _OutOfStepsError:
            return _UNKNOWN

    def _check(self, value: object, schema: object, *, in_one_of: bool) -> _Verdict:
        if not isinstance(schema, dict):
            return _violation("false") if schema is False else _MATCH
        self._spend(1)
        is_nan = isinstance(value, float) and math.isnan(value)
        if is_nan or self._depth >= _MAX_DEPTH:
            return _UNKNOWN

        key = id(value), id(schema), in_one_of
        if key not in self._verdicts:
            self._verdicts[key] = _UNKNOWN  # This ends a cycle of references.
            self._depth += 1
            self._verdicts[key] = _all_of(self._conditions(value, schema, in_one_of=in_one_of))
            self._depth -= 1
        return self._verdicts[key]

    def _conditions(self, value: object, schema: Json, *, in_one_of: bool) -> Iterator[_Verdict]:
        """Yield the verdict of each condition that a node sets."""
        node, assertions = self._compiled(schema)
        for assertion in assertions:
            yield assertion.check(value)
        if isinstance(value, str):
            # The grammar has enforced most patterns. Within `oneOf`, it does not tell for which alternative.
            if "pattern" in node and (in_one_of or is_pattern_left_out(node)):
                yield self._pattern(node["pattern"]).check(value)
            if schema.get("format") and "format" not in node:  # Segue does not know this format.
                yield _UNKNOWN

        for part in node.get("allOf", ()):
            yield self._check(value, part, in_one_of=in_one_of)
        if "anyOf" in node:
            best = _violation("anyOf")
            for part in node["anyOf"]:
                verdict = self._check(value, part, in_one_of=in_one_of)
                if verdict.matches is not False:
                    best = verdict
                if verdict.matches:
                    break
            yield best
        if "oneOf" in node:
            yield _one_of([self._check(value, part, in_one_of=True) for part in node["oneOf"]])
        if "not" in node:  # A strict schema can have only `"not": {}`, which no value matches.
            yield _violation("not") if node["not"] == {} else _UNKNOWN

        if isinstance(value, list):
            prefix, rest = item_schemas(node)
            for index, item in enumerate(value):
                yield self._check(item, prefix[index] if index < len(prefix) else rest, in_one_of=in_one_of)
        elif isinstance(value, dict):
            for name, member in value.items():
                parts = self._member_schemas(name, node)
                if parts is None:
                    yield _UNKNOWN
                for part in parts or ():
                    yield self._check(member, part, in_one_of=in_one_of)

    def _member_schemas(self, name: str, node: Json) -> list[object] | None:
        """Return the schemas that apply to a member of an object, or None if that is unknown."""
        patterns = node.get("patternProperties", {})
        self._spend(len(patterns))
        parts = []
        for pattern, part in patterns.items():
            verdict = self._pattern(pattern).check(name)
            if verdict.matches is None:
                return None
            if verdict.matches:
                parts.append(part)
        if name in node.get("properties", {}):
            parts.append(node["properties"][name])
        return parts or [node.get("additionalProperties", True)]

    def _compiled(self, schema: Json) -> tuple[Json, list[_Assertion]]:
        """Return a node in standard form, with the target of its `$ref` in `allOf`, and its `_ASSERTIONS`."""
        if id(schema) not in self._nodes:
            node = dict(schema)
            standardize_in_place(node)
            if "$ref" in node:
                node["allOf"] = [*node.get("allOf", ()), resolve_to_object(node["$ref"], self._root)]
            assertions = [_Assertion(keyword, node[keyword]) for keyword in _ASSERTIONS if keyword in node]
            self._spend(_STEPS_TO_COMPILE * len(assertions))
            self._nodes[id(schema)] = node, assertions
        return self._nodes[id(schema)]

    def _pattern(self, pattern: str) -> _Assertion:
        if pattern not in self._patterns:
            self._spend(_STEPS_TO_COMPILE_PATTERN)
            self._patterns[pattern] = _Assertion("pattern", pattern)
        return self._patterns[pattern]

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > _MAX_STEPS:
            raise _OutOfStepsError
