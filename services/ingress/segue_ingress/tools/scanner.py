"""Read text that arrives in pieces as if it were complete.

Each reading method is a generator that suspends until enough text has arrived to decide. A parser that calls them with
`yield from` therefore gives the same result however the text was split. Every lookahead is bounded, so the work per
piece does not grow with the text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Sequence
from functools import cache
from typing import TypeVar

T = TypeVar("T")
Reading = Generator[None, None, T]
Sink = Callable[[str], None]
Pattern = tuple[str, ...]
"""Words that follow each other with optional whitespace between them. The word `"` matches either quote, or nothing."""

_MAX_GAP = 64
_GAP = re.compile(rf"\s{{0,{_MAX_GAP}}}")
_QUOTE = re.compile("[\"']?")
_WORD = re.compile(r'<?[^\s<>"]+>?|\S')
# Text that ends this many characters into a pattern is taken for the pattern, so that cut markup does not leak.
_MIN_PARTIAL_MATCH = 6


@cache
def pattern(*literals: str) -> Pattern:
    """Return the pattern of a format's literals in a row. It tolerates other whitespace and quotes than theirs."""
    return tuple(word for literal in literals for word in _WORD.findall(literal))


class Scanner:
    """A position in a growing text.

    Attributes:
        unread: The text after the position. Its producer appends to it.
        ended: Set by the producer when no more text will come.
        cut_short: Set with `ended` if the text was ended by a limit, and not by the model.
    """

    def __init__(self) -> None:
        self.unread = ""
        self.ended = False
        self.cut_short = False
        self._consumed: list[str] = []

    def pop_consumed(self) -> str:
        """Return the text that was consumed since the last call, apart from that of `copy_rest`."""
        text, self._consumed = "".join(self._consumed), []
        return text

    def advance(self, length: int) -> str:
        """Consume and return characters that have already arrived."""
        piece, self.unread = self.unread[:length], self.unread[length:]
        self._consumed.append(piece)
        return piece

    def peek(self) -> Reading[str]:
        """Return the next character without consuming it, or an empty string at the end."""
        while not self.unread and not self.ended:
            yield
        return self.unread[:1]

    def look(self, run: re.Pattern[str], start: int = 0) -> Reading[str]:
        """Return the longest match at `start` of a bounded run of characters, without consuming it."""
        while (match := run.match(self.unread, start)) and match.end() == len(self.unread) and not self.ended:
            yield
        return match[0] if match else ""

    def take(self, run: re.Pattern[str]) -> Reading[str]:
        """Consume and return what `look` finds."""
        return self.advance(len((yield from self.look(run))))

    def skip_whitespace(self) -> Reading[str]:
        """Consume whitespace, and return the character after it as `peek` does."""
        yield from self.take(_GAP)
        return (yield from self.peek())

    def accept_cut(self) -> Reading[bool]:
        """Return whether a limit ends the text here. A rest that is too short to be matched as markup is consumed."""
        yield from self.skip_whitespace()
        while len(self.unread) < _MIN_PARTIAL_MATCH and not self.ended:
            yield
        cut = self.cut_short and len(self.unread) < _MIN_PARTIAL_MATCH
        self.advance(len(self.unread) if cut else 0)
        return cut

    def match(self, words: Pattern, start: int = 0) -> Reading[int | None]:
        """Return the end of `words` if they begin exactly at `start`, without consuming them."""
        position = start
        for index, word in enumerate(words):
            if index:
                position += len((yield from self.look(_GAP, position)))
            if word == '"':
                position += len((yield from self.look(_QUOTE, position)))
                continue
            while not self.unread.startswith(word, position):
                if not word.startswith(self.unread[position : position + len(word)]):
                    return None
                if self.ended:
                    return len(self.unread) if len(self.unread) - start >= _MIN_PARTIAL_MATCH else None
                yield
            position += len(word)
        return position

    def at(self, *patterns: Pattern) -> Reading[bool]:
        """Return whether one of the non-empty `patterns` comes next, without consuming it."""
        for words in filter(None, patterns):
            if (yield from self.match(words)) is not None:
                return True
        return False

    def accept(self, words: Pattern) -> Reading[bool]:
        """Consume whitespace and `words` if they come next and are not empty, and otherwise nothing."""
        end = (yield from self.match(words, len((yield from self.look(_GAP))))) if words else None
        if end is not None:
            self.advance(end)
        return end is not None

    def copy(self, characters: re.Pattern[str], sink: Sink) -> Reading[None]:
        """Pass a run of any length to `sink` as it arrives. `characters` is a repeated character class."""
        while (yield from self.peek()) and (match := characters.match(self.unread)):
            sink(self.advance(match.end()))

    def copy_until(self, stops: Sequence[Pattern], sink: Sink, *, trim: bool = False) -> Reading[None]:
        """Pass text to `sink` up to the end or one of `stops`. With `trim`, stop at the whitespace before it."""
        candidate = _first_characters(tuple(stops))
        space = ""
        while character := (yield from self.peek()):
            if candidate.match(character) and (yield from self.at(*stops)):
                self.unread = space + self.unread
                return
            found = candidate.search(self.unread, 1)
            end = found.start() if found else len(self.unread)
            text, self.unread = space + self.unread[:end], self.unread[end:]
            certain = max(len(text.rstrip()), len(text) - _MAX_GAP) if trim else len(text)
            self._pass_on(text[:certain], sink)
            space = text[certain:]
        self._pass_on(space, sink)

    def copy_rest(self, sink: Sink) -> Reading[None]:
        """Pass all remaining text to `sink`."""
        while (yield from self.peek()):
            text, self.unread = self.unread, ""
            sink(text)

    def _pass_on(self, text: str, sink: Sink) -> None:
        if text:
            self._consumed.append(text)
            sink(text)


@cache
def _first_characters(patterns: tuple[Pattern, ...]) -> re.Pattern[str]:
    return re.compile("|".join({re.escape(words[0][0]) for words in patterns if words}))
