"""The state and the conversions that the two readers of a tool call's arguments share.

`calls.CallReader` reads the tool's name, and creates an `Arguments`. One of two readers then fills it with JSON text
while the call is generated, depending on the model's format. For a tool whose `days` is an integer:

    json_arguments     {'city': "Paris", days: "3",}                             both give
    tagged_arguments   <parameter=city>Paris</parameter><parameter=days>3...     "city": "Paris", "days": 3

Valid JSON of the right types passes through unchanged. `CallReader` writes the braces, and the closing one only if the
arguments were complete and unambiguous. A client thus cannot run a call that would write only a part of a file.
"""

from __future__ import annotations

import json
import re

from pydantic_core import from_json

from segue_ingress.parsing.nesting import DoubtfulCallError
from segue_ingress.parsing.scanner import Sink
from segue_ingress.parsing.value_types import Schema, declarations, type_of

_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
# Templates that print a value with Jinja's `string` filter teach the model Python's spelling.
_CONSTANTS = {"true": "true", "True": "true", "false": "false", "False": "false", "null": "null", "None": "null"}
CLOSING_BRACKETS = {"{": "}", "[": "]"}
WRAPPER_KEYS = ("arguments", "parameters", "input")  # Models sometimes nest all arguments under one of these keys.


class Arguments:
    """The JSON object of one call's arguments while it is being written.

    Attributes:
        sink: Receives the JSON.
        schema: The tool's schema, by which values are converted. It is empty if a grammar leaves nothing to correct.
        keys: The keys so far, as an ordered set.
    """

    def __init__(self, sink: Sink, schema: Schema) -> None:
        self.sink = sink
        self.schema = schema
        self.keys: dict[str, None] = {}

    def add_key(self, key: str) -> None:
        """Record a key, and raise `DoubtfulCallError` if it is repeated, since clients would keep the last value."""
        if key in self.keys:
            raise DoubtfulCallError
        self.keys[key] = None

    def is_wrapper(self, key: str) -> bool:
        """Return whether the model has probably put all arguments into an object with this key."""
        if key not in WRAPPER_KEYS or self.keys:
            return False
        has_declared_parameters = bool(self.schema.get("properties"))
        return has_declared_parameters and not declarations(key, self.schema)

    def retract(self) -> None:
        """Make a doubtful call harmless, by repeating every key with the value null.

        The JSON is left open, but some clients repair open JSON. Of a repeated key they keep the last value, so
        `{"path": "a.py", "path": null` gives them no path. Call this only directly after a complete value.
        """
        self.sink("".join(f", {json_string(key)}: null" for key in self.keys))


def is_json(text: str) -> bool:
    """Return whether a text is valid JSON."""
    try:
        from_json(text)
    except ValueError:
        return False
    return True


def non_string_json(text: str, types: frozenset[str]) -> str | None:
    """Return the JSON of `text` if it spells a value of one of `types` other than a string."""
    literal = text if text[:1] in CLOSING_BRACKETS else number_or_constant(text)
    try:
        return literal if literal and type_of(from_json(literal, allow_inf_nan=False)) in types else None
    except ValueError:
        return None


def number_or_constant(word: str) -> str | None:
    """Return the JSON of a number or a constant, or None for any other word."""
    return word if _NUMBER.fullmatch(word) else _CONSTANTS.get(word)


def json_string(text: str) -> str:
    """Return `text` as a JSON string, with its quotes."""
    return json.dumps(text, ensure_ascii=False)


def json_escape(text: str) -> str:
    """Return `text` as a part of a JSON string, without quotes."""
    return json_string(text)[1:-1]
