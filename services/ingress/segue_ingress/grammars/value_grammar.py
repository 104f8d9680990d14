"""Translate a JSON schema into grammar rules for JSON, or for Gemma 4's JSON with raw strings.

llguidance's own translation lacks most escapes (`json_strings`). Strings, and the objects and arrays around them, are
therefore translated here. It is left with numbers, and with JSON strings that have a pattern or a format.

Most methods return an expression in llguidance's dialect of Lark, or None if no value can match. Names of rules are in
lower case, and those of terminals in upper case. `&` intersects two terminals, `~` negates one, `""` matches the empty
text, `<[1]>` is the token with the id 1, and `@g1` is a subgrammar.

For Gemma 4, an object with one required string `city` gives these lines. `<[52]>` is the token of its quote, `<|"|>`.

    v0: "{" T0 v1 "}"
    T0: ("city") ":"
    v1: r1 T2 r1
    r1: <[52]>
    T2: TEXT
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from segue_ingress.conversation.formats import JsonArguments
from segue_ingress.grammars import json_strings
from segue_ingress.grammars.branches import Branch, branches
from segue_ingress.grammars.lark import LarkBuilder, quantifier, quote
from segue_ingress.grammars.members import object_members
from segue_ingress.grammars.patterns import containing_match, is_satisfiable
from segue_ingress.grammars.schemas import Json, json_grammar
from segue_ingress.grammars.string_formats import STRING_FORMATS

_NAME_CHARACTER = r"""[^\s\x00-\x1f<>"':,{}\[\]]"""
_UNQUOTED_NAME = f"{_NAME_CHARACTER}( ?{_NAME_CHARACTER})*"  # A name that needs no quotes.
_OPPOSITE_BOUNDS = {
    "minimum": "maximum",
    "maximum": "minimum",
    "exclusiveMinimum": "exclusiveMaximum",
    "exclusiveMaximum": "exclusiveMinimum",
}


class ValueGrammar:
    """Adds the rules for the parts of one schema to a grammar. Equal parts without references share their rules.

    Args:
        lark: Collects the grammar.
        notation: How the model writes JSON. Only its chat template's separators are allowed, because with free
            whitespace a small model may never write anything else.
        root: The whole schema, as `schemas` has prepared it.
    """

    def __init__(self, lark: LarkBuilder, notation: JsonArguments, root: Json) -> None:
        self._lark = lark
        self._notation = notation
        self._root = root
        self._root_text = json.dumps(root)
        space = "" if notation.raw_quote else notation.space
        self._comma = quote("," + space)
        self._colon = quote(":" + space)

    def value(self, schema: object) -> str | None:
        """Return the rule for the values of a schema."""
        text = json.dumps(schema)
        key = (self._notation, text, self._root_text if '"$ref"' in text else "")
        return self._lark.recursive_rule(
            key, lambda: self._lark.either([self.branch(branch) for branch in branches(schema, self._root)])
        )

    def branch(self, branch: Branch) -> str | None:
        """Return the expression for the values of one branch."""
        raw_quote = self._notation.raw_quote
        match branch.type:
            case "string" if raw_quote:
                return self._raw_quoted(raw_string(self._lark, branch, self._lark.text_without(raw_quote)))
            case "string":
                return self._string(branch)
            case "object":
                members = self._members(branch)
                return '"{" ' + members + ' "}"' if members else None
            case "array":
                items = self._items(branch)
                return f'"[" {items} "]"' if items else None
            case "number":
                return self._number(branch)
        return self._lark.terminal(" | ".join(quote(json.dumps(value)) for value in constants(branch)))

    def _string(self, branch: Branch) -> str | None:
        """Return the expression for a JSON string."""
        length = branch.bounds("Length")
        has_regex = bool(branch.keyword("pattern") or branch.keyword("format"))
        if branch.values is not None:
            values = [value for value in branch.values if length.allows(len(value))]
            if has_regex:
                values = [value for value in values if is_satisfiable(replace(branch, values=[value]).scalar_schema)]
            return json_strings.one_of(self._lark, values) if values else None
        if has_regex:
            return self._left_to_llguidance(branch.scalar_schema)
        return json_strings.any_string(self._lark, *length) if length.allows(length.minimum) else None

    def _number(self, branch: Branch) -> str | None:
        """Return the expression for a number."""
        schema = branch.scalar_schema
        number = self._left_to_llguidance(schema)
        if number is None or not branch.keyword("multipleOf"):
            return number

        # In llguidance 1.7, which remote servers have, `multipleOf` matches no sign. Negative multiples therefore get a
        # second form: a minus, and then the absolute value. That cannot replace the first form, because the greedy
        # lexer drops the lone minus where another lexeme continues, such as a string or another range in a union.
        absolute_value = self._left_to_llguidance(_absolute_values_of_negatives(schema))
        return self._lark.either([number, absolute_value and f'"-" {absolute_value}'])

    def _left_to_llguidance(self, schema: Json) -> str | None:
        """Return the rule for the `scalar_schema` of a string or a number, which llguidance translates."""

        def build() -> str | None:
            return self._lark.subgrammar(json_grammar(schema)) if is_satisfiable(schema) else None

        return self._lark.recursive_rule(json.dumps(schema), build)

    def _raw_quoted(self, terminal: str) -> str:
        raw_quote = self._notation.raw_quote
        return f"{self._lark.rule(self._lark.spell(raw_quote))} {self._lark.followed_by(terminal, raw_quote)}"

    def _members(self, branch: Branch) -> str | None:
        # Gemma's chat template sorts keys in this way, both in calls and in the definitions of tools.
        names = sorted(branch.names, key=str.lower) if self._notation.raw_quote else branch.names
        undeclared = partial(self._undeclared_member, names)
        return object_members(self._lark, branch, names, self._declared_member, undeclared, self._comma)

    def _declared_member(self, name: str, schema: object) -> str | None:
        value = self.value(schema)
        if value is None:
            return None
        if not self._notation.raw_quote:
            return f"{json_strings.one_of(self._lark, [name])} {self._colon} {value}"
        if re.fullmatch(_UNQUOTED_NAME, name):
            return f"{self._lark.followed_by(quote(name), ':')} {value}"
        return f"{self._raw_quoted(quote(name))} {self._colon} {value}"

    def _undeclared_member(self, names: Sequence[str], conditions: Sequence[str], schema: object) -> str | None:
        value = self.value(schema)
        if value is None:
            return None
        if self._notation.raw_quote:
            return f"{self._lark.followed_by(other_raw_name(names, conditions), ':')} {value}"

        key = json_strings.other_string(self._lark, names)
        if conditions:  # They apply to the text as it is written, so it must have no escapes.
            text = " & ".join([f"/{json_strings.UNESCAPED}*/", *conditions, *(f"~{quote(name)}" for name in names)])
            key = f"{json_strings.QUOTE} ({text}) {json_strings.QUOTE}"
        return f"{self._lark.terminal(key)} {self._colon} {value}"

    def _items(self, branch: Branch) -> str | None:
        """Return the expression for the items of an array, without its brackets."""
        minimum, maximum = branch.bounds("Items")

        # The first `tuple_length` items have schemas of their own. Collect those, and then one that stands for all
        # further items. The array must end before an item that no value can match.
        items: list[str] = []
        further_item = None
        for index in range(branch.tuple_length + 1):
            is_allowed = maximum is None or index < maximum
            item = self.value(branch.item(index)) if is_allowed else None
            if not item:
                maximum = index
                break
            items.append(f"{self._comma} {item}" if index else item)
            if index == branch.tuple_length:
                further_item = item
        if maximum is not None and maximum < minimum:
            return None

        # Nest them from the end, so that the array may end after any optional item. A tuple of one `a`, further items
        # `b`, a minimum of 1 and a maximum of 5 give `a ("," b ("," b){0,3})?`.
        expression = ""
        if further_item is not None and maximum != len(items):
            repetitions = quantifier(minimum - len(items), None if maximum is None else maximum - len(items))
            expression = f"({self._comma} {further_item}){repetitions}"
        for index in reversed(range(len(items))):
            expression = self._lark.rule(f"{items[index]} {expression}")
            if index >= minimum:
                expression += "?"
        return expression or '""'


def _absolute_values_of_negatives(schema: Json) -> Json:
    """Given the `scalar_schema` of a number, return the schema of the absolute values of its negative numbers.

    >>> _absolute_values_of_negatives({"allOf": [{"minimum": -720, "maximum": 840, "multipleOf": 15}]})
    {'allOf': [{'maximum': 720, 'minimum': -840, 'multipleOf': 15}, {'exclusiveMinimum': 0}]}
    """
    parts = []
    for part in schema["allOf"]:
        mirrored = {}
        for keyword, argument in part.items():
            if keyword in _OPPOSITE_BOUNDS:
                mirrored[_OPPOSITE_BOUNDS[keyword]] = -argument
            elif keyword == "enum":
                mirrored[keyword] = [-value for value in argument]
            else:
                mirrored[keyword] = argument
        parts.append(mirrored)
    return {"allOf": [*parts, {"exclusiveMinimum": 0}]}


def constants(branch: Branch) -> Sequence[bool | None]:
    """Return the values of a branch whose type is "boolean" or "null"."""
    return branch.values or ([None] if branch.type == "null" else [True, False])


def raw_string(lark: LarkBuilder, branch: Branch, terminal: str) -> str:
    """Restrict a terminal for text without escapes to a branch's values, pattern, format and length."""
    parts = [terminal]
    if branch.values is not None:
        parts.append(f"({' | '.join(map(quote, branch.values))})")
    parts += map(containing_match, branch.keyword("pattern"))
    formats = branch.keyword("format")
    parts += [lark.terminal(f"/{regex}/") for name, regex in STRING_FORMATS.items() if name in formats]
    minimum, maximum = branch.bounds("Length")
    if minimum or maximum is not None:
        parts.append(f"/(?s:.{quantifier(minimum, maximum)})/")
    return " & ".join(parts)


def other_raw_name(names: Sequence[str], conditions: Sequence[str]) -> str:
    """Return the terminal expression for a name without quotes that meets `conditions` and is none of `names`."""
    return " & ".join([f"/{_UNQUOTED_NAME}/", "/.{1,256}/", *conditions, *(f"~{quote(name)}" for name in names)])
