"""Split an answer's content into text and tool calls, so that a call which the model only quotes stays text.

A model that explains tool calling, or that plans a call in its reasoning, writes the same markup as for a real call.
The place of the markup tells them apart:

    The markup stands               Result
    outside a quotation             A call counts. A control token that begins no call is dropped.
    in a quotation that is closed   It is text.
    in a fence that never closes    Calls count only if the model ends its turn right after them.
    in a span that never closes     A call counts, because the backtick was a mistake.
    in reasoning                    Calls count only if the model ends its turn right after them.

In a quotation or in reasoning, calls are therefore first read in a dry run, which reports nothing. If they turn out to
count, the scanner is rewound and they are read again.

Calls begin at an opener. That is the start marker, such as `<tool_call>`, or the beginning of a call's head, such as
`<function=`, since models sometimes leave the marker out.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.arguments import is_json
from segue_ingress.parsing.calls import CallListener, CallReader
from segue_ingress.parsing.nesting import DoubtfulCallError
from segue_ingress.parsing.quotation import Quotation
from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink, discard

# From "<" to the end of its tag. The 258 are a "/", a sentinel, and the 256 characters that `Sentinels.markup` allows.
_TAG = re.compile(r"(?s:.)[^<>\n]{0,258}>?")


class DryRunListener:
    """A `CallListener` that only records whether the last call is complete and has valid JSON."""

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
        sink: Receives the text outside calls. Its control tokens are still sentinels.
        listener: Receives the calls that count.
        is_reasoning: Whether the text is reasoning, in which control tokens are never dropped.

    Attributes:
        calls: Reads the calls that count.
        quoted_until: If a quotation began in the reasoning and closes in the content, the position at which it closes.
            Calls before that position count as quoted. `parser` sets it.
        may_be_interrupted: Whether the text is reasoning that an end marker has closed, perhaps in the middle of a call
            or of a quotation. `parser` sets it.
        overrides_quotation: Returns whether the stop that comes next counts although it seems to be quoted. `parser`
            may set it.
    """

    def __init__(
        self, plan: OutputPlan, scanner: Scanner, sink: Sink, listener: CallListener, *, is_reasoning: bool = False
    ) -> None:
        self.calls = CallReader(plan, scanner, listener, is_reasoning=is_reasoning)
        self.quoted_until = 0
        self.may_be_interrupted = False
        self.overrides_quotation: Callable[[], Reading[bool]] | None = None
        self._plan = plan
        self._scanner = scanner
        self._sink = sink
        self._is_reasoning = is_reasoning
        # With `tool_choice: none`, the plan is `exclusive` without tools. Calls must then be found to drop them.
        self._may_call = bool(plan.tools) or plan.exclusive
        self._quotation = Quotation(plan.open_quotation)
        self._control_tokens = [(start,) for start in scanner.sentinels.markup_starts]
        self._dry_run_end = 0  # The position up to which a dry run has already read.

        # A call's head, such as `<function=f>`, normally counts even without the start marker. Once the model has
        # written that marker in ordinary tokens, it describes the format, so a head in ordinary tokens counts no more.
        self._allow_head_start = True
        self._spelled_start: Pattern = ()  # The marker in ordinary tokens. An empty pattern never matches.
        start_marker = plan.call_format.start_marker
        head_is_plain_text = self.calls.head_start and not self.calls.head_is_token
        if head_is_plain_text and scanner.sentinels.has_token(start_marker):
            self._spelled_start = (start_marker,)

    def read(self, *stops: Pattern) -> Reading[None]:
        """Read to the end of the text, or to one of `stops` outside calls.

        The stops are the markers at which reasoning or another message begins. A `fully_constrained` plan ignores them.

        Raises:
            DoubtfulCallError: If a call's end is ambiguous.
        """
        scanner = self._scanner
        plan = self._plan

        # Look for calls at the very start, the only place where a `bare` format such as Llama 3's needs no marker.
        may_begin_with_call = self._may_call and not self._is_reasoning
        if may_begin_with_call and (plan.fully_constrained or not self._is_quoted()):
            yield from self._read_calls(bare=plan.call_format.bare)

        # Under a grammar, calls cannot follow content, so a marker inside a JSON string stays content.
        has_markup_to_find = self._may_call or stops or self._control_tokens
        if plan.fully_constrained or not has_markup_to_find:
            closing = plan.call_format.closing
            if plan.call_format.channels and scanner.sentinels.has_token(closing):  # It ends the content's message.
                yield from scanner.copy_until([scanner.pattern(closing)], self._sink)
                yield from scanner.accept(scanner.pattern(closing))
            yield from scanner.copy_rest(self._sink)
            return

        while True:
            # Stream text up to the next markup. The whitespace before it is held back, because a call absorbs it.
            openers = self._call_openers()
            markup = [*openers, *stops, *self._control_tokens, self._spelled_start]
            if not (yield from scanner.copy_until(markup, self._emit_text, trim=True)):
                return
            pieces: list[str] = []
            yield from scanner.copy_until(markup, pieces.append)
            space = "".join(pieces)
            self._quotation.feed(space)
            scanner.mark()  # Nothing rewinds to before this place, so the scanner may forget that text.

            if (yield from scanner.at(*openers)):
                yield from self._read_from_opener(space)
                continue

            # The markup is no opener. It is the spelled marker, markup that stays text, a stop, or a stray token.
            self._sink(space)
            if (yield from scanner.at(self._spelled_start)):
                self._allow_head_start = False
                self._emit_text(scanner.advance(1))
            elif self._is_reasoning or (yield from self._is_markup_quoted(stops)):
                self._emit_text((yield from self._take_markup()))
            elif (yield from scanner.at(*stops)) and (yield from self._is_real_stop()):
                self._quotation = Quotation()
                return
            else:
                yield from self._take_markup()  # This control token begins nothing, so it is dropped.

    def _call_openers(self) -> list[Pattern]:
        """Return the patterns with which a call may begin."""
        if not self._may_call:
            return []
        if self._allow_head_start:
            return [self.calls.start, self.calls.head_start]
        return [self.calls.start]

    def _is_markup_quoted(self, stops: tuple[Pattern, ...]) -> Reading[bool]:
        """Return whether the stop or control token that comes next is only text in a closed quotation."""
        if not (yield from self._quotation.is_closed_ahead(self._scanner)):
            return False
        if self.overrides_quotation and (yield from self._scanner.at(*stops)):
            return not (yield from self.overrides_quotation())
        return True

    def _is_real_stop(self) -> Reading[bool]:
        """Return whether the stop that comes next really ends the content.

        Most models reason only at the start. For them, a later start of reasoning counts only if its end follows.
        The exceptions are Gemma 4 (`reasoning_recurs`) and the formats with `channels`.
        """
        scanner = self._scanner
        plan = self._plan
        if plan.reasoning is None or plan.call_format.reasoning_recurs or plan.call_format.channels:
            return True
        with scanner.lookahead() as limit:
            return (yield from scanner.copy_until([scanner.pattern(plan.reasoning.end)], discard, limit=limit))

    def _is_quoted(self) -> bool:
        """Return whether a quotation is open here, whether or not it will be closed."""
        return bool(self._quotation.opening()) or self._scanner.position < self.quoted_until

    def _emit_text(self, text: str) -> None:
        self._quotation.feed(text)
        self._sink(text)

    def _take_markup(self) -> Reading[str]:
        """Consume and return a control token or the tag that contains it, or else one character."""
        scanner = self._scanner
        tag = (yield from scanner.look(_TAG)) if scanner.unread[0] == "<" else ""
        found = scanner.sentinels.markup.match(tag)
        return scanner.advance(found.end() if found else 1)

    def _read_from_opener(self, space: str) -> Reading[None]:
        """Read from the opener of a call on. `space` is the whitespace before it, which is text unless calls count."""
        may_be_example = self._is_reasoning or self._is_quoted()
        if may_be_example:
            example_end = yield from self._find_example_end()
            if example_end is not None:
                self._sink(space)
                yield from self._emit_example(example_end)
                return
        self._quotation = Quotation()
        yield from self._read_calls(space, at_opener=True)

    def _read_calls(self, space: str = "", *, bare: bool = False, at_opener: bool = False) -> Reading[None]:
        """Report the calls that come next. Markup after them that begins no call is passed on as text.

        Args:
            space: The whitespace before them, which is passed on only if there is no call.
            bare: Whether a call in JSON needs no start marker.
            at_opener: Whether an opener comes next, so that at least one character must be consumed.
        """
        scanner = self._scanner
        start = scanner.position
        # This leaves the scanner after the last call. The text from there to `text_end` is known to begin no call.
        text_end = yield from self.calls.read_blocks(bare=bare, allow_head_start=self._allow_head_start)

        if scanner.position == start:  # There was no call.
            self._sink(space)
            if at_opener:
                text_end = max(text_end, start + 1)  # Otherwise the same opener would be found forever.

        text = yield from scanner.take_until(text_end)
        if not self._plan.fully_constrained:  # Drop the control tokens, which have begun nothing.
            text = scanner.sentinels.markup.sub("", text)
        self._emit_text(text)

    def _find_example_end(self) -> Reading[int | None]:
        """Decide whether the calls that come next, in a quotation or in reasoning, are an example. Nothing is consumed.

        Returns:
            None if the calls count. Otherwise the position up to which the text is known to be an example. That is the
            end of the calls if they are whole or a limit has truncated them, and else the present position.
        """
        scanner = self._scanner
        quotation = self._quotation
        start = scanner.position

        # Text that a dry run has already read gets no second one, or text with many openers would take quadratic time.
        are_whole = start >= self._dry_run_end and (yield from self._skip_calls())
        are_last = not (yield from scanner.peek())
        are_truncated = are_last and scanner.cut_short
        if not (are_whole or are_truncated):
            scanner.rewind(start)
        end = scanner.position

        if are_last and are_whole:
            is_example = scanner.cut_short
        elif self._is_reasoning or quotation.in_fence or start < self.quoted_until:
            is_example = True
        else:
            # A code span is open. If it is never closed, its backtick was a mistake and quotes nothing.
            is_example = yield from quotation.is_closed_ahead(scanner)
        scanner.rewind(start)
        return end if is_example else None

    def _emit_example(self, end: int) -> Reading[None]:
        """Pass calls that do not count on as text, up to the position `end`, or at least their opener."""
        if end > self._scanner.position:
            self._sink((yield from self._scanner.take_until(end)))
            # Backticks within the calls must close no quotation, so the tracker gets a neutral character instead.
            self._quotation.feed("\n" if self._quotation.in_fence else "x")
        else:
            self._emit_text((yield from self._take_markup()))

    def _skip_calls(self) -> Reading[bool]:
        """Consume the calls that come next in a dry run, and return whether they are whole and valid."""
        scanner = self._scanner
        listener = DryRunListener()
        is_quoted = self._is_quoted()
        reader = CallReader(self._plan, scanner, listener, dry_run=True, is_reasoning=self._is_reasoning)
        try:
            yield from reader.read_blocks(allow_head_start=self._allow_head_start)
        except DoubtfulCallError:
            listener.complete = False

        # Skip a wrong end marker, which should not keep a call from being the last thing that the model wrote.
        while listener.complete and not is_quoted and (yield from scanner.at(*self._control_tokens)):
            if (yield from scanner.at(reader.start)):
                break
            yield from self._take_markup()
            yield from scanner.skip_whitespace()
        self._dry_run_end = scanner.position

        if not listener.complete:
            return False
        # `is_enclosed` says that the calls had both their start and their end marker. A quoted fragment usually lacks
        # one of the two, and an interrupted call lacks the end marker.
        if is_quoted:
            return reader.is_enclosed and not self.may_be_interrupted
        return reader.is_enclosed or not self.may_be_interrupted
