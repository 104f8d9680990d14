"""Remove the keywords that llguidance cannot compile from a JSON schema that is not strict.

The model's output then follows the rest of the schema. `relax` works in two passes:

1. It removes each keyword that fails on its own, such as `"type": "any"` or a `$ref` without a target.
2. It finds by bisection the keywords that fail only together, such as `"minimum": 5` with `"maximum": 1`, and removes
   the less important one.

A node is one schema object, at any depth of the whole schema.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable
from enum import IntEnum
from typing import Any

from segue_ingress.grammars.schemas import ANNOTATIONS, MAPS_OF_SCHEMAS, SCHEMAS_OR_LISTS, Json, subschemas
from segue_ingress.parsing.value_types import resolve


class _Importance(IntEnum):
    """The order in which `relax` tries to keep keywords."""

    STRUCTURE = 0  # It holds or names other schemas.
    REFERENCE = 1
    TYPE = 2
    OTHER = 3


_KeywordId = tuple[int, str]
"""One occurrence of a keyword: Python's `id` of its node, and the keyword."""


def relax(schema: Json, compiles: Callable[[Json], bool], compiles_alone: Callable[[str], bool]) -> Json:
    """Return a copy of a schema without the keywords that cannot be compiled.

    Args:
        schema: The client's schema, which may be invalid in any way.
        compiles: Returns whether a version of the whole schema compiles.
        compiles_alone: Does the same for the JSON text of a schema with one keyword. It is faster, but cannot find
            keywords that fail only in combination.
    """
    schema = copy.deepcopy(schema)
    nodes = list(subschemas(schema))

    def is_usable(keyword: str, value: object) -> bool:
        if keyword == "$ref":
            return isinstance(value, str) and value.startswith("#") and resolve(value, schema) is not None
        if _importance(keyword, value) is _Importance.STRUCTURE:
            return True  # The schemas within it are checked separately.
        return compiles_alone(json.dumps({keyword: value}))

    # First remove the keywords that fail on their own.
    for node in nodes:
        for keyword, value in list(node.items()):
            if keyword in ANNOTATIONS or not is_usable(keyword, value):
                del node[keyword]
            elif keyword in MAPS_OF_SCHEMAS and isinstance(value, dict):
                # A member that is no schema at all becomes one that allows any value.
                value.update({name: True for name, member in value.items() if not isinstance(member, dict | bool)})

    # The remaining keywords may still conflict with each other. To find those by bisection, drop all keywords and put
    # them back, the most important first.
    importance = {(id(node), keyword): _importance(keyword, value) for node in nodes for keyword, value in node.items()}
    dropped = set(importance)

    def put_back(group: list[_KeywordId]) -> None:
        """Put keywords back, in halves if they do not all compile. Of two that conflict, the earlier one stays."""
        dropped.difference_update(group)
        if not compiles(_copy_without(schema, dropped)):
            dropped.update(group)
            if len(group) > 1:
                put_back(group[: len(group) // 2])
                put_back(group[len(group) // 2 :])

    put_back(sorted(importance, key=importance.__getitem__))
    return dict(_copy_without(schema, dropped))


def _importance(keyword: str, value: object) -> _Importance:
    holds_schemas = isinstance(value, dict) or (keyword in SCHEMAS_OR_LISTS and isinstance(value, list))
    if holds_schemas or keyword in ("$anchor", "$id", "id"):
        return _Importance.STRUCTURE
    if keyword == "$ref":
        return _Importance.REFERENCE
    return _Importance.TYPE if keyword == "type" else _Importance.OTHER


def _copy_without(value: Any, dropped: set[_KeywordId]) -> Any:
    """Copy a JSON value, except for the `dropped` keywords."""
    if isinstance(value, list):
        return [_copy_without(item, dropped) for item in value]
    if not isinstance(value, dict):
        return value
    kept = {key: _copy_without(item, dropped) for key, item in value.items() if (id(value), key) not in dropped}
    if (id(value), "patternProperties") in dropped:
        kept["additionalProperties"] = True  # The names that the patterns would have allowed must stay possible.
    return kept
