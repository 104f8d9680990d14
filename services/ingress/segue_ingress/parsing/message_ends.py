"""Find where reasoning or text ends in a format whose calls have a `recipient`, such as those of Muse and Inkling.

A boundary, such as `<|eom|><|start|>assistant`, separates two messages. The model may omit it or quote it:

    The markup                            Ends the message
    a boundary, end marker or header      Unless it is quoted. Whole calls that end the turn are never quoted, because a
    of text or reasoning                  backtick in an argument only seems to close a quotation.
    a call's start marker in reasoning    Only if one whole call follows and ends the turn. Otherwise it is a draft.
    a call's start marker in text         Never.
"""

from __future__ import annotations

from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.calls import CallReader
from segue_ingress.parsing.content import DryRunListener
from segue_ingress.parsing.nesting import DoubtfulCallError
from segue_ingress.parsing.quotation import Quotation
from segue_ingress.parsing.scanner import Reading, Scanner, Sink, WholePattern, discard


class MessageEnds:
    """Finds the ends of one answer's messages.

    Attributes:
        patterns: The markup that ends reasoning or text, unless it is quoted.
    """

    def __init__(self, plan: OutputPlan, scanner: Scanner) -> None:
        call_format = plan.call_format
        assert call_format.reasoning is not None
        has_token = scanner.sentinels.has_token
        self._plan = plan
        self._scanner = scanner
        self._dry_run_end = 0  # The position up to which a dry run has already read.
        self._search_end = -1  # The position at which `_has_later_message` has last found a message's end.
        self._has_text_after_search = False

        # Less than a whole boundary counts only if it has a control token, which ordinary text cannot forge.
        self._boundary = scanner.pattern(call_format.reasoning.end)
        self._end_marker = self._boundary[:1] if has_token(call_format.end_marker) else ()
        self._start = scanner.pattern(call_format.start_marker) if has_token(call_format.start_marker) else ()
        headers = [WholePattern(scanner.pattern(header)) for header in call_format.text_headers if has_token(header)]
        self.patterns = [self._boundary, self._end_marker, *headers]

    def skip_boundary(self) -> Reading[None]:
        """Consume a boundary, or any parts of one."""
        while (yield from self._scanner.accept(self._boundary, *((word,) for word in self._boundary))):
            pass

    def copy_reasoning(self, quotation: Quotation, sink: Sink) -> Reading[None]:
        """Pass reasoning to `sink` and to `quotation`, up to the end of its message."""
        scanner = self._scanner

        def emit(text: str) -> None:
            quotation.feed(text)
            sink(text)

        while (yield from scanner.copy_until([*self.patterns, self._start], emit)):
            if (yield from self._ends_reasoning(quotation)):
                return
            emit(scanner.advance(1))

    def only_calls_follow(self, *, several: bool = True) -> Reading[bool]:
        """Return whether whole, valid calls come next, after which the model ends its turn. Nothing is consumed."""
        scanner = self._scanner
        if scanner.position < self._dry_run_end:  # A second dry run of the same text would take quadratic time.
            return False
        with scanner.lookahead():
            yield from self.skip_boundary()
            while (yield from self._skip_call()):
                yield from self.skip_boundary()
                if not (yield from scanner.skip_whitespace()):
                    return not scanner.cut_short
                if not several:
                    break
        return False

    def _ends_reasoning(self, quotation: Quotation) -> Reading[bool]:
        """Return whether the markup that comes next ends the reasoning."""
        scanner = self._scanner
        if (yield from scanner.at(self._start)):
            # A draft that breaks off in a value may seem to be completed by a later message.
            return (yield from self.only_calls_follow(several=False)) and not (yield from self._has_later_message())
        if not (yield from quotation.is_closed_ahead(scanner)):
            return True
        # These are the conditions of `Quotation.copy_reasoning`.
        is_quoted = (yield from self._has_later_message()) or (scanner.cut_short and quotation.in_fence)
        return not is_quoted or (yield from self.only_calls_follow())

    def _has_later_message(self) -> Reading[bool]:
        """Return whether text follows the end of the message that begins here. Nothing is consumed."""
        scanner = self._scanner
        with scanner.lookahead():
            yield from self.skip_boundary()
            if scanner.position > self._search_end:  # Otherwise the last search has covered this place.
                yield from scanner.copy_until([self._boundary, self._end_marker], discard)
                self._search_end = scanner.position
                yield from self.skip_boundary()
                self._has_text_after_search = bool((yield from scanner.skip_whitespace()))
        return self._has_text_after_search

    def _skip_call(self) -> Reading[bool]:
        """Consume a message in a dry run, and return whether it is a whole, valid call."""
        scanner = self._scanner
        start = scanner.position
        listener = DryRunListener()
        try:
            yield from CallReader(self._plan, scanner, listener, dry_run=True).read_addressed_call()
        except DoubtfulCallError:
            listener.complete = False
        self._dry_run_end = scanner.position

        # The reader forgives a missing tail, and could thus make a call of a quoted fragment and the prose after it.
        scanner.rewind(start)
        text = yield from scanner.take_until(self._dry_run_end)
        return listener.complete and text.rstrip().endswith(scanner.pattern(self._plan.call_format.tail)[-1])
