"""Read text that arrives in pieces as if it were complete.

Each reading method is a generator that suspends until enough text has arrived to decide. A parser that calls them with
`yield from` therefore gives the same result however the text was split. Patterns look only a few characters ahead, and
longer lookaheads share one budget, so the work grows linearly with the text.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import TypeVar

from segue_ingress.parsing.symbols import ANY_MARKER, MARKERS, SKIPPED, Symbols

T = TypeVar("T")
Reading = Generator[None, None, T]
Sink = Callable[[str], None]
Pattern = tuple[str, ...]
"""Words that follow each other with optional whitespace between them. The word `"` matches either quote, or nothing."""

_MAX_LOOKAHEAD = 1 << 14  # characters that are held back to decide where a value or a call ends
_LOOKAHEAD_BUDGET = 1 << 18  # for all lookaheads of an answer
_WINDOW = 512  # Consuming text copies the rest of `unread`, so longer texts wait in a queue.
_MAX_GAP = 64
GAP = re.compile(rf"[\s{SKIPPED}]{{0,{_MAX_GAP}}}")  # what may stand between the words of a pattern
_QUOTE = re.compile("[\"']?")
_WORD = re.compile(rf'<?[^\s<>"{MARKERS}]+>?|\S')
# Text that ends this many characters into a pattern is taken for the pattern, so that cut markup does not leak.
_MIN_PARTIAL_MATCH = 6


class Scanner:
    """A position in a growing text, whose control tokens are `symbols`.

    Attributes:
        unread: The beginning of the text after the position.
        position: The number of characters that have been consumed.
        cut_short: Whether the text was ended by a limit, and not by the model. It is valid once the end has been read.
        is_looking_ahead: Whether a `lookahead` is waiting for more text.
    """

    def __init__(self, symbols: Symbols) -> None:
        self.symbols = symbols
        self.unread = ""
        self.position = 0
        self.cut_short = self.is_looking_ahead = False
        self._queue: deque[str] = deque()
        self._closed = False
        self._consumed: list[str] = []
        self._budget = _LOOKAHEAD_BUDGET

    def feed(self, text: str) -> None:
        """Append to the text."""
        self._queue += [text] if len(text) <= _WINDOW else _windows(text)

    def close(self, *, cut_short: bool) -> None:
        """End the text."""
        self._closed = True
        self.cut_short = cut_short

    def pattern(self, *literals: str) -> Pattern:
        """Return the pattern of a format's literals in a row. It tolerates other whitespace and quotes than theirs."""
        return tuple(word for literal in literals for word in _WORD.findall(self.symbols.encode(literal)))

    def advance(self, length: int) -> str:
        """Consume and return characters of `unread`."""
        piece = self.unread[:length]
        self.unread = self.unread[length:]
        self._consumed.append(piece)
        self.position += len(piece)
        return piece

    def mark(self) -> int:
        """Return the position, and forget the text before it, to which `rewind` can then no longer return."""
        self._consumed.clear()
        return self.position

    def rewind(self, position: int) -> None:
        """Go back to an earlier position."""
        pieces = [self.unread]
        while self.position > position:
            piece = self._consumed.pop()
            kept = max(0, len(piece) - (self.position - position))
            self._consumed += [piece[:kept]] if kept else []
            self.position -= len(piece) - kept
            pieces.append(piece[kept:])
        text = "".join(reversed(pieces))
        self.unread = text[:_WINDOW]
        self._queue.extendleft(reversed(_windows(text[_WINDOW:])))

    @property
    def follows_space(self) -> bool:
        """Whether the last character that was consumed since `mark` is a space or a tab."""
        last_piece = next(filter(None, reversed(self._consumed)), "")
        return last_piece.endswith((" ", "\t"))

    @property
    def may_look_ahead(self) -> bool:
        """Whether the answer's budget for lookaheads has not run out."""
        return self._budget > 0

    @contextmanager
    def lookahead(self) -> Iterator[int]:
        """Return to the present position afterwards. The value is the position at which a bounded search must stop."""
        start = self.position
        self.is_looking_ahead = True
        yield start + (_MAX_LOOKAHEAD if self.may_look_ahead else 0)
        self.is_looking_ahead = False
        self._budget -= min(self.position - start, _MAX_LOOKAHEAD)
        self.rewind(start)

    def peek(self) -> Reading[str]:
        """Return the next character without consuming it, or an empty string at the end."""
        while not self.unread and (yield from self._extend()):
            pass
        return self.unread[:1]

    def look(self, run: re.Pattern[str], start: int = 0) -> Reading[str]:
        """Return the longest match at `start` of a bounded run of characters, without consuming it."""
        while (match := run.match(self.unread, start)) and match.end() == len(self.unread):
            if not (yield from self._extend()):
                break
        return match[0] if match else ""

    def take(self, run: re.Pattern[str]) -> Reading[str]:
        """Consume and return what `look` finds."""
        return self.advance(len((yield from self.look(run))))

    def skip_whitespace(self) -> Reading[str]:
        """Consume whitespace, and return the character after it as `peek` does."""
        yield from self.take(GAP)
        return (yield from self.peek())

    def accept_cut(self) -> Reading[bool]:
        """Return whether a limit ends the text here. A rest that is too short to be matched as markup is consumed."""
        yield from self.skip_whitespace()
        while not _is_distinct(self.unread):
            if not (yield from self._extend()):
                self.advance(len(self.unread) if self.cut_short else 0)
                return self.cut_short
        return False

    def match(self, words: Pattern, start: int = 0) -> Reading[int | None]:
        """Return the end of `words` if they begin exactly at `start`, without consuming them."""
        position = start
        for index, word in enumerate(words):
            if index:
                position += len((yield from self.look(GAP, position)))
            if word == '"':
                position += len((yield from self.look(_QUOTE, position)))
                continue
            while not self.unread.startswith(word, position):
                if not word.startswith(self.unread[position : position + len(word)]):
                    return None
                if not (yield from self._extend()):
                    return len(self.unread) if _is_distinct(self.unread[start:]) else None
            position += len(word)
        return position

    def at(self, *patterns: Pattern) -> Reading[bool]:
        """Return whether one of the non-empty `patterns` comes next, without consuming it."""
        for words in patterns:
            may_match = words and words[0].startswith(self.unread[: len(words[0])])
            if may_match and (yield from self.match(words)) is not None:
                return True
        return False

    def accept(self, *patterns: Pattern) -> Reading[bool]:
        """Consume whitespace and the first of the non-empty `patterns` that comes next. Otherwise consume nothing."""
        for words in filter(None, patterns):
            end = yield from self.match(words, len((yield from self.look(GAP))))
            if end is not None:
                self.advance(end)
                return True
        return False

    def copy(self, characters: re.Pattern[str], sink: Sink) -> Reading[None]:
        """Pass a run of any length to `sink` as it arrives. `characters` is a repeated character class."""
        while (yield from self.peek()) and (match := characters.match(self.unread)):
            sink(self.advance(match.end()))

    def copy_until(
        self, stops: Sequence[Pattern], sink: Sink, *, trim: bool = False, limit: int | None = None
    ) -> Reading[bool]:
        """Pass text to `sink` up to one of `stops`, the end, or the position `limit`. Return whether it was a stop.

        With `trim`, stop at the whitespace before it.
        """
        candidate = _beginnings(tuple(stops))
        space = ""
        while (limit is None or self.position < limit) and (yield from self.peek()):
            if candidate.match(self.unread) and (yield from self.at(*stops)):
                if space:
                    self.rewind(self.position - len(space))
                return True
            found = candidate.search(self.unread, 1)
            end = found.start() if found else len(self.unread)
            text = space + self.advance(end if limit is None else min(end, limit - self.position))
            certain = max(len(text.rstrip()), len(text) - _MAX_GAP) if trim else len(text)
            if certain:
                sink(text[:certain])
            space = text[certain:]
        if space:
            sink(space)
        return False

    def take_until(self, position: int) -> Reading[str]:
        """Consume and return the text up to a position that has been reached before."""
        pieces: list[str] = []
        yield from self.copy_until((), pieces.append, limit=position)
        return "".join(pieces)

    def copy_rest(self, sink: Sink) -> Reading[None]:
        """Pass all remaining text to `sink`."""
        while (yield from self.peek()):
            text = self.unread
            self.unread = ""
            sink(text)

    def _extend(self) -> Reading[bool]:
        """Add more text to `unread`, or return False at the end."""
        while not self._queue:
            if self._closed:
                return False
            yield
        self.unread += self._queue.popleft()
        return True


def discard(_text: str) -> None:
    """A sink for text that is not needed."""


def _windows(text: str) -> list[str]:
    return [text[start : start + _WINDOW] for start in range(0, len(text), _WINDOW)]


def _is_distinct(text: str) -> bool:
    return len(text) >= _MIN_PARTIAL_MATCH or ANY_MARKER.search(text) is not None


@cache
def _beginnings(patterns: tuple[Pattern, ...]) -> re.Pattern[str]:
    """Match the first word of any pattern, or as much of it as the text has."""
    words = {words[0] for words in patterns if words}
    branches = [re.escape(word[0]) + "".join(rf"(?:{re.escape(c)}|\Z)" for c in word[1:]) for word in sorted(words)]
    return re.compile("|".join(branches) or "(?!)")
