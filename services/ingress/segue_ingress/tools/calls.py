"""Find the tool calls in generated text, in any of the formats of `formats`.

    content    = {text | block}
    block      = start_marker (json_calls | call {call}) [end_marker]
    call       = head arguments [tail]
    json_calls = JSON objects with "name", and "arguments" or "parameters", possibly in a list

Markup is held back only until a tool's name and the start of its arguments have been read. If those do not follow, it
is text. From then on it is a call, even if the tool is unknown or the arguments turn out to be wrong: an agent answers
a bad call with an error and carries on, but takes text for the final answer.
"""

from __future__ import annotations

import re
from typing import Protocol

from pydantic_core import from_json

from segue_ingress.tools.arguments import TaggedReader, copy_json, copy_string
from segue_ingress.tools.formats import JsonArguments
from segue_ingress.tools.plan import OutputPlan
from segue_ingress.tools.scanner import Pattern, Reading, Scanner, Sink, pattern
from segue_ingress.tools.value_types import Schema

_NAME_TEXT = re.compile(r"""[^<>"'{\[\n]{0,300}""")
_PLAUSIBLE_NAME = re.compile(r"[\w@$][\w.:/@$-]*")
_CALL_NUMBER = re.compile(r":\d+$")
_WHITESPACE = re.compile(r"\s+")
_FIELD = re.compile(r"\w{0,16}")


class CallListener(Protocol):
    """Receives the parts of the content in order."""

    def text(self, text: str) -> None:
        """Receive text outside calls."""

    def start_call(self, name: str) -> None:
        """Receive the tool's name."""

    def arguments(self, text: str) -> None:
        """Receive more JSON of the call's arguments."""

    def end_call(self, *, complete: bool) -> None:
        """Learn that the arguments have ended, either properly or with the text."""

    def markup(self, text: str) -> None:
        """Receive the text that the latest calls were read from."""


class _NotACallError(Exception):
    """The text that was consumed after the last call does not begin another one."""


class CallReader:
    """Reads content from a scanner, and reports it to a listener.

    Attributes:
        in_arguments: Whether the next text belongs to a call's arguments.
        after_block: Whether the text so far ends with a complete block, apart from whitespace.
    """

    def __init__(self, plan: OutputPlan, scanner: Scanner, listener: CallListener) -> None:
        self.in_arguments = False
        self.after_block = False
        self._plan = plan
        self._format = spelling = plan.call_format
        self._scanner = scanner
        self._listener = listener
        self._start, self._end = pattern(spelling.start_marker), pattern(spelling.end_marker)
        self._before_name, self._after_name = map(pattern, spelling.head.split("%s"))
        # Models sometimes leave the start marker out. A head that begins with a tag is distinct enough without it.
        self._head_start = self._before_name if spelling.head.startswith("<") else ()
        self._tail = () if spelling.json_calls else pattern(spelling.tail)
        self._tagged, self._raw_quote = None, ""
        if isinstance(spelling.arguments, JsonArguments):
            self._raw_quote = spelling.arguments.raw_quote
        else:
            self._tagged = TaggedReader(scanner, spelling, exact=plan.needs_grammar)
        self._name: str | None = None  # of the call that is being read, until it is reported

    def read_content(self, *stops: Pattern) -> Reading[None]:
        """Read to the end of the text or, unless a grammar has shaped it, to one of `stops` outside calls."""
        scanner, text = self._scanner, self._listener.text
        may_call = bool(self._plan.tools) or self._plan.exclusive
        if may_call:
            yield from self._read_blocks(bare=self._format.bare)
        # Under a grammar, calls cannot follow content, so a marker inside a JSON string stays content.
        if self._plan.needs_grammar or not (may_call or stops):
            yield from scanner.copy_rest(text)
        elif not may_call:
            yield from scanner.copy_until(stops, text)
        else:
            while (yield from scanner.peek()) and not (yield from scanner.at(*stops)):
                yield from scanner.copy_until([self._start, self._head_start, *stops], text, trim=True)
                yield from self._read_blocks(bare=False)
                yield from scanner.copy(_WHITESPACE, text)  # It was left before one of `stops`, not before a block.

    def read_message_call(self, name: str, stops: list[Pattern]) -> Reading[None]:
        """Read the body of a Harmony message to the tool `name`. It need not be JSON, and ends at one of `stops`."""
        scanner, listener = self._scanner, self._listener
        listener.start_call(name)
        self.in_arguments = True
        first = yield from scanner.skip_whitespace()
        if first == "{":
            complete = yield from copy_json(scanner, listener.arguments, stops, self._parameters(name))
        elif not first and not scanner.cut_short:
            listener.arguments("{}")
            complete = True
        else:
            yield from scanner.copy_until(stops, listener.arguments)
            complete = bool(scanner.unread) or not scanner.cut_short
        self._end_call(complete)

    def _read_blocks(self, *, bare: bool) -> Reading[None]:
        """Read the blocks that come next, if any. With `bare`, JSON calls need no start marker."""
        scanner, listener = self._scanner, self._listener
        scanner.pop_consumed()
        while True:
            marked = yield from scanner.accept(self._start)
            headed = not marked and (yield from scanner.accept(self._head_start))
            if not (marked or headed or bare):
                return
            try:
                yield from self._read_block(marked, headed)
            except _NotACallError:
                yield from self._give_up(certain=marked or headed)
                return
            self.after_block = True
            yield from scanner.skip_whitespace()
            self.after_block = False
            yield from scanner.accept_cut()
            listener.markup(scanner.pop_consumed())

    def _give_up(self, *, certain: bool) -> Reading[None]:
        """Report what was consumed as text, unless it is the start of a call that a limit cut short."""
        scanner, name, self._name = self._scanner, self._name, None
        ends_here = yield from scanner.accept_cut()
        if ends_here and name is not None and (certain or name in self._plan.tools):
            self._listener.start_call(name)
            self._end_call(complete=False)
        elif not (ends_here and certain):
            self._listener.text(scanner.pop_consumed())

    def _read_block(self, marked: bool, headed: bool) -> Reading[None]:
        scanner = self._scanner
        if headed:
            yield from self._read_call(marked)
        # JSON is accepted after any marker, because models fall back on it.
        elif self._format.json_calls or (yield from scanner.skip_whitespace()) in ("{", "["):
            yield from self._read_json_calls(marked)
        else:
            if self._before_name:
                yield from self._expect(self._before_name)
            yield from self._read_call(marked)
        while (yield from scanner.accept(self._head_start)):
            yield from self._read_call(marked)
        yield from scanner.accept(self._end)

    def _read_call(self, marked: bool) -> Reading[None]:
        """Read a call from its name on."""
        scanner, spelling = self._scanner, self._format
        name = (yield from scanner.take(_NAME_TEXT)).strip().removeprefix(spelling.name_prefix)
        if scanner.cut_short and not scanner.unread:
            raise _NotACallError
        self._set_name(_CALL_NUMBER.sub("", name) if spelling.numbered else name, known=not marked)
        if (yield from scanner.accept(pattern(spelling.id_marker))):
            yield from scanner.take(_NAME_TEXT)
        if (yield from scanner.accept(pattern('"/>'))):  # an empty XML element
            self._report_call("{}")
            return
        # Prose about a marker may end with a word that could be a name.
        is_named = (yield from scanner.accept(self._after_name)) or self._name in self._plan.tools
        following = yield from scanner.skip_whitespace()
        if following == "{":
            yield from self._read_json_arguments()
        elif self._tagged and (yield from scanner.at(self._tagged.start)):
            tool = self._plan.tools.get(self._start_call())
            self._end_call((yield from self._tagged.copy(self._listener.arguments, tool.schema if tool else {})))
        elif (yield from scanner.at(self._tail, self._end)) or (is_named and (yield from self._at_block_end())):
            self._report_call("{}")
        else:
            raise _NotACallError
        yield from scanner.accept(self._tail)
        self._listener.markup(scanner.pop_consumed())

    def _at_block_end(self) -> Reading[bool]:
        """Return whether the model ends its answer here, or begins another block."""
        scanner = self._scanner
        return (yield from scanner.at(self._start)) if (yield from scanner.peek()) else not scanner.cut_short

    def _read_json_calls(self, marked: bool) -> Reading[None]:
        scanner = self._scanner
        listed = yield from scanner.accept(("[",))
        yield from self._expect(("{",))
        yield from self._read_json_call(marked)
        while (yield from self._accept_any((",", "{"), (";", "{"), ("{",))):
            yield from self._read_json_call(marked)
        if listed:
            yield from scanner.accept(("]",))

    def _read_json_call(self, marked: bool) -> Reading[None]:
        """Read an object after its opening brace. Arguments are streamed unless they precede the name or are quoted."""
        scanner = self._scanner
        reported, held = False, None
        while True:
            field = yield from self._read_quoted(_FIELD)
            yield from self._expect((":",))
            if field in ("name", "id", "type"):
                value = yield from self._read_quoted(_NAME_TEXT)
                if field == "name" and not reported:
                    self._set_name(value, known=self._plan.needs_grammar)
            elif field not in ("arguments", "parameters") or reported:
                raise _NotACallError
            elif (yield from scanner.skip_whitespace()) == "{" and self._name is not None:
                yield from self._read_json_arguments()
                reported = True
            else:
                held = yield from self._hold_arguments()
            if not (yield from scanner.accept((",",))):
                break
        closed = yield from scanner.accept(("}",))
        if not reported:
            # Without a marker, an object that has only a name is more likely an answer than a call.
            if self._name is None or not closed or (held is None and not marked):
                raise _NotACallError
            self._report_call(held or "{}")
        self._listener.markup(scanner.pop_consumed())

    def _read_json_arguments(self) -> Reading[None]:
        self._end_call((yield from self._copy_json(self._listener.arguments, self._parameters(self._start_call()))))

    def _copy_json(self, sink: Sink, parameters: Schema) -> Reading[bool]:
        stops = [self._tail, self._end, self._start]
        return copy_json(self._scanner, sink, stops, parameters, raw_quote=self._raw_quote)

    def _parameters(self, name: str) -> Schema:
        """Return the schema by which a call's JSON is corrected. A grammar leaves nothing to correct."""
        tool = self._plan.tools.get(name)
        return {} if tool is None or self._plan.needs_grammar else tool.schema

    def _hold_arguments(self) -> Reading[str]:
        """Return the JSON of an object, of an object that is wrapped in a string, or of null."""
        scanner, pieces = self._scanner, list[str]()
        self.in_arguments = True
        try:
            if (yield from scanner.peek()) == "{" and (yield from self._copy_json(pieces.append, {})):
                return "".join(pieces)
            if (yield from scanner.peek()) == '"' and (yield from copy_string(scanner, pieces.append)):
                return str(from_json("".join(pieces)))
        except ValueError as error:  # The string has a lone surrogate, which a response could not carry.
            raise _NotACallError from error
        finally:
            self.in_arguments = False
        yield from self._expect(("null",))
        return "{}"

    def _read_quoted(self, run: re.Pattern[str]) -> Reading[str]:
        scanner = self._scanner
        quote = yield from scanner.skip_whitespace()
        if quote not in ('"', "'"):
            raise _NotACallError
        scanner.advance(1)
        text = yield from scanner.take(run)
        if (yield from scanner.peek()) != quote:
            raise _NotACallError
        scanner.advance(1)
        return text

    def _accept_any(self, *patterns: Pattern) -> Reading[bool]:
        for words in patterns:
            if (yield from self._scanner.accept(words)):
                return True
        return False

    def _expect(self, words: Pattern) -> Reading[None]:
        if not (yield from self._scanner.accept(words)):
            raise _NotACallError

    def _set_name(self, name: str, *, known: bool) -> None:
        if name not in self._plan.tools and (known or not _PLAUSIBLE_NAME.fullmatch(name)):
            raise _NotACallError
        self._name = name

    def _start_call(self) -> str:
        name, self._name = self._name, None
        assert name is not None
        self._listener.start_call(name)
        self.in_arguments = True
        return name

    def _end_call(self, complete: bool) -> None:
        self.in_arguments = False
        self._listener.end_call(complete=complete)
        self._listener.markup(self._scanner.pop_consumed())

    def _report_call(self, arguments: str) -> None:
        self._start_call()
        self._listener.arguments(arguments)
        self._end_call(complete=True)
