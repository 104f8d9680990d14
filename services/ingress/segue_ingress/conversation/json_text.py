r"""Parse a client's JSON into strings that are valid Unicode.

JSON can escape half of a surrogate pair, such as `\ud83d`. The ingress uses such lone surrogates internally, to escape
control tokens and to stand for images in a prompt, so none from a client may get past this module.

    >>> parse_json(r'"a\ud83d"') == "a\ufffd"
    True
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from itertools import islice
from typing import Any

from pydantic_core import from_json

# A surrogate pair is a first half, from d800 to dbff, and then a second half, from dc00 to dfff.
_LONE_SURROGATE = re.compile(
    rb"\\u(?i:"  # An escape, whose digits may be in either case, of
    rb"d[89ab][0-9a-f]{2}"  # a first half
    rb"(?!\\ud[c-f])"  # that no second half follows,
    rb"|d[c-f][0-9a-f]{2}"  # or of a second half
    rb"(?<!\\ud[89ab].{8})"  # that no first half precedes. The 8 bytes are its last 2 digits and this escape's 6 bytes.
    rb")"
)
_MAX_REPLACEMENTS = 1 << 18  # Each costs a microsecond, and a hostile body has millions.
_WINDOW_BYTES = 1 << 16  # A search holds the GIL until it ends, so a long text is searched in windows.
_PAIR_BYTES = 12  # The length of two escapes, by which the windows overlap.


def parse_json(text: str | bytes) -> Any:
    """Parse JSON, with U+FFFD for each escaped lone surrogate. JavaScript writes one when it cuts an emoji in two.

    Raises:
        ValueError: If the text is invalid. Unlike `json.loads`, this includes deep nesting, UTF-16 and
            more than `_MAX_REPLACEMENTS` lone surrogates.
    """
    try:
        return from_json(text, cache_strings=False)
    except ValueError:
        raw = text.encode() if isinstance(text, str) else text  # The cause may be a lone surrogate, so try again.
    return from_json(_replace_lone_surrogates(raw), cache_strings=False)


def _replace_lone_surrogates(raw: bytes) -> bytes:
    # The replacement has the same length, so it is written in place. `re.sub` would keep an object for each match.
    repaired = io.BytesIO(raw)
    for position in islice(_find_lone_surrogates(raw), _MAX_REPLACEMENTS):
        repaired.seek(position)
        repaired.write(rb"\ufffd")
    return repaired.getvalue()


def _find_lone_surrogates(raw: bytes) -> Iterator[int]:
    masked = raw.replace(b"\\\\", b"__")  # Without escaped backslashes, every backslash begins an escape.
    for start in range(0, len(masked), _WINDOW_BYTES):
        end = start + _WINDOW_BYTES
        for match in _LONE_SURROGATE.finditer(masked, start, end + _PAIR_BYTES):
            if match.start() < end:  # A later match belongs to the next window.
                yield match.start()
