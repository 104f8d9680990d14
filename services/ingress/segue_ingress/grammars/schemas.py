"""Adapt clients' JSON schemas, such as those of pydantic and zod, to llguidance, and split them by type."""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.parsing.value_types import alternatives, resolve, type_of

Json = dict[str, Any]

_MAPS_OF_SCHEMAS = ("properties", "patternProperties", "$defs", "definitions")
_SCHEMAS_OR_LISTS = ("items", "prefixItems", "additionalItems", "additionalProperties", "allOf", "anyOf", "oneOf")
_COMBINATORS = {"$ref", "allOf", "anyOf", "oneOf", "const", "enum"}
_OBJECT_KEYWORDS = {"properties", "patternProperties", "required", "minProperties"}
_TYPES = ("string", "number", "boolean", "null", "array", "object")
_NESTING_KEYWORDS = {"$ref", "allOf", "anyOf", "oneOf", "$defs", "definitions", "x-guidance", "$id", "id", "$anchor"}
_ANNOTATIONS = ("$schema", "default", "deprecated", "description", "title", "examples")
_MAX_BOUND = 10**18  # llguidance fails on ranges that reach the limits of int64.
_LOOKAROUND = re.compile(r"(?<!\\)\(\?<?[=!]")
# An escape, a character class, or a brace that begins no quantifier.
_PATTERN_PART = re.compile(r"\\[pPxu]\{\w*|\\.|\[\^?\]?(?:\\.|\[:\w+:\]|[^\]\\])*\]|\{(?![\d,])")
_RUST_SPELLINGS = {"{": r"\{", "[^]": r"[\s\S]", r"\Z": "$", r"\<": "<", r"\>": ">"}
_BRACKET_IN_CLASS = re.compile(r"(\\.|\[:\w+:\])|\[")

# Chat templates write JSON with these separators. With free whitespace, a small model may never write anything else.
_OPTIONS = {"item_separator": ", ", "key_separator": ": ", "whitespace_flexible": False, "coerce_one_of": True}

_DATE = r"[0-9]{4}-((0[1-9]|1[0-2])-(0[1-9]|[12][0-9])|(0[13-9]|1[0-2])-30|(0[13578]|1[02])-31)"
_TIME = r"([01][0-9]|2[0-3])(:[0-5][0-9]){2}(\.[0-9]+)?(Z|[+-]([01][0-9]|2[0-3]):[0-5][0-9])"
_DAYS = "([0-9]+Y([0-9]+M([0-9]+D)?)?|[0-9]+M([0-9]+D)?|[0-9]+D)"
_HOURS = "T([0-9]+H([0-9]+M([0-9]+S)?)?|[0-9]+M([0-9]+S)?|[0-9]+S)"
_LABEL = "[a-zA-Z0-9]([a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?"
_OCTET = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_HEX = "[0-9a-fA-F]"
_GROUP = _HEX + "{1,4}"
_URI_TEXT = rf"([a-zA-Z0-9._~!$&'()*+,;=:@\/?-]|%{_HEX}{{2}})*"
STRING_FORMATS = {
    "date": _DATE,
    "time": _TIME,
    "date-time": f"{_DATE}T{_TIME}",
    "duration": f"P({_DAYS}({_HOURS})?|{_HOURS}|[0-9]+W)",
    "email": rf"[a-zA-Z0-9_%+'-]+(\.[a-zA-Z0-9_%+'-]+)*@{_LABEL}(\.{_LABEL})*",
    "hostname": rf"{_LABEL}(\.{_LABEL})*",
    "ipv4": rf"{_OCTET}(\.{_OCTET}){{3}}",
    "ipv6": f"{_GROUP}(:{_GROUP}){{7}}|({_GROUP}(:{_GROUP}){{0,3}})?::({_GROUP}(:{_GROUP}){{0,2}})?",
    "uuid": f"{_HEX}{{8}}(-{_HEX}{{4}}){{4}}{_HEX}{{8}}",
    "uri": f"[a-zA-Z][a-zA-Z0-9+.-]*:{_URI_TEXT}(#{_URI_TEXT})?",
}
"""The formats that llguidance enforces in JSON, each with a Lark regex for its usual spellings in raw text."""


@dataclass(frozen=True)
class Variant:
    """The values of one JSON type that match one alternative of a schema.

    Attributes:
        type: The JSON type. Integers count as numbers.
        schemas: The schemas that all apply. They have no references or combinators at their top level.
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
        """The properties that are declared or required."""
        return list(dict.fromkeys([*(name for names in self.keyword("properties") for name in names), *self.required]))

    @property
    def tuple_length(self) -> int:
        """The number of places in an array that have schemas of their own."""
        return max((len(_places(schema)[0]) for schema in self.schemas), default=0)

    def member(self, name: str | None) -> object:
        """Return the schema of a property, or for None, of those that are not in `names`."""
        return _all_of([s.get("properties", {}).get(name, s.get("additionalProperties", True)) for s in self.schemas])

    def item(self, index: int) -> object:
        """Return the schema of a place in an array."""
        return _all_of([first[index] if index < len(first) else rest for first, rest in map(_places, self.schemas)])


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
        targets = alternatives({"$ref": node.get("$ref")}, schema)
        if not source.strict and node is not schema and any(target is node for target in targets):
            del node["$ref"]  # It is defined by itself, so no value could ever match it.
        _simplify(node, schema)
        _narrow_bounds(node)
        if may_close and _lists_all_properties(node):
            node.setdefault("additionalProperties", False)
        if not source.strict and _miscounts_properties(node, may_close):
            del node["minProperties"]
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


def relax(schema: Json, compiles: Callable[[Json], bool], compiles_alone: Callable[[str], bool]) -> Json:
    """Return a copy of a schema without the keywords that cannot be compiled.

    Args:
        schema: The client's schema, which may be invalid in any way.
        compiles: Tries a version of the whole schema.
        compiles_alone: Tries the JSON text of a schema with one keyword. This is faster, and finds all but conflicts.
    """
    schema = copy.deepcopy(schema)
    nodes = list(_subschemas(schema))

    def is_usable(keyword: str, value: object) -> bool:
        if keyword == "$ref":
            return isinstance(value, str) and value.startswith("#") and resolve(value, schema) is not None
        return _rank(keyword, value) == 0 or compiles_alone(json.dumps({keyword: value}))

    for node in nodes:
        for keyword, value in list(node.items()):
            if keyword in _ANNOTATIONS or not is_usable(keyword, value):
                del node[keyword]
            elif keyword in _MAPS_OF_SCHEMAS and isinstance(value, dict):
                value.update({name: True for name, member in value.items() if not isinstance(member, dict | bool)})
    ranks = {(id(node), keyword): _rank(keyword, value) for node in nodes for keyword, value in node.items()}
    dropped = set(ranks)

    def restore(group: list[tuple[int, str]]) -> None:
        """Put keywords back, in halves if they do not all compile. Of two that conflict, the earlier one stays."""
        dropped.difference_update(group)
        if not compiles(_copy_without(schema, dropped)):
            dropped.update(group)
            if len(group) > 1:
                restore(group[: len(group) // 2])
                restore(group[len(group) // 2 :])

    restore(sorted(ranks, key=ranks.__getitem__))
    return dict(_copy_without(schema, dropped))


def variants(schema: object, root: Json) -> Iterator[Variant]:
    """Split a valid schema into alternatives of one type each. It is a part of the prepared schema `root`."""
    for schemas in _conjunctions(schema, root, ()):
        listed = [[part["const"]] if "const" in part else part["enum"] for part in schemas if _lists_values(part)]
        for name in _TYPES:
            if not all(_allows_type(part, name) for part in schemas):
                continue
            if not listed:
                yield Variant(name, schemas)
                continue
            values = [value for value in listed[0] if type_of(value) == name]
            values = [value for value in values if all(value in others for others in listed[1:])]
            if name in ("array", "object"):
                unlisted = [_without(part, {"const", "enum"}) for part in schemas]
                yield from (Variant(name, [*unlisted, _exactly(value)]) for value in values)
            elif values:
                yield Variant(name, schemas, values)


def extract(variant: Variant, root: Json) -> Json:
    """Return a schema for `variant` alone, with copies of the parts of `root` that it refers to."""
    schema = copy.deepcopy({"allOf": [*variant.schemas, {"type": variant.type}]})
    numbers: dict[str, int] = {}
    parts: list[object] = [schema]
    for part in parts:
        for node in _subschemas(part):
            node.pop("$id", None)  # It would change the meaning of references.
            if "$ref" not in node:
                continue
            if node["$ref"] not in numbers:
                numbers[node["$ref"]] = len(parts)
                parts.append(copy.deepcopy(_without(_target(node["$ref"], root), {"$defs", "definitions"})))
            node["$ref"] = f"#/$defs/{numbers[node['$ref']]}"
    definitions = {"$defs": {str(number): parts[number] for number in numbers.values()}} if numbers else {}
    return schema | definitions | {"x-guidance": root["x-guidance"]}


def _rank(keyword: str, value: object) -> int:
    """Order keywords by importance: those that hold or name schemas, references, types, and all others."""
    holds_schemas = isinstance(value, dict) or (keyword in _SCHEMAS_OR_LISTS and isinstance(value, list))
    return 0 if holds_schemas or keyword == "$anchor" else {"$ref": 1, "type": 2}.get(keyword, 3)


def _copy_without(value: Any, dropped: set[tuple[int, str]]) -> Any:
    """Copy a JSON value, except for the keys that `dropped` lists with the `id` of their object."""
    if not isinstance(value, dict):
        return [_copy_without(item, dropped) for item in value] if isinstance(value, list) else value
    kept = {key: _copy_without(item, dropped) for key, item in value.items() if (id(value), key) not in dropped}
    # The names that the patterns would have allowed must stay possible.
    return kept | {"additionalProperties": True} if (id(value), "patternProperties") in dropped else kept


def _conjunctions(schema: object, root: Json, path: tuple[str, ...]) -> list[list[Json]]:
    """Return the schema in disjunctive normal form. `path` has the references that led to it."""
    if not isinstance(schema, dict):
        return [[]] if schema else []
    own = _without(schema, _NESTING_KEYWORDS)
    factors = [_conjunctions(part, root, path) for part in schema.get("allOf", [])]
    unions = [schema[keyword] for keyword in ("anyOf", "oneOf") if keyword in schema]
    factors += [[option for part in union for option in _conjunctions(part, root, path)] for union in unions]
    reference = schema.get("$ref")
    if reference:
        factors.append([] if reference in path else _conjunctions(_target(reference, root), root, (*path, reference)))
    options = [[own] if own else []]
    for factor in factors:
        options = [option + more for option in options for more in factor]
    return options


def _target(reference: str, root: Json) -> Json:
    if reference == "#" or reference.startswith("#/"):
        target = resolve(reference, root)
    else:
        target = next((node for node in _subschemas(root) if node.get("$anchor") == reference[1:]), None)
    if not isinstance(target, dict | bool):
        raise ValueError(f"the $ref {reference!r} does not point to a schema")
    return target if isinstance(target, dict) else {"allOf": [target]}


def _without(schema: Json, keywords: set[str]) -> Json:
    return {keyword: value for keyword, value in schema.items() if keyword not in keywords}


def _lists_values(schema: Json) -> bool:
    return "const" in schema or "enum" in schema


def _allows_type(schema: Json, name: str) -> bool:
    types = schema.get("type", name)
    return name in [other.replace("integer", "number") for other in (types if isinstance(types, list) else [types])]


def _exactly(value: list[object] | Json) -> Json:
    if isinstance(value, list):
        return {"prefixItems": [{"const": item} for item in value], "items": False, "minItems": len(value)}
    properties = {name: {"const": member} for name, member in value.items()}
    return {"properties": properties, "required": list(value), "additionalProperties": False}


def _places(schema: Json) -> tuple[list[object], object]:
    """Return the schemas of an array's first places, and the schema of the others."""
    items = schema.get("items", True)
    if isinstance(items, list):  # Draft 7
        return items, schema.get("additionalItems", True)
    return schema.get("prefixItems", []), items


def _all_of(schemas: list[object]) -> object:
    parts = [schema for schema in schemas if schema is not True]
    return {"allOf": parts} if len(parts) > 1 else next(iter(parts), True)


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
        bound = node.get(keyword)
        if isinstance(bound, int | float) and sign * bound > _MAX_BOUND:
            node[keyword] = sign * _MAX_BOUND


def _simplify(node: Json, root: Json) -> None:
    """Remove annotations, and rewrite the common keywords that llguidance would refuse."""
    for annotation in _ANNOTATIONS:
        node.pop(annotation, None)
    if str(node.get("format")) not in STRING_FORMATS:
        node.pop("format", None)
    if node.get("propertyNames") == {"type": "string"}:  # zod's records
        del node["propertyNames"]
    if node.get("not") == {}:  # zod's `undefined`
        del node["not"]
        node["allOf"] = [False]
    if "format" in node and _LOOKAROUND.search(str(node.get("pattern"))):  # zod's emails
        del node["pattern"]
    if isinstance(node.get("pattern"), str):
        node["pattern"] = _PATTERN_PART.sub(_respell, node["pattern"])
    if "type" in node and str(node.get("$ref")).partition("/")[0] == "#":
        target = resolve(node["$ref"], root)
        if isinstance(target, dict) and target is not node and target.get("type") == node["type"]:
            del node["type"]  # llguidance cannot intersect a recursive reference with anything.


def _respell(match: re.Match[str]) -> str:
    """Translate a part of a JavaScript or Python pattern for Rust. Only Java's and Rust's own classes have `&&`."""
    part = _RUST_SPELLINGS.get(match[0], match[0])
    if not part.startswith("[") or "&&" in part:
        return part
    return "[" + _BRACKET_IN_CLASS.sub(lambda inner: inner[1] or r"\[", part[1:])


def _is_intersection(node: Json) -> bool:
    parts = len(node.keys() & _COMBINATORS) + bool(node.keys() & _OBJECT_KEYWORDS)
    return parts > 1 or (isinstance(node.get("allOf"), list) and len(node["allOf"]) > 1)


def _lists_all_properties(node: Json) -> bool:
    """Return whether an object can be valid without invented properties, which clients would not expect."""
    properties = node.get("properties")
    required = node.get("required", [])
    if not properties or not isinstance(properties, dict) or not isinstance(required, list):
        return False
    least = node.get("minProperties", 0)
    return isinstance(least, int) and least <= len(properties) and all(str(name) in properties for name in required)


def _miscounts_properties(node: Json, may_close: bool) -> bool:
    """Return whether a lenient llguidance would demand invented properties for `minProperties`.

    It counts optional properties only where a closed object lacks exactly one.
    """
    least = node.get("minProperties")
    if not isinstance(least, int):
        return False
    if not _lists_all_properties(node):  # Another part of an intersection may list them.
        return not may_close and not node.keys() & {"additionalProperties", "patternProperties"}
    is_closed = node.get("additionalProperties") is False and "patternProperties" not in node
    lacking = least - len(node.get("required", []))
    return lacking > 0 and not (is_closed and lacking == 1 and node.get("maxProperties", least) == least)
