"""Count the tags in an argument's value, which has no escapes and may contain the markup of its own call format.

Formats such as Qwen3-Coder's write a value verbatim between tags. If the value is an XML file, or notes with an example
of a call, the first closing tag is not its end:

    <parameter=content>  Use <parameter=x>1</parameter> like this.  </parameter></function>
    depth                0   1             0                        closes nothing, so the value ends

Where markup could either end the value or belong to it, `find_unmatched_closer` looks ahead for a closing tag that
closes nothing. If there is one, the value continues up to it. SECURITY.md, "Tool calls", says what it guarantees.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Sequence
from enum import Enum, auto

from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink, discard

# Grammars use these two as well, so they are valid in the regular expressions of both Python and llguidance.
TAG_END = r"([ =][^<>\n]{0,200}[^\/<>\n])?>"  # The rest of an opening tag after its name: attributes and ">".
AFTER_MENTION = r"""'"`\\ ,"""  # These characters follow a tag that prose or code only mentions.

_TAG_TEXT = re.compile(r"[^<>\n]{0,256}>?")
_MENTION = re.compile(f"[{AFTER_MENTION}]?")


class DoubtfulCallError(Exception):
    """The end of a call or of a value is ambiguous, so no client may run the call. Its JSON is left open."""


class Search(Enum):
    """The result of a lookahead for an unmatched closing tag."""

    FOUND = auto()  # The value continues up to that tag.
    NOT_FOUND = auto()  # The value ends here.
    UNDECIDED = auto()  # The lookahead reached its limit, or a limit such as `max_tokens` cut the text short.


class Nesting:
    """Counts the tags that some text has opened and not closed.

    Args:
        scanner: The text.
        opener: The opening tag. If it lacks its ">", attributes may follow.
        closer: The closing tag.
        final_closers: The closing tag together with each kind of markup that follows it at the end of a value, such as
            `</parameter><parameter=`.
        block: The start and end markers of a block of calls, such as `<tool_call>`. By default, no blocks are counted.

    Attributes:
        tags: The patterns that `step` counts.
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
        self.depth = 0
        self.blocks = 0
        self._scanner = scanner
        self._opener = opener
        self._closer = closer
        self._final_closers = final_closers
        self._start, self._end = block

    def at_opener(self, *, or_mention: bool = True) -> Reading[bool]:
        """Return whether a whole opening tag comes next. `<parameters>` and `<parameter/>` do not open `parameter`.

        Args:
            or_mention: Whether a tag also counts if a quote, a comma or a space follows it, as in prose about the tag.
        """
        scanner = self._scanner
        end = yield from scanner.match(self._opener)
        if end is None:
            return False
        # An opener such as `<parameter` needs the rest of its tag checked, unlike `<parameter=` or a control token.
        last_word = self._opener[-1]
        ends_in_tag_name = last_word[-1].isalpha()
        if not ends_in_tag_name:
            return True

        rest_of_tag = yield from scanner.look(_TAG_TEXT, end)
        if not re.fullmatch(TAG_END, rest_of_tag):
            return False
        return or_mention or not (yield from scanner.look(_MENTION, end + len(rest_of_tag)))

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

    def find_unmatched_closer(self, *, within_block: bool = True) -> Reading[Search]:
        """Look ahead for a closing tag that closes nothing and could end a value. Nothing is consumed.

        Args:
            within_block: Whether to give up at the end marker of the current block of calls.
        """
        scanner = self._scanner
        ahead = copy.copy(self)  # The lookahead counts on a copy, and the scanner is rewound after the `with` block.
        with scanner.lookahead() as limit:
            while (yield from scanner.copy_until(self.tags, discard, limit=limit)):
                if not ahead.depth and (yield from scanner.at(*self._final_closers)):
                    return Search.FOUND
                if within_block and not ahead.blocks and (yield from scanner.at(self._end)):
                    return Search.NOT_FOUND
                yield from ahead.step(discard)
            return Search.UNDECIDED if scanner.position >= limit or scanner.cut_short else Search.NOT_FOUND
