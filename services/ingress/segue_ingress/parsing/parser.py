"""Split generated text into reasoning, content and tool calls as it arrives (docs/api/tools.md).

    answer = [reasoning] content | {reasoning | content} | {header message}

The second form is Gemma's. The third is Harmony's, in which each header says whether reasoning, text or a call follows.
`content` reads the content. This module decides which of the calls the client gets, and when.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import replace

from segue_ingress.conversation.formats import ReasoningFormat
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.arguments import is_json
from segue_ingress.parsing.content import ContentReader
from segue_ingress.parsing.deltas import Delta, ReasoningDelta, TextDelta, ToolCallArguments, ToolCallStart
from segue_ingress.parsing.nesting import DoubtfulCallError
from segue_ingress.parsing.quotation import Quotation
from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink, discard
from segue_ingress.parsing.symbols import SKIPPED, Symbols

_NEWLINES = re.compile(rf"[\n{SKIPPED}]+")
_HEADER_STARTS = ("<|channel|>", "<|start|>", "to=")
_MAX_HEADER_CHARACTERS = 512
# `<|end|>` alone is not enough, since a message about this format may spell it.
_MESSAGE_ENDS = ("<|end|><|start|>", "<|end|><|channel|>", "<|start|>assistant")
_RECIPIENT = re.compile(r"to=(?!assistant\b)([^<\n]{1,300}?)(?: json| code)?\s{0,8}(?:<|$)")
_HEADER_FIELD = re.compile(r"<\|\w+\|>(assistant|analysis|commentary|final)?")
_ANALYSIS = re.compile(r"<\|channel\|>\s*analysis")


class _SurplusCallError(Exception):
    """The model made a call that must not be returned."""


class OutputParser:
    """The parser of one choice. Its deltas do not depend on how the text is split, apart from their own split.

    Args:
        plan: The expected shape of the answer.
        id_seed: A text that is unique to the choice, from which the ids of its calls are derived.

    Attributes:
        stopped: Whether a surplus or doubtful call has ended the answer. Generation should then be cancelled.
    """

    def __init__(self, plan: OutputPlan, id_seed: str = "") -> None:
        self.stopped = False
        self._plan = plan
        self._symbols = Symbols(plan.marker_ids)
        self._scanner = Scanner(self._symbols)
        self._answer = _Answer(plan, self._symbols, id_seed)
        self._content = ContentReader(plan, self._scanner, self._answer.text, self._answer)
        self._thought = Quotation() if plan.reasoning_open else None  # the quotations of the open reasoning
        self._steps = self._read_messages() if plan.call_format.channels else self._read_answer()

    def feed(self, text: str) -> list[Delta]:
        """Consume the text of plain tokens, and return the deltas that are now certain."""
        self._scanner.feed(text)
        try:
            next(self._steps, None)
        except (_SurplusCallError, DoubtfulCallError):
            self.stopped = True
        return self._answer.pop_deltas()

    def feed_control_token(self, spelling: str) -> list[Delta]:
        """Consume one of the plan's markers, or a special token that only arguments keep."""
        return self.feed(self._symbols.of_token(spelling))

    def finish(self, *, cut_short: bool = False) -> list[Delta]:
        """End the text and return the deltas that were held back. `cut_short` says that the model did not end it."""
        self._scanner.close(cut_short=cut_short)
        return self.feed("")

    def expect_reasoning_end(self) -> None:
        """Take the next end marker for the end of the open reasoning, even inside a code fence."""
        if self._thought:
            self._thought.ignored = True

    @property
    def in_reasoning(self) -> bool:
        """Whether the text so far ends inside reasoning, and not after an end marker that may be a quotation."""
        return self._thought is not None and not self._scanner.is_looking_ahead

    @property
    def after_block(self) -> bool:
        """Whether the text so far ends with the complete markup of a call, apart from whitespace."""
        return self._content.calls.after_block

    @property
    def call_incomplete(self) -> bool:
        """Whether the last call's JSON was left open, because the text ended inside it or its split is doubtful."""
        return self._answer.call_incomplete

    def _read_answer(self) -> Reading[None]:
        scanner = self._scanner
        plan = self._plan
        markers = self._plan.reasoning
        if markers is None:
            yield from self._content.read()
            return
        start = scanner.pattern(markers.start)
        end = scanner.pattern(markers.end)
        # A marker's token may begin another thought at any place. Gemma sometimes leaves out the word after it.
        starts = (start, start[:1]) if self._symbols.has_token(markers.start) else (start,)
        stops = (*starts, end) if plan.call_format.reasoning_recurs else starts[1:]
        self._content.calls.follows_grammar = plan.reasoning_open or not (yield from scanner.peek()).isspace()
        # Some models repeat the marker with which the prompt ends.
        if (not plan.open_quotation and (yield from scanner.accept(*starts))) or plan.reasoning_open:
            yield from self._read_reasoning(markers)
        yield from self._content.read(*stops)
        while (yield from scanner.peek()):
            if not (yield from scanner.accept(end)):
                yield from scanner.accept(*starts)
                yield from self._read_reasoning(markers)
            yield from self._content.read(*stops)

    def _read_reasoning(self, markers: ReasoningFormat) -> Reading[None]:
        """Read reasoning and its end. If the model ends its turn without an answer, the calls at that end count."""
        scanner = self._scanner
        end = scanner.pattern(markers.end)
        self._thought = self._thought or Quotation()
        yield from scanner.copy(_NEWLINES, discard)
        if self._plan.tools and not self._plan.fully_constrained:
            yield from self._read_reasoning_with_calls(end)
        else:
            yield from self._copy_thought([end], self._answer.reasoning, trim=True)
            yield from scanner.accept(end)
        yield from scanner.copy(_NEWLINES, discard)

    def _read_reasoning_with_calls(self, end: Pattern) -> Reading[None]:
        """Read reasoning through a scanner of its own, so that a drafted call cannot swallow the reasoning's end."""
        scanner = self._scanner
        inner = Scanner(self._symbols)
        reader = ContentReader(self._plan, inner, self._answer.reasoning, self._answer, is_reasoning=True)
        steps = reader.read()

        def feed(text: str) -> None:
            inner.feed(text)
            next(steps, None)

        yield from self._copy_thought([end], feed, trim=True)
        # The model or a thinking budget may close the reasoning in the middle of a draft.
        reader.may_be_interrupted = yield from scanner.accept(end)
        with scanner.lookahead():
            has_answer = bool((yield from scanner.skip_whitespace()))
        inner.close(cut_short=has_answer or scanner.cut_short)
        feed("")

    def _copy_thought(self, ends: list[Pattern], sink: Sink, *, trim: bool = False) -> Reading[None]:
        """Copy up to the end of the reasoning. A grammar that dictates the answer takes no end for a quotation."""
        self._thought = self._thought or Quotation()
        self._thought.ignored |= self._plan.fully_constrained
        yield from self._thought.copy_thought(self._scanner, ends, sink, trim=trim)
        self._content.quoted_until = self._thought.closed_at
        self._content.calls.follows_grammar &= not self._thought.closed_at
        self._thought = None

    def _read_messages(self) -> Reading[None]:
        scanner = self._scanner
        answer = self._answer
        plan = self._plan
        ends = [scanner.pattern(end) for end in _MESSAGE_ENDS]
        ends += [scanner.pattern("<|channel|>")] * self._symbols.has_token("<|channel|>")
        text = ContentReader(replace(plan, tools={}, exclusive=False), scanner, answer.text, answer)
        if not plan.call_format.content_opening:  # The prompt has begun the final message.
            yield from text.read()
        while (yield from scanner.peek()):
            header = yield from self._read_header()
            if header is None:
                return
            recipient = _RECIPIENT.search(header)
            if recipient:
                name = recipient[1].strip().removeprefix(plan.call_format.name_prefix)
                yield from self._content.calls.read_message_call(name, ends)
            elif _ANALYSIS.search(header):
                yield from self._copy_thought(ends, answer.reasoning)
            else:
                yield from text.read(*ends)
            yield from scanner.accept(scanner.pattern("<|end|>"))

    def _read_header(self) -> Reading[str | None]:
        """Return a message's header, which is empty if the model left it out, or None if the text ends inside it."""
        scanner = self._scanner
        start = scanner.mark()
        yield from scanner.skip_whitespace()
        if not (yield from scanner.at(*map(scanner.pattern, _HEADER_STARTS))):
            scanner.rewind(start)
            return ""
        header = ""
        end = scanner.pattern("<|message|>")
        while (character := (yield from scanner.peek())) and len(header) < _MAX_HEADER_CHARACTERS:
            if (yield from scanner.accept(end)):
                return header
            if character == "{" and _RECIPIENT.search(header):  # The model left the header's end out.
                return header
            header += self._symbols.spell_markers(scanner.advance(1))
        if not character and (recipient := _RECIPIENT.search(header)) and recipient[0].endswith("<"):
            return header
        # The model wrote its answer without ending the header. The rest of it is text.
        if character or not scanner.cut_short:
            text = _HEADER_FIELD.sub("", header).lstrip()
            self._answer.text(text if character else text.rstrip())
        return "" if character else None


class _Answer:
    """Turns the parts of an answer into deltas, leaving out the calls that the client must not get.

    Attributes:
        call_incomplete: Whether the last call's JSON was left open.
    """

    def __init__(self, plan: OutputPlan, symbols: Symbols, id_seed: str) -> None:
        self.call_incomplete = False
        self._symbols = symbols
        self._id_seed = id_seed
        self._plan = plan
        self._deltas: list[Delta] = []
        self._pieces: list[str] = []  # more text of the last delta, which would be slow to join piece by piece
        self._calls: list[tuple[str, str]] = []
        self._name: str | None = None  # of the current call, unless it is left out
        self._arguments: list[str] = []
        self._length = 0
        self._twins: list[str] = []  # the arguments of earlier calls that the current call has repeated so far

    def pop_deltas(self) -> list[Delta]:
        self._join_pieces()
        deltas = self._deltas
        self._deltas = []
        return deltas

    def reasoning(self, text: str) -> None:
        self._add(ReasoningDelta(self._symbols.spell_markers(text)))

    def text(self, text: str) -> None:
        self._add(TextDelta(self._symbols.spell_markers(text)))

    def start_call(self, name: str) -> None:
        plan = self._plan
        if name not in plan.tools and (plan.exclusive or not plan.tools):
            return
        # After invalid JSON, what looks like another call may be the rest of a string with an unescaped quote.
        if self._calls and not (plan.parallel and is_json(self._calls[-1][1])):
            raise _SurplusCallError
        self._name = name
        self._arguments = []
        self._length = 0
        # A small model that wants to add prose, which a grammar forbids, repeats its calls instead.
        self._twins = [arguments for other, arguments in self._calls if other == name and plan.fully_constrained]
        if not self._twins:
            self._release()

    def arguments(self, text: str) -> None:
        if self._name is None:
            return
        self._arguments.append(text)
        if not self._twins:
            self._add(ToolCallArguments(len(self._calls), text))
            return
        self._twins = [twin for twin in self._twins if twin.startswith(text, self._length)]
        self._length += len(text)
        if not self._twins:
            self._release()

    def end_call(self, *, complete: bool) -> None:
        if self._name is None:
            return
        if self._twins:
            if complete:
                raise _SurplusCallError
            self._release()
        self._calls.append((self._name, "".join(self._arguments)))
        self._name = None
        self.call_incomplete = not complete

    def _release(self) -> None:
        assert self._name is not None
        digest = hashlib.blake2b(f"{self._id_seed}/{len(self._calls)}".encode(), digest_size=12).hexdigest()
        self._join_pieces()
        self._deltas.append(ToolCallStart(len(self._calls), f"call_{digest}", self._name))
        self._add(ToolCallArguments(len(self._calls), "".join(self._arguments)))

    def _add(self, delta: TextDelta | ReasoningDelta | ToolCallArguments) -> None:
        if self._deltas and isinstance(self._deltas[-1], type(delta)):
            self._pieces.append(delta.text)
        elif delta.text:
            self._join_pieces()
            self._deltas.append(delta)

    def _join_pieces(self) -> None:
        if self._pieces and not isinstance(last := self._deltas[-1], ToolCallStart):
            last.text += "".join(self._pieces)
            self._pieces.clear()
