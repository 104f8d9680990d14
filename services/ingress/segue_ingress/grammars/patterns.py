r"""Adapt the regular expression of a schema's `pattern` to llguidance, and ask llguidance what a schema allows."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

from llguidance import LLMatcher, regex_to_lark

# An escape, a character class, a dot, or a brace that begins no quantifier.
_PATTERN_PART = re.compile(r"\\[pPxu]\{\w*|\\.|\[\^?\]?(?:\\.|\[:\w+:\]|[^\]\\])*\]|\.|\{(?![\d,])")
_RUST_SPELLINGS = {"{": r"\{", "[^]": r"[\s\S]", r"\Z": "$", r"\<": "<", r"\>": ">"}
_NOT_LINE_BREAK = r"[^\n\r\u2028\u2029]"  # JavaScript's dot. Rust's lacks only `\n`.
_DOT_ALL_FLAG = re.compile(r"\(\?[a-zA-Z]*s")  # As in `(?s)` or `(?is:...)`.
_LOOKAROUND = re.compile(r"(?<!\\)\(\?<?[=!]")  # `(?=`, `(?!`, `(?<=` or `(?<!`
_BRACKET_IN_CLASS = re.compile(r"(\\.|\[:\w+:\])|\[")  # Group 1 is an escape or a class such as `[:alpha:]`.

# In Rust's syntax, a class, which may have classes in it, or a Unicode property.
_CLASS = r"\[\^?\]?(?:\\.|\[\^?\]?(?:\\.|[^\]\\])*+\]|[^\]\\])*+\]|\\[pP](?:\{[^}]*\}|\w)"
# The part of a pattern that matches one character. Group 1 is a class.
_ATOM = re.compile(rf"({_CLASS})|\\[xu]\{{\w*\}}|\\x\w{{2}}|\\u\w{{4}}|\\.|.", re.DOTALL)
_CONTROL = r"\x00-\x07\x0b\x0e-\x1f\x7f"  # The characters that llguidance writes only with `\u`, as a character class.
_MENTIONS_CONTROL = re.compile(rf"[{_CONTROL}]|\\[avxu]")


def to_rust(pattern: str) -> str:
    r"""Translate a JavaScript or Python pattern into the syntax of Rust, in which llguidance is written.

    >>> print(to_rust(r"^{.[.]\Z"))
    ^\{[^\n\r\u2028\u2029][.]$
    """
    # A pattern with the flag `s` chooses for itself what its dots match.
    dot = "." if _DOT_ALL_FLAG.search(pattern) else _NOT_LINE_BREAK
    return _PATTERN_PART.sub(lambda part: dot if part[0] == "." else _translate_part(part), pattern)


def has_lookaround(pattern: str) -> bool:
    """Return whether a pattern looks ahead or behind, which llguidance cannot do."""
    return _LOOKAROUND.search(pattern) is not None


def containing_match(pattern: str) -> str:
    """Return a terminal expression for text without escapes in which a pattern finds a match."""
    atoms = {found[0] for found in _ATOM.finditer(pattern)}
    regex = regex_to_lark(pattern, use_ascii="dw")  # As in JSON Schema, `\d` and `\w` then match only ASCII.
    before = "" if "^" in atoms else "TEXT "
    after = "" if "$" in atoms else " TEXT"
    return f"({before}/(?:{regex})/{after})"


def for_json_string(pattern: str) -> str:
    r"""Take NUL out of each class that has other characters too.

    If a class has all control characters, or all but the line break, llguidance allows every escape in it. `[^"\\]`
    would thus match an escaped quote or backslash.

    >>> print(for_json_string(r'^[^"]+\.\[$'))
    ^[[^"]&&[^\x00]]+\.\[$
    """

    def without_nul(atom: re.Match[str]) -> str:
        is_class = atom[1] is not None
        return rf"[{atom[0]}&&[^\x00]]" if is_class and not _is_control_character(atom[0]) else atom[0]

    return _ATOM.sub(without_nul, pattern)


def names_control_character(pattern: str) -> bool:
    r"""Return whether a part of the pattern matches only characters that need a `\u` escape.

    >>> [names_control_character(pattern) for pattern in (r"a\x1b?", r"[\x01\x02]", r"[^\x00]", r"[\x00-\xff]")]
    [True, True, False, False]
    """
    return any(map(_is_control_character, {found[0] for found in _ATOM.finditer(pattern)}))


def is_satisfiable(schema: Mapping[str, object]) -> bool:
    """Return False if llguidance finds that no value matches a schema. Other faults show when a grammar is compiled."""
    return "Unsatisfiable" not in LLMatcher.validate_grammar(json.dumps({"grammars": [{"json_schema": schema}]}))


def _is_control_character(atom: str) -> bool:
    if not _MENTIONS_CONTROL.search(atom):
        return False
    return not is_satisfiable({"type": "string", "allOf": [{"pattern": f"^{atom}$"}, {"pattern": f"^[^{_CONTROL}]$"}]})


def _translate_part(match: re.Match[str]) -> str:
    """Translate one match of `_PATTERN_PART`.

    Rust takes a `[` within a character class for a nested class, so it is escaped. A class with `&&` is left alone,
    because only Java and Rust have that operator, and its author therefore meant the nesting.
    """
    part = _RUST_SPELLINGS.get(match[0], match[0])
    if not part.startswith("[") or "&&" in part:
        return part
    # Escapes and named classes stay as they are, so `[a[\[]` becomes `[a\[\[]`.
    return "[" + _BRACKET_IN_CLASS.sub(lambda inner: inner[1] or r"\[", part[1:])
