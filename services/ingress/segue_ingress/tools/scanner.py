"""Read text that arrives in pieces as if it were complete.

Each reading method is a generator that suspends until enough text has arrived to decide. A parser that calls them with
`yield from` therefore gives the same result however the text was split, and never reads earlier text again.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator
from typing import TypeVar

T = TypeVar("T")
Reading = Generator[None, None, T]
Sink = Callable[[str], None]

_WHITESPACE = re.compile(r"\s*")
_INSIDE_STRING = re.compile(r'[^"\\]*')
_OUTSIDE_STRING = re.compile(r"[\w\s:,.+-]*")


class MalformedError(ValueError):
    """The text does not continue as expected, or ends too early."""


class Scanner:
    """A position in a growing text.

    Attributes:
        unread: The text after the position. Its producer appends to it.
        ended: Set by the producer when no more text will come.
        consumed: The pieces read since the list was last cleared, apart from those of `copy_until`.
    """

    def __init__(self) -> None:
        self.unread = ""
        self.ended = False
        self.consumed: list[str] = []

    def peek(self) -> Reading[str]:
        """Return the next character without consuming it, or an empty string at the end."""
        while not self.unread and not self.ended:
            yield
        return self.unread[:1]

    def at(self, literal: str) -> Reading[bool]:
        """Return whether `literal` comes next, without consuming it."""
        while len(self.unread) < len(literal) and literal.startswith(self.unread) and not self.ended:
            yield
        return self.unread.startswith(literal)

    def accept(self, literal: str) -> Reading[bool]:
        """Consume whitespace and `literal` if they come next, and otherwise nothing."""
        space = yield from self.skip_whitespace()
        if (yield from self.at(literal)):
            self._advance(len(literal))
            return True
        self.consumed.pop()
        self.unread = space + self.unread
        return False

    def expect(self, literal: str) -> Reading[None]:
        """Consume whitespace and `literal`, or raise MalformedError."""
        if not (yield from self.accept(literal)):
            raise MalformedError

    def skip_whitespace(self) -> Reading[str]:
        return self.take(_WHITESPACE)

    def take(self, characters: re.Pattern[str], sink: Sink | None = None) -> Reading[str]:
        """Consume the longest match of a repeated character class as one piece. `sink` sees it as it arrives."""
        pieces = []
        while (yield from self.peek()) and (match := characters.match(self.unread)) and match[0]:
            self.unread = self.unread[match.end() :]
            pieces.append(match[0])
            if sink:
                sink(match[0])
        self.consumed.append("".join(pieces))
        return self.consumed[-1]

    def take_json(self, sink: Sink | None = None) -> Reading[str]:
        """Consume a JSON string, array or object, checking only that its quotes and brackets balance.

        Raises:
            MalformedError: If something else comes next, or the value is incomplete.
        """
        yield from self.skip_whitespace()
        start, depth, in_string = len(self.consumed), 0, False
        while True:
            character = yield from self.peek()
            if character == '"':
                in_string = not in_string
            elif character in ("{", "["):
                depth += 1
            elif character in ("}", "]") and depth:
                depth -= 1
            elif character == "\\" and in_string:
                self._advance(1, sink)
                yield from self.peek()
            else:
                raise MalformedError
            self._advance(1, sink)
            if not depth and not in_string:
                return "".join(self.consumed[start:])
            yield from self.take(_INSIDE_STRING if in_string else _OUTSIDE_STRING, sink)

    def copy_until(self, marker: str, sink: Sink) -> Reading[None]:
        """Pass text to `sink`, stopping at the end or at the whitespace before `marker`."""
        space = ""
        while (yield from self.peek()):
            if (yield from self.at(marker)):
                self.unread = space + self.unread
                return
            end = self.unread.find(marker[0], 1)
            piece = self.unread[:end] if end > 0 else self.unread
            self.unread = self.unread[len(piece) :]
            if visible := piece.rstrip():
                sink(space + visible)
                space = ""
            space += piece[len(visible) :]
        sink(space)

    def copy_rest(self, sink: Sink) -> Reading[None]:
        """Pass all remaining text to `sink`."""
        while (yield from self.peek()):
            sink(self.unread)
            self.unread = ""

    def _advance(self, length: int, sink: Sink | None = None) -> None:
        piece, self.unread = self.unread[:length], self.unread[length:]
        self.consumed.append(piece)
        if sink:
            sink(piece)
