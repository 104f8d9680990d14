"""Split generated text into reasoning, content and tool calls as it arrives.

One recursive-descent parser covers all formats:

    answer = [reasoning] {text | block}
    block  = start_marker (calls | "[" calls "]" | name ["[CALL_ID]" id] ["[ARGS]"] arguments) [end_marker]
    calls  = call {["," | ";"] call}
    call   = a JSON object with "name", and "arguments" or "parameters"

A block is held back until it is complete, so that a malformed one can be returned as text. The exception is the first
forced call of a streamed response: the grammar guarantees its form, so its arguments are passed on as they arrive.
"""

from __future__ import annotations

import re
import secrets
from dataclasses import replace
from typing import Any

from pydantic_core import from_json

from segue_ingress.tools.deltas import Delta, ReasoningDelta, TextDelta, ToolCallArguments, ToolCallStart
from segue_ingress.tools.plan import OutputPlan
from segue_ingress.tools.scanner import MalformedError, Reading, Scanner

ARGS, CALL_ID = "[ARGS]", "[CALL_ID]"
_NEWLINES = re.compile(r"\n*")
_NAME = re.compile(r"[^\[{\n]*")


class _SurplusCallError(Exception):
    """The model made a call that must not be returned."""


class OutputParser:
    """The parser of one choice.

    Attributes:
        streaming: Set this before the first text if the client sees the deltas as they are produced.
        stopped: Whether a surplus call has ended the answer. Generation should then be cancelled.
        after_block: Whether the text so far ends with a complete block, apart from whitespace.
    """

    def __init__(self, plan: OutputPlan) -> None:
        self.streaming = False
        self.stopped = False
        self.after_block = False
        self._plan = plan
        self._format = plan.call_format
        self._scanner = Scanner()
        self._deltas: list[Delta] = []
        self._held_calls: list[tuple[str, str]] = []
        self._call_count = 0
        self._calls: list[tuple[str, str]] = []
        self._steps = self._read_answer()

    def feed(self, text: str) -> list[Delta]:
        """Consume more text and return the deltas that are now certain."""
        self._scanner.unread += text
        try:
            next(self._steps, None)
        except _SurplusCallError:
            self.stopped = True
        deltas, self._deltas = self._deltas, []
        return deltas

    def finish(self) -> list[Delta]:
        """End the text and return the deltas that were held back."""
        self._scanner.ended = True
        return self.feed("")

    def _read_answer(self) -> Reading[None]:
        scanner = self._scanner
        yield from self._read_reasoning()
        if self._plan.tools:
            yield from self._read_blocks(bare=self._format.bare)
            # Under a grammar, calls cannot follow content, so a marker inside a JSON string stays content.
            while not self._plan.needs_grammar and (yield from scanner.peek()):
                yield from scanner.copy_until(self._format.start_marker, self._emit_text)
                yield from self._read_blocks(bare=False)
        yield from scanner.copy_rest(self._emit_text)

    def _read_reasoning(self) -> Reading[None]:
        scanner, markers = self._scanner, self._plan.reasoning
        if markers is None or (markers.start and not (yield from scanner.accept(markers.start))):
            return
        yield from scanner.take(_NEWLINES)
        yield from scanner.copy_until(markers.end, lambda text: self._emit(ReasoningDelta(text)))
        yield from scanner.accept(markers.end)
        yield from scanner.take(_NEWLINES)

    def _read_blocks(self, *, bare: bool) -> Reading[None]:
        """Read the blocks that come next, if any. With `bare`, they need no start marker."""
        scanner = self._scanner
        while True:
            scanner.consumed.clear()
            self._held_calls.clear()
            calls_before = self._call_count
            marked = yield from scanner.accept(self._format.start_marker)
            if not marked and not bare:
                return
            try:
                yield from self._read_block(marked)
            except MalformedError:
                if self._call_count == calls_before:
                    self._emit_text("".join(scanner.consumed))
                return
            self._release_calls()
            self.after_block = True
            yield from scanner.skip_whitespace()
            self.after_block = False

    def _read_block(self, marked: bool) -> Reading[None]:
        scanner, end_marker = self._scanner, self._format.end_marker
        yield from scanner.skip_whitespace()
        if ARGS in self._format.head and (yield from scanner.peek()) not in ("[", "{"):
            yield from self._read_named_call()
            return
        listed = yield from scanner.accept("[")
        yield from self._read_json_call(marked)
        while (yield from self._another_call_follows()):
            yield from self._read_json_call(marked)
        if listed:
            yield from scanner.expect("]")
        if end_marker and not (yield from scanner.accept(end_marker)):
            # The calls are complete, so the answer may end before or inside the marker.
            yield from scanner.skip_whitespace()
            if not end_marker.startswith(scanner.unread):
                raise MalformedError
            scanner.unread = ""

    def _another_call_follows(self) -> Reading[bool]:
        scanner = self._scanner
        yield from scanner.skip_whitespace()
        return (yield from scanner.accept(",")) or (yield from scanner.accept(";")) or (yield from scanner.at("{"))

    def _read_named_call(self) -> Reading[None]:
        scanner = self._scanner
        name = self._known_tool((yield from scanner.take(_NAME)).strip())
        if (yield from scanner.accept(CALL_ID)):
            yield from scanner.take(_NAME)
        yield from scanner.accept(ARGS)
        if self._streams_next_call():
            yield from self._stream_call(name)
        else:
            self._hold_call(name, (yield from scanner.take_json()))

    def _read_json_call(self, marked: bool) -> Reading[None]:
        scanner = self._scanner
        # Without a marker, an object that has only a name is more likely an answer than a call.
        name, arguments = "", "{}" if marked else ""
        yield from scanner.expect("{")
        while True:
            key = _decode((yield from scanner.take_json()))
            yield from scanner.expect(":")
            if key == "name":
                name = self._known_tool(_decode((yield from scanner.take_json())))
            elif key in ("id", "type"):
                yield from scanner.take_json()
            elif key not in ("arguments", "parameters"):
                raise MalformedError
            elif self._streams_next_call() and name:
                yield from self._stream_call(name)
                yield from scanner.expect("}")
                return
            else:
                arguments = "{}" if (yield from scanner.accept("null")) else (yield from scanner.take_json())
            if not (yield from scanner.accept(",")):
                break
        yield from scanner.expect("}")
        self._hold_call(self._known_tool(name), arguments)

    def _stream_call(self, name: str) -> Reading[None]:
        self._emit_start(name)
        self._calls.append((name, (yield from self._scanner.take_json(self._emit_arguments))))

    def _streams_next_call(self) -> bool:
        return self.streaming and self._plan.forced and not self._call_count

    def _hold_call(self, name: str, arguments: str) -> None:
        self._held_calls.append((name, _object_text(arguments)))
        if self._plan.needs_grammar:  # The rest of the block cannot be malformed.
            self._release_calls()

    def _release_calls(self) -> None:
        for name, arguments in self._held_calls:
            # A small model that wants to add prose, which the grammar forbids, repeats its calls instead.
            looping = self._plan.needs_grammar and (name, arguments) in self._calls
            if looping or (self._calls and not self._plan.parallel):
                raise _SurplusCallError
            self._calls.append((name, arguments))
            self._emit_start(name)
            self._emit_arguments(arguments)
        self._held_calls.clear()

    def _known_tool(self, name: object) -> str:
        if not isinstance(name, str) or name not in self._plan.tools:
            raise MalformedError
        return name

    def _emit_start(self, name: str) -> None:
        self._deltas.append(ToolCallStart(self._call_count, f"call_{secrets.token_hex(12)}", name))
        self._call_count += 1

    def _emit_arguments(self, text: str) -> None:
        self._emit(ToolCallArguments(self._call_count - 1, text))

    def _emit_text(self, text: str) -> None:
        self._emit(TextDelta(text))

    def _emit(self, delta: TextDelta | ReasoningDelta | ToolCallArguments) -> None:
        last = self._deltas[-1] if self._deltas else None
        if isinstance(last, type(delta)):
            self._deltas[-1] = replace(delta, text=last.text + delta.text)
        elif delta.text:
            self._deltas.append(delta)


def _decode(text: str) -> Any:
    # Unlike `json.loads`, this refuses NaN, lone surrogates and deep nesting, which a response could not carry.
    try:
        return from_json(text, allow_inf_nan=False)
    except ValueError as error:
        raise MalformedError from error


def _object_text(text: str) -> str:
    """Return the text of a JSON object, which some models wrap in a JSON string, or raise MalformedError."""
    value = _decode(text)
    if isinstance(value, str):
        text, value = value, _decode(value)
    if not isinstance(value, dict):
        raise MalformedError
    return text
