"""Carry control tokens through the parser's text, so that it can tell them from the same characters in plain tokens.

Each control token becomes one *symbol*: a lone surrogate, which decoded text never contains. The parser's patterns have
the same symbols, so a marker that the tokenizer has as one token matches only that token.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

MARKERS = "\ud800-\udbff"
"""The range of the symbols for the markers of calls and reasoning, for use in a character class."""
SKIPPED = "\udc00-\udfff"
"""The range of the symbols for other special tokens. Only arguments keep them."""
ANY_MARKER = re.compile(f"[{MARKERS}]")

_MAX_SKIPPED = 0x400
_SYMBOL = re.compile(f"[{MARKERS}{SKIPPED}]")
_SKIPPED = re.compile(f"[{SKIPPED}]")


class Symbols:
    """The symbols of one answer.

    Args:
        markers: The markers that the tokenizer has as single tokens.

    Attributes:
        markup: Matches a marker's symbol. For one that is only a part of tags, such as `｜DSML｜`, it matches the tag.
        markup_starts: The texts with which those matches begin.
    """

    def __init__(self, markers: Iterable[str]) -> None:
        self._markers = {marker: chr(0xD800 + index) for index, marker in enumerate(sorted(markers))}
        self._skipped: dict[str, str] = {}
        self._spellings = {ord(symbol): marker for marker, symbol in self._markers.items()}
        parts = [symbol for marker, symbol in self._markers.items() if marker[0] not in "<["]
        self.markup = re.compile(
            "|".join([*(rf"</?{part}(?:[^<>\n]{{0,256}}>)?" for part in parts), ANY_MARKER.pattern])
        )
        self.markup_starts = [*self._markers.values(), *(bracket + part for part in parts for bracket in ("<", "</"))]

    def of_token(self, spelling: str) -> str:
        """Return the symbol of a marker or a special token. Beyond 1,024 different special tokens, there is none."""
        symbol = self._markers.get(spelling) or self._skipped.get(spelling, "")
        if not symbol and len(self._skipped) < _MAX_SKIPPED:
            symbol = self._skipped[spelling] = chr(0xDC00 + len(self._skipped))
            self._spellings[ord(symbol)] = spelling
        return symbol

    def encode(self, literal: str) -> str:
        """Return a part of a format as the model writes it, with symbols for its markers."""
        for marker, symbol in self._markers.items():
            literal = literal.replace(marker, symbol)
        return literal

    def has_token(self, literal: str) -> bool:
        """Return whether a part of a format contains a control token, so that plain text cannot imitate it."""
        return self.encode(literal) != literal

    def spell(self, text: str) -> str:
        """Replace all symbols with their tokens' text."""
        return text.translate(self._spellings) if _SYMBOL.search(text) else text

    def spell_markers(self, text: str) -> str:
        """Replace the symbols of markers with their text, and remove the others."""
        return _SKIPPED.sub("", text).translate(self._spellings) if _SYMBOL.search(text) else text
