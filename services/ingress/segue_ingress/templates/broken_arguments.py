"""Recover the keys and values that the model wrote from a call's arguments that are not valid JSON.

Agents send such a call back in their history, together with its error. Most often it is a retracted call, to which
`parsing.retraction` has added nulls. A model that saw those in its own turn might imitate them.

    >>> undo_retraction('{"mode": null, "paths": ["/srv/app"], "mode": null, "paths": null')
    {'mode': None, 'paths': ['/srv/app']}

A value with a mistake becomes a string, so that the model still sees the mistake:

    >>> read_members('{"force": true, "command": "rm" "-r"}')
    {'force': True, 'command': '"rm" "-r"'}
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from segue_ingress.conversation.json_text import parse_json

# These patterns are for text in which escaped quotes and backslashes are masked.
_KEY = re.compile(r'\s*+("[^"]*+")\s*+:')
_UP_TO_PUNCTUATION = re.compile(r'(?:"[^"]*+"?|[^"{}\[\],]++)*+(.?)')  # The group is a bracket or a comma, or empty.
_FIRST_SUPPLEMENTARY_CHARACTER = 0x10000
_SECOND_SURROGATES = 0x400


def is_retracted(arguments: str) -> bool:
    """Return whether arguments have the form of a retracted call's, which valid JSON never has."""
    return arguments == "{" or (arguments.startswith("{") and arguments.endswith((": null", ": null]")))


def undo_retraction(arguments: str) -> dict[str, Any]:
    """Return the arguments of a retracted call as far as the model wrote them."""
    members = [member for member in map(_parse_member, _split_members(arguments.removesuffix("]"))) if member]
    occurrences = Counter(key for key, _ in members)
    written: dict[str, Any] = {}
    for key, value in members:
        # A retraction repeats every key that the model wrote. A null whose key occurs once is another parameter's.
        if value is not None or occurrences[key] > 1:
            written.setdefault(key, value)
    _remove_filler(written)
    written.pop("", None)  # The parser sends this key if a call ends between a parameter's opening tag and its name.
    return written


def read_members(arguments: str) -> dict[str, Any] | None:
    """Return the members of an object that is invalid or was left open, or None if any of its text has no key."""
    if not arguments.startswith("{"):
        return None
    members = {}
    for text in _split_members(arguments.removesuffix("}")):
        member = _parse_member(text)
        if member is None:
            return None
        key, value = member
        members[key] = value
    return members


def _split_members(open_object: str) -> Iterator[str]:
    """Yield the text of each member of an object that lacks its closing brace."""
    masked = _mask_escapes(open_object)
    start = 1
    depth = 0
    for match in _UP_TO_PUNCTUATION.finditer(masked, start):
        punctuation = match[1]
        if punctuation in ("{", "["):
            depth += 1
        elif punctuation in ("}", "]"):
            depth = max(0, depth - 1)
        elif punctuation == "," and depth == 0 and _KEY.match(masked, match.end()):
            yield open_object[start : match.start(1)]
            start = match.end()
    yield open_object[start:]


def _parse_member(text: str) -> tuple[str, Any] | None:
    """Parse `"key": value`, or return None if the text does not begin with a valid key."""
    head = _KEY.match(_mask_escapes(text))
    if head is None:
        return None
    try:
        key = parse_json(text[: head.end(1)])
    except ValueError:
        return None

    value = text[head.end() :].strip()
    for ending in ("", '"'):  # Without a retraction, the last string may still be open.
        with suppress(ValueError):
            return key, parse_json(value + ending)
    return key, value


def _mask_escapes(text: str) -> str:
    """Return a text of the same length in which every quote begins or ends a string."""
    return text.replace("\\\\", "__").replace('\\"', "__")


def _remove_filler(container: dict[str, Any] | list[Any]) -> None:
    """Remove the null or the half of a surrogate pair with which a retraction has completed the very last value.

    If the model wrote the same at that place, it cannot be told apart and is removed too.
    """
    if not container:
        return
    position: Any = next(reversed(container)) if isinstance(container, dict) else -1
    last = container[position]
    if last is None:
        del container[position]
    elif isinstance(last, dict | list):
        _remove_filler(last)
    elif isinstance(last, str) and last and _has_lowest_second_surrogate(last[-1]):
        container[position] = last[:-1]


def _has_lowest_second_surrogate(character: str) -> bool:
    r"""Return whether JSON escapes a character as a surrogate pair that ends with `\udc00`."""
    return ord(character) >= _FIRST_SUPPLEMENTARY_CHARACTER and ord(character) % _SECOND_SURROGATES == 0
