r"""Represent control tokens in the output parser's text, so that ordinary tokens cannot forge them.

A model can write `<tool_call>` as one control token, which begins a call, or as the ordinary tokens `<`, `tool`,
`_call` and `>`, which only quote it. The decoded text is the same. The parser therefore receives each control token as
one sentinel character: a lone surrogate, which decoded text never contains. Its patterns use the same sentinels.

    >>> sentinels = Sentinels(markers=["<tool_call>"])
    >>> text = "Write <tool_call> like this: " + sentinels.of_token("<tool_call>")
    >>> text
    'Write <tool_call> like this: \ud800'
    >>> text.count(sentinels.encode("<tool_call>"))  # Only the real token matches.
    1
    >>> sentinels.decode(text)
    'Write <tool_call> like this: <tool_call>'

There are two kinds of control token. Markers delimit calls and reasoning. Any other special token is skipped: it is
dropped from content and reasoning, and kept only within a call's arguments.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

MARKERS = "\ud800-\udbff"
"""The range of the sentinels for the markers of calls and reasoning, for use in a character class."""
SKIPPED = "\udc00-\udfff"
"""The range of the sentinels for other special tokens. Only arguments keep them."""
ANY_MARKER = re.compile(f"[{MARKERS}]")

_FIRST_MARKER = 0xD800
_FIRST_SKIPPED = 0xDC00
_MAX_SKIPPED = 0x400  # The size of the range.
_SENTINEL = re.compile(f"[{MARKERS}{SKIPPED}]")
_SKIPPED = re.compile(f"[{SKIPPED}]")


class Sentinels:
    """The mapping between control tokens and sentinels, for one answer.

    Args:
        markers: The markers that the tokenizer has as single tokens.

    Attributes:
        markup: Matches a marker's sentinel. DeepSeek's marker `｜DSML｜` is only a part of tags, as in
            `<｜DSML｜invoke name="f">`, and there the whole tag matches.
        markup_starts: The texts with which those matches begin.
    """

    def __init__(self, markers: Iterable[str]) -> None:
        self._markers = {marker: chr(_FIRST_MARKER + index) for index, marker in enumerate(sorted(markers))}
        self._skipped: dict[str, str] = {}  # These get their sentinels on first use.
        self._token_texts = {ord(sentinel): marker for marker, sentinel in self._markers.items()}

        tag_parts = [sentinel for marker, sentinel in self._markers.items() if marker[0] not in "<["]
        tag_patterns = [rf"</?{part}(?:[^<>\n]{{0,256}}>)?" for part in tag_parts]
        tag_starts = [bracket + part for part in tag_parts for bracket in ("<", "</")]
        self.markup = re.compile("|".join([*tag_patterns, ANY_MARKER.pattern]))
        self.markup_starts = [*self._markers.values(), *tag_starts]

    def of_token(self, token_text: str) -> str:
        """Return the sentinel of a control token. It is empty once 1,024 different tokens have been skipped."""
        sentinel = self._markers.get(token_text) or self._skipped.get(token_text, "")
        if not sentinel and len(self._skipped) < _MAX_SKIPPED:
            sentinel = chr(_FIRST_SKIPPED + len(self._skipped))
            self._skipped[token_text] = sentinel
            self._token_texts[ord(sentinel)] = token_text
        return sentinel

    def encode(self, literal: str) -> str:
        """Return a fixed text of a call format as the parser receives it, with sentinels for its markers."""
        for marker, sentinel in self._markers.items():
            literal = literal.replace(marker, sentinel)
        return literal

    def has_token(self, literal: str) -> bool:
        """Return whether a fixed text contains a control token, so that ordinary tokens cannot forge it."""
        return self.encode(literal) != literal

    def decode(self, text: str) -> str:
        """Replace all sentinels with their tokens' text. This is used for arguments."""
        return text.translate(self._token_texts) if _SENTINEL.search(text) else text

    def decode_markers(self, text: str) -> str:
        """Replace the sentinels of markers with their text, and drop the others. This is used outside arguments."""
        return _SKIPPED.sub("", text).translate(self._token_texts) if _SENTINEL.search(text) else text
