"""Estimate a JSON body's memory use before parsing it, since tiny values expand more than twentyfold when parsed.

The measurement splits the bytes at their quotes, and counts brackets and commas outside the strings. It uses only
methods of `bytes`, which run at C speed.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from segue_ingress.errors import ApiError, bad_request
from segue_ingress.limits import BYTES_PER_TOKEN

MAX_NODES = 1 << 16
"""Maximum number of strings (keys included), arrays and objects. A plain chat message has five."""
MAX_VALUES = (1 << 20) + MAX_NODES
"""Maximum number of values of any type, enough for the token ids of a context of 1 Mi tokens."""
MAX_SCANNED_BYTES = 32 << 20
"""Maximum size apart from images and other long plain strings. Measuring takes up to five times as much memory."""

_MAX_DIGITS = 100
_DIGITS_TO_ZERO = bytes.maketrans(b"123456789", b"0" * 9)
_BYTES_PER_NODE = 256
_LONG_STRING_BYTES = 8 << 10
_BACKSLASH = ord("\\")
_OBJECT_START = re.compile(rb"(?:\xef\xbb\xbf)?\s*+\{")
_WIDE_ESCAPE = re.compile(rb"\\u(?!00)")  # Some encoders write the "+" of base64 as an escape.
# A character beyond U+FFFF, such as an emoji, is escaped as two surrogates, or begins with one of these bytes in UTF-8.
_SURROGATE_ESCAPE = re.compile(rb"\\u[dD][89abAB]")
_FOUR_BYTE_STARTS = range(0xF0, 0xF5)


@dataclass(frozen=True)
class JsonSize:
    """The memory that a JSON body needs, in bytes.

    Attributes:
        text: The size of its strings as they were sent.
        width: Python's bytes per character for a string that joins them all: 1, 2 or 4.
        parsed_text: The size of its strings once they are parsed.
        structure: The size of its arrays, objects and numbers once they are parsed.
    """

    text: int
    width: int
    parsed_text: int
    structure: int

    @property
    def parsed(self) -> int:
        return self.parsed_text + self.structure

    def joined(self, omitted_characters: int) -> int:
        """Return the size of one string with all its text.

        `omitted_characters` is the length of the strings that never become prompt text, such as images in base64.
        """
        return (self.text - omitted_characters) * self.width

    def kept(self, omitted_characters: int = 0) -> int:
        """Return the size of the parsed body, together with the messages that are joined from its parts."""
        return self.parsed - omitted_characters + self.joined(omitted_characters)


def measure_json(raw: bytes) -> JsonSize:
    """Measure a body without parsing it.

    The body need not be valid: the counts hold up to the first syntax error, where the parser stops.

    Raises:
        ApiError: 413 for too many values or too much text, 400 for an overlong number or a body that is not an object.
    """
    if not _OBJECT_START.match(raw):
        raise bad_request("The body is not a JSON object in UTF-8.", code="invalid_json")
    scanned = _empty_long_strings(raw)
    _check_count(len(scanned), MAX_SCANNED_BYTES, "bytes apart from images")
    # Without these two escapes, every quote opens or closes a string.
    unescaped = scanned.replace(b"\\\\", b"__").replace(b'\\"', b"__")
    pieces = unescaped.split(b'"', 2 * MAX_NODES + 1)  # The pieces at odd indexes are the contents of strings.
    strings = (len(pieces) - 1 + pieces[-1].count(b'"')) // 2  # The last piece has quotes only beyond the limit.
    _check_count(strings, MAX_NODES, "keys and strings")

    structure = b"".join(pieces[::2])
    nodes = strings + structure.count(b"[") + structure.count(b"{")
    _check_count(nodes, MAX_NODES, "strings, arrays and objects")
    values = structure.count(b",") + 1
    _check_count(values, MAX_VALUES, "values")
    # With every digit turned into a zero, a long number is a long run of zeros.
    if b"0" * (_MAX_DIGITS + 1) in structure.translate(_DIGITS_TO_ZERO):
        raise bad_request(f"The body has a number of more than {_MAX_DIGITS} digits: shorten it.", code="invalid_json")

    text = len(raw) - len(structure)
    width = _width(unescaped)
    parsed_text = text
    if width > 1:  # `text` has counted one byte of each character.
        maybe_wide = (string for string in pieces[1::2] if _BACKSLASH in string or not string.isascii())
        parsed_text += sum(len(string) * (_width(string) - 1) for string in maybe_wide)
    return JsonSize(
        text=text,
        width=width,
        parsed_text=parsed_text,
        structure=nodes * _BYTES_PER_NODE + values * BYTES_PER_TOKEN,
    )


def count_characters(value: object) -> int:
    """Return the length of all strings in a parsed value, including its keys."""
    if isinstance(value, dict):
        return sum(map(len, value)) + sum(map(count_characters, value.values()))
    if isinstance(value, list):
        return sum(map(count_characters, value))
    return len(value) if isinstance(value, str) else 0


def _empty_long_strings(raw: bytes) -> bytes:
    """Remove the content of long strings without quotes or wide characters, such as images in base64.

    Such a string adds only its length to the measurement, so the later passes need not read it. Finding it takes only
    a search for quotes, which is ten times faster than those passes.

    Each round skips `_LONG_STRING_BYTES` ahead, takes the next quote as a possible end of a long string, and looks back
    for the quote before it. `{"url": "AAAA...AAAA", "n": 1}` becomes `{"url": "", "n": 1}`.
    """
    kept = []
    kept_start = 0
    end = raw.find(b'"', _LONG_STRING_BYTES)
    while end >= 0:
        start = raw.rfind(b'"', 0, end) + 1  # `raw[start:end]` has no quote.
        is_long = end - start >= _LONG_STRING_BYTES
        if is_long and _is_whole_string(raw, start, end) and _width(raw[start:end]) == 1:
            kept.append(raw[kept_start:start])
            kept_start = end
        end = raw.find(b'"', end + _LONG_STRING_BYTES)  # No long string can end sooner.
    return b"".join([*kept, raw[kept_start:]])


def _is_whole_string(raw: bytes, start: int, end: int) -> bool:
    """Return whether the bytes between two adjacent quotes are a string's content, and not the JSON between strings."""
    if start == 0:
        return False  # There is no quote before them.
    if b"\\" in (raw[start - 2 : start - 1], raw[end - 1 : end]):
        return False  # One of the quotes may be escaped.
    # If the first quote closed a string, one of these bytes would follow it. With any other byte, the quote opens a
    # string, or the body has an error at which the parser stops.
    return raw[start] not in b",:]} \t\r\n"


def _width(text: bytes) -> int:
    """Return the most bytes per character that Python needs for this text. One emoji widens a whole string to four."""
    has_wide_escape = _BACKSLASH in text and _WIDE_ESCAPE.search(text)  # The first test is the faster one.
    if text.isascii() and not has_wide_escape:
        return 1
    if any(start in text for start in _FOUR_BYTE_STARTS) or _SURROGATE_ESCAPE.search(text):
        return 4
    return 2


def _check_count(count: int, limit: int, kind: str) -> None:
    if count > limit:
        raise ApiError(
            413,
            f"The body has {count} JSON {kind}; the limit is {limit}. Send fewer messages, content parts or token ids.",
            code="body_too_large",
        )
