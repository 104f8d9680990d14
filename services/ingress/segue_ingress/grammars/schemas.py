"""Adapt clients' JSON schemas, such as those of pydantic and zod, to llguidance.

llguidance is the library with which workers enforce grammars. This module runs in the grammar compiler's child process,
and has three parts:

- `prepare_schema` and `prepare_parameters` rewrite common deviations that llguidance would refuse, and set its options.
- `relax` removes the keywords that still do not compile, from a schema that is not strict.
- `branches` splits a schema by JSON type, for call formats that write strings differently from other values:

    >>> schema = {"anyOf": [{"type": "integer"}, {"enum": ["low", "high", None]}]}
    >>> [(branch.type, branch.values) for branch in branches(schema, root=schema)]
    [('number', None), ('string', ['low', 'high']), ('null', [None])]

`extract` turns such a branch back into a schema that stands alone.

An object is called closed if it allows only the properties that it lists. If a client's schema is `strict`, a keyword
that cannot be enforced is an error. Otherwise llguidance is told to be `lenient`, and ignores such a keyword.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple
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
_RUST_SYNTAX = {"{": r"\{", "[^]": r"[\s\S]", r"\Z": "$", r"\<": "<", r"\>": ">"}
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


class _Importance(IntEnum):
    """The order in which `relax` tries to keep keywords."""

    STRUCTURE = 0  # It holds or names other schemas.
    REFERENCE = 1
    TYPE = 2
    OTHER = 3


_KeywordId = tuple[int, str]
"""One occurrence of a keyword: the `id` of the schema object, and the keyword."""


@dataclass(frozen=True)
class Branch:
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
        """The number of an array's first items that have schemas of their own."""
        return max((len(_item_schemas(schema).prefix) for schema in self.schemas), default=0)

    def member(self, name: str | None) -> object:
        """Return the schema of a property. None stands for any property that is not in `names`."""
        return _all_of([s.get("properties", {}).get(name, s.get("additionalProperties", True)) for s in self.schemas])

    def item(self, index: int) -> object:
        """Return the schema of an array's item."""
        item_schemas = map(_item_schemas, self.schemas)
        return _all_of([prefix[index] if index < len(prefix) else rest for prefix, rest in item_schemas])


def prepare_schema(source: JsonSchema) -> Json:
    """Return a copy of the schema with llguidance's options set.

    Raises:
        ValueError: If it refers to another document.
    """
    schema = copy.deepcopy(dict(source.schema))
    nodes = list(_subschemas(schema))
    for node in nodes:
        _standardize(node)

    # Objects are closed, so that the model invents no properties. That is not possible in an intersection, where each
    # part would forbid the properties of the others.
    may_close = not any(map(_is_intersection, nodes))
    for node in nodes:
        if not str(node.get("$ref", "#")).startswith("#"):
            raise ValueError(f"the $ref {node['$ref']!r} points outside the schema; move its target into $defs")
        # These are the schemas that the node's reference leads to, through further references and combinators.
        targets = alternatives({"$ref": node.get("$ref")}, root=schema)
        is_circular = node is not schema and any(target is node for target in targets)
        if is_circular and not source.strict:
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
        compiles: Returns whether a version of the whole schema compiles.
        compiles_alone: Does the same for the JSON text of a schema with one keyword. It is faster, but cannot find
            keywords that fail only in combination.
    """
    schema = copy.deepcopy(schema)
    nodes = list(_subschemas(schema))

    def is_usable(keyword: str, value: object) -> bool:
        if keyword == "$ref":
            return isinstance(value, str) and value.startswith("#") and resolve(value, schema) is not None
        if _importance(keyword, value) is _Importance.STRUCTURE:
            return True  # The schemas within it are checked separately.
        return compiles_alone(json.dumps({keyword: value}))

    # First remove the keywords that fail on their own.
    for node in nodes:
        for keyword, value in list(node.items()):
            if keyword in _ANNOTATIONS or not is_usable(keyword, value):
                del node[keyword]
            elif keyword in _MAPS_OF_SCHEMAS and isinstance(value, dict):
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


def branches(schema: object, root: Json) -> Iterator[Branch]:
    """Split a valid schema into alternatives of one type each. Its `$ref`s are resolved in the prepared `root`."""
    for schemas in _conjunctions(schema, root, path=()):
        # One list of allowed values for each of the schemas that has a `const` or an `enum`.
        listed = [[part["const"]] if "const" in part else part["enum"] for part in schemas if _lists_values(part)]
        for name in _TYPES:
            if not all(_allows_type(part, name) for part in schemas):
                continue
            if not listed:
                yield Branch(name, schemas)
                continue

            # A value must have this type, and be in every `enum` and `const`.
            values = [value for value in listed[0] if type_of(value) == name]
            values = [value for value in values if all(value in others for others in listed[1:])]
            if name in ("array", "object"):  # These may contain strings, so each value becomes a schema of its own.
                unlisted = [_without(part, {"const", "enum"}) for part in schemas]
                yield from (Branch(name, [*unlisted, _exactly(value)]) for value in values)
            elif values:
                yield Branch(name, schemas, values)


def extract(branch: Branch, root: Json) -> Json:
    """Return a schema for `branch` alone, with copies of the parts of `root` that it refers to.

    The copies are numbered from 1, so a first reference `#/$defs/City` becomes `#/$defs/1`.
    """
    schema = copy.deepcopy({"allOf": [*branch.schemas, {"type": branch.type}]})
    numbers: dict[str, int] = {}  # By reference, the index of its target in `parts`, which is also its new name.
    parts: list[object] = [schema]  # The list grows while it is iterated.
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


def _importance(keyword: str, value: object) -> _Importance:
    holds_schemas = isinstance(value, dict) or (keyword in _SCHEMAS_OR_LISTS and isinstance(value, list))
    if holds_schemas or keyword == "$anchor":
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


def _conjunctions(schema: object, root: Json, path: tuple[str, ...]) -> list[list[Json]]:
    """Return the schema in disjunctive normal form: a value must match all schemas of any one inner list.

    For example, `{"allOf": [A], "anyOf": [B, C]}` gives `[[A, B], [A, C]]`. `path` has the references that led here.
    """
    if not isinstance(schema, dict):
        return [[]] if schema else []  # The schema `true` demands nothing, and `false` has no alternative.

    # Each factor is a list of alternatives, of which one must hold.
    factors = [_conjunctions(part, root, path) for part in schema.get("allOf", [])]
    unions = [schema[keyword] for keyword in ("anyOf", "oneOf") if keyword in schema]
    for union in unions:
        options = [option for part in union for option in _conjunctions(part, root, path)]
        factors.append(options)
    reference = schema.get("$ref")
    if reference in path:  # A cycle adds no possible value.
        factors.append([])
    elif reference:
        factors.append(_conjunctions(_target(reference, root), root, (*path, reference)))

    # Multiply them out.
    own = _without(schema, _NESTING_KEYWORDS)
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
    parts = [schema for schema in schemas if schema is not True]
    return {"allOf": parts} if len(parts) > 1 else next(iter(parts), True)


def _subschemas(node: object) -> Iterator[Json]:
    """Yield a schema and all schemas that are nested in it, without following references."""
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
        node["pattern"] = _PATTERN_PART.sub(_translate_regex_part, node["pattern"])

    if "type" in node and str(node.get("$ref")).partition("/")[0] == "#":
        target = resolve(node["$ref"], root)
        if isinstance(target, dict) and target is not node and target.get("type") == node["type"]:
            del node["type"]  # llguidance cannot intersect a recursive reference with anything.


def _translate_regex_part(match: re.Match[str]) -> str:
    """Translate a part of a JavaScript or Python pattern into the syntax of Rust, in which llguidance is written.

    Rust takes a `[` within a character class for a nested class, so it is escaped. A class with `&&` is left alone,
    because only Java and Rust have that operator, and its author therefore meant the nesting.
    """
    part = _RUST_SYNTAX.get(match[0], match[0])
    if not part.startswith("[") or "&&" in part:
        return part
    return "[" + _BRACKET_IN_CLASS.sub(lambda inner: inner[1] or r"\[", part[1:])


def _is_intersection(node: Json) -> bool:
    """Return whether a value must match several schemas, each of which may list properties."""
    parts = len(node.keys() & _COMBINATORS)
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
    return has_enough and all(str(name) in properties for name in required)


def _miscounts_properties(node: Json, may_close: bool) -> bool:
    """Return whether a lenient llguidance would demand invented properties for `minProperties`.

    Suppose that an object has `minProperties: 2` and one required property, so that one more is lacking. llguidance
    lets the declared optional properties make up for that only if the object is closed, exactly one is lacking, and
    `maxProperties` is absent or equals the minimum.

    Args:
        node: A schema, which need not have the keyword.
        may_close: Whether the whole schema is free of intersections, so that its objects have been closed.
    """
    minimum = node.get("minProperties")
    if not isinstance(minimum, int):
        return False
    if not _lists_all_properties(node):  # Another part of an intersection may list them.
        return not may_close and not node.keys() & {"additionalProperties", "patternProperties"}

    lacking = minimum - len(node.get("required", []))
    is_closed = node.get("additionalProperties") is False and "patternProperties" not in node
    has_other_maximum = node.get("maxProperties", minimum) != minimum
    counts_optional_properties = is_closed and lacking == 1 and not has_other_maximum
    return lacking > 0 and not counts_optional_properties
