r"""Track whether an answer is inside a quotation, which is a Markdown code fence or code span.

The output parser asks this at each marker such as `<tool_call>` or `</think>`, because a quoted marker is only text.

    >>> quotation = Quotation()
    >>> quotation.feed("A call looks like this:\n```xml\n")
    >>> quotation.opening()
    '```\n'
    >>> quotation.feed("<tool_call>...</tool_call>\n```\nIt begins with `")
    >>> quotation.opening()
    '`'
    >>> quotation.feed("<tool_call>`.")
    >>> quotation.opening()
    ''

The rules are CommonMark's (https://spec.commonmark.org/0.31.2/), which models bend in two ways. They open a fence at
the end of a line of prose, and they nest fences of the same length, such as "```python" inside "```markdown". Fences
are therefore tracked under two interpretations, with and without nesting.

A stray backtick must not turn all later markers into text, so a marker counts as quoted only if its quotation is closed
later. `is_closed_ahead` reads ahead to find out, and `copy_reasoning` uses that to find the real end of the reasoning.
In these texts, the reasoning ends at the marker with the carets:

    It ends with `</think>`.</think>Hi      The first marker is in a span that is closed.
                            ^^^^^^^^
    A stray ` here.</think>Use `ls`.        The span seems to be closed, but the reasoning would then have no end.
                   ^^^^^^^^
"""

from __future__ import annotations

import copy
import re
from collections.abc import Sequence
from dataclasses import dataclass

from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink, discard
from segue_ingress.parsing.sentinels import ANY_MARKER, MARKERS

_PIECES = re.compile(r"`+|\n|[^`\n]+")
# These match lines such as "- ```python" and "Like this: ```python". Both have three groups: the indentation or list
# bullet, which is always empty in the second, the delimiter, and the info string, such as "python".
_FENCE_LINE = re.compile(r"([ \t>]*(?:[-*+] +|\d+[.)] +)?)(`{3,}(?=[^`]*$)|~{3,})(.*)", re.DOTALL)
_FENCE_AFTER_PROSE = re.compile(r"(?<!`)()(`{3,})([^\s`]*)\s*$")
_BLOCK_START = re.compile(r"\s*(?:[-*+]|#+|\d+[.)]) [^`]*")  # A list item or heading, before its first backtick.
_LINE = re.compile(rf"[{MARKERS}]?[^\n{MARKERS}]{{0,256}}\n?")  # Up to the end of a line, or the next marker.
_BACKTICKS = re.compile("`{0,256}")
_KEPT_LINE_CHARACTERS = 128  # Of a longer line, only this much is kept at each end.


@dataclass
class _Fence:
    """The state of the code fences under one of the two interpretations.

    Attributes:
        nests: Whether a line such as "```python" within a fence opens another fence. In CommonMark it is text.
        depth: The number of open fences.
        prefix: The indentation, list bullet or ">" before the outermost fence.
        delimiter: Its backticks or tildes.
    """

    nests: bool
    depth: int = 0
    prefix: str = ""
    delimiter: str = ""

    def read_line(self, line: str, *, ends_in_span: bool) -> None:
        """Open or close a fence if the line does. `ends_in_span` says that the line has left backticks unmatched."""
        found = _FENCE_LINE.fullmatch(line)
        if found is None and not self.depth:
            found = _FENCE_AFTER_PROSE.search(line)
        if found is None:
            return
        prefix = found[1].expandtabs(4)
        delimiter = found[2]
        info_string = found[3].strip(" \t\r")

        if not self.depth:
            if delimiter[0] == "~" or ends_in_span:  # Otherwise the backticks have closed a span.
                self.depth = 1
                self.prefix = prefix
                self.delimiter = delimiter
            return

        # CommonMark allows a closing fence three more spaces of indentation, within the same block quote.
        is_aligned = len(prefix) <= len(self.prefix) + 3
        is_in_same_block_quote = "".join(prefix.split()) == ">" * self.prefix.count(">")
        if not (is_aligned and is_in_same_block_quote and delimiter.startswith(self.delimiter)):
            return
        if not info_string:
            self.depth -= 1
        elif self.nests:
            self.depth += 1


class Quotation:
    """The state of the fences and spans after some text.

    Args:
        opened: The text of the answer that the prompt has already written.

    Attributes:
        next_marker_is_real: Makes `is_closed_ahead` return False. The parser sets it if a grammar or a thinking budget
            ends the reasoning at the next marker.
        closed_at: The position at which `is_closed_ahead` has last found a quotation's end, or 0. A marker before that
            position needs no further lookahead.
    """

    def __init__(self, opened: str = "") -> None:
        self._fences = _Fence(nests=False), _Fence(nests=True)
        self._span_backticks = 0  # The number of backticks that began the open span, or 0.
        self._pending_backticks = 0  # Those at the end of the text. More may follow, so they have no effect yet.
        self._line = ""  # The current line, before those backticks.
        self.next_marker_is_real = False
        self.closed_at = 0
        self.feed(opened)

    def feed(self, text: str) -> None:
        """Take more text."""
        for piece in _PIECES.findall(text):
            if piece[0] == "`":
                self._pending_backticks += len(piece)
                continue
            if self._pending_backticks:
                self._apply_backticks()
            if piece == "\n":
                self._end_line()
            else:
                self._add_to_line(piece)

    def opening(self) -> str:
        """Return a short text after which the same quotation is open, or an empty one if none is.

        This also updates the state as if a marker came next, so the backticks at the end of the text take effect.
        """
        self._reach_marker()
        fence = next((fence for fence in self._fences if fence.depth), None)
        return f"{fence.prefix}{fence.delimiter}\n" if fence else "`" * self._span_backticks

    @property
    def in_fence(self) -> bool:
        """Whether a fence is open under at least one of the two interpretations."""
        flat, nested = self._fences
        return flat.depth > 0 or nested.depth > 0

    @property
    def _certainly_in_fence(self) -> bool:
        """Whether a fence is open under both interpretations."""
        flat, nested = self._fences
        return flat.depth > 0 and nested.depth > 0

    def is_closed_ahead(self, scanner: Scanner) -> Reading[bool]:
        """Return whether the scanner stands in a quotation that is closed later. Nothing is consumed.

        If a limit prevents finding out, the result is True, because it is safer to take a marker for text.
        """
        self._reach_marker()
        is_fenced = self._certainly_in_fence
        if self.next_marker_is_real or not (is_fenced or self._span_backticks):
            return False
        if scanner.position < self.closed_at or not scanner.may_look_ahead:
            return True

        with scanner.lookahead() as limit:
            if is_fenced:
                is_closed = yield from self._find_fence_end(scanner)
            else:
                is_closed = yield from self._find_span_end(scanner, limit)
            if is_closed:
                self.closed_at = scanner.position
        return is_closed

    def copy_reasoning(self, scanner: Scanner, ends: Sequence[Pattern], sink: Sink, *, trim: bool) -> Reading[None]:
        """Copy reasoning up to the first of `ends` that is not quoted, and with `trim` drop the whitespace before it.

        An end marker is quoted if two conditions hold:

        1. It stands in a quotation that is closed later.
        2. Another end marker follows, or it stands in a fence and the text was cut short. Without this condition, one
           stray backtick in the reasoning and one in the answer would turn the whole answer into reasoning.
        """

        def emit(text: str) -> None:
            self.feed(text)
            sink(text)

        while (yield from scanner.copy_until(ends, emit, trim=trim)):
            space: list[str] = []  # The whitespace before the end marker, which `trim` has left unconsumed.
            yield from scanner.copy_until(ends, space.append)
            self.feed("".join(space))
            if not (yield from self.is_closed_ahead(scanner)):
                return

            with scanner.lookahead():  # These searches never overlap, so they need no limit.
                # Skip this end. In gpt-oss, `<|end|><|start|>assistant<|channel|>` is one end, although it has several
                # matches of `ends` with the word "assistant" between them.
                while (yield from scanner.accept(*ends, ("assistant",))):
                    pass
                has_later_end = yield from scanner.copy_until(ends, discard)
            may_have_lost_end = scanner.cut_short and self.in_fence
            if not (has_later_end or may_have_lost_end):
                return

            # This end is quoted. Pass its first character on, so that the search continues after it.
            sink("".join(space))
            emit(scanner.advance(1))

    def _find_fence_end(self, scanner: Scanner) -> Reading[bool]:
        """Return whether the fence is closed later under either interpretation, or the text is cut short before that.

        The search has no length limit, because enough padding would otherwise turn a quoted marker into a real one.
        """
        ahead = copy.deepcopy(self)
        while ahead._certainly_in_fence:
            line = yield from scanner.take(_LINE)
            if not line:  # The text has ended, and its last line may still close the fence.
                ahead.feed("\n")
                return scanner.cut_short or not ahead._certainly_in_fence
            ahead.feed(line)
            if ANY_MARKER.match(scanner.unread):
                ahead._reach_marker()
        return True

    def _find_span_end(self, scanner: Scanner, limit: int) -> Reading[bool]:
        """Return whether as many backticks as opened the span follow within the paragraph, or a limit comes first."""
        while (yield from scanner.copy_until([("`",), ("\n\n",)], discard, limit=limit)):
            backticks = yield from scanner.take(_BACKTICKS)
            if not backticks:  # The paragraph has ended.
                return False
            if len(backticks) == self._span_backticks:
                return True
        return scanner.position >= limit or scanner.cut_short

    def _reach_marker(self) -> None:
        """Update the state for a marker that comes next. It may follow a closing fence without a line break."""
        self._apply_backticks()
        if self.in_fence and self._line.endswith(("```", "~~~")):
            self._end_line()

    def _apply_backticks(self) -> None:
        """Apply the backticks at the end of the text, which open or close a span."""
        count = self._pending_backticks
        self._pending_backticks = 0
        if not count:
            return
        if _BLOCK_START.fullmatch(self._line):  # A span cannot reach into another list item or heading.
            self._span_backticks = 0

        if not self._span_backticks:
            # A backslash escapes the first backtick.
            self._span_backticks = count - 1 if self._line.endswith("\\") else count
        elif count == self._span_backticks:
            # Backticks at the start of a word are meant to open a span, so the earlier ones were a mistake.
            begins_word = self._line.endswith(" ") and self._line.strip()
            if not begins_word:
                self._span_backticks = 0
        self._add_to_line("`" * count)

    def _add_to_line(self, piece: str) -> None:
        line = self._line + piece
        kept = _KEPT_LINE_CHARACTERS
        if len(line) > 2 * kept:
            # One character stands for the middle, so that a line with text there does not look like a bare fence.
            line = line[:kept] + line[kept:-kept].strip(" ")[:1] + line[-kept:]
        self._line = line

    def _end_line(self) -> None:
        line = self._line
        self._line = ""
        was_fenced = self.in_fence
        if "```" in line or "~~~" in line:
            for fence in self._fences:
                fence.read_line(line, ends_in_span=self._span_backticks > 0)
        if was_fenced or self.in_fence or not line.strip():  # No span crosses a fence or a blank line.
            self._span_backticks = 0
