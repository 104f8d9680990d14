"""Follow the code fences and code spans of an answer, in which markup is text (https://spec.commonmark.org/0.31.2/).

Models bend CommonMark in two ways: they open a fence at the end of a line of prose, and they nest fences of the same
length, such as "```python" inside "```markdown". Fences are therefore followed both with and without nesting.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Sequence
from dataclasses import dataclass

from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink, discard
from segue_ingress.parsing.symbols import ANY_MARKER, MARKERS

_PIECES = re.compile(r"`+|\n|[^`\n]+")
_FENCE_LINE = re.compile(r"([ \t>]*(?:[-*+] +|\d+[.)] +)?)(`{3,}(?=[^`]*$)|~{3,})(.*)", re.DOTALL)
_FENCE_AFTER_PROSE = re.compile(r"(?<!`)()(`{3,})([^\s`]*)\s*$")
_BLOCK_START = re.compile(r"\s*(?:[-*+]|#+|\d+[.)]) [^`]*")
_LINE = re.compile(rf"[{MARKERS}]?[^\n{MARKERS}]{{0,256}}\n?")
_BACKTICKS = re.compile("`{0,256}")
_KEPT_LINE_CHARACTERS = 128  # at each end of a line


@dataclass
class _Fence:
    """The open fence, if `depth` is not 0. With `nests`, a fence line that has an info string opens one more."""

    nests: bool
    depth: int = 0
    prefix: str = ""
    marker: str = ""

    def read_line(self, line: str, *, ends_in_span: bool) -> None:
        found = _FENCE_LINE.fullmatch(line) or (None if self.depth else _FENCE_AFTER_PROSE.search(line))
        if found is None:
            return
        prefix = found[1].expandtabs(4)
        marker = found[2]
        info = found[3].strip(" \t\r")
        if not self.depth:
            if marker[0] == "~" or ends_in_span:  # Otherwise the backticks have closed a span.
                self.depth = 1
                self.prefix = prefix
                self.marker = marker
            return
        is_aligned = len(prefix) <= len(self.prefix) + 3 and "".join(prefix.split()) == self.prefix.count(">") * ">"
        if is_aligned and marker.startswith(self.marker):
            self.depth += self.nests if info else -1


class Quotation:
    """The state of the fences and spans after some text.

    Args:
        opened: The text of the answer that the prompt has already written.

    Attributes:
        ignored: Whether `is_closed_ahead` always denies, because the next marker is known to be meant.
        closed_at: The position at which `is_closed_ahead` has last found a quotation's end, or 0.
    """

    def __init__(self, opened: str = "") -> None:
        self._fences = _Fence(nests=False), _Fence(nests=True)
        self._span = 0  # the length of the open span's backticks
        self._run = 0  # the backticks with which the text ends
        self._line = ""
        self.ignored = False
        self.closed_at = 0
        self.feed(opened)

    def feed(self, text: str) -> None:
        """Take more text."""
        for piece in _PIECES.findall(text):
            if piece[0] == "`":
                self._run += len(piece)
                continue
            if self._run:
                self._end_run()
            if piece == "\n":
                self._end_line()
            else:
                self._add_to_line(piece)

    def opening(self) -> str:
        """Return a short text after which the same quotation is open, or an empty one if none is."""
        self._reach_marker()
        fence = next((fence for fence in self._fences if fence.depth), None)
        return f"{fence.prefix}{fence.marker}\n" if fence else "`" * self._span

    @property
    def in_fence(self) -> bool:
        return self._fences[0].depth > 0 or self._fences[1].depth > 0

    def is_closed_ahead(self, scanner: Scanner) -> Reading[bool]:
        """Return whether the scanner stands in a quotation that is closed later, or might have been but for a limit."""
        self._reach_marker()
        is_fenced = all(fence.depth for fence in self._fences)
        if self.ignored or not (is_fenced or self._span):
            return False
        if scanner.position < self.closed_at or not scanner.may_look_ahead:
            return True
        with scanner.lookahead() as limit:
            is_closed = yield from self._find_fence_end(scanner) if is_fenced else self._find_span_end(scanner, limit)
            self.closed_at = scanner.position if is_closed else self.closed_at
        return is_closed

    def copy_thought(self, scanner: Scanner, ends: Sequence[Pattern], sink: Sink, *, trim: bool) -> Reading[None]:
        """Copy reasoning up to one of `ends`, and with `trim` drop the whitespace before it.

        An end is quoted only if the model writes another one later. Otherwise a stray backtick in the reasoning and
        one in the answer would make all of the answer reasoning.
        """

        def follow(text: str) -> None:
            self.feed(text)
            sink(text)

        while (yield from scanner.copy_until(ends, follow, trim=trim)):
            space: list[str] = []
            yield from scanner.copy_until(ends, space.append)
            self.feed("".join(space))
            if not (yield from self.is_closed_ahead(scanner)):
                return
            with scanner.lookahead():  # These searches never overlap, so they need no limit.
                while (yield from scanner.accept(*ends, ("assistant",))):  # Harmony's header continues its end.
                    pass
                is_quoted = (yield from scanner.copy_until(ends, discard)) or (scanner.cut_short and self.in_fence)
            if not is_quoted:
                return
            sink("".join(space))
            follow(scanner.advance(1))

    def _find_fence_end(self, scanner: Scanner) -> Reading[bool]:
        """This is not limited in length, or else padding would turn a quoted marker into a real one."""
        ahead = copy.deepcopy(self)
        while all(fence.depth for fence in ahead._fences):
            line = yield from scanner.take(_LINE)
            if not line:
                ahead.feed("\n")
                return scanner.cut_short or not all(fence.depth for fence in ahead._fences)
            ahead.feed(line)
            if ANY_MARKER.match(scanner.unread):
                ahead._reach_marker()
        return True

    def _find_span_end(self, scanner: Scanner, limit: int) -> Reading[bool]:
        while (yield from scanner.copy_until([("`",), ("\n\n",)], discard, limit=limit)):
            run = yield from scanner.take(_BACKTICKS)
            if len(run) in (0, self._span):
                return bool(run)
        return scanner.position >= limit or scanner.cut_short

    def _reach_marker(self) -> None:
        """Several formats write no newline before a marker, so a marker also ends the line that closes a fence."""
        self._end_run()
        if self.in_fence and self._line.endswith(("```", "~~~")):
            self._end_line()

    def _end_run(self) -> None:
        run = self._run
        self._run = 0
        if not run:
            return
        if _BLOCK_START.fullmatch(self._line):
            self._span = 0
        # After a stray backtick, the one that is meant to open a span would otherwise close it.
        if run == self._span and not (self._line.endswith(" ") and self._line.strip()):
            self._span = 0
        elif not self._span:
            self._span = run - self._line.endswith("\\")
        self._add_to_line("`" * run)

    def _add_to_line(self, piece: str) -> None:
        line = self._line + piece
        kept = _KEPT_LINE_CHARACTERS
        self._line = line if len(line) <= 2 * kept else line[:kept] + line[kept:-kept].strip(" ")[:1] + line[-kept:]

    def _end_line(self) -> None:
        line = self._line
        self._line = ""
        was_fenced = self.in_fence
        if "```" in line or "~~~" in line:
            for fence in self._fences:
                fence.read_line(line, ends_in_span=self._span > 0)
        if was_fenced or self.in_fence or not line.strip():
            self._span = 0
