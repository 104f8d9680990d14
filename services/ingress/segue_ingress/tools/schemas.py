"""Adapt clients' JSON schemas, such as those of pydantic and zod, to llguidance."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

from segue_ingress.tools.constraints import JsonSchema

Json = dict[str, Any]

_MAPS_OF_SCHEMAS = ("properties", "patternProperties", "$defs", "definitions")
_SCHEMAS_OR_LISTS = ("items", "prefixItems", "additionalItems", "additionalProperties", "allOf", "anyOf", "oneOf")
_COMBINATORS = {"$ref", "allOf", "anyOf", "oneOf", "const", "enum"}
_OBJECT_KEYWORDS = {"properties", "patternProperties", "required", "minProperties"}
_ENFORCED_FORMATS = ("date-time", "time", "date", "duration", "email", "hostname", "ipv4", "ipv6", "uuid", "uri")
_MAX_BOUND = 10**18  # llguidance fails on ranges that reach the limits of int64.
_LOOKAROUND = re.compile(r"(?<!\\)\(\?<?[=!]")

# Chat templates write JSON with these separators. With free whitespace, a small model may never write anything else.
_OPTIONS = {"item_separator": ", ", "key_separator": ": ", "whitespace_flexible": False, "coerce_one_of": True}


def prepare_schema(source: JsonSchema) -> Json:
    """Return a copy of the schema with llguidance's options set.

    Raises:
        ValueError: If it refers to another document.
    """
    schema = copy.deepcopy(dict(source.schema))
    nodes = list(_subschemas(schema))
    for node in nodes:
        _standardize(node)
    # Closing the parts of an intersection would make each forbid the properties of the others.
    may_close = not any(map(_is_intersection, nodes))
    for node in nodes:
        if not str(node.get("$ref", "#")).startswith("#"):
            raise ValueError(f"the $ref {node['$ref']!r} points outside the schema; move its target into $defs")
        _simplify(node, source.strict)
        _narrow_bounds(node)
        if may_close and _lists_all_properties(node):
            node.setdefault("additionalProperties", False)
    return schema | {"x-guidance": _OPTIONS | {"lenient": not source.strict}}


def prepare_parameters(source: JsonSchema) -> Json:
    """Like `prepare_schema`, for a tool's arguments. They are an object, which is empty if there are no parameters."""
    schema = prepare_schema(source)
    if not any(schema.get(keyword) for keyword in _COMBINATORS | _OBJECT_KEYWORDS):
        schema.setdefault("additionalProperties", False)
    types = schema.get("type", "object")
    if "object" not in (types if isinstance(types, list) else [types]):
        raise ValueError(f"a tool's parameters must have the type 'object', not {types!r}")
    return schema | {"type": "object"}


def _subschemas(node: object) -> Iterator[Json]:
    if isinstance(node, list):
        for item in node:
            yield from _subschemas(item)
    elif isinstance(node, dict):
        yield node
        for keyword, value in node.items():
            if keyword in _MAPS_OF_SCHEMAS and isinstance(value, dict):
                yield from _subschemas(list(value.values()))
            elif keyword in _SCHEMAS_OR_LISTS:
                yield from _subschemas(value)


def _standardize(node: Json) -> None:
    """Rewrite the common deviations from JSON Schema."""
    for keyword in [keyword for keyword, value in node.items() if value is None and keyword != "const"]:
        del node[keyword]  # Go and Java clients write unset keywords as null.
    if node.pop("nullable", False) is True and isinstance(node.get("type"), str):  # OpenAPI 3.0
        node["type"] = [node["type"], "null"]
    if isinstance(node.get("$ref"), str):  # Names of generic types, such as `Page[int]`, often come unescaped.
        node["$ref"] = quote(node["$ref"], safe="#/$%:")


def _narrow_bounds(node: Json) -> None:
    """Narrow ranges such as that of int64 or double. A number in the narrower range still matches the schema."""
    for keyword, sign in (("minimum", -1), ("exclusiveMinimum", -1), ("maximum", 1), ("exclusiveMaximum", 1)):
        if isinstance(bound := node.get(keyword), int | float) and sign * bound > _MAX_BOUND:
            node[keyword] = sign * _MAX_BOUND


def _simplify(node: Json, strict: bool) -> None:
    """Remove annotations, and rewrite the common keywords that llguidance would refuse."""
    for annotation in ("$schema", "deprecated", "description", "title", "examples"):
        node.pop(annotation, None)
    if node.get("format") not in _ENFORCED_FORMATS:
        node.pop("format", None)
    if node.get("propertyNames") == {"type": "string"}:  # zod's records
        del node["propertyNames"]
    if node.get("not") == {}:  # zod's `undefined`
        del node["not"]
        node["allOf"] = [False]
    if _LOOKAROUND.search(str(node.get("pattern"))) and (not strict or "format" in node):  # zod's emails
        del node["pattern"]


def _is_intersection(node: Json) -> bool:
    parts = len(node.keys() & _COMBINATORS) + bool(node.keys() & _OBJECT_KEYWORDS)
    return parts > 1 or (isinstance(node.get("allOf"), list) and len(node["allOf"]) > 1)


def _lists_all_properties(node: Json) -> bool:
    """Return whether an object can be valid without invented properties, which clients would not expect."""
    properties, required = node.get("properties"), node.get("required", [])
    if not properties or not isinstance(properties, dict) or not isinstance(required, list):
        return False
    return "minProperties" not in node and all(str(name) in properties for name in required)
