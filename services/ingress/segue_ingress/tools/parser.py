"""Split generated text into reasoning, content and tool calls as it arrives (docs/api/tools.md).

    answer = [reasoning] content | {reasoning | content} | {header message}

The second form is Gemma's. The third is Harmony's, in which each header says whether reasoning, text or a call follows.
`calls` reads the content. This module decides which of the calls the client gets, and when.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import replace

from segue_ingress.tools.calls import CallReader
from segue_ingress.tools.deltas import Delta, ReasoningDelta, TextDelta, ToolCallArguments, ToolCallStart
from segue_ingress.tools.formats import ReasoningFormat
from segue_ingress.tools.plan import OutputPlan
from segue_ingress.tools.scanner import Reading, Scanner, pattern

_NEWLINES = re.compile(r"\n+")
_HEADER_STARTS = [pattern("<|channel|>"), pattern("<|start|>"), pattern("to=")]
_HEADER_END = pattern("<|message|>")
_MAX_HEADER_CHARACTERS = 512
# `<|end|>` alone is not enough, since a message about this format may spell it.
_MESSAGE_ENDS = [pattern("<|end|><|start|>"), pattern("<|end|><|channel|>"), pattern("<|start|>assistant")]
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
        stopped: Whether a surplus call has ended the answer. Generation should then be cancelled.
        in_reasoning: Whether the text so far ends inside reasoning. The end marker clears it without any lookahead.
    """

    def __init__(self, plan: OutputPlan, id_seed: str = "") -> None:
        self.stopped = False
        self.in_reasoning = plan.reasoning_open
        self._plan = plan
        self._scanner = Scanner()
        self._answer = _Answer(plan, id_seed)
        self._reader = CallReader(plan, self._scanner, self._answer)
        self._drafts: _DraftCalls | None = None
        self._steps = self._read_messages() if plan.call_format.channels else self._read_answer()

    def feed(self, text: str) -> list[Delta]:
        """Consume more text and return the deltas that are now certain."""
        self._scanner.unread += text
        try:
            next(self._steps, None)
        except _SurplusCallError:
            self.stopped = True
        return self._answer.pop_deltas()

    def finish(self, *, cut_short: bool = False) -> list[Delta]:
        """End the text and return the deltas that were held back. `cut_short` says that the model did not end it."""
        self._scanner.ended, self._scanner.cut_short = True, cut_short
        return self.feed("")

    @property
    def in_arguments(self) -> bool:
        """Whether the next text belongs to a call's arguments."""
        return (self._drafts.reader if self._drafts else self._reader).in_arguments

    @property
    def after_block(self) -> bool:
        """Whether the text so far ends with the complete markup of a call, apart from whitespace."""
        return self._reader.after_block

    @property
    def call_incomplete(self) -> bool:
        """Whether the text ended inside the last call's arguments."""
        return self._answer.call_incomplete

    def _read_answer(self) -> Reading[None]:
        scanner, plan, markers = self._scanner, self._plan, self._plan.reasoning
        if markers is None:
            yield from self._reader.read_content()
            return
        start, end = pattern(markers.start), pattern(markers.end)
        stops = (start, end) if plan.call_format.reasoning_recurs else ()
        # Some models repeat the marker with which the prompt ends.
        if (yield from scanner.accept(start)) or plan.reasoning_open:
            yield from self._read_reasoning(markers)
        yield from self._reader.read_content(*stops)
        while (yield from scanner.peek()):
            if not (yield from scanner.accept(end)):
                yield from scanner.accept(start)
                yield from self._read_reasoning(markers)
            yield from self._reader.read_content(*stops)

    def _read_reasoning(self, markers: ReasoningFormat) -> Reading[None]:
        scanner, end = self._scanner, pattern(markers.end)
        self.in_reasoning = True
        if self._plan.tools and not self._plan.needs_grammar:
            self._drafts = _DraftCalls(self._plan, self._answer)
        yield from scanner.copy(_NEWLINES, _discard)
        yield from scanner.copy_until([end], self._drafts.feed if self._drafts else self._answer.reasoning, trim=True)
        closed = yield from scanner.accept(end)
        self.in_reasoning = False
        if self._drafts:
            self._drafts.finish(recover=not closed and not scanner.cut_short)
            self._drafts = None
        yield from scanner.copy(_NEWLINES, _discard)

    def _read_messages(self) -> Reading[None]:
        scanner, answer = self._scanner, self._answer
        if not self._plan.call_format.content_opening:  # The prompt has begun the final message.
            yield from scanner.copy_rest(answer.text)
        while (yield from scanner.peek()):
            header = yield from self._read_header()
            if header is None:
                return
            if recipient := _RECIPIENT.search(header):
                name = recipient[1].strip().removeprefix(self._plan.call_format.name_prefix)
                yield from self._reader.read_message_call(name, _MESSAGE_ENDS)
            elif _ANALYSIS.search(header):
                self.in_reasoning = True
                yield from scanner.copy_until(_MESSAGE_ENDS, answer.reasoning)
                self.in_reasoning = False
            elif self._plan.needs_grammar:
                yield from scanner.copy_rest(answer.text)
            else:
                yield from scanner.copy_until(_MESSAGE_ENDS, answer.text)
            yield from scanner.accept(pattern("<|end|>"))

    def _read_header(self) -> Reading[str | None]:
        """Return a message's header, which is empty if the model left it out, or None if the text ends inside it."""
        scanner = self._scanner
        scanner.pop_consumed()
        yield from scanner.skip_whitespace()
        if not (yield from scanner.at(*_HEADER_STARTS)):
            scanner.unread = scanner.pop_consumed() + scanner.unread
            return ""
        header = ""
        while (character := (yield from scanner.peek())) and len(header) < _MAX_HEADER_CHARACTERS:
            if (yield from scanner.accept(_HEADER_END)):
                return header
            if character == "{" and _RECIPIENT.search(header):  # The model left the header's end out.
                return header
            header += scanner.advance(1)
        if not character and (recipient := _RECIPIENT.search(header)) and recipient[0].endswith("<"):
            return header
        if not scanner.cut_short:  # The model wrote its answer without ending the header. The rest of it is text.
            text = _HEADER_FIELD.sub("", header).lstrip()
            self._answer.text(text if character else text.rstrip())
        return "" if character else None


class _Answer:
    """Turns the parts of an answer into deltas, leaving out the calls that the client must not get.

    Attributes:
        call_incomplete: Whether the text ended inside the last call's arguments.
    """

    def __init__(self, plan: OutputPlan, id_seed: str) -> None:
        self.call_incomplete = False
        self._id_seed = id_seed
        self._plan = plan
        self._deltas: list[Delta] = []
        self._calls: list[tuple[str, str]] = []
        self._name: str | None = None  # of the current call, unless it is left out
        self._arguments: list[str] = []
        self._length = 0
        self._twins: list[str] = []  # the arguments of earlier calls that the current call has repeated so far

    def pop_deltas(self) -> list[Delta]:
        deltas, self._deltas = self._deltas, []
        return deltas

    def reasoning(self, text: str) -> None:
        self._add(ReasoningDelta(text))

    def text(self, text: str) -> None:
        self._add(TextDelta(text))

    def start_call(self, name: str) -> None:
        plan = self._plan
        if name not in plan.tools and (plan.exclusive or not plan.tools):
            return
        if self._calls and not plan.parallel:
            raise _SurplusCallError
        self._name, self._arguments, self._length = name, [], 0
        # A small model that wants to add prose, which a grammar forbids, repeats its calls instead.
        self._twins = [arguments for other, arguments in self._calls if other == name and plan.needs_grammar]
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
        self._name, self.call_incomplete = None, not complete

    def markup(self, text: str) -> None:
        pass

    def _release(self) -> None:
        assert self._name is not None
        digest = hashlib.blake2b(f"{self._id_seed}/{len(self._calls)}".encode(), digest_size=12).hexdigest()
        self._deltas.append(ToolCallStart(len(self._calls), f"call_{digest}", self._name))
        self._add(ToolCallArguments(len(self._calls), "".join(self._arguments)))

    def _add(self, delta: TextDelta | ReasoningDelta | ToolCallArguments) -> None:
        last = self._deltas[-1] if self._deltas else None
        if isinstance(last, type(delta)):
            self._deltas[-1] = replace(delta, text=last.text + delta.text)
        elif delta.text:
            self._deltas.append(delta)


class _DraftCalls:
    """Passes reasoning on, and keeps the calls in it until it is known whether the model forgot to close it.

    The markup of calls is held back only until more prose follows it, so that a draft does not silence the stream.
    """

    def __init__(self, plan: OutputPlan, answer: _Answer) -> None:
        self._answer = answer
        self._scanner = Scanner()
        self.reader = CallReader(plan, self._scanner, self)
        self._steps = self.reader.read_content()
        self._calls: list[tuple[str, list[str]]] = []  # the latest run of calls without prose between them
        self._complete = False
        self._markup: list[str] = []

    def feed(self, text: str) -> None:
        self._scanner.unread += text
        next(self._steps, None)

    def finish(self, *, recover: bool) -> None:
        """End the reasoning. With `recover`, its latest calls become the answer's calls if they are complete."""
        self._scanner.ended = True
        self.feed("")
        if not (recover and self._complete):
            self.text("")
            return
        for name, arguments in self._calls:
            self._answer.start_call(name)
            self._answer.arguments("".join(arguments))
            self._answer.end_call(complete=True)

    def text(self, text: str) -> None:
        self._answer.reasoning("".join(self._markup) + text)
        self._markup.clear()

    def start_call(self, name: str) -> None:
        if not self._markup:
            self._calls.clear()
        self._calls.append((name, []))

    def arguments(self, text: str) -> None:
        self._calls[-1][1].append(text)

    def end_call(self, *, complete: bool) -> None:
        self._complete = complete

    def markup(self, text: str) -> None:
        self._markup.append(text)


def _discard(_text: str) -> None:
    pass
