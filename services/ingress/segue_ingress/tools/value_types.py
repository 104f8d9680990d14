"""Look up the JSON types that a tool's schema allows for a parameter, for formats that write values without quotes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any
from urllib.parse import unquote

ANY_TYPE = frozenset({"string", "number", "boolean", "null", "array", "object"})
"""All JSON types. Integers count as numbers."""

_MAX_SUBSCHEMAS = 64  # The parser looks types up on the event loop, and references may form a cycle.
_TYPE_NAMES = {str: "string", int: "number", float: "number", bool: "boolean", list: "array", dict: "object"}

Schema = Mapping[str, Any]


def type_of(value: object) -> str:
    """Return the JSON type of a decoded value."""
    return _TYPE_NAMES.get(type(value), "null")


def declared_parameters(parameters: Schema) -> dict[str, object]:
    """Return the schema of each parameter by name, including those behind references and combinators."""
    declared: dict[str, object] = {}
    for node in _alternatives(parameters, parameters):
        if isinstance(properties := node.get("properties"), Mapping):
            for key, schema in properties.items():
                declared[key] = {"anyOf": [declared[key], schema]} if key in declared else schema
    return declared


def allowed_types(schema: object, parameters: Schema) -> frozenset[str]:
    """Return the types that `schema` names, or all types if it names none. References point into `parameters`."""
    types: set[str] = set()
    for node in _alternatives(schema, parameters):
        names = node.get("type")
        if names is not None:
            types.update(str(name).lower().replace("integer", "number") for name in _bounded_list(names))
        elif "const" in node or "enum" in node:
            types.update(map(type_of, [node["const"]] if "const" in node else _bounded_list(node["enum"])))
        if types and node.get("nullable") is True:
            types.add("null")
    return ANY_TYPE & types or ANY_TYPE


def _alternatives(schema: object, root: Schema) -> Iterator[Schema]:
    """Yield a schema and those that it refers to or combines, breadth first."""
    nodes = [schema]
    for node in islice(nodes, _MAX_SUBSCHEMAS):
        if isinstance(node, Mapping):
            yield node
            for keyword in node.keys() & {"anyOf", "oneOf", "allOf"}:
                nodes += _bounded_list(node[keyword])
            if isinstance(reference := node.get("$ref"), str):
                nodes.append(resolve(reference, root))


def resolve(reference: str, root: Schema) -> object:
    """Follow a JSON pointer (RFC 6901), and return None if it leads nowhere."""
    node: object = root
    for part in unquote(reference).split("/", _MAX_SUBSCHEMAS)[1:]:
        if isinstance(node, list):
            node = {str(index): item for index, item in enumerate(_bounded_list(node))}
        node = node.get(part.replace("~1", "/").replace("~0", "~")) if isinstance(node, Mapping) else None
    return node


def _bounded_list(value: object) -> list[object]:
    return value[:_MAX_SUBSCHEMAS] if isinstance(value, list) else [value]
