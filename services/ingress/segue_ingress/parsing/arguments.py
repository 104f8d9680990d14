"""Convert a call's arguments to JSON text while they are generated.

Valid JSON of the right types passes through unchanged. The closing brace is left to the caller, which writes it only if
the arguments were complete and nothing after them casts doubt on that. No client then takes a part of a file for the
whole.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress

from pydantic_core import from_json

from segue_ingress.conversation.formats import CallFormat, JsonArguments, TaggedArguments
from segue_ingress.parsing.nesting import DoubtfulCallError, Nesting, Search
from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink
from segue_ingress.parsing.symbols import MARKERS, SKIPPED
from segue_ingress.parsing.value_end import TAG_KEY, Value, ValueEndFinder
from segue_ingress.parsing.value_types import ANY_TYPE, Schema, declarations, parameter_types, type_of

_WHITESPACE = re.compile(r"\s+")
_PLAIN_CHARACTERS = re.compile(rf"""(?:[^"'\\\x00-\x1f{MARKERS}{SKIPPED}]|\\["\\/bfnrt])+""")
_HEX_DIGITS = re.compile(r"[0-9a-fA-F]{0,8}")
_BARE_KEY = re.compile(rf".[^:={{}}<\n{MARKERS}]{{0,1024}}")
_BARE_VALUE = re.compile(rf".[^,{{}}\[\]<`\n{MARKERS}]{{0,1024}}")
_BARE_VALUE_IN_PARENTHESES = re.compile(rf".[^,){{}}\[\]<`\n{MARKERS}]{{0,1024}}")
_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_SCALAR_START = re.compile(r"\s{0,64}([\w.+-]{1,1024}\s{0,64})?")
# Templates that print a value with Jinja's `string` filter teach the model Python's spelling.
_CONSTANTS = {"true": "true", "True": "true", "false": "false", "False": "false", "null": "null", "None": "null"}
_CLOSERS = {"{": "}", "[": "]"}
_STRING = frozenset({"string"})
_WRAPPERS = ("arguments", "parameters", "input")


class Arguments:
    """The JSON object of one call's arguments while it is being written.

    Attributes:
        sink: Receives the JSON.
        schema: The tool's schema, by which values are converted. It is empty if a grammar leaves nothing to correct.
        keys: The keys so far.
    """

    def __init__(self, sink: Sink, schema: Schema) -> None:
        self.sink = sink
        self.schema = schema
        self.keys: dict[str, None] = {}

    def add_key(self, key: str) -> None:
        """Record a key, and raise `DoubtfulCallError` if it is repeated, since clients would keep the last value."""
        if key in self.keys:
            raise DoubtfulCallError
        self.keys[key] = None

    def is_wrapper(self, key: str) -> bool:
        """Return whether the model has probably put all arguments into an object with this key."""
        is_declared = not self.schema.get("properties") or declarations(key, self.schema)
        return key in _WRAPPERS and not (self.keys or is_declared)

    def retract(self) -> None:
        """Set every key to null, for the clients that repair open JSON. The last value must be complete."""
        self.sink("".join(f", {_quote(key)}: null" for key in self.keys))


class JsonReader:
    """Reads JSON, supplying missing quotes and escapes, and dropping trailing commas.

    Args:
        scanner: The text.
        call_format: The format, which may have raw strings.
        stops: Markup that ends the JSON outside a string. Brackets that are still open there are closed.
        python: Whether strings may use Python's escapes.
    """

    def __init__(
        self, scanner: Scanner, call_format: CallFormat, stops: Sequence[Pattern], *, python: bool = False
    ) -> None:
        notation = call_format.arguments
        self._scanner = scanner
        self._stops = stops
        self._python = python
        raw_quote = notation.raw_quote if isinstance(notation, JsonArguments) else ""
        self._raw_quote: Pattern = (scanner.symbols.encode(raw_quote),) if raw_quote else ()
        self._block = scanner.pattern(call_format.start_marker), scanner.pattern(call_format.end_marker)

    def copy_arguments(self, arguments: Arguments, *, exact: bool) -> Reading[bool]:
        """Copy the members of the object that comes next, in braces or parentheses, and return whether it was complete.

        Raises:
            DoubtfulCallError: If a key is repeated, or the end of a raw string is uncertain.
        """
        scanner = self._scanner
        for key in filter(arguments.is_wrapper, () if exact else _WRAPPERS):
            end = yield from scanner.match(("{", '"', key, '"', ":", "{"))
            if end:
                scanner.advance(end - 1)
        return (yield from self._copy(arguments.sink, scanner.advance(1), arguments, exact=exact))

    def copy_value(self, sink: Sink) -> Reading[bool]:
        """Copy the object or array that comes next, and return whether it was complete."""
        sink(opener := self._scanner.advance(1))
        complete = yield from self._copy(sink, opener, None, exact=False)
        if complete:
            sink(_CLOSERS[opener])
        return complete

    def copy_string(self, sink: Sink) -> Reading[bool]:
        """Copy the string whose opening quote comes next. A backslash that begins no escape stands for itself."""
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
            sink(
                (yield from self._read_escape(quote))
                if character == "\\"
                else _escape(scanner.symbols.spell(character))
            )

    def _copy(self, sink: Sink, opener: str, arguments: Arguments | None, *, exact: bool) -> Reading[bool]:
        """Copy what stands between `opener` and its closing bracket."""
        scanner = self._scanner
        last = _CLOSERS.get(opener, ")")
        closers = [last]
        at_key = opener != "["
        types = ANY_TYPE
        comma = ""  # It is held back until the next key has been checked.
        after_value = False
        while True:
            space: list[str] = []
            yield from scanner.copy(_WHITESPACE, space.append if comma else sink)
            character = yield from scanner.peek()
            comma = comma + "".join(space)
            if not character:
                sink(comma)
                return False
            is_raw = yield from scanner.at(self._raw_quote)
            is_outer = len(closers) == 1
            if not is_raw and (yield from scanner.at(*self._stops)):
                sink("".join(reversed(closers[1:])))
                return True
            if is_outer and character in ("]", "}", last):
                scanner.advance(1)
                return True
            is_scalar = character not in "{[]},:="
            if self._raw_quote and after_value and (is_scalar or character in "{["):
                raise DoubtfulCallError  # A missing or surplus raw quote has turned the strings inside out.
            after_value = is_scalar or character in "]}"
            if (yield from scanner.at((",", "}"), (",", "]"), (",", last))):
                scanner.advance(1)
            elif character == "," and is_outer and arguments:
                comma = comma + scanner.advance(1)
                at_key = True
            elif not is_scalar:
                sink(comma + scanner.advance(1).replace("=", ":"))
                if character in _CLOSERS:
                    closers.append(_CLOSERS[character])
                elif character in "]}":
                    closers.pop()
                comma = ""
                at_key = character in "{," and closers[-1] == "}"
            else:
                bare = _BARE_KEY if at_key else _BARE_VALUE_IN_PARENTHESES if closers[-1] == ")" else _BARE_VALUE
                is_string = is_raw or character in "\"'"
                if not (arguments and is_outer) or (is_string and not at_key and "string" in types):
                    yield from self._copy_scalar(sink, bare, is_raw=is_raw, exact=exact)
                    continue
                pieces: list[str] = []
                yield from self._copy_scalar(pieces.append, bare, is_raw=is_raw, exact=exact)
                text = "".join(pieces)
                if at_key:
                    arguments.add_key(key := _decoded(text))
                sink(comma + text if at_key else _converted(text, types))
                comma = ""
                types = parameter_types(key, arguments.schema) if at_key else ANY_TYPE

    def _copy_scalar(self, sink: Sink, bare: re.Pattern[str], *, is_raw: bool, exact: bool) -> Reading[None]:
        """Copy a key, string, number or constant. `bare` matches it if it has no quotes."""
        scanner = self._scanner
        if is_raw:
            yield from self._copy_raw_string(sink, exact=exact)
        elif scanner.unread[0] in "\"'":
            yield from self.copy_string(sink)
        else:
            text = scanner.symbols.spell((yield from scanner.take(bare)))
            word = text.rstrip()
            literal = None if bare is _BARE_KEY else _scalar(word)
            sink((literal or _quote(word)) + text[len(word) :] if scanner.unread else text)

    def _copy_raw_string(self, sink: Sink, *, exact: bool) -> Reading[None]:
        """Copy a string up to its raw quote, unless that quote belongs to an example of a call within the string."""
        scanner = self._scanner
        (start, end) = self._block
        nesting = Nesting(scanner, start, end, [end])
        guessed = False
        passed_block_end = False

        def write(text: str) -> None:
            sink(_escape(scanner.symbols.spell(text)))

        yield from scanner.accept(self._raw_quote)
        sink('"')
        while (yield from scanner.copy_until([self._raw_quote, start, end], write)):
            if (yield from scanner.at(self._raw_quote)):
                spare = (yield from nesting.find_spare_closer()) if nesting.depth and not exact else Search.NOT_FOUND
                if spare is Search.NOT_FOUND:
                    yield from scanner.accept(self._raw_quote)
                    sink('"')
                    if guessed and nesting.depth:
                        raise DoubtfulCallError
                    return
                guessed |= spare is Search.UNDECIDED
            passed_block_end |= yield from scanner.at(end)
            yield from nesting.step(write)
        if passed_block_end and not scanner.cut_short:  # The model has left out the closing quote, or misspelt it.
            sink('"')
            raise DoubtfulCallError

    def _read_escape(self, quote: str) -> Reading[str]:
        """Return the JSON for the escape whose backslash was just consumed."""
        scanner = self._scanner
        kind = yield from scanner.peek()
        if kind and kind in '"\\/bfnrt':
            return "\\" + scanner.advance(1)
        if kind == quote:
            return scanner.advance(1)
        length = {"u": 4, "x": 2 * self._python, "U": 8 * self._python}.get(kind)
        digits = (yield from scanner.look(_HEX_DIGITS, 1))[:length] if length else ""
        if len(digits) != length or not digits or int(digits, 16) > 0x10FFFF:
            return "\\\\" if kind else ""
        scanner.advance(1 + len(digits))
        return f"\\u{digits}" if kind == "u" else json.dumps(chr(int(digits, 16)))[1:-1]


class TaggedReader:
    """Reads arguments that are written as one tag for each parameter.

    Args:
        scanner: The text.
        call_format: A format with `TaggedArguments`.

    Attributes:
        finder: Knows the format's tags, and finds the end of each value.
    """

    def __init__(self, scanner: Scanner, call_format: CallFormat) -> None:
        tags = call_format.arguments
        assert isinstance(tags, TaggedArguments)
        self._scanner = scanner
        self.finder = ValueEndFinder(scanner, call_format)
        self._after_key = scanner.pattern(tags.head.partition("%s")[2])
        self._after_string_key = scanner.pattern(tags.string_head.partition("%s")[2])
        self._json = JsonReader(scanner, call_format, self.finder.ends, python=True)

    def at_parameter(self) -> Reading[bool]:
        """Return whether a parameter comes next, with or without its opening tag."""
        return (yield from self._scanner.at(self.finder.start)) or (yield from self._at_bare_key())

    def _at_bare_key(self) -> Reading[bool]:
        """Return whether a key comes next whose opening tag the model left out."""
        key = yield from self._scanner.look(TAG_KEY)
        is_closed = bool(key.strip()) and (yield from self._scanner.match(self._after_key, len(key))) is not None
        return is_closed and self.finder.closer_is_token

    def copy_arguments(self, arguments: Arguments, *, exact: bool) -> Reading[bool]:
        """Copy the parameters that come next as members of an object, and return whether they were complete.

        Args:
            arguments: Receives them, with the types that its schema gives them.
            exact: Whether a grammar guarantees their form.

        Raises:
            DoubtfulCallError: If a key is repeated, or the end of a value is uncertain.
        """
        scanner = self._scanner
        is_indented = scanner.follows_space
        while (yield from scanner.accept(self.finder.start)) or (yield from self._at_bare_key()):
            yield from scanner.accept(self.finder.start)  # The model may have doubled it.
            key = scanner.symbols.spell((yield from scanner.take(TAG_KEY))).strip().removesuffix("'")
            types = yield from self._read_head_end(parameter_types(key, arguments.schema))
            if not (yield from self._copy_member(arguments, key, types, exact=exact, is_indented=is_indented)):
                return False
            yield from scanner.accept(self.finder.closer)
        return not (yield from scanner.accept_cut())

    def _read_head_end(self, types: frozenset[str]) -> Reading[frozenset[str]]:
        """Consume the rest of a parameter's head, and narrow `types` by it. The schema wins a contradiction."""
        scanner = self._scanner
        first = self._after_key[:1]
        while self.finder.closer_is_token and (yield from scanner.at(first * 2)) and first != ('"',):
            yield from scanner.accept(first)
        if (yield from scanner.accept(self._after_string_key)):
            types = types & _STRING or types
        elif not (yield from scanner.accept(self._after_key)):
            yield from scanner.accept(('"', ">"), first, self._after_key[1:])  # The model left out a part of the head.
        elif self._after_string_key:
            types = types - _STRING or types
        if self.finder.padded and (yield from scanner.peek()) == "\n":
            scanner.advance(1)
        return types

    def _copy_member(
        self, arguments: Arguments, key: str, types: frozenset[str], *, exact: bool, is_indented: bool
    ) -> Reading[bool]:
        """Copy a value together with its key, and return whether it was complete."""
        scanner = self._scanner
        finder = self.finder
        sink = arguments.sink
        raw = _RawValue(sink, types)
        is_wrapper = not exact and arguments.is_wrapper(key) and (yield from scanner.at(("{",)))
        first = "" if "string" in types else (yield from scanner.skip_whitespace())
        is_nested = is_wrapper or first in _CLOSERS

        def write(text: str) -> None:
            if not is_nested:
                raw.add(scanner.symbols.spell(text))

        value = Value(
            key,
            write,
            arguments.schema,
            arguments.keys,
            may_be_string="string" in types and not is_nested,
            has_indented_opener=is_indented,
        )
        if "string" not in types:
            is_empty = (yield from finder.accept_closing_tags(value)) or (yield from finder.at_closed_end())
            if is_empty:
                return True  # Models write an empty tag for an optional number that they do not want to give.
        if is_wrapper:
            complete = yield from self._json.copy_arguments(arguments, exact=False)
        else:
            arguments.add_key(key)
            sink(f"{', ' if len(arguments.keys) > 1 else ''}{_quote(key)}: ")
            complete = is_nested and (yield from self._json.copy_value(sink))
        is_certain = yield from finder.copy_exact(value) if exact else finder.copy(value)
        if not scanner.unread and scanner.cut_short:
            complete = False
        elif is_nested:
            is_certain = is_certain and value.is_blank  # Text after the JSON must not be lost silently.
        else:
            # A value that has swallowed its markup is closed even at the turn's end, so that it can be retracted.
            complete = bool(scanner.unread) or not is_certain
        if not is_nested:
            raw.end(complete=complete)
        if complete and not is_certain:
            raise DoubtfulCallError
        return complete


class _RawValue:
    """A value without quotes. It is held back while it may be of one of `types` other than a string."""

    def __init__(self, sink: Sink, types: frozenset[str]) -> None:
        self._sink = sink
        self._types = types
        self._held: list[str] = []
        self._is_string = False

    def add(self, text: str) -> None:
        if self._is_string:
            self._sink(_escape(text))
            return
        self._held.append(text)
        may_be_nested = self._held[0][0] in _CLOSERS and self._types & {"array", "object"}
        if self._types == _STRING or not (may_be_nested or _SCALAR_START.fullmatch("".join(self._held))):
            self._begin_string()

    def end(self, *, complete: bool) -> None:
        if not self._is_string:
            text = "".join(self._held)
            # Where no string is allowed, any other type is preferred to one.
            literal = _literal(text, self._types) if "string" in self._types else _literal(text.strip(), ANY_TYPE)
            if literal:
                self._sink(literal)
                return
            self._begin_string()
        if complete:
            self._sink('"')

    def _begin_string(self) -> None:
        self._is_string = True
        self._sink('"' + _escape("".join(self._held)))


def is_json(text: str) -> bool:
    try:
        from_json(text)
    except ValueError:
        return False
    return True


def _decoded(key: str) -> str:
    """Return the text of a key in JSON, so that an escape cannot hide its repetition."""
    with suppress(ValueError):
        return str(from_json(key))
    return key


def _converted(text: str, types: frozenset[str]) -> str:
    """Return a scalar's JSON with quotes added or removed, if only that gives it one of `types`."""
    try:
        value = from_json(text)
    except ValueError:
        return text
    if type_of(value) in types or value is None:
        return text
    if isinstance(value, str):
        return _literal(value.strip(), types) or text
    return _quote(text.strip()) if "string" in types else text


def _literal(text: str, types: frozenset[str]) -> str | None:
    """Return the JSON of `text` if it spells a value of one of `types` other than a string."""
    literal = text if text[:1] in _CLOSERS else _scalar(text)
    try:
        return literal if literal and type_of(from_json(literal, allow_inf_nan=False)) in types else None
    except ValueError:
        return None


def _scalar(word: str) -> str | None:
    return word if _NUMBER.fullmatch(word) else _CONSTANTS.get(word)


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _escape(text: str) -> str:
    return _quote(text)[1:-1]
