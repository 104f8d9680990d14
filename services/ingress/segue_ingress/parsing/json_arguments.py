"""Copy a tool call's arguments that are written as JSON or nearly so, and repair them while they are generated.

For a tool whose `days` is an integer, each of these gives `"city": "Paris", "days": 3`, apart from whitespace:

    {"city": "Paris", "days": 3}         Valid JSON passes through unchanged.
    {'city': Paris, days: "3",}          Quotes, types and trailing commas are corrected.
    (city="Paris", days=3)               Python's syntax is translated.
    {city:<|"|>Paris<|"|>,days:3}        Gemma 4 has raw strings, which have no escapes. `<|"|>` is their raw quote.

The outer braces are left to the caller. `arguments` describes the outcomes of reading.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Sequence

from pydantic_core import from_json

from segue_ingress.conversation.formats import CallFormat, JsonArguments
from segue_ingress.parsing.arguments import (
    CLOSING_BRACKETS,
    WRAPPER_KEYS,
    Arguments,
    decode_key,
    json_escape,
    json_string,
    non_string_json,
    number_or_constant,
)
from segue_ingress.parsing.nesting import DoubtfulCallError, Nesting, Search
from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink
from segue_ingress.parsing.sentinels import MARKERS, SKIPPED
from segue_ingress.parsing.value_types import ANY_TYPE, parameter_types, type_of

_WHITESPACE = re.compile(r"\s+")
# The characters and escapes of a string that can be copied to JSON as they are.
_PLAIN_CHARACTERS = re.compile(rf"""(?:[^"'\\\x00-\x1f{MARKERS}{SKIPPED}]|\\["\\/bfnrt])+""")
_HEX_DIGITS = re.compile(r"[0-9a-fA-F]{0,8}")
# Keys and values without quotes. Each takes at least one character, so that reading always advances.
_BARE_KEY = re.compile(rf".[^:={{}}<\n{MARKERS}]{{0,1024}}")
_BARE_VALUE = re.compile(rf".[^,{{}}\[\]<`\n{MARKERS}]{{0,1024}}")
_BARE_VALUE_IN_PARENTHESES = re.compile(rf".[^,){{}}\[\]<`\n{MARKERS}]{{0,1024}}")
_JSON_ESCAPE_DIGITS = {"u": 4}  # The number of hexadecimal digits after each kind of escape.
_PYTHON_ESCAPE_DIGITS = {"u": 4, "x": 2, "U": 8}


class JsonReader:
    """Reads JSON, supplying missing quotes and escapes, and dropping trailing commas.

    Args:
        scanner: The text.
        call_format: The model's syntax for calls, which gives the raw quote and the markers around a block of calls.
        stops: Markup such as `</tool_call>`, which ends the JSON outside a string. Open brackets are closed there.
        python: Whether strings may use Python's escapes.
    """

    def __init__(
        self, scanner: Scanner, call_format: CallFormat, stops: Sequence[Pattern], *, python: bool = False
    ) -> None:
        notation = call_format.arguments
        self._scanner = scanner
        self._stops = stops
        self._escape_digits = _PYTHON_ESCAPE_DIGITS if python else _JSON_ESCAPE_DIGITS
        raw_quote = notation.raw_quote if isinstance(notation, JsonArguments) else ""
        self._raw_quote: Pattern = (scanner.sentinels.encode(raw_quote),) if raw_quote else ()
        self._block_start = scanner.pattern(call_format.start_marker)
        self._block_end = scanner.pattern(call_format.end_marker)

    def copy_arguments(self, arguments: Arguments, *, under_grammar: bool) -> Reading[bool]:
        """Copy the members of the object that comes next, in braces or parentheses, and return whether it was complete.

        Raises:
            DoubtfulCallError: If a key is repeated, or the end of a raw string is uncertain.
        """
        scanner = self._scanner
        if not under_grammar:
            # Skip a needless wrapper, as in `{"arguments": {"city": "Paris"}}`, up to its inner brace.
            for key in filter(arguments.is_wrapper, WRAPPER_KEYS):
                after_inner_brace = yield from scanner.match(("{", '"', key, '"', ":", "{"))
                if after_inner_brace:
                    scanner.advance(after_inner_brace - 1)
        opener = scanner.advance(1)
        return (yield from self._copy_bracketed(arguments.sink, opener, arguments, under_grammar=under_grammar))

    def copy_value(self, sink: Sink) -> Reading[bool]:
        """Copy the object or array that comes next, and return whether it was complete."""
        opener = self._scanner.advance(1)
        sink(opener)
        complete = yield from self._copy_bracketed(sink, opener, None, under_grammar=False)
        if complete:
            sink(CLOSING_BRACKETS[opener])
        return complete

    def copy_string(self, sink: Sink) -> Reading[bool]:
        """Copy the string whose opening quote comes next, and return whether it was complete."""
        scanner = self._scanner
        quote = scanner.advance(1)
        sink('"')
        while True:
            yield from scanner.copy(_PLAIN_CHARACTERS, sink)
            character = scanner.advance(1)
            if not character:
                return False
            if character == quote:
                sink('"')
                return True
            if character == "\\":
                sink((yield from self._read_escape(quote)))
            else:  # JSON may not allow this character as it is, for example a line break.
                sink(json_escape(scanner.sentinels.decode(character)))

    def _copy_bracketed(
        self, sink: Sink, opener: str, arguments: Arguments | None, *, under_grammar: bool
    ) -> Reading[bool]:
        """Copy the text between `opener`, which is consumed, and its closing bracket. Return whether it was complete.

        Each iteration handles one bracket, separator, key or scalar value. `arguments` is given if the text is a call's
        arguments, and None if it is a single value. Only in the first case are the outermost keys checked for
        repetition, and the outermost values converted to the schema's types.

        The text `{a: "1", b: [2,]}`, in which `a` must be a number, takes these iterations after the brace:

            reads    a      :    "1"    ,          b        :    [    2    ,          ]    }
            writes   "a"    :    1      (held)     , "b"    :    [    2    (dropped)  ]    (returns True)
        """
        scanner = self._scanner
        outer_closer = CLOSING_BRACKETS.get(opener, ")")
        closers = [outer_closer]  # One for each open bracket.
        at_key = opener != "["  # Whether the next scalar is a key.
        after_value = False  # Whether the previous iteration read a scalar or a closing bracket.
        types = ANY_TYPE  # The types that the schema allows for the next value.
        # A comma between parameters, with the whitespace after it, is not written until the next key has been checked.
        held_comma = ""
        while True:
            space: list[str] = []
            yield from scanner.copy(_WHITESPACE, space.append if held_comma else sink)
            character = yield from scanner.peek()
            held_comma += "".join(space)

            # The JSON ends with the text, at the call's markup, or at its own closing bracket.
            if not character:
                return False
            is_raw = yield from scanner.at(self._raw_quote)
            if not is_raw and (yield from scanner.at(*self._stops)):
                sink("".join(reversed(closers[1:])))  # Close the inner brackets. The outermost is left to the caller.
                return True
            is_outermost = len(closers) == 1
            if is_outermost and character in ("]", "}", outer_closer):
                scanner.advance(1)
                return True

            # A missing or surplus raw quote makes the content of later strings look like JSON, and the reverse. It
            # shows as two values in a row without a separator.
            is_scalar = character not in "{[]},:="
            begins_value = is_scalar or character in "{["
            if self._raw_quote and after_value and begins_value:
                raise DoubtfulCallError
            after_value = is_scalar or character in "]}"

            # Punctuation.
            if (yield from scanner.at((",", "}"), (",", "]"), (",", outer_closer))):
                scanner.advance(1)  # A trailing comma is dropped.
                continue
            if character == "," and is_outermost and arguments:
                held_comma += scanner.advance(1)
                at_key = True
                continue
            if not is_scalar:
                sink(held_comma + scanner.advance(1).replace("=", ":"))  # Python's syntax is `f(key=value)`.
                held_comma = ""
                if character in CLOSING_BRACKETS:
                    closers.append(CLOSING_BRACKETS[character])
                elif character in "]}":
                    closers.pop()
                at_key = character in "{," and closers[-1] == "}"
                continue

            # A nested scalar, or a string that may stay a string, needs no check and is streamed.
            unquoted = _unquoted_regex(closers[-1], at_key=at_key)
            is_string_value = not at_key and (is_raw or character in "\"'")
            stays_string = is_string_value and "string" in types
            if arguments is None or not is_outermost or stays_string:
                yield from self._copy_scalar(sink, unquoted, is_key=at_key, is_raw=is_raw, under_grammar=under_grammar)
                continue

            # A parameter's name, or a value that may need converting, is read whole first.
            pieces: list[str] = []
            yield from self._copy_scalar(
                pieces.append, unquoted, is_key=at_key, is_raw=is_raw, under_grammar=under_grammar
            )
            text = "".join(pieces)
            if at_key:
                key = decode_key(text)
                arguments.add_key(key)
                sink(held_comma + text)
                types = parameter_types(key, arguments.schema)
            else:
                sink(_convert_scalar(text, types))
                types = ANY_TYPE
            held_comma = ""

    def _copy_scalar(
        self, sink: Sink, unquoted: re.Pattern[str], *, is_key: bool, is_raw: bool, under_grammar: bool
    ) -> Reading[None]:
        """Copy a key, string, number or constant. `unquoted` matches it if it has no quotes."""
        scanner = self._scanner
        if is_raw:
            yield from self._copy_raw_string(sink, under_grammar=under_grammar)
            return
        if scanner.unread[0] in "\"'":
            yield from self.copy_string(sink)
            return

        text = scanner.sentinels.decode((yield from scanner.take(unquoted)))
        if not scanner.unread:  # The text ends here, so the word may be truncated, and is dropped.
            return
        word = text.rstrip()
        trailing_space = text[len(word) :]
        literal = None if is_key else number_or_constant(word)
        sink((literal or json_string(word)) + trailing_space)

    def _copy_raw_string(self, sink: Sink, *, under_grammar: bool) -> Reading[None]:
        """Copy a string up to its raw quote, unless that quote belongs to an example of a call within the string.

        `nesting.depth` counts the start markers within the string that no end marker has closed, so it is positive
        inside an example. `nesting.step` updates it and copies one character. With Q for the raw quote, and START and
        END for the markers, only the last quote ends this string:

            text     Q Write START call:f{a:Q x Q} END to call it. Q} END
            depth    0       1                     0
        """
        scanner = self._scanner
        start = self._block_start
        end = self._block_end
        nesting = Nesting(scanner, opener=start, closer=end, final_closers=[end])
        guessed = False  # Whether the string was continued at a quote that may have ended it.
        passed_block_end = False

        def write(text: str) -> None:
            sink(json_escape(scanner.sentinels.decode(text)))

        yield from scanner.accept(self._raw_quote)
        sink('"')
        while (yield from scanner.copy_until([self._raw_quote, start, end], write)):
            if (yield from scanner.at(self._raw_quote)):
                # Within an example, look ahead for an end marker that closes no example, and so ends the real call.
                # FOUND means that the string continues, and NOT_FOUND that it ends. If a limit leaves the search
                # UNDECIDED, the string continues as a guess.
                later_end = Search.NOT_FOUND
                if nesting.depth and not under_grammar:
                    later_end = yield from nesting.find_unmatched_closer()
                if later_end is Search.NOT_FOUND:
                    yield from scanner.accept(self._raw_quote)
                    sink('"')
                    if guessed and nesting.depth:
                        raise DoubtfulCallError
                    return
                guessed |= later_end is Search.UNDECIDED
            passed_block_end |= yield from scanner.at(end)
            yield from nesting.step(write)

        if passed_block_end and not scanner.cut_short:  # The model has left out the closing quote, or misspelt it.
            sink('"')
            raise DoubtfulCallError

    def _read_escape(self, quote: str) -> Reading[str]:
        """Return the JSON for the escape after a consumed backslash. One that begins no escape stands for itself."""
        scanner = self._scanner
        kind = yield from scanner.peek()
        if not kind:
            return ""
        if kind in '"\\/bfnrt':
            return "\\" + scanner.advance(1)
        if kind == quote:
            return scanner.advance(1)

        length = self._escape_digits.get(kind)
        if length is None:
            return "\\\\"
        digits = (yield from scanner.look(_HEX_DIGITS, 1))[:length]
        if len(digits) < length and scanner.unread == kind + digits:  # The text ends within the escape.
            scanner.advance(len(scanner.unread))
            return ""
        if len(digits) != length or int(digits, 16) > sys.maxunicode:
            return "\\\\"
        scanner.advance(1 + length)
        if kind == "u":
            return f"\\u{digits}"
        return json.dumps(chr(int(digits, 16)))[1:-1]  # JSON lacks Python's other escapes. The slice drops the quotes.


def _unquoted_regex(closer: str, *, at_key: bool) -> re.Pattern[str]:
    """Return the regular expression for a key or value without quotes, within the brackets that `closer` ends."""
    if at_key:
        return _BARE_KEY
    return _BARE_VALUE_IN_PARENTHESES if closer == ")" else _BARE_VALUE


def _convert_scalar(text: str, types: frozenset[str]) -> str:
    """Return a scalar's JSON with quotes added or removed, if only that gives it one of `types`."""
    try:
        value = from_json(text)
    except ValueError:
        return text
    if type_of(value) in types or value is None:
        return text
    if isinstance(value, str):
        return non_string_json(value.strip(), types) or text
    return json_string(text.strip()) if "string" in types else text
