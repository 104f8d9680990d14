"""Split a JSON schema by type, for call formats that write strings differently from other values.

`argument_grammar` needs a separate rule for each type that a value may have. `branches` gives one `Branch` for each:

    >>> schema = {"anyOf": [{"type": "integer"}, {"enum": ["low", "high", None]}]}
    >>> [(branch.type, branch.values) for branch in branches(schema, root=schema)]
    [('number', None), ('string', ['low', 'high']), ('null', [None])]

A branch that is written as JSON is left to llguidance, for which `extract` turns it back into a schema that stands
alone. Throughout, `root` is the tool's whole schema from `schemas.prepare_parameters`, in which `$ref`s are resolved.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from segue_ingress.grammars.schemas import Json, subschemas
from segue_ingress.parsing.value_types import resolve, type_of

_TYPES = ("string", "number", "boolean", "null", "array", "object")
# A branch's schemas lack these keywords, which only combine, hold, name or configure schemas.
_NESTING_KEYWORDS = {"$ref", "allOf", "anyOf", "oneOf", "$defs", "definitions", "x-guidance", "$id", "id", "$anchor"}


@dataclass(frozen=True)
class Branch:
    """The values of one JSON type that match one alternative of a schema.

    Attributes:
        type: The JSON type. Integers count as numbers.
        schemas: The schemas that all apply. None has `$ref`, `allOf`, `anyOf` or `oneOf` at its top level.
        values: The only possible values, if the schemas list them and they are not arrays or objects.
    """

    type: str
    schemas: Sequence[Json]
    values: Sequence[Any] | None = None

    def keyword(self, keyword: str) -> list[Any]:
        """Return the keyword's value in each schema that has it."""
        return [schema[keyword] for schema in self.schemas if keyword in schema]

    @property
    def required(self) -> list[str]:
        return [name for names in self.keyword("required") for name in names]

    @property
    def names(self) -> list[str]:
        """The names of an object's declared properties, followed by any other required names."""
        declared = [name for properties in self.keyword("properties") for name in properties]
        return list(dict.fromkeys([*declared, *self.required]))

    @property
    def tuple_length(self) -> int:
        """The number of an array's first items that have schemas of their own."""
        return max((len(_item_schemas(schema).prefix) for schema in self.schemas), default=0)

    def member(self, name: str | None) -> object:
        """Return the schema of a property. None stands for any property that is not in `names`."""
        return _all_of([s.get("properties", {}).get(name, s.get("additionalProperties", True)) for s in self.schemas])

    def item(self, index: int) -> object:
        """Return the schema of an array's item."""
        item_schemas = map(_item_schemas, self.schemas)
        return _all_of([prefix[index] if index < len(prefix) else rest for prefix, rest in item_schemas])


def branches(schema: object, root: Json) -> Iterator[Branch]:
    """Split a valid schema into alternatives of one type each."""
    for schemas in _conjunctions(schema, root, followed=()):
        # A `const` is treated as an `enum` of one value.
        enums = [[part["const"]] if "const" in part else part["enum"] for part in schemas if _lists_values(part)]
        for json_type in _TYPES:
            if not all(_allows_type(part, json_type) for part in schemas):
                continue
            if not enums:
                yield Branch(json_type, schemas)
                continue

            # A value must have this type, and be in every `enum`.
            values = [value for value in enums[0] if type_of(value) == json_type]
            values = [value for value in values if all(value in others for others in enums[1:])]
            if json_type in ("array", "object"):  # These may contain strings, so each value gets a schema of its own.
                without_enums = [_without(part, {"const", "enum"}) for part in schemas]
                yield from (Branch(json_type, [*without_enums, _exactly(value)]) for value in values)
            elif values:
                yield Branch(json_type, schemas, values)


def extract(branch: Branch, root: Json) -> Json:
    """Return a schema for `branch` alone, with copies of the parts of `root` that it refers to.

    The copies are numbered from 1:

    >>> root = {"$defs": {"Day": {"maximum": 31}, "Unused": {}}, "x-guidance": {}}
    >>> extracted = extract(Branch("array", [{"items": {"$ref": "#/$defs/Day"}}]), root)
    >>> extracted["allOf"], extracted["$defs"]
    ([{'items': {'$ref': '#/$defs/1'}}, {'type': 'array'}], {'1': {'maximum': 31}})
    """
    schema = copy.deepcopy({"allOf": [*branch.schemas, {"type": branch.type}]})
    numbers: dict[str, int] = {}  # By reference, the index of its target in `parts`, which is also its new name.
    parts: list[object] = [schema]  # The loop appends each target, and so visits the target's own references too.
    for part in parts:
        for node in subschemas(part):
            node.pop("$id", None)  # It would change the meaning of references.
            if "$ref" not in node:
                continue
            if node["$ref"] not in numbers:
                numbers[node["$ref"]] = len(parts)
                parts.append(copy.deepcopy(_without(_resolve_to_object(node["$ref"], root), {"$defs", "definitions"})))
            node["$ref"] = f"#/$defs/{numbers[node['$ref']]}"
    definitions = {"$defs": {str(number): parts[number] for number in numbers.values()}} if numbers else {}
    return schema | definitions | {"x-guidance": root["x-guidance"]}


def _conjunctions(schema: object, root: Json, followed: tuple[str, ...]) -> list[list[Json]]:
    """Return the schema in disjunctive normal form: a value must match all schemas of any one inner list.

    For example, `{"allOf": [A], "anyOf": [B, C]}` gives `[[A, B], [A, C]]`.
    `followed` has the references that led to this schema.
    """
    if not isinstance(schema, dict):
        return [[]] if schema else []  # The schema `true` demands nothing, and `false` has no alternative.

    # Each factor is a list of alternatives, of which one must hold.
    factors = [_conjunctions(part, root, followed) for part in schema.get("allOf", [])]
    unions = [schema[keyword] for keyword in ("anyOf", "oneOf") if keyword in schema]
    for union in unions:
        options = [option for part in union for option in _conjunctions(part, root, followed)]
        factors.append(options)
    reference = schema.get("$ref")
    if reference in followed:  # A cycle adds no possible value.
        factors.append([])
    elif reference:
        factors.append(_conjunctions(_resolve_to_object(reference, root), root, (*followed, reference)))

    # Multiply them out.
    own = _without(schema, _NESTING_KEYWORDS)
    options = [[own] if own else []]
    for factor in factors:
        options = [option + more for option in options for more in factor]
    return options


def _resolve_to_object(reference: str, root: Json) -> Json:
    """Return the target of a JSON pointer or an anchor. The schemas `true` and `false` are wrapped in an object."""
    if reference == "#" or reference.startswith("#/"):
        target = resolve(reference, root)
    else:
        target = next((node for node in subschemas(root) if node.get("$anchor") == reference[1:]), None)
    if not isinstance(target, dict | bool):
        raise ValueError(f"the $ref {reference!r} does not point to a schema")
    return target if isinstance(target, dict) else {"allOf": [target]}


def _without(schema: Json, keywords: set[str]) -> Json:
    return {keyword: value for keyword, value in schema.items() if keyword not in keywords}


def _lists_values(schema: Json) -> bool:
    return "const" in schema or "enum" in schema


def _allows_type(schema: Json, json_type: str) -> bool:
    declared = schema.get("type", json_type)
    allowed = declared if isinstance(declared, list) else [declared]
    return json_type in [name.replace("integer", "number") for name in allowed]


def _exactly(value: list[object] | Json) -> Json:
    """Return a schema that only this array or object matches."""
    if isinstance(value, list):
        return {"prefixItems": [{"const": item} for item in value], "items": False, "minItems": len(value)}
    properties = {name: {"const": member} for name, member in value.items()}
    return {"properties": properties, "required": list(value), "additionalProperties": False}


class _ItemSchemas(NamedTuple):
    """The schemas of an array's first items, and the schema of all further items."""

    prefix: list[object]
    rest: object


def _item_schemas(schema: Json) -> _ItemSchemas:
    items = schema.get("items", True)
    if isinstance(items, list):  # Draft 7
        return _ItemSchemas(prefix=items, rest=schema.get("additionalItems", True))
    return _ItemSchemas(prefix=schema.get("prefixItems", []), rest=items)


def _all_of(schemas: list[object]) -> object:
    """Return the intersection of schemas. The schema `true` allows any value, so it is left out."""
    parts = [schema for schema in schemas if schema is not True]
    return {"allOf": parts} if len(parts) > 1 else next(iter(parts), True)
