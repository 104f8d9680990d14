"""Let the output parser read text that arrives token by token as if the text were complete.

The parser is written as ordinary recursive descent, but every function that reads is a generator, called with
`yield from`. When the scanner needs more text to decide, it yields, which suspends the whole parser until the next
token. The result therefore does not depend on how the text is split.

    >>> scanner = Scanner(Sentinels(markers=[]))
    >>> copied = []
    >>> reading = scanner.copy_until([scanner.pattern("</think>")], copied.append)
    >>> for piece in ["a <", "b </th", "ink> c"]:
    ...     scanner.feed(piece)
    ...     next(reading, None)
    ...     print(repr("".join(copied)), repr(scanner.unread))
    'a ' '<'
    'a <b ' '</th'
    'a <b ' '</think> c'

In the text, each control token is one reserved character (`sentinels`). The example has none, so its `</think>` is
ordinary text.

The text moves through three buffers, from right to left. `rewind` moves it back:

    forgotten | _consumed | unread | _queue | not generated yet
              ^ mark      ^ position

Patterns look only a few characters ahead. Longer lookaheads share one budget of characters for the whole answer, so the
work grows linearly with the text.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from functools import cache

from segue_ingress.parsing.sentinels import ANY_MARKER, MARKERS, SKIPPED, Sentinels

type Reading[T] = Generator[None, None, T]
"""A generator that yields while it needs more text, and finally returns a `T`."""
Sink = Callable[[str], None]
"""A callback that receives text piece by piece."""
Pattern = tuple[str, ...]
"""Words that follow each other with optional whitespace between them. The word `"` matches either quote, or nothing.

`a + b` therefore matches `a` and then `b`. The methods that take several patterns skip an empty one.
"""

_MAX_LOOKAHEAD = 1 << 14  # The characters that one bounded lookahead may hold back from the client.
_LOOKAHEAD_BUDGET = 1 << 18  # The characters that all lookaheads of an answer may read.
# Consuming text copies the rest of `unread`. To keep that short, a long text is queued in segments of this size.
_SEGMENT_CHARACTERS = 512
_MAX_GAP = 64  # The most characters of whitespace that still count as a part of markup.
GAP = re.compile(rf"[\s{SKIPPED}]{{0,{_MAX_GAP}}}")
"""Matches the whitespace and skipped special tokens that may stand between the words of a pattern."""
_QUOTE = re.compile("[\"']?")
_WORD = re.compile(rf'<?[^\s<>"{MARKERS}]+>?|\S')  # A word of a `Pattern`: a tag, a name or one other character.
# If the whole text ends in the middle of a pattern, this many characters suffice for a match. `</tool_c` then counts as
# `</tool_call>`, so that truncated markup does not reach the client, whereas `</t` stays text.
_MIN_PARTIAL_MATCH = 6


class WholePattern(tuple[str, ...]):
    """A `Pattern` with whose first words prose may end. A part of it matches only if the text was cut short."""

    __slots__ = ()


class Scanner:
    """A position in a growing text.

    The main methods differ in what they look for, and in whether they consume it:

        looks for              only examines   consumes
        characters             peek            advance
        a regular expression   look            take, or copy if the match has no maximum length
        a `Pattern`            at, match       accept, or copy_until for the text before it

    Attributes:
        sentinels: The characters that stand for control tokens in the text.
        unread: The beginning of the text after the position. More text may be queued behind it.
        position: The number of characters that have been consumed.
        cut_short: Whether a limit such as `max_tokens` ended the text, and not the model. It is False until `close`.
        is_looking_ahead: Whether a `lookahead` is in progress.
    """

    def __init__(self, sentinels: Sentinels) -> None:
        self.sentinels = sentinels
        self.unread = ""
        self.position = 0
        self.cut_short = False
        self.is_looking_ahead = False
        self._queue: deque[str] = deque()  # The text after `unread`. No segment is empty.
        self._closed = False
        self._consumed: list[str] = []  # The text since the last `mark`, which `rewind` can restore.
        self._lookahead_budget = _LOOKAHEAD_BUDGET

    def feed(self, text: str) -> None:
        """Append to the text."""
        if len(text) > _SEGMENT_CHARACTERS:
            self._queue += _segments(text)
        elif text:
            self._queue.append(text)

    def close(self, *, cut_short: bool) -> None:
        """End the text."""
        self._closed = True
        self.cut_short = cut_short

    def pattern(self, *literals: str) -> Pattern:
        """Return the pattern for fixed texts in a row. It tolerates other whitespace and quotes than theirs.

        >>> Scanner(Sentinels(markers=[])).pattern('<invoke name="')
        ('<invoke', 'name=', '"')
        """
        words: list[str] = []
        for literal in literals:
            words += _WORD.findall(self.sentinels.encode(literal))
        return tuple(words)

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
        """Go back to an earlier position, which must not be before the last `mark`."""
        restored = [self.unread]  # In reverse order.
        while self.position > position:
            piece = self._consumed.pop()
            # The target may lie within this piece, whose start then stays consumed.
            kept = max(0, len(piece) - (self.position - position))
            if kept:
                self._consumed.append(piece[:kept])
            self.position -= len(piece) - kept
            restored.append(piece[kept:])

        text = "".join(reversed(restored))
        self.unread = text[:_SEGMENT_CHARACTERS]
        self._queue.extendleft(reversed(_segments(text[_SEGMENT_CHARACTERS:])))

    @property
    def follows_space(self) -> bool:
        """Whether the last character that was consumed since `mark` is a space or a tab."""
        last_piece = next(filter(None, reversed(self._consumed)), "")
        return last_piece.endswith((" ", "\t"))

    @property
    def may_look_ahead(self) -> bool:
        """Whether the answer's budget for lookaheads has not run out."""
        return self._lookahead_budget > 0

    @contextmanager
    def lookahead(self) -> Iterator[int]:
        """Let the `with` block consume text, then rewind and charge the characters that it read to the budget.

        Yields:
            The position at which a bounded search must stop. Once the budget has run out, that is the present position.
        """
        start = self.position
        is_nested = self.is_looking_ahead
        self.is_looking_ahead = True
        yield start + (_MAX_LOOKAHEAD if self.may_look_ahead else 0)
        self.is_looking_ahead = is_nested
        # A search that ignores the bound is charged no more than a bounded one.
        self._lookahead_budget -= min(self.position - start, _MAX_LOOKAHEAD)
        self.rewind(start)

    def peek(self) -> Reading[str]:
        """Return the next character without consuming it, or an empty string at the end."""
        if not self.unread:
            yield from self._extend()
        return self.unread[:1]

    def look(self, regex: re.Pattern[str], start: int = 0) -> Reading[str]:
        """Return the longest match of `regex` at `start` of `unread`, without consuming it.

        This waits for more text as long as the match could grow, so `regex` must have a maximum length.
        """
        while (match := regex.match(self.unread, start)) and match.end() == len(self.unread):
            if not (yield from self._extend()):
                break
        return match[0] if match else ""

    def take(self, regex: re.Pattern[str]) -> Reading[str]:
        """Consume and return the match that `look` finds."""
        return self.advance(len((yield from self.look(regex))))

    def skip_whitespace(self) -> Reading[str]:
        """Consume whitespace, and return the character after it as `peek` does."""
        yield from self.take(GAP)
        return (yield from self.peek())

    def accept_cut(self) -> Reading[bool]:
        """Return whether the text was `cut_short` here, or after a few characters that may be truncated markup.

        An example of such characters is `</fun`, which is too short for `match` to take it for `</function>`.

        Whitespace is always consumed. The few characters are consumed only if the result is True.
        """
        yield from self.skip_whitespace()
        while not _identifies_markup(self.unread):
            if not (yield from self._extend()):
                if self.cut_short:
                    self.advance(len(self.unread))
                return self.cut_short
        return False

    def match(self, words: Pattern, start: int = 0) -> Reading[int | None]:
        """If `words` begin exactly at `start` of `unread`, return the index after them. Otherwise return None."""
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
                    # The text has ended in the middle of the pattern.
                    if isinstance(words, WholePattern) and not self.cut_short:
                        return None
                    return len(self.unread) if _identifies_markup(self.unread[start:]) else None
            position += len(word)
        return position

    def at(self, *patterns: Pattern) -> Reading[bool]:
        """Return whether one of the non-empty `patterns` comes next, without consuming it."""
        for words in patterns:
            # This check saves creating a generator for most patterns.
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
        """Pass text to `sink` as it arrives, up to one of `stops`, which is not consumed.

        Args:
            stops: The patterns to search for.
            sink: Receives the text before the stop.
            trim: Whether to leave the whitespace before the stop unconsumed too.
            limit: A position at which to give up.

        Returns:
            True at a stop, and False at the limit or the end of the text.
        """
        possible_stop = _first_word_regex(tuple(stops))
        held_space = ""
        while (limit is None or self.position < limit) and (self.unread or (yield from self._extend())):
            found = possible_stop.search(self.unread)
            if found and found.start() == 0:
                if (yield from self.at(*stops)):
                    if held_space:
                        self.rewind(self.position - len(held_space))
                    return True
                found = possible_stop.search(self.unread, 1)

            # No stop begins at the first character, so consume up to the next place where one could.
            end = found.start() if found else len(self.unread)
            text = held_space + self.advance(end if limit is None else min(end, limit - self.position))

            # With `trim`, hold back up to `_MAX_GAP` of trailing whitespace until it is known whether a stop follows.
            held_space = ""
            if trim and text[-1].isspace():
                sent_length = max(len(text.rstrip()), len(text) - _MAX_GAP)
                held_space = text[sent_length:]
                text = text[:sent_length]
            if text:
                sink(text)

        if held_space:
            sink(held_space)
        return False

    def take_until(self, position: int) -> Reading[str]:
        """Consume and return the text up to a position that has been reached before."""
        pieces: list[str] = []
        yield from self.copy_until((), pieces.append, limit=position)
        return "".join(pieces)

    def copy_rest(self, sink: Sink) -> Reading[None]:
        """Pass all remaining text to `sink`. This ends the parse, so it does not update `position`."""
        while self.unread or (yield from self._extend()):
            text = self.unread
            self.unread = ""
            sink(text)

    def _extend(self) -> Reading[bool]:
        """Add more text to `unread`, or return False at the end. This is the only place where the parser suspends."""
        while not self._queue:
            if self._closed:
                return False
            yield
        self.unread += self._queue.popleft()
        return True


def discard(_text: str) -> None:
    """A sink for text that is not needed."""


def _segments(text: str) -> list[str]:
    return [text[start : start + _SEGMENT_CHARACTERS] for start in range(0, len(text), _SEGMENT_CHARACTERS)]


def _identifies_markup(text: str) -> bool:
    """Return whether the beginning of a pattern is long enough, or has a control token, to be more than chance."""
    return len(text) >= _MIN_PARTIAL_MATCH or ANY_MARKER.search(text) is not None


@cache
def _first_word_regex(patterns: tuple[Pattern, ...]) -> re.Pattern[str]:
    """Match the first word of any pattern, or its beginning at the end of the text.

    >>> regex = _first_word_regex((("</think>",),))
    >>> regex.search("a </th")[0], regex.search("a </that>")
    ('</th', None)
    """
    words = {words[0] for words in patterns if words}
    branches = [re.escape(word[0]) + "".join(rf"(?:{re.escape(c)}|\Z)" for c in word[1:]) for word in sorted(words)]
    return re.compile("|".join(branches) or "(?!)")  # Without patterns, nothing matches.
