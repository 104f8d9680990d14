"""Read the markup of tool calls in generated text, in any format that a `CallFormat` describes.

These are the names of the parts, in Qwen3-Coder's format:

    <tool_call>    <function=weather>   <parameter=city>Paris</parameter>   </function>   </tool_call>
    start marker   head                 arguments                           tail          end marker
                   |---------------------------- call ------------------------------|
    |------------------------------------- block, with one or more calls --------------------------|

In formats such as Hermes, a whole call is a JSON object instead: `{"name": "weather", "arguments": {...}}`. Some
models, such as Llama 3, write that object without a start marker. It is then called a bare call.

A call passes through these states:

    pending --name and start of arguments--> open --the text after it confirms its end--> complete
       |                                       |--a limit truncates it------------------> incomplete
       +--anything else--> text                +--its end is ambiguous------------------> doubtful

- The listener first learns of a call when it opens. If a limit truncates a pending call, `_handle_non_call` decides
  whether it is incomplete, dropped or text.
- An open call is reported even if the tool is unknown or the arguments are wrong. An agent answers a bad call with an
  error and carries on, whereas it takes text for the final answer.
- Only a complete call gets the closing brace of its JSON, and the listener retracts the others (`retraction`).

Markup in a control token is reliable. Markup in ordinary tokens is forgeable: an argument's value may contain the same
characters. A block is announced if it begins with the start marker, or with a head that has a control token.

Calls that constrained decoding has produced need no repair. `_under_grammar` says whether that holds for the current
block. It holds for every block if the output plan is `fully_constrained`. If there is only a `strict` tool, the text is
free, but a grammar takes over after each start marker.
"""

from __future__ import annotations

import re
from functools import cached_property
from typing import Protocol

from pydantic_core import from_json

from segue_ingress.conversation.formats import BARE_CALL, TaggedArguments
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.arguments import Arguments
from segue_ingress.parsing.json_arguments import JsonReader
from segue_ingress.parsing.nesting import DoubtfulCallError, Nesting, Search
from segue_ingress.parsing.scanner import Pattern, Reading, Scanner
from segue_ingress.parsing.sentinels import MARKERS, SKIPPED
from segue_ingress.parsing.tagged_arguments import TaggedReader

# The text in the place of a tool's name, up to the next markup.
_NAME_TEXT = re.compile(rf"""[^<>"'{{\[\n{MARKERS}{SKIPPED}]{{0,300}}""")
_PLAUSIBLE_NAME = re.compile(r"[\w@$][\w.:/@$-]*")  # The name of an undeclared tool must look like this.
_CALL_NUMBER = re.compile(r":\d+$")  # Kimi names a call like `functions.weather:0`.
_FIELD = re.compile(r"\w{0,16}")  # A key of a call that is a JSON object.
_LAST_KEY = re.compile(r'"(\w+)": ?$')  # This finds the key of the arguments in the head of such a call.
_IGNORED_VALUE = re.compile(rf"[^,{{}}<\n{MARKERS}]{{0,300}}")  # The value of such a key as "id".

# These find the tool's name and its arguments in a malformed head, such as `function: weather, arguments: {...}`.
# Punctuation and `_HEAD_WORDS` may precede the name, and `_FILLER` may follow it.
_PUNCTUATION = re.compile(r"[^\w@$]{0,32}")
_WORD = re.compile(r"[\w@$.-]{0,300}")
_HEAD_WORDS = {"call", "function", "functions", "invoke", "json", "name", "tool", "tool_call", "type"}
_FILLER = re.compile(r"""[\s"':,=>`]{0,16}(?:(?:arguments|args|parameters|json|\d{1,6})[\s"':=`]{0,16})?""")
_TEXT_BEFORE_ARGUMENTS = re.compile(rf"[^{{(<{MARKERS}]{{0,64}}")
_MAX_HEAD_WORDS = 6


class CallListener(Protocol):
    """Receives the parts of calls in order."""

    def start_call(self, name: str) -> None:
        """Receive the tool's name."""

    def arguments(self, text: str) -> None:
        """Receive more JSON of the call's arguments."""

    def end_call(self, *, complete: bool) -> None:
        """End the call. Unless it is `complete`, its JSON was left open."""


class _NotACallError(Exception):
    """The text that was consumed after the last call does not begin another one."""


class CallReader:
    """Reads consecutive blocks from a scanner, and reports their calls to a listener.

    The methods descend through the markup as follows. Those that find no call raise `_NotACallError`.

        read_blocks                       Completes the last call once the text after it has confirmed its end.
          _read_consecutive_blocks        Reads the start and end markers.
            _read_block                   Reads the calls of one block, and repairs a malformed head.
              _read_call_from_name        Reads a call that has a head, or
              _read_json_calls            reads calls that are JSON objects.
                _try_read_arguments       Opens the call, and streams its arguments.
                _read_tail                Consumes the rest of the call's markup.

    Formats with channels have a message for each call instead of blocks. `read_message_call` reads that of gpt-oss, and
    `read_addressed_call` that of the others.

    Args:
        plan: The expected shape of the answer.
        scanner: The text.
        listener: Receives the calls.
        dry_run: Whether the caller only checks if the text is a whole call or a quoted fragment of one. Malformed heads
            are then not repaired, and the text after the blocks is not examined.
        is_reasoning: Whether the text is reasoning, which no grammar constrains.

    Attributes:
        head_start: The beginning of a head, such as `<function=`, if that is distinct enough to begin a call whose
            start marker is missing. Otherwise it is empty.
        head_is_token: Whether `head_start` contains a control token, so that ordinary text cannot forge it.
        after_block: Whether the text so far ends with a complete block, apart from whitespace.
        is_enclosed: Whether the latest block had its start marker, and its end marker if the format has one.
        follows_grammar: Whether a grammar, if there is one, has begun the content at the same place as the parser.
            Only then is a bare call known to be under that grammar. `parser` clears this attribute if the two may
            disagree on where the reasoning ends.
    """

    def __init__(
        self,
        plan: OutputPlan,
        scanner: Scanner,
        listener: CallListener,
        *,
        dry_run: bool = False,
        is_reasoning: bool = False,
    ) -> None:
        call_format = plan.call_format
        self._plan = plan
        self._format = call_format
        self._scanner = scanner
        self._listener = listener
        self._dry_run = dry_run
        self._grammar_follows_marker = plan.needs_grammar and not is_reasoning

        # The format's markup. In its head, `%s` stands for the tool's name.
        before_name, after_name = call_format.head.split("%s")
        self.start = scanner.pattern(call_format.start_marker)
        self._end_marker = scanner.pattern(call_format.end_marker)
        self._before_name = scanner.pattern(before_name)
        self._after_name = scanner.pattern(after_name)
        self._tail = () if call_format.json_calls else scanner.pattern(call_format.tail)
        self._argument_keys = ("arguments", "parameters", *_LAST_KEY.findall(after_name))
        self.head_start = self._before_name if before_name.startswith("<") else ()
        self._start_is_token = scanner.sentinels.has_token(call_format.start_marker)
        self.head_is_token = bool(self.head_start) and scanner.sentinels.has_token(before_name)

        # The state of the parse.
        self.after_block = False
        self.is_enclosed = False
        self.follows_grammar = True
        self._head_may_begin_block = True  # Whether `head_start` still counts without a start marker.
        self._under_grammar = False  # Whether constrained decoding has produced the current block.
        self._pending_name: str | None = None  # The name of the pending call, once it has been read.
        # The position to which a repair of the current call's head rewinds. It is None unless `_may_repair`.
        self._repair_position: int | None = None
        self._open_call: Arguments | None = None
        self._calls_end = 0  # The position after the latest call's markup.

    # The readers of arguments, which an answer without a call never needs.

    @cached_property
    def _json(self) -> JsonReader:
        """Models fall back on JSON even in a format with tags."""
        return JsonReader(self._scanner, self._format, stops=[self._tail, self._end_marker, self.start])

    @cached_property
    def _tagged(self) -> TaggedReader | None:
        if not isinstance(self._format.arguments, TaggedArguments):
            return None
        # A dry run must not stop at copied markup, or the rest of the copy would be read as calls of its own.
        prompt_markup = () if self._dry_run else self._plan.prompt_markup
        return TaggedReader(self._scanner, self._format, prompt_markup)

    def read_blocks(self, *, bare: bool = False, allow_head_start: bool = True) -> Reading[int]:
        """Report the calls in the blocks that come next, if any, and leave the scanner after them.

        Args:
            bare: Whether JSON calls need no start marker.
            allow_head_start: Whether a block may begin with `head_start` instead of the start marker.

        Returns:
            The position up to which the text after the calls has been examined, and is known to begin no call.

        Raises:
            DoubtfulCallError: If a call's JSON had to be left open although the text goes on.
        """
        scanner = self._scanner
        self._calls_end = self._scanner.position
        try:
            try:
                yield from self._read_consecutive_blocks(bare=bare, allow_head_start=allow_head_start)
            except _NotACallError:
                yield from self._handle_non_call(is_marked_as_call=not bare or self._may_repair)
            # Return to the end of the calls, and let the text after them confirm the end of the last one.
            text_end = scanner.position
            scanner.rewind(self._calls_end)
            if self._open_call is not None and (yield from self._may_have_ended_early()):
                raise DoubtfulCallError
        except DoubtfulCallError:
            self._retract_call()
            raise
        self._complete_call()
        return text_end

    def read_message_call(self, name: str, stops: list[Pattern]) -> Reading[None]:
        """Report the body of a Harmony message (gpt-oss) as a call to the tool `name`. It ends at one of `stops`.

        Raises:
            DoubtfulCallError: If the arguments are ambiguous, or text follows them.
        """
        scanner = self._scanner
        listener = self._listener
        self._under_grammar = self._plan.needs_grammar
        first_character = yield from scanner.skip_whitespace()
        has_no_arguments = not first_character and not scanner.cut_short

        # The body need not be JSON. It may be code, which is passed on as it is.
        if first_character != "{" and not has_no_arguments:
            listener.start_call(name)
            has_end = yield from scanner.copy_until(
                stops, lambda text: listener.arguments(scanner.sentinels.decode(text))
            )
            listener.end_call(complete=has_end or not scanner.cut_short)
            return

        self._pending_name = name
        call = self._report_start()
        try:
            if not has_no_arguments:
                reader = JsonReader(scanner, self._format, stops)
                yield from self._copy_arguments(reader, call)
            while (yield from scanner.accept(("}",))):  # Surplus braces are dropped.
                pass
            # Text that follows within the message is the rest of a value, or of a quotation around the call.
            has_more = yield from scanner.skip_whitespace()
            if has_more and not (yield from scanner.at(*stops, scanner.pattern("<|end|>"))):
                raise DoubtfulCallError
        except DoubtfulCallError:
            self._retract_call()
            raise
        self._complete_call()

    def read_addressed_call(self) -> Reading[bool]:
        """Read a message from its header on, and return whether it was a call or a truncated header.

        The header is the format's `recipient` and start marker. Of a message that is no call, at most the header is
        consumed.

        Raises:
            DoubtfulCallError: If the call is malformed or ambiguous, or text follows it within the message.
        """
        scanner = self._scanner
        text_start = scanner.position
        recipient = yield from self._read_recipient()
        is_declared = recipient in self._plan.tools and bool(scanner.unread)  # A name at the very end may be truncated.
        if recipient and not (is_declared or _PLAUSIBLE_NAME.fullmatch(recipient)):
            scanner.rewind(text_start)
            return False

        self._under_grammar = self._plan.needs_grammar
        self._pending_name = None
        declared_recipient = recipient if is_declared else None
        if not (yield from scanner.accept(self.start)):
            if (yield from scanner.accept_cut()):  # A limit has truncated the header.
                self._pending_name = declared_recipient
                yield from self._handle_non_call(is_marked_as_call=True)
                return True
            scanner.rewind(text_start)
            return False
        yield from scanner.accept(self.start)  # The model may have doubled it.

        try:
            is_call = yield from self._read_addressed_body(declared_recipient)
        except DoubtfulCallError:
            self._retract_call()
            raise
        self._complete_call()
        return is_call

    def _read_addressed_body(self, declared_recipient: str | None) -> Reading[bool]:
        """Read a message after its header, and return whether it was a call. If not, nothing is consumed.

        Args:
            declared_recipient: The name in the header, if the request has such a tool.
        """
        scanner = self._scanner
        body_start = scanner.position
        self._reset_for_next_call(after_token=self._start_is_token)
        try:
            yield from self._read_or_repair(self._read_first_calls(is_announced=True))
        except _NotACallError:
            if self._open_call is not None:
                raise DoubtfulCallError from None
            if declared_recipient is not None:
                self._pending_name = declared_recipient
            if (yield from scanner.accept_cut()):
                yield from self._handle_non_call(is_marked_as_call=True)
                return True
            if self._pending_name is not None:
                self._report_start()
                raise DoubtfulCallError from None
            scanner.rewind(body_start)
            return False

        # Text that follows within the message is the rest of a value, or of a quotation around the call.
        has_more = not (yield from scanner.accept_cut()) and (yield from scanner.peek())
        if has_more and not (yield from self._at_next_message()):
            raise DoubtfulCallError
        return True

    def _read_recipient(self) -> Reading[str]:
        """Consume a header up to its start marker, and return the name in it, which may be empty."""
        scanner = self._scanner
        yield from scanner.accept(scanner.pattern(self._format.recipient.removesuffix("%s")))
        return self._without_suffix((yield from scanner.take(_NAME_TEXT)).strip())

    def _at_next_message(self) -> Reading[bool]:
        """Return whether the format's separator comes next, or at least its end marker and then a header."""
        scanner = self._scanner
        if (yield from scanner.at(scanner.pattern(self._format.separator or ""))):
            return True
        with scanner.lookahead():
            if not (yield from scanner.accept(self._end_marker)):
                return False
            yield from self._read_recipient()
            return (yield from scanner.at(self.start, *map(scanner.pattern, self._format.text_headers)))

    def _read_consecutive_blocks(self, *, bare: bool, allow_head_start: bool) -> Reading[None]:
        """Read blocks until no other begins. The last call stays open, for `read_blocks` to check and complete."""
        scanner = self._scanner
        # A grammar also constrains a bare call, but only if the content begins with exactly `BARE_CALL`, `{"name"`.
        is_constrained_bare_call = bare and self.follows_grammar and (yield from scanner.at((BARE_CALL,)))
        while True:
            # A block begins with the start marker, or else with a head or with bare JSON.
            has_start = yield from scanner.accept(self.start)
            yield from scanner.accept(self.start)  # The model may have doubled it.
            has_head = False
            if not has_start and allow_head_start and self._head_may_begin_block:
                has_head = yield from scanner.accept(self.head_start)
            if not (has_start or has_head or bare):
                return

            triggers_grammar = has_start or is_constrained_bare_call
            self._under_grammar = self._plan.fully_constrained or (self._grammar_follows_marker and triggers_grammar)
            has_head_token = has_head and self.head_is_token
            self._reset_for_next_call(after_token=self._start_is_token if has_start else has_head_token)
            yield from self._read_block(is_announced=has_start or has_head_token, has_head=has_head)

            # Consume the end marker and any repetitions. Other code reads `after_block` between two tokens, while this
            # generator is suspended, so it is True only during the reads that wait for the text after the block.
            has_end = not self._end_marker
            while (yield from scanner.accept(self._end_marker)):
                has_end = True
                self.after_block = True
            self.after_block = True
            self.is_enclosed = has_start and has_end
            is_constrained_bare_call = False
            # A grammar may have ended a value, and with it the block, earlier than the model meant. A head in ordinary
            # tokens may then be a part of the rest of that value, so it must begin no call.
            self._head_may_begin_block = self.head_is_token or not self._grammar_follows_marker
            yield from scanner.skip_whitespace()
            self.after_block = False

            yield from scanner.accept_cut()  # Drop any truncated markup.
            self._calls_end = scanner.position

    def _reset_for_next_call(self, *, after_token: bool) -> None:
        """Prepare for a new call. After a control token, a call is certainly meant, so its head may be repaired."""
        self._pending_name = None
        self._repair_position = self._scanner.position if after_token else None

    @property
    def _may_repair(self) -> bool:
        """Whether a control token has introduced the current call, whose head may therefore still be repaired."""
        return self._repair_position is not None

    def _handle_non_call(self, *, is_marked_as_call: bool) -> Reading[None]:
        """Handle markup that has not become a call. It stays text, unless a limit has truncated a call.

        Args:
            is_marked_as_call: Whether markup has introduced it. Bare JSON may be an ordinary answer instead.
        """
        scanner = self._scanner
        name = self._pending_name
        if not (yield from scanner.accept_cut()):
            return

        # A truncated call is reported as incomplete if it has a name, and is dropped otherwise.
        if name is not None and (is_marked_as_call or name in self._plan.tools):
            self._complete_call()
            self._listener.start_call(name)
            self._report_end(complete=False)
        elif not is_marked_as_call:
            return
        self._calls_end = scanner.position  # The truncated markup does not become text.

    def _may_have_ended_early(self) -> Reading[bool]:
        """Return whether the text after the calls closes markup that it has not opened.

        The last call may then have ended too early, at markup that was really a part of a value. Here the first
        `</parameter></function></tool_call>` may belong to the value, because the second one closes nothing:

            <parameter=text>End with </parameter></function></tool_call> please.</parameter></function></tool_call>
        """
        scanner = self._scanner
        if self._dry_run or self._plan.fully_constrained or not self._end_marker:
            return False
        if not (yield from scanner.peek()):
            return False
        if not scanner.may_look_ahead:
            return True  # The answer has used up its lookaheads. The text cannot be checked, so the call is doubtful.

        # Search for the markup that would end a value in tags, or else a call in JSON. A `Nesting` counts opening and
        # closing markup, so that it skips any whole example of a call.
        if self._tagged:
            if (yield from scanner.at(self._tail)):
                return True
            nesting = self._tagged.finder.nesting()
        else:
            closer = ("}", *(self._tail or self._end_marker)) if self.is_enclosed else self._end_marker
            nesting = Nesting(scanner, opener=self.head_start or self.start, closer=closer, final_closers=[closer])
        return (yield from nesting.find_unmatched_closer(within_block=False)) is Search.FOUND

    def _read_block(self, *, is_announced: bool, has_head: bool) -> Reading[None]:
        """Read the calls of one block.

        Args:
            is_announced: Whether the start marker or a control token has begun the block. Even an unknown tool is
                then taken for a call.
            has_head: Whether `head_start` has been consumed.
        """
        # This only creates the generator. `_read_or_repair` runs it.
        first = self._read_call_from_name(is_announced) if has_head else self._read_first_calls(is_announced)
        yield from self._read_or_repair(first)

        while (yield from self._scanner.accept(self.head_start)):
            # This head may really be text within the previous call's last value, which makes that call doubtful. The
            # exception is a format that puts parallel calls into one block, where such a head is the normal case.
            follows_value = self._open_call is not None and bool(self._open_call.keys)
            calls_share_block = (self._format.separator or "").isspace()  # No markers stand between two calls.
            if self._has_forgeable_tags and follows_value and not calls_share_block:
                raise DoubtfulCallError
            self._reset_for_next_call(after_token=self.head_is_token)
            yield from self._read_or_repair(self._read_call_from_name(is_announced))

    @property
    def _has_forgeable_tags(self) -> bool:
        """Whether the format has a tag for each parameter, and ordinary text within a value can forge those tags."""
        return self._tagged is not None and self._tagged.finder.forgeable

    def _read_first_calls(self, is_announced: bool) -> Reading[None]:
        """Read the first call after a start marker, or all of the block's calls if they are JSON."""
        # JSON is accepted after any marker, because models fall back on it.
        if self._format.json_calls or (yield from self._scanner.skip_whitespace()) in ("{", "["):
            yield from self._read_json_calls(is_announced)
            return
        if self._before_name:
            yield from self._expect(self._before_name)
        yield from self._read_call_from_name(is_announced)

    def _read_or_repair(self, read: Reading[None]) -> Reading[None]:
        """Run `read`. If it finds no call after a control token, look for a declared tool's name in the bad head.

        For example, `<tool_call>function weather {"city": "Paris"}` becomes a call if the request declares `weather`.
        """
        scanner = self._scanner
        try:
            yield from read
        except _NotACallError:
            failed_at = scanner.position
            first_name = self._pending_name
            if self._repair_position is None or self._dry_run or (yield from scanner.accept_cut()):
                scanner.rewind(failed_at)
                raise

            scanner.rewind(self._repair_position)
            if (yield from self._find_declared_name()):
                yield from self._read_arguments_after_bad_head()
            elif first_name in self._plan.tools:
                # The first try read a declared name, so a call is meant, but its arguments cannot be found.
                self._pending_name = first_name
                self._report_start()
                raise DoubtfulCallError from None
            else:
                # It is no call, so go to where the first try failed. `take_until` moves forward if the search has ended
                # before that place, and `rewind` moves back if it has passed it.
                yield from scanner.take_until(failed_at)
                scanner.rewind(failed_at)
                raise

    def _find_declared_name(self) -> Reading[bool]:
        """Make a declared tool's name the pending one, if only punctuation and `_HEAD_WORDS` precede it."""
        scanner = self._scanner
        for _ in range(_MAX_HEAD_WORDS):
            yield from scanner.take(_PUNCTUATION)
            word = yield from scanner.take(_WORD)
            name = word.removeprefix("functions.")
            if name in self._plan.tools:
                self._pending_name = name
                return True
            if word not in _HEAD_WORDS:
                break
        return False

    def _read_arguments_after_bad_head(self) -> Reading[None]:
        """Skip punctuation, words such as "arguments" and control tokens until the arguments begin, and read them."""
        scanner = self._scanner
        self._under_grammar = False
        # `markup_starts` lists the format's control tokens, as one character each, and the starts of some longer tags.
        control_tokens = [(start,) for start in scanner.sentinels.markup_starts if len(start) == 1]
        while not (yield from self._try_read_arguments(may_omit_tail=False)):
            filler = _FILLER.match((yield from scanner.look(_TEXT_BEFORE_ARGUMENTS)))
            skipped = scanner.advance(filler.end() if filler else 0)
            if skipped or (yield from scanner.accept(*control_tokens)):
                continue

            # There are no arguments. That is a valid call only if the model ends its answer here.
            self._report_start()
            if (yield from scanner.peek()) or scanner.cut_short:
                raise DoubtfulCallError
            return
        yield from self._read_tail()

    def _read_call_from_name(self, is_announced: bool) -> Reading[None]:
        """Read a call's name, the rest of its head, its arguments and its tail."""
        scanner = self._scanner
        call_format = self._format
        name = (yield from scanner.take(_NAME_TEXT)).strip().removeprefix(call_format.name_prefix)
        if not scanner.unread and scanner.cut_short:  # The name may be truncated.
            raise _NotACallError
        if call_format.numbered:
            name = _CALL_NUMBER.sub("", name)
        name = self._without_suffix(name)
        self._accept_name(name, must_be_declared=not is_announced)
        if (yield from scanner.accept(scanner.pattern(call_format.id_marker))):
            yield from scanner.take(_NAME_TEXT)  # The model's own id for the call is ignored.

        if (yield from scanner.accept(('"', "/>"))):  # An empty XML element is a call without arguments.
            self._report_start()
        else:
            # Prose about a marker may end with a word that could be a name, so more evidence is needed.
            is_surely_name = (yield from scanner.accept(self._after_name)) or name in self._plan.tools
            if not (yield from self._try_read_arguments(may_omit_tail=is_surely_name)):
                raise _NotACallError
        yield from self._read_tail()

    def _try_read_arguments(self, *, may_omit_tail: bool) -> Reading[bool]:
        """Open the pending call and copy its arguments, if they or the call's end come next. Return whether they did.

        With `may_omit_tail`, the end of the answer or the next block also ends a call that has no arguments.
        """
        scanner = self._scanner
        following = yield from scanner.skip_whitespace()
        # Python's syntax, as in `weather(city="Paris")`, counts only after a control token.
        is_python_call = following == "(" and self._may_repair

        reader: JsonReader | TaggedReader
        if following == "{" or is_python_call:
            reader = self._json
        elif self._tagged and (yield from self._tagged.at_parameter()):
            reader = self._tagged
        else:  # There are no arguments, so this is a call only if it ends here.
            at_closing_markup = yield from scanner.at(self._tail, self._end_marker)
            call_ends = at_closing_markup or (may_omit_tail and (yield from self._at_block_end()))
            if call_ends:
                self._report_start()
            return call_ends

        yield from self._copy_arguments(reader, self._report_start())
        return True

    def _copy_arguments(self, reader: JsonReader | TaggedReader, call: Arguments) -> Reading[None]:
        """Copy the open call's arguments. Unless they are truncated, the call stays open until its end is confirmed."""
        if not (yield from reader.copy_arguments(call, under_grammar=self._under_grammar)):
            self._retract_call()
        elif not self._under_grammar:
            yield from self._unwrap_arguments(call)

    def _unwrap_arguments(self, call: Arguments) -> Reading[None]:
        meant = call.unwrap()
        if meant is not None:
            yield from self._copy_buffered(meant, call)

    def _read_tail(self) -> Reading[None]:
        """Consume the rest of a call's markup, including surplus closing brackets before it."""
        scanner = self._scanner
        fence_before_end = ("```", *self._end_marker) if self._end_marker else ()
        while (yield from scanner.accept(("}",), (")",), fence_before_end)):
            pass
        has_tail = yield from scanner.accept(self._tail)
        # If a limit ends the text here, this apparent end of the call may be a part of the last value.
        if has_tail and self._has_forgeable_tags and (yield from scanner.accept_cut()):
            self._retract_call()
        self._calls_end = scanner.position

    def _at_block_end(self) -> Reading[bool]:
        """Return whether the model ends its answer here, or begins another block."""
        scanner = self._scanner
        if not (yield from scanner.peek()):
            return not scanner.cut_short
        return (yield from scanner.at(self.start))

    def _read_json_calls(self, is_announced: bool) -> Reading[None]:
        """Read one or more calls that are JSON objects, possibly in a list."""
        scanner = self._scanner
        is_list = yield from scanner.accept(("[",))
        yield from self._expect(("{",))
        yield from self._read_json_call(is_announced)

        # A strict tool's grammar covers further calls only in a list or without a marker. Elsewhere they are free text.
        grammar_continues = is_list or not is_announced
        while (yield from scanner.accept((",", "{"), (";", "{"), ("{",))):
            self._under_grammar = self._plan.fully_constrained or (self._under_grammar and grammar_continues)
            self._reset_for_next_call(after_token=is_announced and self._start_is_token)
            yield from self._read_json_call(is_announced)
        if is_list:
            yield from scanner.accept(("]",))

    def _read_json_call(self, is_announced: bool) -> Reading[None]:
        """Read a call that is a JSON object, after its opening brace.

        The arguments are streamed, unless they precede the name or are wrapped in a string.
        """
        scanner = self._scanner
        is_reported = False
        buffered_arguments = None
        while True:
            field = yield from self._read_quoted(_FIELD)
            yield from self._expect((":",))
            if field in ("id", "index", "type"):  # Models copy these from the API's form of a call.
                yield from scanner.take(_IGNORED_VALUE)
            elif is_reported:
                raise DoubtfulCallError  # This field may belong to the arguments, which then ended too early.
            elif field == "name" and self._pending_name is None:
                name = yield from self._read_quoted(_NAME_TEXT)
                self._accept_name(name, must_be_declared=self._plan.fully_constrained)
            elif field not in self._argument_keys or buffered_arguments is not None:
                raise _NotACallError
            elif (yield from scanner.skip_whitespace()) == "{" and self._pending_name is not None:
                is_reported = yield from self._try_read_arguments(may_omit_tail=True)
                self._calls_end = scanner.position
                self._repair_position = None  # The call is reported, so an error must not start a repair.
            else:  # The arguments precede the name, or are not an object.
                buffered_arguments = yield from self._buffer_arguments()

            has_comma = yield from scanner.accept((",",))
            if not has_comma or (yield from scanner.skip_whitespace()) == "}":
                break

        is_closed = yield from scanner.accept(("}",))
        if not is_reported:
            if self._pending_name is None or not is_closed:
                raise _NotACallError
            # Without a marker, an object that has only a name is more likely an answer than a call.
            if buffered_arguments is None and not is_announced:
                raise _NotACallError
            call = self._report_start()
            yield from self._copy_buffered(buffered_arguments or "{}", call)
            yield from self._unwrap_arguments(call)
        self._repair_position = None
        yield from self._read_tail()

    def _buffer_arguments(self) -> Reading[str]:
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

    def _copy_buffered(self, text: str, call: Arguments) -> Reading[None]:
        """Copy arguments that were buffered, with the same checks as for any others."""
        scanner = Scanner(self._scanner.sentinels)
        scanner.feed(text.strip() or "{}")
        scanner.close(cut_short=False)
        if (yield from scanner.peek()) != "{":
            raise DoubtfulCallError
        reader = JsonReader(scanner, self._format, stops=())
        complete = yield from reader.copy_arguments(call, under_grammar=False)
        if not complete or scanner.unread:
            raise DoubtfulCallError

    def _read_quoted(self, run: re.Pattern[str]) -> Reading[str]:
        """Consume a match of `run` between single or double quotes, and return it without them."""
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

    def _without_suffix(self, name: str) -> str:
        """Return `weather` for `weather.get`, if the format has `name_suffixes` and `weather` is a tool."""
        stem = name.partition(".")[0]
        return stem if self._format.name_suffixes and stem in self._plan.tools else name

    def _accept_name(self, name: str, *, must_be_declared: bool) -> None:
        """Record the name of the next call, or raise `_NotACallError` if it is not acceptable as a tool's name."""
        if name not in self._plan.tools and (must_be_declared or not _PLAUSIBLE_NAME.fullmatch(name)):
            raise _NotACallError
        self._pending_name = name

    def _report_start(self) -> Arguments:
        """Complete the previous call, and report the start of the one whose name was read."""
        name = self._pending_name
        self._pending_name = None
        assert name is not None
        self._complete_call()
        self._listener.start_call(name)
        self._listener.arguments("{")

        tool = self._plan.tools.get(name)
        if tool is None:
            self._open_call = Arguments(self._listener.arguments, schema={})
            return self._open_call

        is_schema_enforced = self._under_grammar and (tool.strict or self._plan.fully_constrained)
        # A grammar leaves nothing to correct in JSON, but only the schema gives the values in tags their types.
        needs_types = self._tagged is not None or not is_schema_enforced
        self._open_call = Arguments(self._listener.arguments, tool.schema if needs_types else {})
        if tool.strict and not is_schema_enforced and not self._dry_run:
            raise DoubtfulCallError  # The model has evaded the grammar, so the arguments may violate the schema.
        return self._open_call

    def _complete_call(self) -> None:
        """Close the JSON of the open call, if there is one."""
        if self._open_call is not None:
            self._open_call.release()
            self._listener.arguments("}")
            self._report_end(complete=True)

    def _retract_call(self) -> None:
        """End the open call, if there is one, so that no client can run it."""
        if self._open_call is not None:
            self._report_end(complete=False)

    def _report_end(self, *, complete: bool) -> None:
        self._open_call = None
        self._listener.end_call(complete=complete)
