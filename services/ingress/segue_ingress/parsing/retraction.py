"""Retract a call that is truncated or doubtful, although a part of its arguments may have been streamed.

Such a call's JSON is left open, but some clients repair open JSON and run the result. Of a repeated key they keep the
last value. A retraction therefore ends the open value, and repeats every key with the value null:

    >>> sent = '{"force": true, "paths": ["/srv/app'
    >>> sent + retraction(sent, schema={})
    '{"force": true, "paths": ["/srv/app"], "force": null, "paths": null'
"""

from __future__ import annotations

import re
from itertools import islice

from segue_ingress.parsing.arguments import CLOSING_BRACKETS, decode_key, is_json, json_string
from segue_ingress.parsing.value_types import Schema, parameter_names, parameter_types

# A string, a punctuation mark, or a number or constant. The readers never send a part of an escape or of a constant.
_LEXEME = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|[{}\[\],:]|[^\s"{}\[\],:]+')
_FIRST_SURROGATE_AT_END = re.compile(r"\\u[dD][89abAB][0-9a-fA-F]{2}\Z")
_MAX_TYPE_LOOKUPS = 64  # They run on the event loop.


def retraction(sent: str, schema: Schema) -> str:
    """Return the text to append to a call's unfinished arguments. `schema` is the tool's."""
    if not sent:  # Clients take empty arguments for a whole call.
        return "{" + retraction("{", schema)
    if not sent.startswith("{"):  # The body of a Harmony call may be code, which no repair turns into arguments.
        return ""

    ending = _end_string(sent)
    value_end, keys = _end_value(sent + ending)
    ending += value_end

    # If the tool accepts null for these keys, or there are none, it would run with its other parameters' defaults.
    if all("null" in parameter_types(key, schema) for key in islice(keys, _MAX_TYPE_LOOKUPS)):
        keys = [name for name in parameter_names(schema) if name not in keys] + keys
    if keys and not (sent + ending).rstrip().endswith(("{", ",")):
        ending += ", "
    ending += ", ".join(f"{json_string(key)}: null" for key in keys)

    # If the model's own JSON is invalid, a repair would keep the text before the mistake, and drop the nulls.
    # A bracket that matches nothing makes the repair fail instead.
    return ending if is_json(sent + ending + "}") else ending + "]"


def _end_string(sent: str) -> str:
    """Return the text that closes the string in which `sent` ends, if it ends in one."""
    masked = sent.replace("\\\\", "__").replace('\\"', "__")
    if masked.count('"') % 2 == 0:
        return ""
    # Some parsers refuse half of a surrogate pair.
    return '\\udc00"' if _FIRST_SURROGATE_AT_END.search(masked) else '"'


def _end_value(sent: str) -> tuple[str, list[str]]:
    """Return the text that completes the last member of an object that ends outside a string, and the object's keys."""
    keys: list[str] = []
    closers: list[str] = []  # One for each open bracket within the object.
    before_last = ""
    last = "{"
    for lexeme in _LEXEME.findall(sent, 1):
        if lexeme in CLOSING_BRACKETS:
            closers.append(CLOSING_BRACKETS[lexeme])
        elif lexeme in ("}", "]") and closers:
            closers.pop()
        elif lexeme == ":" and not closers:
            keys.append(decode_key(last))
        before_last = last
        last = lexeme

    in_array = closers[-1:] == ["]"]
    if last == ":" or (last == "," and in_array):
        missing = "null"
    elif last == "," and closers:
        missing = '"": null'
    elif last.startswith('"') and before_last in ("{", ",") and not in_array:  # The string is a key.
        missing = ": null"
    else:
        missing = ""
    return missing + "".join(reversed(closers)), keys
