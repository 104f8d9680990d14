"""Split a JSON schema by type.

A grammar needs a separate rule for each type that a value may have. `branches` gives one `Branch` for each:

    >>> schema = {"anyOf": [{"type": "integer"}, {"enum": ["low", "high", None]}]}
    >>> [(branch.type, branch.values) for branch in branches(schema, root=schema)]
    [('number', None), ('string', ['low', 'high']), ('null', [None])]

Throughout, `root` is the whole schema as `schemas` has prepared it, in which `$ref`s are resolved.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from segue_ingress.grammars.patterns import is_satisfiable
from segue_ingress.grammars.schemas import Json, standardize_in_place, subschemas
from segue_ingress.parsing.value_types import resolve, type_of

_TYPES = ("string", "number", "boolean", "null", "array", "object")
# A branch's schemas lack these keywords, which only combine, hold, name or configure schemas.
_NESTING_KEYWORDS = {"$ref", "allOf", "anyOf", "oneOf", "$defs", "definitions", "x-guidance", "$anchor"}
_SCALAR_KEYWORDS = {
    "string": {"pattern", "format", "minLength", "maxLength"},
    "number": {"type", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"},
}


class Bounds(NamedTuple):
    """Inclusive bounds on a number of characters, items or properties."""

    minimum: int
    maximum: int | None

    def allows(self, count: int) -> bool:
        return self.minimum <= count and (self.maximum is None or count <= self.maximum)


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
        return max((len(item_schemas(schema).prefix) for schema in self.schemas), default=0)

    @property
    def name_patterns(self) -> list[str]:
        """The patterns of an object's `patternProperties`."""
        return list(dict.fromkeys(pattern for patterns in self.keyword("patternProperties") for pattern in patterns))

    @property
    def scalar_schema(self) -> Json:
        """A schema that stands alone, for a string or a number."""
        keywords = _SCALAR_KEYWORDS[self.type]
        parts = [{keyword: part[keyword] for keyword in part if keyword in keywords} for part in self.schemas]
        values = {} if self.values is None else {"enum": self.values}
        return {"allOf": [*filter(None, parts), {"type": self.type} | values]}

    def bounds(self, noun: str) -> Bounds:
        """Return the tightest bounds on a count, such as those of `minItems` and `maxItems` for the noun "Items"."""
        minimum = max(map(int, self.keyword(f"min{noun}")), default=0)
        maximum = min(map(int, self.keyword(f"max{noun}")), default=None)
        return Bounds(minimum, maximum)

    def member(self, name: str) -> object:
        """Return the schema of one of the properties in `names`."""
        matched = [pattern for pattern in self.name_patterns if is_satisfiable({"const": name, "pattern": pattern})]
        return self._member(name, matched)

    def other_member(self, pattern: str | None) -> object:
        """Return the schema of the other properties whose names match only this one of `name_patterns`, or none."""
        return self._member(None, [] if pattern is None else [pattern])

    def _member(self, name: str | None, patterns: Collection[str]) -> object:
        parts = []
        for schema in self.schemas:
            own = [part for pattern, part in schema.get("patternProperties", {}).items() if pattern in patterns]
            if name in schema.get("properties", {}):
                own.append(schema["properties"][name])
            parts += own or [schema.get("additionalProperties", True)]
        return _all_of(parts)

    def item(self, index: int) -> object:
        """Return the schema of an array's item."""
        parts = map(item_schemas, self.schemas)
        return _all_of([prefix[index] if index < len(prefix) else rest for prefix, rest in parts])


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
            first, *others = [[value for value in enum if type_of(value) == json_type] for enum in enums]
            values = [value for value in first if all(value in other for other in others)]
            if json_type in ("array", "object"):  # These may contain strings, so each value gets a schema of its own.
                without_enums = [_without(part, {"const", "enum"}) for part in schemas]
                yield from (Branch(json_type, [*without_enums, _exactly(value)]) for value in values)
            elif values:
                yield Branch(json_type, schemas, values)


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
        factors.append(_conjunctions(resolve_to_object(reference, root), root, (*followed, reference)))

    # Multiply them out.
    own = _without(schema, _NESTING_KEYWORDS)
    standardize_in_place(own)  # A reference may lead where `schemas` does not look, as into OpenAPI's `components`.
    options = [[own] if own else []]
    for factor in factors:
        options = [option + more for option in options for more in factor]
    return options


def resolve_to_object(reference: str, root: Json) -> Json:
    """Return the target of a JSON pointer or an anchor. The schemas `true` and `false` are wrapped in an object."""
    if reference == "#" or reference.startswith("#/"):
        target = resolve(reference, root)
    else:
        target = next((node for node in subschemas(root) if _has_anchor(node, reference)), None)
    if not isinstance(target, dict | bool):
        raise ValueError(f"the $ref {reference!r} does not point to a schema")
    return target if isinstance(target, dict) else {"allOf": [target]}


def _has_anchor(node: Json, reference: str) -> bool:
    """Return whether a reference such as "#name" names a node, which need not have been standardized."""
    return node.get("$anchor") == reference[1:] or reference in (node.get("$id"), node.get("id"))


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


class ItemSchemas(NamedTuple):
    """The schemas of an array's first items, and the schema of all further items."""

    prefix: list[object]
    rest: object


def item_schemas(schema: Json) -> ItemSchemas:
    items = schema.get("items", True)
    if isinstance(items, list):  # Draft 7
        return ItemSchemas(prefix=items, rest=schema.get("additionalItems", True))
    return ItemSchemas(prefix=schema.get("prefixItems", []), rest=items)


def _all_of(schemas: list[object]) -> object:
    """Return the intersection of schemas. The schema `true` allows any value, so it is left out."""
    parts = [schema for schema in schemas if schema is not True]
    return {"allOf": parts} if len(parts) > 1 else next(iter(parts), True)
