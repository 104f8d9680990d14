"""Parse JSON into valid Unicode. No lone surrogate may get further, because `control_tokens.MARK` is one."""

from __future__ import annotations

import io
import re
from itertools import islice
from typing import Any

from pydantic_core import from_json

# A first half without a second one after it, or a second half without a first one before it.
_LONE_SURROGATE = re.compile(rb"\\u(?i:d[89ab][0-9a-f]{2}(?!\\ud[c-f])|d[c-f][0-9a-f]{2}(?<!\\ud[89ab].{8}))")
_MAX_REPLACEMENTS = 1 << 18  # Each costs a microsecond, and a hostile body has millions.
_WINDOW_BYTES = 1 << 16  # A search holds the GIL until it ends. Windows overlap by the 12 bytes of a pair.


def parse_json(text: str | bytes) -> Any:
    """Parse JSON, with U+FFFD for each escaped lone surrogate. JavaScript writes one when it cuts an emoji in two.

    Raises:
        ValueError: If the text is invalid. Unlike `json.loads`, this includes deep nesting, UTF-16 and
            more than `_MAX_REPLACEMENTS` lone surrogates.
    """
    try:
        return from_json(text, cache_strings=False)
    except ValueError:
        raw = text.encode() if isinstance(text, str) else text
    return from_json(_replace_lone_surrogates(raw), cache_strings=False)


def _replace_lone_surrogates(raw: bytes) -> bytes:
    # Without escaped backslashes, every backslash begins an escape. `re.sub` would keep an object for each match.
    masked = raw.replace(b"\\\\", b"__")
    repaired = io.BytesIO(raw)
    size = _WINDOW_BYTES
    ends = range(size, len(masked) + size, size)
    found = (m for end in ends for m in _LONE_SURROGATE.finditer(masked, end - size, end + 12) if m.start() < end)
    for match in islice(found, _MAX_REPLACEMENTS):
        repaired.seek(match.start())
        repaired.write(rb"\ufffd")
    return repaired.getvalue()
