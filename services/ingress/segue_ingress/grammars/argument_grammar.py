"""Translate a tool's JSON schema into grammar rules, for the notation in which the model writes arguments.

There are three notations (`conversation.formats`):

    JSON                         {"city": "Paris", "days": 3}
    JSON with raw strings        {city:<|"|>Paris<|"|>,days:3}                               Gemma 4
    a tag for each parameter     <parameter=city>Paris</parameter><parameter=days>3...       Qwen3-Coder and others

`value_grammar` translates the first two, and explains the expressions. In the third, a string has no quotes or escapes,
and any other value is JSON.

GLM-4.7 writes `<arg_key>city</arg_key><arg_value>Paris</arg_value>`. If these four markers are the tokens 1 to 4, a
required string `city` and an optional integer `days` give the expression `r2 T3 r4 T0 r1 ( r2 T6 r4 v0 r1)?`, with:

    T0: TEXT
    r1: <[4]>
    r2: <[1]>
    T3: "city"
    r4: <[2]> <[3]>
    T6: "days"

`v0` is the rule for the integer.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.conversation.formats import JsonArguments, TaggedArguments
from segue_ingress.grammars.branches import Branch, branches
from segue_ingress.grammars.lark import LarkBuilder, quote
from segue_ingress.grammars.members import object_members
from segue_ingress.grammars.schemas import Json, prepare_parameters
from segue_ingress.grammars.tagged_strings import tagged_string_regex
from segue_ingress.grammars.value_grammar import ValueGrammar, constants, other_raw_name, raw_string
from segue_ingress.parsing.value_types import parameter_types

_NAME_IN_TAG = re.compile(r"""(?!\s)[^<>"\n]{1,256}(?<![\s'])""")  # A name that the parser can read back from a tag.
# By JSON type, the texts that the parser of tagged arguments reads as such a value, and how arrays and objects begin.
_SCALARS = {
    "number": r"/-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?/",
    "boolean": "/true|false|True|False/",
    "null": "/null|None/",
}
_BRACKETS = {"array": '"["', "object": '"{"'}
# llguidance sees at once that nothing matches the negation of this. The negation of `TEXT` matches invalid UTF-8, and
# proving that a free string has none exceeds llguidance's limits in the middle of an answer.
_ANY_BYTES = r"(~/[^\s\S]/)"


def tool_arguments(lark: LarkBuilder, notation: JsonArguments | TaggedArguments, source: JsonSchema) -> str:
    """Return the expression for one tool's arguments.

    Raises:
        ValueError: If no arguments can match, or if the schema cannot be enforced.
    """
    root = prepare_parameters(source)
    if isinstance(notation, TaggedArguments):
        grammar = _TaggedGrammar(lark, notation, source, root)
        expression = lark.either(map(grammar.arguments, branches(root, root)))
    else:
        expression = ValueGrammar(lark, notation, root).value(root)
    if expression is None:
        raise ValueError("no arguments can match it")
    return expression


class _TaggedGrammar:
    """Adds the rules for one tool's arguments, with a tag for each parameter.

    Args:
        lark: Collects the grammar.
        tags: The notation.
        source: The tool's schema.
        root: That schema, as `schemas` has prepared it.
    """

    def __init__(self, lark: LarkBuilder, tags: TaggedArguments, source: JsonSchema, root: Json) -> None:
        self._lark = lark
        self._tags = tags
        self._source = source
        self._root = root
        self._json = ValueGrammar(lark, JsonArguments(), root)

    def arguments(self, branch: Branch) -> str | None:
        """Return the expression for the arguments of one branch of the schema."""

        def declared(name: str, schema: object) -> str | None:
            if _NAME_IN_TAG.fullmatch(name):
                return self._parameter(name, quote(name), schema)
            if name in branch.required:
                raise ValueError(f"the model's format cannot spell the parameter name {name!r}")
            return None

        def undeclared(conditions: Sequence[str], schema: object) -> str | None:
            return self._parameter(None, other_raw_name(branch.names, conditions), schema)

        members = object_members(self._lark, branch, branch.names, declared, undeclared, separator="")
        # A template that joins parameters with newlines leaves an empty line if there are none.
        may_be_empty = not branch.required and not branch.bounds("Properties").minimum
        return self._lark.either([members, quote("\n")]) if may_be_empty else members

    def _parameter(self, name: str | None, name_terminal: str, schema: object) -> str | None:
        """Return the expression for one parameter with its tags. `name` is None for an undeclared parameter."""
        tags = self._tags
        schema_branches = list(branches(schema, self._root))
        string_terminals = [self._string(branch) for branch in schema_branches if branch.type == "string"]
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

        string_and_tail = self._lark.either(
            self._lark.followed_by(terminal, tags.tail) for terminal in string_terminals
        )
        other_value = self._lark.either(self._other_value(branch, python=infers_type) for branch in other_branches)
        tail = self._lark.rule(self._lark.spell(tags.tail))
        forms = []
        if string_and_tail:
            forms.append(f"{self._opening_tag(tags.string_head or tags.head, name_terminal)} {string_and_tail}")
        if other_value:
            forms.append(f"{self._opening_tag(tags.head, name_terminal)} {other_value} {tail}")
        return self._lark.either(forms)

    def _string(self, branch: Branch) -> str:
        """Return the terminal for a string that the tail of its tags follows."""
        tags = self._tags
        if self._lark.has_token(tags.closer):  # A token marks the end of the string, so no regular expression has to.
            return raw_string(self._lark, branch, self._lark.text_without(tags.tail))

        # The expression that lets a string contain its own tags is too large to be intersected with a restriction.
        # A `minLength` of 1 is cheap enough, because it only rules out the empty string and counts no further.
        is_restricted = branch.values is not None or any(map(branch.keyword, ("pattern", "format", "maxLength")))
        is_free_text = not is_restricted and max(branch.keyword("minLength"), default=0) <= 1
        regex = tagged_string_regex(tags, may_contain_tags=is_free_text)
        return raw_string(self._lark, branch, self._lark.terminal(f"/{regex}/"))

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
        others = [f"{_SCALARS[name]} ({quote(tail[0])} {_ANY_BYTES})?" for name in sorted(types & _SCALARS.keys())]
        others += [f"{_BRACKETS[name]} {_ANY_BYTES}" for name in sorted(types & _BRACKETS.keys())]
        if not others:
            return terminal
        excluded = self._lark.terminal(" | ".join(others))
        return f"({terminal}) & ~{excluded}"

    def _other_value(self, branch: Branch, *, python: bool) -> str | None:
        """Return the expression for a value in JSON. With `python`, the constants True, False and None match too."""
        if not python or branch.type not in ("boolean", "null"):
            return self._json.branch(branch)
        spellings = [spell(value) for spell in (json.dumps, repr) for value in constants(branch)]
        return self._lark.terminal(" | ".join(map(quote, spellings)))
