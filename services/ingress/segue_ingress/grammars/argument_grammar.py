"""Translate a tool's JSON schema into grammar rules, for the notation in which the model writes arguments.

There are three notations (`conversation.formats`):

    JSON                         {"city": "Paris", "days": 3}
    JSON with raw strings        {city:<|"|>Paris<|"|>,days:3}                               Gemma 4
    a tag for each parameter     <parameter=city>Paris</parameter><parameter=days>3...       Qwen3-Coder and others

llguidance translates schemas only into the first. In the other two, strings have no escapes, so they and the objects
and arrays around them are translated here. Every value that is still written as JSON is left to llguidance.

Most methods return an expression in llguidance's dialect of Lark, or None if no value can match. Names of rules are in
lower case, and those of terminals in upper case. `&` intersects two terminals, `~` negates one, `""` matches the empty
text, and `<[1]>` is the token with the id 1.

For Gemma 4, an object with one required string `city` gives these lines. `<[52]>` is the token of its quote, `<|"|>`.

    v0: "{" T0 v1 "}"
    T0: ("city") ":"
    v1: r1 T2 r1
    r1: <[52]>
    T2: TEXT

GLM-4.7 writes `<arg_key>city</arg_key><arg_value>Paris</arg_value>`. If these four markers are the tokens 1 to 4, a
required string `city` and an optional integer `days` give the expression `r2 T3 r4 T0 r1 ( r2 T6 r4 @g5 r1)?`, with:

    T0: TEXT
    r1: <[4]>
    r2: <[1]>
    T3: "city"
    r4: <[2]> <[3]>
    T6: "days"

`@g5` refers to a subgrammar, which here is the integer's JSON schema, for llguidance to translate.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from llguidance import regex_to_lark

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import JsonArguments, TaggedArguments
from segue_ingress.grammars.branches import Branch, branches, extract
from segue_ingress.grammars.lark import LarkBuilder, quantifier, quote
from segue_ingress.grammars.schemas import Json, json_grammar, prepare_parameters, with_space
from segue_ingress.grammars.string_formats import STRING_FORMATS
from segue_ingress.grammars.tagged_strings import tagged_string_regex
from segue_ingress.parsing.value_types import parameter_types

_NAME_CHARACTER = r"""[^\s\x00-\x1f<>"':,{}\[\]]"""
_UNQUOTED_NAME = f"{_NAME_CHARACTER}( ?{_NAME_CHARACTER})*"  # A name that needs no quotes.
_NAME_IN_TAG = re.compile(r"""(?!\s)[^<>"\n]{1,256}(?<![\s'])""")  # A name that the parser can read back from a tag.
_ESCAPES_AND_CLASSES = re.compile(r"\\.|\[(?:\\.|[^\]])*\]")  # Within these, ^ and $ are no anchors.
_UNENFORCED_KEYWORDS = {"patternProperties", "minProperties", "maxProperties"}
# By JSON type, the texts that the parser of tagged arguments reads as such a value, and how arrays and objects begin.
_SCALARS = {
    "number": r"/-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?/",
    "boolean": "/true|false|True|False/",
    "null": "/null|None/",
}
_BRACKETS = {"array": '"["', "object": '"{"'}


class _Members(NamedTuple):
    """The expression for one or more of an object's members, and whether any of them is required."""

    expression: str
    required: bool


class _RuleKey(NamedTuple):
    """Identifies the rule for a schema.

    Attributes:
        schema_text: The schema as JSON.
        strict: Whether a keyword that cannot be enforced is an error.
        tool_number: The current tool, counted from 1, if the schema has a `$ref`, whose target differs between tools.
            Otherwise it is 0, so that all tools share the rule.
    """

    schema_text: str
    strict: bool
    tool_number: int


class ArgumentGrammar:
    """Adds the rules for tools' arguments to a grammar. Equal schemas without references share their rules.

    The methods work on one `Branch` of a schema at a time.

    Args:
        lark: Collects the grammar.
        notation: How the model writes arguments.
    """

    def __init__(self, lark: LarkBuilder, notation: JsonArguments | TaggedArguments) -> None:
        self._lark = lark
        self._notation = notation

        # The current tool's schema, as given and as prepared for llguidance, and its number.
        self._source = JsonSchema({})
        self._root = Json()
        self._tool_count = 0

        self._value_rules: dict[_RuleKey, str | None] = {}  # The results of `_raw_json_value`.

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
                root_branches = branches(self._root, self._root)
                expression = self._either(self._tagged_arguments(tags, branch) for branch in root_branches)
            case JsonArguments(raw_quote="", space=space):
                expression = self._lark.subgrammar(json_grammar(with_space(self._root, space)))
            case JsonArguments(raw_quote):
                expression = self._raw_json_value(raw_quote, self._root)
        if expression is None:
            raise ValueError("no arguments can match it")
        return expression

    def _tagged_arguments(self, tags: TaggedArguments, branch: Branch) -> str | None:
        """Return the expression for arguments with a tag for each parameter."""

        def parameter(name: str | None, name_terminal: str, schema: object) -> str | None:
            if name is not None and not _NAME_IN_TAG.fullmatch(name):
                if name in branch.required:
                    raise ValueError(f"the model's format cannot spell the parameter name {name!r}")
                return None
            return self._tagged_parameter(tags, name, name_terminal, schema)

        members = self._members(branch, branch.names, parameter, separator="")
        # A template that joins parameters with newlines leaves an empty line if there are none.
        return members if branch.required else self._either([members, quote("\n")])

    def _tagged_parameter(
        self, tags: TaggedArguments, name: str | None, name_terminal: str, schema: object
    ) -> str | None:
        """Return the expression for one parameter with its tags. `name` is None for an undeclared parameter."""
        schema_branches = list(branches(schema, self._root))
        string_terminals = [self._tagged_string(branch, tags) for branch in schema_branches if branch.type == "string"]
        other_branches = [branch for branch in schema_branches if branch.type != "string"]

        # Unless the tag says which values are strings, the parser infers the type from the text and the schema.
        infers_type = not tags.string_head
        allows_any_value = any(not branch.schemas for branch in schema_branches)
        if infers_type and allows_any_value:
            other_branches = []  # The string is then free text, which covers the values of all other types too.
        elif infers_type:
            parsed_types = parameter_types(name or "", self._source.schema)
            string_terminals = [
                self._without_other_types(terminal, parsed_types, tags.tail) for terminal in string_terminals
            ]

        string_and_tail = self._either(self._lark.followed_by(terminal, tags.tail) for terminal in string_terminals)
        other_value = self._either(self._standard_json(branch, python=infers_type) for branch in other_branches)
        tail = self._lark.rule(self._lark.spell(tags.tail))
        forms = []
        if string_and_tail:
            forms.append(f"{self._opening_tag(tags.string_head or tags.head, name_terminal)} {string_and_tail}")
        if other_value:
            forms.append(f"{self._opening_tag(tags.head, name_terminal)} {other_value} {tail}")
        return self._either(forms)

    def _tagged_string(self, branch: Branch, tags: TaggedArguments) -> str:
        """Return the terminal for a string that the tail of `tags` follows."""
        if self._lark.has_token(tags.closer):  # A token marks the end of the string, so no regular expression has to.
            return self._restricted_string(branch, self._lark.text_without(tags.tail))

        # The expression that lets a string contain its own tags is too large to be intersected with a restriction.
        # A `minLength` of 1 is cheap enough, because it only rules out the empty string and counts no further.
        is_restricted = branch.values is not None or any(map(branch.keyword, ("pattern", "format", "maxLength")))
        is_free_text = not is_restricted and max(branch.keyword("minLength"), default=0) <= 1
        regex = tagged_string_regex(tags, may_contain_tags=is_free_text)
        return self._restricted_string(branch, self._lark.terminal(f"/{regex}/"))

    def _opening_tag(self, head: str, name_terminal: str) -> str:
        """Return the expression for a parameter's opening tag, with `name_terminal` in place of `%s`."""
        before, after = head.split("%s")
        return f"{self._lark.rule(self._lark.spell(before))} {self._lark.followed_by(name_terminal, after)}"

    def _without_other_types(self, terminal: str, types: frozenset[str], tail: str) -> str:
        """Restrict a terminal to the strings that the parser does not take for a value of another of `types`.

        If numbers are allowed, for example, the text `3` is a number and so must not be generated as a string.

        Some strings that only begin like such a value are left out as well. llguidance's lexer continues a lexeme for
        as long as it can match, and never backtracks. If arrays are allowed and a string could begin with `[`, the
        lexer would go on reading `[1` as that string, and no array could be generated.
        """
        # A scalar is excluded alone, and also with the first character of the tail and any text after it.
        others = [f"{_SCALARS[name]} ({quote(tail[0])} TEXT)?" for name in sorted(types & _SCALARS.keys())]
        others += [f"{_BRACKETS[name]} TEXT" for name in sorted(types & _BRACKETS.keys())]
        if not others:
            return terminal
        excluded = self._lark.terminal(" | ".join(others))
        return f"({terminal}) & ~{excluded}"

    def _raw_json_value(self, raw_quote: str, schema: object) -> str | None:
        """Return the rule for a value in JSON with raw strings, or None if no value can match."""
        schema_text = json.dumps(schema)
        tool_number = self._tool_count if '"$ref"' in schema_text else 0
        key = _RuleKey(schema_text, self._source.strict, tool_number)
        if key not in self._value_rules:
            name = f"v{len(self._value_rules)}"
            # The name is recorded before the rule is built, since a schema may be recursive.
            self._value_rules[key] = name
            options = [self._raw_json_branch(raw_quote, branch) for branch in branches(schema, self._root)]
            expression = self._either(options)
            if expression:
                self._lark.define(name, expression)
            else:
                self._value_rules[key] = None
        return self._value_rules[key]

    def _raw_json_branch(self, raw_quote: str, branch: Branch) -> str | None:
        """Return the expression for the values of one branch in JSON with raw strings, or None if none can match."""

        def quoted(terminal: str) -> str:
            return f"{self._lark.rule(self._lark.spell(raw_quote))} {self._lark.followed_by(terminal, raw_quote)}"

        def member(name: str | None, name_terminal: str, schema: object) -> str | None:
            is_unquoted = name is None or re.fullmatch(_UNQUOTED_NAME, name)
            head = self._lark.followed_by(name_terminal, ":") if is_unquoted else f'{quoted(name_terminal)} ":"'
            value = self._raw_json_value(raw_quote, schema)
            return f"{head} {value}" if value else None

        match branch.type:
            case "string":
                return quoted(self._restricted_string(branch, self._lark.text_without(raw_quote)))
            case "object":
                # The chat template sorts keys in this way, both in calls and in the definitions of tools.
                members = self._members(branch, sorted(branch.names, key=str.lower), member, separator='","')
                return '"{" ' + members + ' "}"' if members else None
            case "array":
                items = self._raw_json_items(raw_quote, branch)
                return f'"[" {items} "]"' if items else None
        return self._standard_json(branch, python=False)

    def _raw_json_items(self, raw_quote: str, branch: Branch) -> str | None:
        """Return the expression for the items of an array, without its brackets."""
        minimum = max(branch.keyword("minItems"), default=0)
        maximum = min(branch.keyword("maxItems"), default=None)

        # The first `tuple_length` items have schemas of their own. Collect those, and then one that stands for all
        # further items. The array must end before an item that no value can match.
        items: list[str] = []
        further_item = None
        for index in range(branch.tuple_length + 1):
            is_allowed = maximum is None or index < maximum
            item = self._raw_json_value(raw_quote, branch.item(index)) if is_allowed else None
            if not item:
                maximum = index
                break
            items.append(f'"," {item}' if index else item)
            if index == branch.tuple_length:
                further_item = item
        if maximum is not None and maximum < minimum:
            return None

        # Nest them from the end, so that the array may end after any optional item. A tuple of one `a`, further items
        # `b`, a minimum of 1 and a maximum of 5 give `a ("," b ("," b){0,3})?`.
        expression = ""
        if further_item is not None and maximum != len(items):
            repetitions = quantifier(minimum - len(items), None if maximum is None else maximum - len(items))
            expression = f'("," {further_item}){repetitions}'
        for index in reversed(range(len(items))):
            expression = self._lark.rule(f"{items[index]} {expression}")
            if index >= minimum:
                expression += "?"
        return expression or '""'

    def _members(
        self,
        branch: Branch,
        names: Sequence[str],
        member: Callable[[str | None, str, object], str | None],
        separator: str,
    ) -> str | None:
        """Return the expression for an object's members, or None if no object can match.

        Args:
            branch: The object's schema.
            names: Its properties, in the order in which they are written. Any others come last.
            member: Returns the expression for a member, if it can exist. It receives the name, a terminal for the
                name, and the value's schema. The name is None for the undeclared properties, which may have any name.
            separator: The expression between members.
        """
        unenforced = [keyword for keyword in sorted(_UNENFORCED_KEYWORDS) if branch.keyword(keyword)]
        if unenforced and self._source.strict:
            raise ValueError(f"the model's format for tool calls does not support {unenforced[0]!r} in a strict tool")

        members = []
        required = branch.required
        for name in names:
            expression = member(name, quote(name), branch.member(name))
            if expression:
                members.append(_Members(expression, required=name in required))
            elif name in required:
                return None

        # Additional properties may have any name but the declared ones.
        name_conditions = [f"/{_UNQUOTED_NAME}/", "/.{1,256}/", *(f"~{quote(name)}" for name in names)]
        other_name = " & ".join(name_conditions)
        other = member(None, other_name, branch.member(None))
        if other:
            members.append(_Members(f"{other} ({separator} {other})*", required=False))

        if not members:
            return '""'
        joined = self._join(members, separator)
        return joined.expression if joined.required else f"({joined.expression})?"

    def _join(self, members: Sequence[_Members], separator: str) -> _Members:
        """Return the expression for at least one of `members`, in order, including all that are required.

        They are joined in halves, because a chain of rules for hundreds of properties would overflow the stack. Two
        optional halves `a` and `b` give `a ("," b)? | b`, and two required ones give `a "," b`.
        """
        if len(members) == 1:
            return members[0]
        left = self._join(members[: len(members) // 2], separator)
        right = self._join(members[len(members) // 2 :], separator)

        # If the left half is optional, the right half appears twice, so it gets a rule of its own.
        last = right.expression if left.required else self._lark.rule(right.expression)
        after_left = f"{separator} {last}" if right.required else f"({separator} {last})?"
        expression = f"{left.expression} {after_left}"
        if not left.required:
            expression = self._lark.rule(f"{expression} | {last}")
        return _Members(expression, required=left.required or right.required)

    def _restricted_string(self, branch: Branch, terminal: str) -> str:
        """Restrict a terminal to the strings that have a branch's values, pattern, format and length."""
        parts = [terminal]
        if branch.values is not None:
            parts.append(f"({' | '.join(map(quote, branch.values))})")
        parts += map(_containing_match, branch.keyword("pattern"))
        formats = branch.keyword("format")
        parts += [self._lark.terminal(f"/{regex}/") for name, regex in STRING_FORMATS.items() if name in formats]
        minimum = max(branch.keyword("minLength"), default=0)
        maximum = min(branch.keyword("maxLength"), default=None)
        if minimum or maximum is not None:
            parts.append(f"/(?s:.{quantifier(minimum, maximum)})/")
        return " & ".join(parts)

    def _standard_json(self, branch: Branch, *, python: bool) -> str:
        """Return the expression for a value in JSON. With `python`, the constants True, False and None match too."""
        if branch.type not in ("boolean", "null"):
            standalone_schema = extract(branch, self._root)  # It has copies of the definitions that it refers to.
            return self._lark.subgrammar(json_grammar(standalone_schema))
        values = branch.values or ([None] if branch.type == "null" else [True, False])
        spellings = [*map(json.dumps, values), *(map(repr, values) if python else ())]
        return self._lark.terminal(" | ".join(map(quote, spellings)))

    def _either(self, options: Iterable[str | None]) -> str | None:
        """Return the expression for any of the options that are not None."""
        possible = list(dict.fromkeys(filter(None, options)))
        if len(possible) > 1:
            return self._lark.rule(" | ".join(possible))
        return possible[0] if possible else None


def _containing_match(pattern: str) -> str:
    """Return a terminal for text in which a schema's pattern finds a match."""
    unescaped = _ESCAPES_AND_CLASSES.sub("", pattern)
    regex = regex_to_lark(pattern, use_ascii="dw")  # As in JSON Schema, `\d` and `\w` then match only ASCII.
    before = "" if "^" in unescaped else "TEXT "
    after = "" if "$" in unescaped else " TEXT"
    return f"({before}/(?:{regex})/{after})"
