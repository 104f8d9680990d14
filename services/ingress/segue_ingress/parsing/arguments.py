"""Convert a tool call's arguments to JSON text while they are generated.

`calls.CallReader` has read the tool's name, and hands over to one of two readers, depending on the model's format. For
a tool whose `days` is an integer:

    JsonReader     {'city': "Paris", days: "3",}                             both give
    TaggedReader   <parameter=city>Paris</parameter><parameter=days>3...     "city": "Paris", "days": 3

Valid JSON of the right types passes through unchanged. The braces are left to the caller, which writes the closing one
only if the arguments were complete and unambiguous. No client can then take a part of a file for the whole.

Reading has three outcomes. It returns True if the arguments are complete, returns False if the text ends before they
do, and raises `DoubtfulCallError` if they are ambiguous. `under_grammar` says that constrained decoding has produced
the text, so that there is nothing to repair or to guess.

The methods that read are generators, which suspend whenever the `Scanner` needs more text. Of the scanner, they use:

    at, peek, look   Examine the next text. A `Pattern` is markup as a tuple of words, and an empty one never matches.
    accept           Consumes a pattern if it comes next, and returns whether it did.
    take, advance    Consume and return the match of a regular expression, or a number of characters.
    unread           The next characters. If it is empty after a read, the text has ended.
    cut_short        Whether a limit such as `max_tokens` ended the text, and not the model.
    accept_cut       Returns whether such a limit ends the text here, and then consumes any truncated markup.
    sentinels        Each control token is one character in the text. `decode` spells those out again.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Sequence
from contextlib import suppress

from pydantic_core import from_json

from segue_ingress.conversation.formats import CallFormat, JsonArguments, TaggedArguments
from segue_ingress.parsing.nesting import DoubtfulCallError, Nesting, Search
from segue_ingress.parsing.scanner import Pattern, Reading, Scanner, Sink
from segue_ingress.parsing.sentinels import MARKERS, SKIPPED
from segue_ingress.parsing.value_end import TAG_KEY, Value, ValueEndFinder
from segue_ingress.parsing.value_types import ANY_TYPE, Schema, declarations, parameter_types, type_of

_WHITESPACE = re.compile(r"\s+")
# The characters and escapes of a string that can be copied to JSON as they are.
_PLAIN_CHARACTERS = re.compile(rf"""(?:[^"'\\\x00-\x1f{MARKERS}{SKIPPED}]|\\["\\/bfnrt])+""")
_HEX_DIGITS = re.compile(r"[0-9a-fA-F]{0,8}")
# Keys and values without quotes.
_BARE_KEY = re.compile(rf".[^:={{}}<\n{MARKERS}]{{0,1024}}")
_BARE_VALUE = re.compile(rf".[^,{{}}\[\]<`\n{MARKERS}]{{0,1024}}")
_BARE_VALUE_IN_PARENTHESES = re.compile(rf".[^,){{}}\[\]<`\n{MARKERS}]{{0,1024}}")
_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
# Text that may still become a number or a constant.
_SCALAR_START = re.compile(r"\s{0,64}([\w.+-]{1,1024}\s{0,64})?")
# Templates that print a value with Jinja's `string` filter teach the model Python's spelling.
_CONSTANTS = {"true": "true", "True": "true", "false": "false", "False": "false", "null": "null", "None": "null"}
_CLOSERS = {"{": "}", "[": "]"}
_STRING = frozenset({"string"})
_WRAPPERS = ("arguments", "parameters", "input")  # Models sometimes nest all arguments under one of these keys.
_JSON_ESCAPE_DIGITS = {"u": 4}  # The number of hexadecimal digits after each kind of escape.
_PYTHON_ESCAPE_DIGITS = {"u": 4, "x": 2, "U": 8}


class Arguments:
    """The JSON object of one call's arguments while it is being written.

    Attributes:
        sink: Receives the JSON.
        schema: The tool's schema, by which values are converted. It is empty if a grammar leaves nothing to correct.
        keys: The keys so far, as an ordered set.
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
        if key not in _WRAPPERS or self.keys:
            return False
        has_declared_parameters = bool(self.schema.get("properties"))
        return has_declared_parameters and not declarations(key, self.schema)

    def retract(self) -> None:
        """Make a doubtful call harmless, by repeating every key with the value null.

        The JSON is left open, but some clients repair open JSON. Of a repeated key they keep the last value, so
        `{"path": "a.py", "path": null` gives them no path. Call this only directly after a complete value.
        """
        self.sink("".join(f", {_quote(key)}: null" for key in self.keys))


class JsonReader:
    """Reads JSON, supplying missing quotes and escapes, and dropping trailing commas.

    Args:
        scanner: The text.
        call_format: The format. Gemma 4's has raw strings, whose quote is a special token and which have no escapes.
        stops: Markup that ends the JSON outside a string. Brackets that are still open there are closed.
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
            for key in filter(arguments.is_wrapper, _WRAPPERS):
                end = yield from scanner.match(("{", '"', key, '"', ":", "{"))
                if end:
                    scanner.advance(end - 1)
        opener = scanner.advance(1)
        return (yield from self._copy(arguments.sink, opener, arguments, under_grammar=under_grammar))

    def copy_value(self, sink: Sink) -> Reading[bool]:
        """Copy the object or array that comes next, and return whether it was complete."""
        opener = self._scanner.advance(1)
        sink(opener)
        complete = yield from self._copy(sink, opener, None, under_grammar=False)
        if complete:
            sink(_CLOSERS[opener])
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
                sink(_escape(scanner.sentinels.decode(character)))

    def _copy(self, sink: Sink, opener: str, arguments: Arguments | None, *, under_grammar: bool) -> Reading[bool]:
        """Copy the text between `opener`, which is consumed, and its closing bracket. Return whether it was complete.

        Each iteration handles one bracket, separator, key or scalar value. `arguments` is given if the text is a call's
        arguments, and None if it is a single value. Only in the first case are the outermost keys checked for
        repetition, and the outermost values converted to the schema's types.
        """
        scanner = self._scanner
        outer_closer = _CLOSERS.get(opener, ")")
        closers = [outer_closer]  # One for each open bracket.
        at_key = opener != "["
        after_value = False
        types = ANY_TYPE  # The types that the schema allows for the next value.
        # A comma between parameters, with the whitespace after it, is not written until the next key has been checked.
        # If that key is a repetition, the output then ends with a value, as `Arguments.retract` requires.
        held_comma = ""
        while True:
            space: list[str] = []
            yield from scanner.copy(_WHITESPACE, space.append if held_comma else sink)
            character = yield from scanner.peek()
            held_comma += "".join(space)

            # The JSON ends with the text, at the call's markup, or at its own closing bracket.
            if not character:
                sink(held_comma)
                return False
            is_raw = yield from scanner.at(self._raw_quote)
            if not is_raw and (yield from scanner.at(*self._stops)):
                sink("".join(reversed(closers[1:])))  # Close the inner brackets. The outermost is left to the caller.
                return True
            is_outermost = len(closers) == 1
            if is_outermost and character in ("]", "}", outer_closer):
                scanner.advance(1)
                return True

            # Two values in a row, without a separator, are suspicious in a format with raw strings.
            is_scalar = character not in "{[]},:="
            begins_value = is_scalar or character in "{["
            if self._raw_quote and after_value and begins_value:
                raise DoubtfulCallError  # A missing or surplus raw quote has turned the strings inside out.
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
                if character in _CLOSERS:
                    closers.append(_CLOSERS[character])
                elif character in "]}":
                    closers.pop()
                at_key = character in "{," and closers[-1] == "}"
                continue

            # A nested scalar, or a string that may stay a string, needs no check and is streamed.
            unquoted = _unquoted_pattern(closers[-1], at_key=at_key)
            is_string_value = not at_key and (is_raw or character in "\"'")
            stays_string = is_string_value and "string" in types
            if arguments is None or not is_outermost or stays_string:
                yield from self._copy_scalar(sink, unquoted, is_raw=is_raw, under_grammar=under_grammar)
                continue

            # A parameter's name, or a value that may need converting, is read whole first.
            pieces: list[str] = []
            yield from self._copy_scalar(pieces.append, unquoted, is_raw=is_raw, under_grammar=under_grammar)
            text = "".join(pieces)
            if at_key:
                key = _decoded(text)
                arguments.add_key(key)
                sink(held_comma + text)
                types = parameter_types(key, arguments.schema)
            else:
                sink(_converted(text, types))
                types = ANY_TYPE
            held_comma = ""

    def _copy_scalar(
        self, sink: Sink, unquoted: re.Pattern[str], *, is_raw: bool, under_grammar: bool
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
        if not scanner.unread:  # The text ends here, so quotes would make a truncated word look complete.
            sink(text)
            return
        word = text.rstrip()
        trailing_space = text[len(word) :]
        is_key = unquoted is _BARE_KEY
        literal = None if is_key else _scalar(word)
        sink((literal or _quote(word)) + trailing_space)

    def _copy_raw_string(self, sink: Sink, *, under_grammar: bool) -> Reading[None]:
        """Copy a string up to its raw quote, unless that quote belongs to an example of a call within the string.

        `nesting.depth` counts the start markers within the string that no end marker has closed, so it is positive
        inside an example. `nesting.step` updates it and copies one character.
        """
        scanner = self._scanner
        start = self._block_start
        end = self._block_end
        nesting = Nesting(scanner, opener=start, closer=end, final_closers=[end])
        guessed = False  # Whether the string was continued at a quote that may have ended it.
        passed_block_end = False

        def write(text: str) -> None:
            sink(_escape(scanner.sentinels.decode(text)))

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
        if len(digits) != length or int(digits, 16) > sys.maxunicode:
            return "\\\\"
        scanner.advance(1 + length)
        if kind == "u":
            return f"\\u{digits}"
        return json.dumps(chr(int(digits, 16)))[1:-1]  # JSON lacks Python's other escapes. The slice drops the quotes.


class TaggedReader:
    """Reads arguments that are written as one tag for each parameter.

    Args:
        scanner: The text.
        call_format: A format with `TaggedArguments`.

    Attributes:
        finder: Finds the end of each value. Its `start` and `closer` are the markup around a parameter, such as
            `<parameter=` and `</parameter>`. `closer_is_token` says that ordinary text cannot forge the closing tag,
            and `padded` that a line break on each side of a value belongs to the markup.
    """

    def __init__(self, scanner: Scanner, call_format: CallFormat) -> None:
        tags = call_format.arguments
        assert isinstance(tags, TaggedArguments)
        self._scanner = scanner
        self.finder = ValueEndFinder(scanner, call_format)
        # The rest of the opening tag after a parameter's name. DeepSeek has another form of it for strings.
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

    def copy_arguments(self, arguments: Arguments, *, under_grammar: bool) -> Reading[bool]:
        """Copy the parameters that come next as members of an object, and return whether they were complete.

        Args:
            arguments: Receives them, with the types that its schema gives them.
            under_grammar: Whether a grammar guarantees their form.

        Raises:
            DoubtfulCallError: If a key is repeated, or the end of a value is uncertain.
        """
        scanner = self._scanner
        is_indented = scanner.follows_space
        while (yield from scanner.accept(self.finder.start)) or (yield from self._at_bare_key()):
            yield from scanner.accept(self.finder.start)  # The model may have doubled it.
            key = scanner.sentinels.decode((yield from scanner.take(TAG_KEY))).strip().removesuffix("'")
            types = yield from self._read_head_end(parameter_types(key, arguments.schema))
            complete = yield from self._copy_member(
                arguments, key, types, under_grammar=under_grammar, is_indented=is_indented
            )
            if not complete:
                return False
            yield from scanner.accept(self.finder.closer)
        return not (yield from scanner.accept_cut())

    def _read_head_end(self, types: frozenset[str]) -> Reading[frozenset[str]]:
        """Consume the markup between a parameter's name and its value, and return the types that the value may have.

        `types` are the schema's. DeepSeek's markup narrows them with `string="true"` or `string="false"`. If that
        would leave no type, the schema wins.
        """
        scanner = self._scanner
        first_word = self._after_key[:1]
        # While a tag such as GLM's `</arg_key>` comes twice, drop one. A quote is excepted, because in a pattern it
        # also matches the empty text, so that it would always seem to come twice.
        while self.finder.closer_is_token and (yield from scanner.at(first_word * 2)) and first_word != ('"',):
            yield from scanner.accept(first_word)

        if (yield from scanner.accept(self._after_string_key)):
            types = (types & _STRING) or types
        elif (yield from scanner.accept(self._after_key)):
            if self._after_string_key:
                types = (types - _STRING) or types
        else:  # The model has left out a part of the markup.
            yield from scanner.accept(('"', ">"), first_word, self._after_key[1:])

        if self.finder.padded and (yield from scanner.peek()) == "\n":
            scanner.advance(1)
        return types

    def _copy_member(
        self, arguments: Arguments, key: str, types: frozenset[str], *, under_grammar: bool, is_indented: bool
    ) -> Reading[bool]:
        """Copy a value together with its key, and return whether it was complete.

        There are three kinds of value:

        - A wrapper is a JSON object that holds all arguments. Its members are copied, and its own key is dropped.
        - Any other JSON object or array is copied by `JsonReader`, if the schema allows no string. Both are "nested".
        - All else is raw text, which `_RawValue` converts.

        Args:
            arguments: Receives the key and the value.
            key: The parameter's name.
            types: The JSON types that the value may have.
            under_grammar: Whether a grammar guarantees the form.
            is_indented: Whether the model has indented the call's first parameter.
        """
        scanner = self._scanner
        finder = self.finder
        sink = arguments.sink
        raw = _RawValue(sink, types)

        is_wrapper = not under_grammar and arguments.is_wrapper(key) and (yield from scanner.at(("{",)))
        first_character = "" if "string" in types else (yield from scanner.skip_whitespace())
        is_nested = is_wrapper or first_character in _CLOSERS

        def write(text: str) -> None:
            if not is_nested:
                raw.add(scanner.sentinels.decode(text))

        value = Value(
            key,
            sink=write,
            schema=arguments.schema,
            given_keys=arguments.keys,
            may_be_string="string" in types and not is_nested,
            has_indented_opener=is_indented,
        )
        if "string" not in types:
            is_empty = (yield from finder.accept_closing_tags(value)) or (yield from finder.at_closed_end())
            if is_empty:
                return True  # Models write an empty tag for an optional number that they do not want to give.

        # Write the key, and the value if it is JSON.
        if is_wrapper:
            complete = yield from self._json.copy_arguments(arguments, under_grammar=False)
        else:
            comma = ", " if arguments.keys else ""
            arguments.add_key(key)
            sink(f"{comma}{_quote(key)}: ")
            complete = is_nested and (yield from self._json.copy_value(sink))

        # Read up to the closing tag. This is the whole of any other value, and should be only whitespace after JSON.
        if under_grammar:
            is_certain = yield from finder.copy_under_grammar(value)
        else:
            is_certain = yield from finder.copy(value)

        # `complete` says that the value's JSON may be closed, and `is_certain` that its end is not ambiguous.
        if not scanner.unread and scanner.cut_short:
            complete = False
        elif is_nested:
            is_certain = is_certain and value.is_blank  # Text after the JSON must not be lost silently.
        else:
            # Raw text is complete if markup follows it. An ambiguous value is closed even if the text has ended,
            # because `Arguments.retract` can follow only a closed value.
            complete = bool(scanner.unread) or not is_certain
        if not is_nested:
            raw.end(complete=complete)
        if complete and not is_certain:
            raise DoubtfulCallError
        return complete


class _RawValue:
    """Converts the text between a parameter's tags to JSON.

    The text is held back while it may still be a number, a constant, an array or an object that `types` allows.
    Once it can only be a string, it is streamed.
    """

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
        first_character = self._held[0][0]
        may_be_nested = first_character in _CLOSERS and self._types & {"array", "object"}
        if self._types == _STRING or not (may_be_nested or _SCALAR_START.fullmatch("".join(self._held))):
            self._begin_string()

    def end(self, *, complete: bool) -> None:
        """Write the text that is held back. A string gets its closing quote only if it is `complete`."""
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
    """Return whether a text is valid JSON."""
    try:
        from_json(text)
    except ValueError:
        return False
    return True


def _unquoted_pattern(closer: str, *, at_key: bool) -> re.Pattern[str]:
    """Return the pattern of a key or value without quotes, within the brackets that `closer` ends."""
    if at_key:
        return _BARE_KEY
    return _BARE_VALUE_IN_PARENTHESES if closer == ")" else _BARE_VALUE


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
    """Return the JSON of a number or a constant, or None for any other word."""
    return word if _NUMBER.fullmatch(word) else _CONSTANTS.get(word)


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _escape(text: str) -> str:
    return _quote(text)[1:-1]
