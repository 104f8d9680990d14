r"""Keep `\u` escapes out of constrained JSON strings, and find the schemas that would need one.

llguidance lets a `\u` escape end only as a control character. A model that begins `Z\u00fcrich` would be made to write
`Z\u0000rich`. Without such escapes, workers steer it to `Zürich`. llguidance's option to allow every `\u` escape is
missing from version 1.7, which vLLM 0.32 pins.

The price is that a string cannot contain the ASCII control characters that have no short escape. llguidance compiles a
schema that demands one, and then leaves the character out or meets a dead end. Such a schema is therefore refused:

    >>> check_control_characters({"enum": ["\t", "\x1b[0m"]})  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    segue_ingress.grammars.escapes.ControlCharacterError: the value "\u001b[0m" needs a control character, ...
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from llguidance import LLMatcher

from segue_ingress.errors import abbreviate

ALLOWED_ESCAPES = 'bfnrt\\"'
"""The characters that may follow a backslash, for llguidance's option `json_allowed_escapes`."""

_LOST = r"\x00-\x07\x0b\x0e-\x1f\x7f"  # The characters that only a `\u` escape can write, as a character class.
_LOST_CHARACTER = re.compile(f"[{_LOST}]")
_LOST_CHARACTER_IN_PATTERN = re.compile(rf"[{_LOST}]|\\[avxu]")  # A pattern may also name one by an escape.
# The part of a pattern that matches one character: a class, an escape, or the character itself.
_ATOM = re.compile(r"\[(?:\\.|[^\]\\])*\]|\\[xu]\{\w*\}|\\x\w{2}|\\u\w{4}|\\.|.", re.DOTALL)


class ControlCharacterError(ValueError):
    """A schema asks for a control character that a constrained string cannot contain."""

    def __init__(self, noun: str, text: str) -> None:
        super().__init__(
            f"the {noun} {abbreviate(json.dumps(text))} needs a control character, "
            r"and constrained JSON can contain only \b, \f, \n, \r and \t"
        )


def check_control_characters(*nodes: Mapping[str, Any]) -> None:
    """Raise `ControlCharacterError` if a node's `const`, `enum` or `pattern` needs a character that is lost."""
    for node in nodes:
        for text in _strings([node.get("const"), node.get("enum")]):
            if _LOST_CHARACTER.search(text):
                raise ControlCharacterError("value", text)
        pattern = node.get("pattern")
        if isinstance(pattern, str) and any(map(_matches_only_lost_characters, set(_ATOM.findall(pattern)))):
            raise ControlCharacterError("pattern", pattern)


def _strings(values: Iterable[object]) -> Iterator[str]:
    """Yield the strings in JSON values. Keys are left out, because llguidance writes a fixed key with any escape."""
    for value in values:
        if isinstance(value, str):
            yield value
        elif isinstance(value, list):
            yield from _strings(value)
        elif isinstance(value, dict):
            yield from _strings(value.values())


def _matches_only_lost_characters(atom: str) -> bool:
    r"""Return True for `\x1b` or `[\x01\x02]`, but False for `[^\x00]` or `[\x00-\xff]`."""
    if not _LOST_CHARACTER_IN_PATTERN.search(atom):
        return False
    schema = {"type": "string", "allOf": [{"pattern": f"^{atom}$"}, {"pattern": f"^[^{_LOST}]$"}]}
    return "Unsatisfiable" in LLMatcher.validate_grammar(json.dumps({"grammars": [{"json_schema": schema}]}))
