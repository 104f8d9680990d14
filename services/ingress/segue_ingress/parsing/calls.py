"""Find the tool calls in generated text, in any of the formats of `formats`.

    content    = {text | block}
    block      = start_marker (json_calls | call {call}) [end_marker]
    call       = head arguments [tail]
    json_calls = JSON objects with "name", and "arguments" or "parameters", possibly in a list

Markup is held back only until a tool's name and the start of its arguments have been read. If those do not follow, it
is text. From then on it is a call, even if the tool is unknown or the arguments turn out to be wrong: an agent answers
a bad call with an error and carries on, but takes text for the final answer.

A call is completed only once the text after it shows no sign of a wrong split. This module reads the blocks, and
`content` decides which of them count.
"""

from __future__ import annotations

import re
from typing import Protocol

from pydantic_core import from_json

from segue_ingress.conversation.formats import BARE_CALL, TaggedArguments
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.arguments import Arguments, JsonReader, TaggedReader
from segue_ingress.parsing.nesting import DoubtfulCallError, Nesting, Search
from segue_ingress.parsing.scanner import Pattern, Reading, Scanner
from segue_ingress.parsing.symbols import MARKERS, SKIPPED

_NAME_TEXT = re.compile(rf"""[^<>"'{{\[\n{MARKERS}{SKIPPED}]{{0,300}}""")
_PLAUSIBLE_NAME = re.compile(r"[\w@$][\w.:/@$-]*")
_CALL_NUMBER = re.compile(r":\d+$")
_FIELD = re.compile(r"\w{0,16}")
_IGNORED_VALUE = re.compile(rf"[^,{{}}<\n{MARKERS}]{{0,300}}")
_PUNCTUATION = re.compile(r"[^\w@$]{0,32}")
_WORD = re.compile(r"[\w@$.-]{0,300}")
_HEAD_WORDS = {"call", "function", "functions", "invoke", "json", "name", "tool", "tool_call", "type"}
_AFTER_NAME = re.compile(r"""[\s"':,=>`]{0,16}(?:(?:arguments|args|parameters|json|\d{1,6})[\s"':=`]{0,16})?""")
_HEAD_TEXT = re.compile(rf"[^{{(<{MARKERS}]{{0,64}}")
_MAX_HEAD_WORDS = 6


class CallListener(Protocol):
    """Receives the parts of calls in order."""

    def start_call(self, name: str) -> None:
        """Receive the tool's name."""

    def arguments(self, text: str) -> None:
        """Receive more JSON of the call's arguments."""

    def end_call(self, *, complete: bool) -> None:
        """Learn that the arguments have ended, either properly or with their JSON left open."""


class _NotACallError(Exception):
    """The text that was consumed after the last call does not begin another one."""


class CallReader:
    """Reads runs of blocks from a scanner, and reports their calls to a listener.

    Args:
        plan: The expected shape of the answer.
        scanner: The text.
        listener: Receives the calls.
        trial: Whether the text may be a quotation. No slips are then forgiven, and no text after the run is read.
        is_reasoning: Whether the text is reasoning, which no grammar shapes.

    Attributes:
        start: The start marker.
        head_start: The beginning of a call, if that is distinct enough to count without the start marker.
        after_block: Whether the text so far ends with a complete block, apart from whitespace.
        is_enclosed: Whether the latest block had its start marker, and its end marker if the format has one.
        follows_grammar: Whether a grammar, if there is one, has begun the content at the same place as the parser.
    """

    def __init__(
        self,
        plan: OutputPlan,
        scanner: Scanner,
        listener: CallListener,
        *,
        trial: bool = False,
        is_reasoning: bool = False,
    ) -> None:
        self._plan = plan
        self._scanner = scanner
        self._listener = listener
        self._trial = trial
        self._format = spelling = plan.call_format
        self.start = scanner.pattern(spelling.start_marker)
        self._end = scanner.pattern(spelling.end_marker)
        self._before_name, self._after_name = map(scanner.pattern, spelling.head.split("%s"))
        self.head_start = self._before_name if spelling.head.startswith("<") else ()
        self.after_block = self.is_enclosed = False
        self.follows_grammar = True
        self._tail = () if spelling.json_calls else scanner.pattern(spelling.tail)
        self._json = JsonReader(scanner, spelling, [self._tail, self._end, self.start])
        self._tagged = TaggedReader(scanner, spelling) if isinstance(spelling.arguments, TaggedArguments) else None
        self._start_is_token = scanner.symbols.has_token(spelling.start_marker)
        self.head_is_token = bool(self.head_start) and scanner.symbols.has_token(spelling.head.partition("%s")[0])
        self._has_grammar = plan.needs_grammar and not is_reasoning
        self._trusts_heads = True
        self._exact = False  # whether a grammar has shaped the current block
        self._name: str | None = None  # of the call that is being read, until it is reported
        self._name_position: int | None = None  # at which that name is due, if a control token has announced it
        self._call: Arguments | None = None  # the latest call, until it is completed
        self._calls_end = 0  # the position after the latest call's markup

    def read_blocks(self, *, bare: bool = False, headed: bool = True) -> Reading[int]:
        """Read the blocks that come next, if any. Return the position up to which the text after them begins no call.

        Args:
            bare: Whether JSON calls need no start marker.
            headed: Whether a block may begin with `head_start`.

        Raises:
            DoubtfulCallError: If a call's JSON had to be left open although the text goes on.
        """
        scanner = self._scanner
        self._calls_end = self._scanner.position
        try:
            try:
                yield from self._read_run(bare=bare, headed=headed)
            except _NotACallError:
                yield from self._give_up(certain=not bare or self._name_position is not None)
            text_end = scanner.position
            scanner.rewind(self._calls_end)
            if self._call is not None and (yield from self._has_leftovers()):
                raise DoubtfulCallError
        except DoubtfulCallError:
            if self._call is not None:
                self._call.retract()
                self._end_call(complete=False)
            raise
        self._complete_call()
        return text_end

    def read_message_call(self, name: str, stops: list[Pattern]) -> Reading[None]:
        """Read the body of a Harmony message to the tool `name`. It need not be JSON, and ends at one of `stops`."""
        scanner = self._scanner
        listener = self._listener
        self._exact = self._plan.needs_grammar
        first = yield from scanner.skip_whitespace()
        if first != "{" and (first or scanner.cut_short):
            listener.start_call(name)
            ends = yield from scanner.copy_until(stops, lambda text: listener.arguments(scanner.symbols.spell(text)))
            listener.end_call(complete=ends or not scanner.cut_short)
            return
        self._name = name
        call = self._start_call()
        try:
            reader = JsonReader(scanner, self._format, stops)
            self._end_arguments(not first or (yield from reader.copy_arguments(call, exact=self._exact)))
            while (yield from scanner.accept(("}",))):
                pass
            # Text that follows within the message is the rest of a value, or of a quotation around the call.
            if (yield from scanner.skip_whitespace()) and not (
                yield from scanner.at(*stops, scanner.pattern("<|end|>"))
            ):
                raise DoubtfulCallError
        except DoubtfulCallError:
            call.retract()
            self._end_call(complete=False)
            raise
        self._complete_call()

    def _read_run(self, *, bare: bool, headed: bool) -> Reading[None]:
        scanner = self._scanner
        plan = self._plan
        begins_json = bare and self.follows_grammar and (yield from scanner.at((BARE_CALL,)))
        while True:
            marked = yield from scanner.accept(self.start)
            yield from scanner.accept(self.start)  # The model may have doubled it.
            has_head = headed and self._trusts_heads and not marked and (yield from scanner.accept(self.head_start))
            if not (marked or has_head or bare):
                return
            self._exact = plan.fully_constrained or (self._has_grammar and (marked or begins_json))
            self._announce(self._start_is_token if marked else has_head and self.head_is_token)
            yield from self._read_block(marked or (has_head and self.head_is_token), has_head)
            is_ended = not self._end
            while (yield from scanner.accept(self._end)):
                self.after_block = is_ended = True
            self.after_block = True
            self.is_enclosed = marked and is_ended
            begins_json = False
            # A grammar may have ended a value early, so the plain text that follows may be the rest of that value.
            self._trusts_heads = self.head_is_token or not self._has_grammar
            yield from scanner.skip_whitespace()
            self.after_block = False
            yield from scanner.accept_cut()
            self._calls_end = scanner.position

    def _announce(self, by_token: bool) -> None:
        self._name, self._name_position = None, self._scanner.position if by_token else None

    def _give_up(self, *, certain: bool) -> Reading[None]:
        """Leave what was consumed as text, unless it is the start of a call that a limit cut short."""
        scanner = self._scanner
        name = self._name
        if not (yield from scanner.accept_cut()):
            return
        if name is not None and (certain or name in self._plan.tools):
            self._complete_call()
            self._listener.start_call(name)
            self._end_call(complete=False)
        elif not certain:
            return
        self._calls_end = scanner.position

    def _has_leftovers(self) -> Reading[bool]:
        """Return whether the text after the calls closes markup that it has not opened."""
        scanner = self._scanner
        if self._trial or self._plan.fully_constrained or not (self._end and (yield from scanner.peek())):
            return False
        if self._tagged:
            nesting = self._tagged.finder.nesting()
        else:
            closer = ("}", *(self._tail or self._end)) if self.is_enclosed else self._end
            nesting = Nesting(scanner, self.head_start or self.start, closer, [closer])
        if not scanner.may_look_ahead or (self._tagged and (yield from scanner.at(self._tail))):
            return True
        return (yield from nesting.find_spare_closer(within_block=False)) is Search.FOUND

    def _read_block(self, marked: bool, has_head: bool) -> Reading[None]:
        scanner = self._scanner
        yield from self._forgiving(self._read_call(marked) if has_head else self._read_first_calls(marked))
        while (yield from scanner.accept(self.head_start)):
            # A value can imitate this head. Only a format that needs it for parallel calls must take that risk.
            is_imitable = self._tagged and self._tagged.finder.imitable and self._call is not None and self._call.keys
            if is_imitable and not (self._format.separator or "").isspace():
                raise DoubtfulCallError
            self._announce(self.head_is_token)
            yield from self._forgiving(self._read_call(marked))

    def _read_first_calls(self, marked: bool) -> Reading[None]:
        # JSON is accepted after any marker, because models fall back on it.
        if self._format.json_calls or (yield from self._scanner.skip_whitespace()) in ("{", "["):
            yield from self._read_json_calls(marked)
            return
        if self._before_name:
            yield from self._expect(self._before_name)
        yield from self._read_call(marked)

    def _forgiving(self, read: Reading[None]) -> Reading[None]:
        """Run `read`. If it fails after a control token and a declared tool's name, read that call by any means."""
        scanner = self._scanner
        try:
            yield from read
        except _NotACallError:
            failed_at = scanner.position
            name = self._name
            if self._name_position is None or self._trial or (yield from scanner.accept_cut()):
                scanner.rewind(failed_at)
                raise
            scanner.rewind(self._name_position)
            if (yield from self._find_declared_name()):
                yield from self._read_slipped_arguments()
            elif name in self._plan.tools:
                self._name = name
                self._start_call()
                raise DoubtfulCallError from None
            else:
                yield from scanner.take_until(failed_at)
                scanner.rewind(failed_at)
                raise

    def _find_declared_name(self) -> Reading[bool]:
        """Consume a declared tool's name, if only punctuation and words from the heads of calls precede it."""
        scanner = self._scanner
        for _ in range(_MAX_HEAD_WORDS):
            yield from scanner.take(_PUNCTUATION)
            word = yield from scanner.take(_WORD)
            name = word.removeprefix("functions.")
            if name in self._plan.tools:
                self._name = name
                return True
            if word not in _HEAD_WORDS:
                break
        return False

    def _read_slipped_arguments(self) -> Reading[None]:
        scanner = self._scanner
        self._exact = False
        strays = [(start,) for start in scanner.symbols.markup_starts if len(start) == 1]
        while not (yield from self._read_arguments(is_named=False)):
            filler = _AFTER_NAME.match((yield from scanner.look(_HEAD_TEXT)))
            if not (scanner.advance(filler.end() if filler else 0) or (yield from scanner.accept(*strays))):
                self._start_call()
                if (yield from scanner.peek()) or scanner.cut_short:
                    raise DoubtfulCallError
                return
        yield from self._end_markup()

    def _read_call(self, marked: bool) -> Reading[None]:
        """Read a call from its name on."""
        scanner = self._scanner
        spelling = self._format
        name = (yield from scanner.take(_NAME_TEXT)).strip().removeprefix(spelling.name_prefix)
        if not scanner.unread and scanner.cut_short:
            raise _NotACallError
        self._set_name(_CALL_NUMBER.sub("", name) if spelling.numbered else name, known=not marked)
        if (yield from scanner.accept(scanner.pattern(spelling.id_marker))):
            yield from scanner.take(_NAME_TEXT)
        if (yield from scanner.accept(('"', "/>"))):  # an empty XML element
            self._start_call()
        else:
            # Prose about a marker may end with a word that could be a name.
            is_named = (yield from scanner.accept(self._after_name)) or self._name in self._plan.tools
            if not (yield from self._read_arguments(is_named=is_named)):
                raise _NotACallError
        yield from self._end_markup()

    def _read_arguments(self, *, is_named: bool) -> Reading[bool]:
        """Report a call if its arguments or its end come next, and return whether they did."""
        scanner = self._scanner
        tagged = self._tagged
        following = yield from scanner.skip_whitespace()
        if following == "{" or (following == "(" and self._name_position is not None):
            self._end_arguments((yield from self._json.copy_arguments(self._start_call(), exact=self._exact)))
        elif tagged and (yield from tagged.at_parameter()):
            self._end_arguments((yield from tagged.copy_arguments(self._start_call(), exact=self._exact)))
        elif (yield from scanner.at(self._tail, self._end)) or (is_named and (yield from self._at_block_end())):
            self._start_call()
        else:
            return False
        return True

    def _end_markup(self) -> Reading[None]:
        """Consume the rest of a call's markup, including surplus closing brackets before it."""
        scanner = self._scanner
        while (yield from scanner.accept(("}",), (")",), ("```", *self._end) if self._end else ())):
            pass
        has_tail = yield from scanner.accept(self._tail)
        # Where a limit ends the text, what looks like the call's end may be a part of the value.
        if has_tail and self._tagged and self._tagged.finder.imitable and (yield from scanner.accept_cut()):
            self._end_arguments(complete=False)
        self._calls_end = scanner.position

    def _at_block_end(self) -> Reading[bool]:
        """Return whether the model ends its answer here, or begins another block."""
        scanner = self._scanner
        return (yield from scanner.at(self.start)) if (yield from scanner.peek()) else not scanner.cut_short

    def _read_json_calls(self, marked: bool) -> Reading[None]:
        scanner = self._scanner
        listed = yield from scanner.accept(("[",))
        is_shared = listed or not marked  # A grammar allows further calls only in such a block.
        yield from self._expect(("{",))
        yield from self._read_json_call(marked)
        while (yield from scanner.accept((",", "{"), (";", "{"), ("{",))):
            self._exact = self._plan.fully_constrained or (self._exact and is_shared)
            self._announce(marked and self._start_is_token)
            yield from self._read_json_call(marked)
        if listed:
            yield from scanner.accept(("]",))

    def _read_json_call(self, marked: bool) -> Reading[None]:
        """Read an object after its opening brace. Arguments are streamed unless they precede the name or are quoted."""
        scanner = self._scanner
        reported = False
        held = None
        while True:
            field = yield from self._read_quoted(_FIELD)
            yield from self._expect((":",))
            if field in ("id", "index", "type"):
                yield from scanner.take(_IGNORED_VALUE)
            elif field == "name" and self._name is None and not reported:
                self._set_name((yield from self._read_quoted(_NAME_TEXT)), known=self._plan.fully_constrained)
            elif field not in ("arguments", "parameters") or reported or held is not None:
                raise DoubtfulCallError if reported else _NotACallError
            elif (yield from scanner.skip_whitespace()) == "{" and self._name is not None:
                reported = yield from self._read_arguments(is_named=True)
                self._calls_end = scanner.position
                self._name_position = None
            else:
                held = yield from self._hold_arguments()
            if not (yield from scanner.accept((",",))) or (yield from scanner.skip_whitespace()) == "}":
                break
        closed = yield from scanner.accept(("}",))
        if not reported:
            # Without a marker, an object that has only a name is more likely an answer than a call.
            if self._name is None or not closed or (held is None and not marked):
                raise _NotACallError
            yield from self._report_held(held or "{}")
        self._name_position = None
        yield from self._end_markup()

    def _hold_arguments(self) -> Reading[str]:
        """Return the JSON of an object, of an object that is wrapped in a string, or of null."""
        scanner = self._scanner
        pieces = list[str]()
        if (yield from scanner.peek()) == "{" and (yield from self._json.copy_value(pieces.append)):
            return "".join(pieces)
        if (yield from scanner.peek()) == '"' and (yield from self._json.copy_string(pieces.append)):
            try:
                return str(from_json("".join(pieces)))
            except ValueError as error:  # The string has a lone surrogate, which a response could not carry.
                raise _NotACallError from error
        yield from self._expect(("null",))
        return "{}"

    def _report_held(self, text: str) -> Reading[None]:
        """Report a call whose arguments were held back, with the same checks as for any others."""
        call = self._start_call()
        scanner = Scanner(self._scanner.symbols)
        scanner.feed(text.strip() or "{}")
        scanner.close(cut_short=False)
        is_object = (yield from scanner.peek()) == "{"
        reader = JsonReader(scanner, self._format, ())
        if not (is_object and (yield from reader.copy_arguments(call, exact=False))) or scanner.unread:
            raise DoubtfulCallError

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

    def _expect(self, words: Pattern) -> Reading[None]:
        if not (yield from self._scanner.accept(words)):
            raise _NotACallError

    def _set_name(self, name: str, *, known: bool) -> None:
        if name not in self._plan.tools and (known or not _PLAUSIBLE_NAME.fullmatch(name)):
            raise _NotACallError
        self._name = name

    def _start_call(self) -> Arguments:
        """Complete the previous call, and report the start of the one whose name was read."""
        name = self._name
        self._name = None
        assert name is not None
        self._complete_call()
        self._listener.start_call(name)
        self._listener.arguments("{")
        tool = self._plan.tools.get(name)
        is_shaped = tool is not None and self._exact and (tool.strict or self._plan.fully_constrained)
        # A grammar leaves nothing to correct in JSON, but only the schema gives the values in tags their types.
        schema = {} if tool is None or (is_shaped and not self._tagged) else tool.schema
        self._call = Arguments(self._listener.arguments, schema)
        if tool is not None and tool.strict and not (is_shaped or self._trial):
            raise DoubtfulCallError  # The model has evaded the grammar, so nothing vouches for the schema.
        return self._call

    def _end_arguments(self, complete: bool) -> None:
        if not complete and self._call is not None:
            self._end_call(complete=False)

    def _complete_call(self) -> None:
        if self._call is not None:
            self._listener.arguments("}")
            self._end_call(complete=True)

    def _end_call(self, *, complete: bool) -> None:
        self._call = None
        self._listener.end_call(complete=complete)
