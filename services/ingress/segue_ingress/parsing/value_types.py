"""Look up the JSON types that a tool's schema allows for a parameter.

Some call formats write values without quotes, so only the schema tells the string "3" from the number 3. The output
parser and the grammars both ask here, so that they agree. The schema is the client's, and may be invalid in any way.

    >>> schema = {"properties": {"limit": {"anyOf": [{"type": "integer"}, {"type": "null"}]}}}
    >>> sorted(parameter_types("limit", schema))
    ['null', 'number']
    >>> parameter_types("undeclared", schema) == ANY_TYPE
    True
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any
from urllib.parse import unquote

ANY_TYPE = frozenset({"string", "number", "boolean", "null", "array", "object"})
"""All JSON types. Integers count as numbers."""

# The parser looks types up on the event loop, so no lookup may grow with the schema. References may also form a cycle.
_MAX_SUBSCHEMAS = 64
_MAX_PARAMETER_NAMES = 64
_MAX_REFERENCE_CHARACTERS = 256
_MAX_TYPE_NAME_CHARACTERS = len("integer")
_INDEX = re.compile("[0-9]{1,9}")
_TYPE_NAMES = {str: "string", int: "number", float: "number", bool: "boolean", list: "array", dict: "object"}

Schema = Mapping[str, Any]


def type_of(value: object) -> str:
    """Return the JSON type of a decoded value."""
    return _TYPE_NAMES.get(type(value), "null")


def is_declared(name: str, parameters: Schema) -> bool:
    """Return whether a schema declares a parameter, be it behind a reference, a combinator or a condition."""
    return any(_declarations(name, parameters, conditional=conditional) for conditional in (False, True))


def _declarations(name: str, parameters: Schema, *, conditional: bool) -> list[object]:
    listings = (node.get("properties") for node in alternatives(parameters, parameters, conditional=conditional))
    return [listing[name] for listing in listings if isinstance(listing, Mapping) and name in listing]


def parameter_names(parameters: Schema) -> list[str]:
    """Return the names of the declared parameters, up to `_MAX_PARAMETER_NAMES`."""
    listings = (node.get("properties") for node in alternatives(parameters, parameters))
    names = (name for listing in listings if isinstance(listing, Mapping) for name in listing)
    return list(dict.fromkeys(islice(names, _MAX_PARAMETER_NAMES)))


def parameter_types(name: str, parameters: Schema) -> frozenset[str]:
    """Return the types that a parameter's schema names, or all types if it names none.

    A condition such as `then` can only narrow the types that always apply, so it counts only if there are none.
    """
    return (
        _named_types(name, parameters, conditional=False)
        or _named_types(name, parameters, conditional=True)
        or ANY_TYPE
    )


def _named_types(name: str, parameters: Schema, *, conditional: bool) -> frozenset[str]:
    schemas = _declarations(name, parameters, conditional=conditional) or [parameters.get("additionalProperties")]
    types: set[str] = set()
    for node in alternatives({"anyOf": schemas}, parameters, conditional=conditional):
        names = node.get("type")
        if names is not None:
            for word in _bounded_list(names):
                if isinstance(word, str) and len(word) <= _MAX_TYPE_NAME_CHARACTERS:
                    types.add(word.lower().replace("integer", "number"))
        elif "const" in node:
            types.add(type_of(node["const"]))
        elif "enum" in node:
            types.update(map(type_of, _bounded_list(node["enum"])))
        if types and node.get("nullable") is True:
            types.add("null")
    return ANY_TYPE & types


def alternatives(schema: object, root: Schema, *, conditional: bool = False) -> Iterator[Schema]:
    """Yield a schema and the schemas that it refers to or combines, breadth first.

    Args:
        schema: The first schema.
        root: The schema in which `$ref`s are resolved.
        conditional: Whether to include the schemas that apply only in some cases, as those under `then` do.
    """
    nodes = [schema]  # The list grows while it is iterated.
    for node in islice(nodes, _MAX_SUBSCHEMAS):
        if isinstance(node, Mapping):
            yield node
            for keyword in sorted(node.keys() & {"anyOf", "oneOf", "allOf"}):
                nodes += _bounded_list(node[keyword])
            reference = node.get("$ref")
            if isinstance(reference, str) and len(reference) <= _MAX_REFERENCE_CHARACTERS:
                nodes.append(resolve(reference, root))
            if conditional:
                nodes += _conditional_schemas(node)


def _conditional_schemas(node: Schema) -> list[object]:
    schemas = [node[keyword] for keyword in ("then", "else") if keyword in node]
    for keyword in ("dependentSchemas", "dependencies"):
        by_property = node.get(keyword)
        if isinstance(by_property, Mapping):
            schemas += islice(by_property.values(), _MAX_SUBSCHEMAS)
    return schemas


def resolve(reference: str, root: Schema) -> object:
    """Follow a JSON pointer (RFC 6901), and return None if it leads nowhere."""
    node: object = root
    for part in unquote(reference).split("/", _MAX_SUBSCHEMAS)[1:]:
        if isinstance(node, list):
            node = node[int(part)] if _INDEX.fullmatch(part) and int(part) < len(node) else None
        elif isinstance(node, Mapping):
            node = node.get(part.replace("~1", "/").replace("~0", "~"))
        else:
            return None
    return node


def _bounded_list(value: object) -> list[object]:
    return value[:_MAX_SUBSCHEMAS] if isinstance(value, list) else [value]
