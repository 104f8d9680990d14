"""The state and the conversions that the two readers of a tool call's arguments share.

One of the readers fills an `Arguments` with JSON text while the call is generated. For a tool whose `days` is an
integer:

    json_arguments     {'city': "Paris", days: "3",}                             both give
    tagged_arguments   <parameter=city>Paris</parameter><parameter=days>3...     "city": "Paris", "days": 3

A reader's `copy_arguments` returns True if the arguments are complete, returns False if the text ends before they do,
and raises `DoubtfulCallError` if they are ambiguous. Its `under_grammar` says that constrained decoding has produced
the text, so that there is nothing to repair or to guess.

Valid JSON of the right types passes through unchanged. `CallReader` writes the braces, and the closing one only if the
arguments were complete and unambiguous. A client thus cannot run a call that would write only a part of a file.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress

from pydantic_core import from_json

from segue_ingress.parsing.nesting import DoubtfulCallError
from segue_ingress.parsing.scanner import Sink
from segue_ingress.parsing.value_types import Schema, is_declared, parameter_names, type_of

_ENCODER = json.JSONEncoder(ensure_ascii=False)  # `json.dumps` would create one for each token.
_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
# Templates that print a value with Jinja's `string` filter teach the model Python's spelling.
_CONSTANTS = {"true": "true", "True": "true", "false": "false", "False": "false", "null": "null", "None": "null"}
CLOSING_BRACKETS = {"{": "}", "[": "]"}
WRAPPER_KEYS = ("arguments", "parameters", "input")  # Models sometimes nest all arguments under one of these keys.


class Arguments:
    """The JSON object of one call's arguments while it is being written.

    The readers skip a wrapper around an object. If a wrapper's key has another value, only the whole arguments show
    what it means, so their JSON is held back for `unwrap` or `release`.

    Attributes:
        schema: The tool's schema, by which values are converted. It is empty if a grammar leaves nothing to correct.
        keys: The keys so far, as an ordered set.
    """

    def __init__(self, sink: Sink, schema: Schema) -> None:
        self._send = sink
        self._held: list[str] | None = None
        self.schema = schema
        self.keys: dict[str, None] = {}

    def sink(self, text: str) -> None:
        """Write more of the JSON."""
        if self._held is None:
            self._send(text)
        else:
            self._held.append(text)

    def add_key(self, key: str) -> None:
        """Record a key, and raise `DoubtfulCallError` if it is repeated, since clients would keep the last value."""
        if key in self.keys:
            raise DoubtfulCallError
        if self.is_wrapper(key):
            self._held = []
        self.keys[key] = None

    def is_wrapper(self, key: str) -> bool:
        """Return whether the model has probably put all arguments under this key."""
        if key not in WRAPPER_KEYS or self.keys:
            return False
        has_declared_parameters = bool(self.schema.get("properties"))
        return has_declared_parameters and not is_declared(key, self.schema)

    def unwrap(self) -> str | None:
        """If the complete arguments are only a wrapper, forget them and return the JSON of those that were meant."""
        if self._held is None or len(self.keys) > 1:
            return None
        _, _, wrapped = "".join(self._held).partition(":")
        meant = _unwrap(wrapped.strip(), self.schema)
        if meant is not None:
            self._held = None
            self.keys.clear()
        return meant

    def release(self) -> None:
        """Send any JSON that is held back, as it is."""
        if self._held is not None:
            self._send("".join(self._held))
            self._held = None


def _unwrap(wrapped: str, schema: Schema) -> str | None:
    r"""Return the arguments that the JSON of a wrapper's value stands for, or None if that is not clear.

    The value may be a string with their JSON, or the value of the tool's only parameter:

    >>> shell = {"properties": {"command": {"type": "string"}}}
    >>> _unwrap(r'"{\"command\": \"ls\"}"', shell), _unwrap('"ls"', shell)
    ('{"command": "ls"}', '{"command": "ls"}')
    """
    text = wrapped
    while text.startswith('"') and is_json(text):
        text = from_json(text).strip()
    if text.startswith("{"):
        return text if is_json(text) else None

    names = parameter_names(schema)
    has_one_parameter = len(names) == 1 and not schema.get("additionalProperties")
    if has_one_parameter and is_json(wrapped) and text not in ("", "null"):
        return f"{{{json_string(names[0])}: {wrapped}}}"
    return None


def decode_key(key: str) -> str:
    """Return the text of a key in JSON, so that an escape cannot hide its repetition."""
    with suppress(ValueError):
        return str(from_json(key))
    return key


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
    return _ENCODER.encode(text)


def json_escape(text: str) -> str:
    """Return `text` as a part of a JSON string, without quotes."""
    return json_string(text)[1:-1]
