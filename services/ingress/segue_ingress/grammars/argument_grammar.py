"""Translate a tool's schema into grammar rules, for each notation of arguments in `formats`.

llguidance translates schemas only into JSON. Where strings are raw text, the objects, arrays and strings around them
are translated here, and every value that is written as JSON is still left to llguidance.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import NamedTuple

from llguidance import regex_to_lark

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import JsonArguments, TaggedArguments
from segue_ingress.grammars.lark import LarkBuilder, quote
from segue_ingress.grammars.schemas import STRING_FORMATS, Json, Variant, extract, prepare_parameters, variants
from segue_ingress.parsing.nesting import AFTER_MENTION, TAG_END
from segue_ingress.parsing.value_types import parameter_types

_PLAIN_KEY = r"""[^\s\x00-\x1f<>"':,{}\[\]]"""
_PLAIN_KEY += f"( ?{_PLAIN_KEY})*"
_TAG_KEY = re.compile(r"""(?!\s)[^<>"\n]{1,256}(?<![\s'])""")
_UNANCHORED_PARTS = re.compile(r"\\.|\[(?:\\.|[^\]])*\]")
_UNENFORCED_KEYWORDS = {"patternProperties", "minProperties", "maxProperties"}
_SCALARS = {
    "number": r"/-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?/",
    "boolean": "/true|false|True|False/",
    "null": "/null|None/",
}
_BRACKETS = {"array": '"["', "object": '"{"'}


class _Run(NamedTuple):
    """The expression for one or more of an object's members, and whether any of them is required."""

    expression: str
    required: bool


class ArgumentGrammar:
    """Adds the rules for tools' arguments to a grammar. Equal schemas without references share their rules."""

    def __init__(self, lark: LarkBuilder, notation: JsonArguments | TaggedArguments) -> None:
        self._lark = lark
        self._notation = notation
        self._source = JsonSchema({})
        self._root = Json()
        self._tool_count = 0
        self._values: dict[tuple[str, bool, int], str | None] = {}

    def arguments(self, source: JsonSchema) -> str:
        """Return the expression for one tool's arguments.

        Raises:
            ValueError: If no arguments can match, or if a strict schema has a keyword that cannot be enforced.
        """
        self._source = source
        self._root = prepare_parameters(source)
        self._tool_count += 1
        match self._notation:
            case TaggedArguments() as tags:
                expression = self._either(self._tagged(tags, variant) for variant in variants(self._root, self._root))
            case JsonArguments(raw_quote=""):
                expression = self._lark.subgrammar({"json_schema": self._root})
            case JsonArguments(raw_quote):
                expression = self._value(raw_quote, self._root)
        if expression is None:
            raise ValueError("no arguments can match it")
        return expression

    def _tagged(self, tags: TaggedArguments, variant: Variant) -> str | None:
        parameters = self._source.schema

        def parameter(name: str | None, key: str, schema: object) -> str | None:
            if name is not None and not _TAG_KEY.fullmatch(name):
                if name in variant.required:
                    raise ValueError(f"the model's format cannot spell the parameter name {name!r}")
                return None
            parsed_types = parameter_types(name or "", parameters)
            options = list(variants(schema, self._root))
            texts = [self._tagged_string(option, tags) for option in options if option.type == "string"]
            if not tags.string_head and any(not option.schemas for option in options):
                options = []  # Any value is valid, so the type that the parser gives to the text does not matter.
            elif not tags.string_head:
                texts = [self._unlike(text, parsed_types, tags.tail) for text in texts]
            string = self._either(self._lark.followed_by(text, tags.tail) for text in texts)
            other = self._either(
                self._json(option, python=not tags.string_head) for option in options if option.type != "string"
            )
            tail = self._lark.rule(self._lark.spell(tags.tail))
            return self._either(
                [
                    string and f"{self._head(tags.string_head or tags.head, key)} {string}",
                    other and f"{self._head(tags.head, key)} {other} {tail}",
                ]
            )

        members = self._members(variant, variant.names, parameter, separator="")
        # A template that joins parameters with newlines leaves an empty line if there are none.
        return members if variant.required else self._either([members, quote("\n")])

    def _tagged_string(self, variant: Variant, tags: TaggedArguments) -> str:
        """Return the terminal for a string that the tail of `tags` follows."""
        if self._lark.has_token(tags.closer):
            return self._string(variant, self._lark.text_without(tags.tail))
        is_free = variant.values is None and not any(map(variant.keyword, ("pattern", "format", "maxLength")))
        regex = _string_regex(tags, holds_tags=is_free and max(variant.keyword("minLength"), default=0) <= 1)
        return self._string(variant, self._lark.terminal(f"/{regex}/"))

    def _head(self, head: str, key: str) -> str:
        before, after = head.split("%s")
        return f"{self._lark.rule(self._lark.spell(before))} {self._lark.followed_by(key, after)}"

    def _unlike(self, text: str, types: frozenset[str], tail: str) -> str:
        """Restrict a terminal to the strings that the parser does not take for a value of another of `types`.

        Text that only begins like such a value is left out as well, because the lexer could not go back to the value.
        """
        others = [f"{_SCALARS[name]} ({quote(tail[0])} TEXT)?" for name in sorted(types & _SCALARS.keys())]
        others += [f"{_BRACKETS[name]} TEXT" for name in sorted(types & _BRACKETS.keys())]
        return f"({text}) & ~{self._lark.terminal(' | '.join(others))}" if others else text

    def _value(self, raw_quote: str, schema: object) -> str | None:
        """Return the rule for a value in JSON with raw strings, or None if no value can match."""
        text = json.dumps(schema)
        key = text, self._source.strict, self._tool_count if '"$ref"' in text else 0
        if key not in self._values:
            self._values[key] = name = f"v{len(self._values)}"  # The schema may refer to itself.
            options = [self._variant(raw_quote, variant) for variant in variants(schema, self._root)]
            expression = self._either(options)
            if expression:
                self._lark.define(name, expression)
            else:
                self._values[key] = None
        return self._values[key]

    def _variant(self, raw_quote: str, variant: Variant) -> str | None:
        def quoted(text: str) -> str:
            return f"{self._lark.rule(self._lark.spell(raw_quote))} {self._lark.followed_by(text, raw_quote)}"

        def member(name: str | None, key: str, schema: object) -> str | None:
            plain = name is None or re.fullmatch(_PLAIN_KEY, name)
            head = self._lark.followed_by(key, ":") if plain else f'{quoted(key)} ":"'
            return (value := self._value(raw_quote, schema)) and f"{head} {value}"

        match variant.type:
            case "string":
                return quoted(self._string(variant, self._lark.text_without(raw_quote)))
            case "object":
                # The chat template sorts keys in this way, both in calls and in the definitions of tools.
                members = self._members(variant, sorted(variant.names, key=str.lower), member, separator='","')
                return members and f'"{{" {members} "}}"'
            case "array":
                items = self._items(raw_quote, variant)
                return items and f'"[" {items} "]"'
        return self._json(variant, python=False)

    def _items(self, raw_quote: str, variant: Variant) -> str | None:
        least = max(variant.keyword("minItems"), default=0)
        most = min(variant.keyword("maxItems"), default=None)
        items: list[str] = []  # those of a tuple's places, and then the one for all further places
        for index in range(variant.tuple_length + 1):
            if (most is not None and index >= most) or not (item := self._value(raw_quote, variant.item(index))):
                most = index
                break
            items.append(f'"," {item}' if index else item)
        if most is not None and most < least:
            return None
        expression = ""
        if len(items) > variant.tuple_length and most != len(items):
            more = _repeat(least - len(items), None if most is None else most - len(items))
            expression = f'("," {item}){more}'
        for index in reversed(range(len(items))):
            expression = self._lark.rule(f"{items[index]} {expression}") + "?" * (index >= least)
        return expression or '""'

    def _members(
        self,
        variant: Variant,
        names: Sequence[str],
        member: Callable[[str | None, str, object], str | None],
        separator: str,
    ) -> str | None:
        """Return the expression for an object's members, or None if no object can match.

        Args:
            variant: The object's schema.
            names: Its properties, in the order in which they are written. Any others come last.
            member: Returns the expression for a member, if it can exist. It receives the name, which is None for
                other properties, a terminal for the name, and the value's schema.
            separator: The expression between members.
        """
        unenforced = [keyword for keyword in sorted(_UNENFORCED_KEYWORDS) if variant.keyword(keyword)]
        if unenforced and self._source.strict:
            raise ValueError(f"the model's format for tool calls does not support {unenforced[0]!r} in a strict tool")
        runs = []
        required = variant.required
        for name in names:
            expression = member(name, quote(name), variant.member(name))
            if expression:
                runs.append(_Run(expression, name in required))
            elif name in required:
                return None
        other_name = f"/{_PLAIN_KEY}/ & /.{{1,256}}/" + "".join(f" & ~{quote(name)}" for name in names)
        other = member(None, other_name, variant.member(None))
        if other:
            runs.append(_Run(f"{other} ({separator} {other})*", required=False))
        if not runs:
            return '""'
        run = self._join(runs, separator)
        return run.expression if run.required else f"({run.expression})?"

    def _join(self, runs: Sequence[_Run], separator: str) -> _Run:
        """Join runs in halves, because a chain of rules for hundreds of properties would overflow the stack."""
        if len(runs) == 1:
            return runs[0]
        left = self._join(runs[: len(runs) // 2], separator)
        right = self._join(runs[len(runs) // 2 :], separator)
        last = right.expression if left.required else self._lark.rule(right.expression)
        expression = f"{left.expression} " + (f"{separator} {last}" if right.required else f"({separator} {last})?")
        if not left.required:
            expression = self._lark.rule(f"{expression} | {last}")
        return _Run(expression, left.required or right.required)

    def _string(self, variant: Variant, text: str) -> str:
        """Return the terminal for the raw strings that also match the terminal `text`."""
        parts = [text]
        if variant.values is not None:
            parts.append(f"({' | '.join(map(quote, variant.values))})")
        parts += map(_search, variant.keyword("pattern"))
        formats = variant.keyword("format")
        parts += [self._lark.terminal(f"/{regex}/") for name, regex in STRING_FORMATS.items() if name in formats]
        least = max(variant.keyword("minLength"), default=0)
        most = min(variant.keyword("maxLength"), default=None)
        if least or most is not None:
            parts.append(f"/(?s:.{_repeat(least, most)})/")
        return " & ".join(parts)

    def _json(self, variant: Variant, *, python: bool) -> str:
        """Return the expression for a value in JSON. Some chat templates write Python's constants instead."""
        if variant.type not in ("boolean", "null"):
            return self._lark.subgrammar({"json_schema": extract(variant, self._root)})
        values = variant.values or ([None] if variant.type == "null" else [True, False])
        spellings = [*map(json.dumps, values), *(map(repr, values) if python else ())]
        return self._lark.terminal(" | ".join(map(quote, spellings)))

    def _either(self, options: Iterable[str | None]) -> str | None:
        possible = list(dict.fromkeys(filter(None, options)))
        return self._lark.rule(" | ".join(possible)) if len(possible) > 1 else next(iter(possible), None)


@cache
def _string_regex(tags: TaggedArguments, *, holds_tags: bool) -> str:
    """Return llguidance's regular expression for a string whose closing tag is plain text.

    A grammar cannot look ahead, so its rule is simpler than the parser's: the tail ends the string if "<" follows it,
    unless it closes an element that the string has opened at a line's start or after another tag. There a branch of
    the expression goes on, and the lexer is greedy. `TaggedReader` follows the same rule under a grammar.

    The expression has no complement, with which llguidance would exceed its limits in the middle of a file.

    Args:
        tags: The notation.
        holds_tags: Whether the string may contain its own tags. That expression is too large to be intersected with a
            length or a pattern.
    """
    name = tags.opener[1:-1]
    closer = tags.closer.replace("/", r"\/")
    if not (holds_tags and tags.tail.endswith("\n")):
        return rf"[^<]*(<([^<\/{name[0]}][^<]*|\/{_unless(name)}|{name[0]}{_unless(name[1:])})?)*"
    others = rf"(<([^<\/][^<]*|\/{_unless(f'{name}>')})?)*"
    elements = rf"([ \t]*<{name}{TAG_END}([^<{AFTER_MENTION}][^<]*)?{others}{closer})"
    parts = [rf"[\n>]{elements}+", rf"{closer}((\n?[ \t>]|\n\n){elements}+|[^\n<]|\n[^<])"]
    parts += [rf"[^\n<]{closer}{elements}*"] * tags.tail.startswith("\n")
    return f"{elements}*([^<]*{others}({'|'.join(parts)}))*[^<]*{others}"


def _unless(word: str) -> str:
    """Return a regular expression for text without "<" that does not begin with `word`."""
    return f"([^<{word[0]}][^<]*{f'|{word[0]}{_unless(word[1:])}' if word[1:] else ''})?"


def _repeat(least: int, most: int | None) -> str:
    return f"{{{max(int(least), 0)},{'' if most is None else int(most)}}}"


def _search(pattern: str) -> str:
    """Return a terminal for text in which a schema's pattern finds a match."""
    anchors = _UNANCHORED_PARTS.sub("", pattern)
    regex = f"/(?:{regex_to_lark(pattern, 'dw')})/"
    return f"({'' if '^' in anchors else 'TEXT '}{regex}{'' if '$' in anchors else ' TEXT'})"
