"""Count the tags in a value that has no escapes, and that may contain the markup of its own format.

A value may be an XML file, or notes with an example of a call. Its nested tags are therefore counted. Where markup
could either end the value or belong to it, a bounded lookahead searches for the closing tag that would be left over
if the value ended there. SECURITY.md, "Tool calls", says what this guarantees.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Sequence
from enum import Enum, auto

from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink, discard

# These are in the syntax of both Python and llguidance.
TAG_END = r"([ =][^<>\n]{0,200}[^\/<>\n])?>"
AFTER_MENTION = r"""'"`\\ ,"""  # These characters follow a tag that prose or code only mentions.

_TAG_TEXT = re.compile(r"[^<>\n]{0,256}>?")
_MENTION = re.compile(f"[{AFTER_MENTION}]?")


class DoubtfulCallError(Exception):
    """The text can be split into calls and arguments in more than one way, so no client may run the current call."""


class Search(Enum):
    """The result of a search for a spare closing tag."""

    FOUND = auto()
    NOT_FOUND = auto()
    UNDECIDED = auto()  # The lookahead or the text reached its limit.


class Nesting:
    """Counts the tags that some text has opened and not closed.

    Args:
        scanner: The text.
        opener: The opening tag. If it lacks its ">", attributes may follow.
        closer: The closing tag.
        final_closers: The closing tag together with each kind of markup that follows it at the end of a value.
        block: The start and end markers of a block of calls.

    Attributes:
        tags: All that `step` counts.
        depth: The number of open tags.
        blocks: The number of open blocks.
    """

    def __init__(
        self,
        scanner: Scanner,
        opener: Pattern,
        closer: Pattern,
        final_closers: Sequence[Pattern],
        block: tuple[Pattern, Pattern] = ((), ()),
    ) -> None:
        self.tags = [opener, closer, *block]
        self.depth = self.blocks = 0
        self._scanner = scanner
        self._opener = opener
        self._closer = closer
        self._final_closers = final_closers
        self._start, self._end = block

    def at_opener(self, *, or_mention: bool = True) -> Reading[bool]:
        """Return whether a whole opening tag comes next. `<parameters>` and `<parameter/>` do not open `parameter`."""
        scanner = self._scanner
        opener = self._opener
        end = yield from scanner.match(opener)
        if end is None:
            return False
        if not opener[-1][-1].isalpha():
            return True
        if not re.fullmatch(TAG_END, rest := (yield from scanner.look(_TAG_TEXT, end))):
            return False
        return or_mention or not (yield from scanner.look(_MENTION, end + len(rest)))

    def step(self, sink: Sink) -> Reading[None]:
        """Count the tag that begins at the next character, if any, and pass that character on."""
        scanner = self._scanner
        if (yield from scanner.at(self._closer)):
            self.depth = max(self.depth - 1, 0)
        elif (yield from self.at_opener()):
            self.depth += 1
        elif (yield from scanner.at(self._start)):
            self.blocks += 1
        elif (yield from scanner.at(self._end)):
            self.blocks = max(self.blocks - 1, 0)
        sink(scanner.advance(1))

    def find_spare_closer(self, *, within_block: bool = True) -> Reading[Search]:
        """Search for a closing tag that closes nothing, and that could end a value."""
        scanner = self._scanner
        ahead = copy.copy(self)
        with scanner.lookahead() as limit:
            while (yield from scanner.copy_until(self.tags, discard, limit=limit)):
                if not ahead.depth and (yield from scanner.at(*self._final_closers)):
                    return Search.FOUND
                if within_block and not ahead.blocks and (yield from scanner.at(self._end)):
                    return Search.NOT_FOUND
                yield from ahead.step(discard)
            return Search.UNDECIDED if scanner.position >= limit or scanner.cut_short else Search.NOT_FOUND
