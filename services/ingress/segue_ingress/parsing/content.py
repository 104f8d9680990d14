"""Split content into text and calls, so that a call which the model only quotes or drafts is text.

    outside a quotation               a call counts, and a stray control token is dropped
    in a closed code fence or span    all markup is text
    in an unclosed fence, in reasoning  calls count only if the model ends its turn right after them

Calls in the last two places are read on trial, without being reported. If they count, they are read again.
"""

from __future__ import annotations

import re

from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.arguments import is_json
from segue_ingress.parsing.calls import CallListener, CallReader
from segue_ingress.parsing.nesting import DoubtfulCallError
from segue_ingress.parsing.quotation import Quotation
from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink, discard

_TAG = re.compile(r"(?s:.)[^<>\n]{0,258}>?")


class _Trial:
    """A `CallListener` that only notes whether there were calls, and whether the last one is whole and valid."""

    def __init__(self) -> None:
        self.complete = False
        self._arguments: list[str] = []

    def start_call(self, name: str) -> None:
        self._arguments.clear()

    def arguments(self, text: str) -> None:
        self._arguments.append(text)

    def end_call(self, *, complete: bool) -> None:
        self.complete = complete and is_json("".join(self._arguments))


class ContentReader:
    """Reads content, or reasoning that may contain calls.

    Args:
        plan: The expected shape of the answer.
        scanner: The text.
        sink: Receives the text outside calls, with the symbols that must be spelt out.
        listener: Receives the calls that count.
        is_reasoning: Whether the text is reasoning. Its stray control tokens are kept.

    Attributes:
        calls: Reads the calls that count.
        quoted_until: The position up to which a quotation that began in the reasoning may reach.
        may_be_interrupted: Whether the end of the text may have cut off the end of a call or of a quotation.
    """

    def __init__(
        self, plan: OutputPlan, scanner: Scanner, sink: Sink, listener: CallListener, *, is_reasoning: bool = False
    ) -> None:
        self.calls = CallReader(plan, scanner, listener, is_reasoning=is_reasoning)
        self._plan = plan
        self._scanner = scanner
        self._sink = sink
        self._is_reasoning = is_reasoning
        self._may_call = bool(plan.tools) or plan.exclusive
        self._quotation = Quotation(plan.open_quotation)
        self._strays = [(start,) for start in scanner.symbols.markup_starts]
        # After the start marker in plain tokens, the heads that it introduces in plain tokens are quoted too.
        start = plan.call_format.start_marker
        is_imitable = self.calls.head_start and not self.calls.head_is_token and scanner.symbols.has_token(start)
        self._spelt_start: Pattern = (start,) if is_imitable else ()
        self._headed = True
        self.may_be_interrupted = False
        self._tried_until = self.quoted_until = 0

    def read(self, *stops: Pattern) -> Reading[None]:
        """Read to the end of the text or, unless a grammar has shaped it, to one of `stops` outside calls.

        Raises:
            DoubtfulCallError: As `CallReader.read_blocks`.
        """
        scanner = self._scanner
        plan = self._plan
        if self._may_call and not self._is_reasoning and (plan.fully_constrained or not self._is_quoted()):
            yield from self._read_calls(bare=plan.call_format.bare)
        # Under a grammar, calls cannot follow content, so a marker inside a JSON string stays content.
        if plan.fully_constrained or not (self._may_call or stops or self._strays):
            yield from scanner.copy_rest(self._sink)
            return
        while True:
            openers = [self.calls.start, self.calls.head_start if self._headed else ()] if self._may_call else []
            markup = [*openers, *stops, *self._strays, self._spelt_start]
            if not (yield from scanner.copy_until(markup, self._text, trim=True)):
                return
            pieces: list[str] = []
            yield from scanner.copy_until(markup, pieces.append)
            self._quotation.feed(space := "".join(pieces))
            scanner.mark()
            if (yield from scanner.at(*openers)):
                yield from self._read_opener(space)
                continue
            self._sink(space)
            if (yield from scanner.at(self._spelt_start)):
                self._headed = False
                self._text(scanner.advance(1))
            elif self._is_reasoning or (yield from self._quotation.is_closed_ahead(scanner)):
                self._text((yield from self._take_markup()))
            elif (yield from scanner.at(*stops)) and (yield from self._may_stop()):
                self._quotation = Quotation()
                return
            else:
                yield from self._take_markup()

    def _may_stop(self) -> Reading[bool]:
        """Return whether a stop is meant. Where thoughts do not normally recur, one that is never closed is a stray."""
        scanner = self._scanner
        plan = self._plan
        if plan.reasoning is None or plan.call_format.reasoning_recurs or plan.call_format.channels:
            return True
        with scanner.lookahead() as limit:
            return (yield from scanner.copy_until([scanner.pattern(plan.reasoning.end)], discard, limit=limit))

    def _is_quoted(self) -> bool:
        return bool(self._quotation.opening()) or self._scanner.position < self.quoted_until

    def _text(self, text: str) -> None:
        self._quotation.feed(text)
        self._sink(text)

    def _take_markup(self) -> Reading[str]:
        """Consume a control token or the tag that holds it, or else one character."""
        scanner = self._scanner
        found = scanner.symbols.markup.match((yield from scanner.look(_TAG)) if scanner.unread[0] == "<" else "")
        return scanner.advance(found.end() if found else 1)

    def _read_opener(self, space: str) -> Reading[None]:
        """Read from the opener of a call on. The whitespace before it is text unless a call follows that counts."""
        if not (self._is_reasoning or self._is_quoted()) or (yield from self._try_calls(space)):
            self._quotation = Quotation()
            yield from self._read_calls(space, at_opener=True)

    def _read_calls(self, space: str = "", *, bare: bool = False, at_opener: bool = False) -> Reading[None]:
        """Read the calls that come next, and pass on the text of markup that begins no call."""
        scanner = self._scanner
        start = self._scanner.position
        text_end = yield from self.calls.read_blocks(bare=bare, headed=self._headed)
        if scanner.position == start:
            self._sink(space)
            text_end = max(text_end, start + at_opener)
        text = yield from scanner.take_until(text_end)
        self._text(text if self._plan.fully_constrained else scanner.symbols.markup.sub("", text))

    def _try_calls(self, space: str) -> Reading[bool]:
        """Return whether the calls that come next count. Otherwise pass them, or at least their opener, on as text."""
        scanner = self._scanner
        quotation = self._quotation
        start = self._scanner.position
        is_whole = start >= self._tried_until and (yield from self._read_on_trial())
        end = scanner.position
        is_last = not (yield from scanner.peek())
        if not (is_whole or (is_last and scanner.cut_short)):
            scanner.rewind(end := start)
        if is_last and is_whole:
            counts = not scanner.cut_short
        elif self._is_reasoning or quotation.in_fence or start < self.quoted_until:
            counts = False
        else:
            counts = not (yield from quotation.is_closed_ahead(scanner))  # A stray backtick quotes nothing.
        scanner.rewind(start)
        if not counts:
            self._sink(space)
            if end > start:  # The backticks within whole calls close no quotation.
                self._sink((yield from scanner.take_until(end)))
                quotation.feed("\n" if quotation.in_fence else "x")
            else:
                self._text((yield from self._take_markup()))
        return counts

    def _read_on_trial(self) -> Reading[bool]:
        """Return whether whole calls come next. In a quotation they need both markers, since a fragment lacks one."""
        trial = _Trial()
        is_quoted = self._is_quoted()
        reader = CallReader(self._plan, self._scanner, trial, trial=True, is_reasoning=self._is_reasoning)
        try:
            yield from reader.read_blocks(headed=self._headed)
        except DoubtfulCallError:
            trial.complete = False
        # A misspelt end marker does not keep a draft from being the last thing that the model wrote.
        while trial.complete and not is_quoted and (yield from self._scanner.at(*self._strays)):
            if (yield from self._scanner.at(reader.start)):
                break
            yield from self._take_markup()
            yield from self._scanner.skip_whitespace()
        self._tried_until = self._scanner.position  # Trying each opener within a fragment would take quadratic time.
        if self.may_be_interrupted:
            return trial.complete and reader.is_enclosed and not is_quoted
        return trial.complete and (reader.is_enclosed or not is_quoted)
