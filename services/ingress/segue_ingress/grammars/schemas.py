"""Adapt clients' JSON schemas, such as those of pydantic and zod, to llguidance.

`prepare_schema` and `prepare_parameters` rewrite the common constructs that llguidance would refuse, and put its
options under the key `x-guidance`:

    >>> age = {"type": "integer", "nullable": True, "title": "Age"}
    >>> prepared = prepare_schema(JsonSchema({"properties": {"age": age}}))
    >>> prepared["properties"], prepared["additionalProperties"]
    ({'age': {'type': ['integer', 'null']}}, False)

A node is one schema object, at any depth of the whole schema. An object is called closed if it allows only the
properties that it lists. If a client's schema is `strict`, a keyword that cannot be enforced is an error. Otherwise
llguidance is told to be `lenient`, and ignores such a keyword.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from itertools import product
from typing import Any
from urllib.parse import quote

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.grammars.patterns import for_json_string, has_lookaround, names_control_character, to_rust
from segue_ingress.grammars.string_formats import STRING_FORMATS
from segue_ingress.parsing.value_types import alternatives, resolve

Json = dict[str, Any]

MAPS_OF_SCHEMAS = ("properties", "patternProperties", "$defs", "definitions")
"""The keywords whose value maps names to schemas."""
SCHEMAS_OR_LISTS = ("items", "prefixItems", "additionalItems", "additionalProperties", "allOf", "anyOf", "oneOf")
"""The keywords whose value is a schema or a list of schemas."""
ANNOTATIONS = ("$schema", "default", "deprecated", "description", "title", "examples")
"""The keywords that do not restrict a value."""

# Each of these makes a value match a further schema or a fixed value, in addition to the rest of its node.
_INTERSECTING_KEYWORDS = {"$ref", "allOf", "anyOf", "oneOf", "const", "enum"}
# Each of these applies a further schema in some cases only. llguidance ignores them, and refuses them if it is strict.
_CONDITIONAL_KEYWORDS = {"then", "else", "dependentSchemas", "dependentRequired", "dependencies", "contains"}
_OBJECT_KEYWORDS = {"properties", "patternProperties", "required", "minProperties"}
_COUNT_KEYWORDS = ("minLength", "maxLength", "minItems", "maxItems", "minProperties", "maxProperties")
_MAX_BOUND = 10**18  # llguidance fails on ranges that reach the limits of int64.

_ANCHOR_AS_ID = re.compile(r"#[A-Za-z_][\w.-]*", re.ASCII)
_SHORT_ESCAPES = 'bfnrt\\"'  # The characters that may follow a backslash, apart from "u".


def prepare_schema(source: JsonSchema) -> Json:
    """Return a copy of the schema with llguidance's options set.

    Raises:
        ValueError: If it refers to another document, or is strict and has a `oneOf` with a useless alternative.
    """
    schema = copy.deepcopy(dict(source.schema))
    nodes = list(subschemas(schema))
    for node in nodes:
        standardize_in_place(node)

    # Objects are closed, so that the model invents no properties. That is not possible in an intersection, where each
    # part would forbid the properties of the others.
    may_close = not any(map(_is_intersection, nodes))
    for node in nodes:
        if not str(node.get("$ref", "#")).startswith("#"):
            raise ValueError(f"the $ref {node['$ref']!r} points outside the schema; move its target into $defs")
        if _is_circular(node, schema) and not source.strict:
            del node["$ref"]  # It is defined by itself, so no value could ever match it.
        if source.strict:
            _check_one_of(node)
        _simplify_in_place(node, schema)
        _narrow_bounds_in_place(node)
        if may_close and _lists_all_properties(node):
            node.setdefault("additionalProperties", False)
    return schema | {"x-guidance": {"coerce_one_of": True, "lenient": not source.strict}}


def json_grammar(prepared: Json) -> Json:
    r"""Return the subgrammar in which llguidance translates a schema, as it does for numbers and restricted strings.

    It lets a `\u` escape end only as a control character, so a model that began one for a letter would be made to write
    another character. Such escapes are therefore allowed only if a pattern names a control character.
    """
    schema = copy.deepcopy(prepared)
    escapes = _SHORT_ESCAPES
    for node in subschemas(schema):
        if "pattern" in node:
            if names_control_character(node["pattern"]):
                escapes = _SHORT_ESCAPES + "u"
            node["pattern"] = for_json_string(node["pattern"])
    options = {"whitespace_flexible": False, "json_allowed_escapes": escapes}
    return {"json_schema": schema | {"x-guidance": schema.get("x-guidance", {}) | options}}


def prepare_parameters(source: JsonSchema) -> Json:
    """Like `prepare_schema`, for a tool's arguments. They are an object, which is empty if there are no parameters."""
    schema = prepare_schema(source)
    if not any(schema.get(keyword) for keyword in _INTERSECTING_KEYWORDS | _CONDITIONAL_KEYWORDS | _OBJECT_KEYWORDS):
        schema.setdefault("additionalProperties", False)
    types = schema.get("type", "object")
    if "object" not in (types if isinstance(types, list) else [types]):
        raise ValueError(f"a tool's parameters must have the type 'object', not {types!r}")
    return schema | {"type": "object"}


def subschemas(node: object) -> Iterator[Json]:
    """Yield a schema and all schemas that are nested in it, without following references."""
    if isinstance(node, list):
        for item in node:
            yield from subschemas(item)
    elif isinstance(node, dict):
        yield node
        for keyword, value in node.items():
            if keyword in MAPS_OF_SCHEMAS and isinstance(value, dict):
                yield from subschemas(list(value.values()))
            elif keyword in SCHEMAS_OR_LISTS:
                yield from subschemas(value)


def standardize_in_place(node: Json) -> None:
    """Remove annotations, and rewrite the common deviations from JSON Schema."""
    for keyword in [keyword for keyword, value in node.items() if value is None and keyword != "const"]:
        del node[keyword]  # Go and Java clients write unset keywords as null.
    if node.pop("nullable", False) is True and isinstance(node.get("type"), str):  # OpenAPI 3.0
        node["type"] = [node["type"], "null"]
    if isinstance(node.get("$ref"), str):  # Names of generic types, such as `Page[int]`, often come unescaped.
        node["$ref"] = quote(node["$ref"], safe="#/$%:")
    for annotation in ANNOTATIONS:
        node.pop(annotation, None)
    # References are resolved only within the whole schema, so an id matters only if it is an anchor, as up to draft 7.
    for keyword in ("$id", "id"):
        identifier = node.pop(keyword, None)
        if isinstance(identifier, str) and _ANCHOR_AS_ID.fullmatch(identifier):
            node.setdefault("$anchor", identifier.removeprefix("#"))
    for keyword in _COUNT_KEYWORDS:
        count = node.get(keyword)
        if isinstance(count, float) and count.is_integer():  # llguidance 1.7 refuses 20.0.
            node[keyword] = int(count)
    if str(node.get("format")) not in STRING_FORMATS:
        node.pop("format", None)
    if isinstance(node.get("pattern"), str):
        node["pattern"] = to_rust(node["pattern"])
    if isinstance(node.get("patternProperties"), dict):
        node["patternProperties"] = {to_rust(pattern): part for pattern, part in node["patternProperties"].items()}
    for exclusive, bound in (("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")):
        if isinstance(node.get(exclusive), bool):  # Draft 4
            is_exclusive = node.pop(exclusive)
            if is_exclusive and bound in node:
                node[exclusive] = node.pop(bound)


def is_pattern_left_out(node: Json) -> bool:
    """Return whether the grammar enforces only a standardized node's format, and not its pattern (zod's emails)."""
    return "format" in node and has_lookaround(str(node.get("pattern")))


def _check_one_of(node: Json) -> None:
    """Raise `ValueError` if an alternative of `oneOf` allows every value of another one's type.

    A grammar treats `oneOf` as `anyOf`. It would let the model choose the other alternative, and all such output would
    fail `validation`.
    """
    options = node.get("oneOf")
    if not isinstance(options, list):
        return
    typed = [option for option in options if isinstance(option, dict) and isinstance(option.get("type"), str)]
    unrestricted = [option for option in typed if option.keys() <= {"type", "properties"}]
    for wide, narrow in product(unrestricted, typed):
        if wide is not narrow and _allows_all(wide, narrow):
            raise ValueError(
                f"every value of the type {narrow['type']!r} that matches one alternative of a oneOf also matches "
                "another, and so is invalid; use anyOf"
            )


def _allows_all(wide: Json, narrow: Json) -> bool:
    if len(wide) == 1:
        return narrow["type"] in (("number", "integer") if wide["type"] == "number" else (wide["type"],))
    # An object that requires nothing allows any other one that has none of its properties.
    are_objects = wide["type"] == narrow["type"] == "object"
    own, others = wide.get("properties"), narrow.get("properties")
    return are_objects and isinstance(own, dict) and isinstance(others, dict) and own.keys().isdisjoint(others)


def _narrow_bounds_in_place(node: Json) -> None:
    """Narrow ranges such as that of int64 or double. A number in the narrower range still matches the schema."""
    for keyword, sign in (("minimum", -1), ("exclusiveMinimum", -1), ("maximum", 1), ("exclusiveMaximum", 1)):
        bound = node.get(keyword)
        if isinstance(bound, int | float) and sign * bound > _MAX_BOUND:
            node[keyword] = sign * _MAX_BOUND


def _simplify_in_place(node: Json, root: Json) -> None:
    """Rewrite the common keywords that llguidance would refuse."""
    if node.get("propertyNames") == {"type": "string"}:  # zod's records
        del node["propertyNames"]
    if node.get("not") == {}:  # zod's `undefined`
        del node["not"]
        node["allOf"] = [False]
    if is_pattern_left_out(node):
        del node["pattern"]

    if "type" in node and str(node.get("$ref")).partition("/")[0] == "#":
        target = resolve(node["$ref"], root)
        if isinstance(target, dict) and target is not node and target.get("type") == node["type"]:
            del node["type"]  # llguidance cannot intersect a recursive reference with anything.


def _is_circular(node: Json, root: Json) -> bool:
    """Return whether an inner node's `$ref` leads back to it through only references, `allOf`, `anyOf` and `oneOf`."""
    targets = alternatives({"$ref": node.get("$ref")}, root=root)
    return node is not root and any(target is node for target in targets)


def _is_intersection(node: Json) -> bool:
    """Return whether a value must match several schemas, each of which may list properties."""
    if node.keys() & _CONDITIONAL_KEYWORDS:
        return True
    parts = len(node.keys() & _INTERSECTING_KEYWORDS)
    if node.keys() & _OBJECT_KEYWORDS:
        parts += 1
    has_several_in_all_of = isinstance(node.get("allOf"), list) and len(node["allOf"]) > 1
    return parts > 1 or has_several_in_all_of


def _lists_all_properties(node: Json) -> bool:
    """Return whether an object can be valid without invented properties, which clients would not expect."""
    properties = node.get("properties")
    required = node.get("required", [])
    if not properties or not isinstance(properties, dict) or not isinstance(required, list):
        return False
    minimum = node.get("minProperties", 0)
    has_enough = isinstance(minimum, int) and minimum <= len(properties)
    expects_others = node.get("unevaluatedProperties", False) is not False
    return has_enough and not expects_others and all(str(name) in properties for name in required)
