"""Convert a call's arguments to JSON text while they are generated.

Valid JSON of the right types passes through unchanged. Each function returns whether the arguments were complete. If
they were not, the JSON is left open, so that no client takes the start of a file for the whole.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from functools import partial

from pydantic_core import from_json

from segue_ingress.tools.formats import CallFormat, TaggedArguments
from segue_ingress.tools.scanner import Pattern, Reading, Scanner, Sink, pattern
from segue_ingress.tools.value_types import ANY_TYPE, Schema, declarations, parameter_types, type_of

_WHITESPACE = re.compile(r"\s+")
_PLAIN_CHARACTERS = re.compile(r"""[^"'\\\x00-\x1f]+""")
_HEX_DIGITS = re.compile(r"[0-9a-fA-F]{0,8}")
_BARE_KEY = re.compile(r".[^:{}<\n]{0,1024}")
_BARE_VALUE = re.compile(r".[^,{}\[\]<`\n]{0,1024}")
_TAG_KEY = re.compile(r'[^<>"\n]{0,256}')
_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_SCALAR_START = re.compile(r"\s{0,64}([\w.+-]{1,1024}\s{0,64})?")
# Templates that print a value with Jinja's `string` filter teach the model Python's spelling.
_CONSTANTS = {"true": "true", "True": "true", "false": "false", "False": "false", "null": "null", "None": "null"}
_CLOSERS = {"{": "}", "[": "]"}
_STRING = frozenset({"string"})


def copy_json(
    scanner: Scanner,
    sink: Sink,
    stops: Sequence[Pattern],
    parameters: Schema,
    *,
    raw_quote: str = "",
    python: bool = False,
) -> Reading[bool]:
    """Copy the object or array that comes next, supplying missing quotes and escapes, and dropping trailing commas.

    Args:
        scanner: The text, positioned at an opening bracket.
        sink: Receives the JSON.
        stops: Markup that ends the value outside a string. Brackets that are still open there are closed.
        parameters: The object's schema. A member is converted if its quotes are all that gives it the wrong type.
        raw_quote: As in `JsonArguments`.
        python: Whether strings may use Python's escapes.
    """
    closers: list[str] = []
    at_key, types = False, ANY_TYPE
    while character := (yield from scanner.peek()):
        is_raw = bool(raw_quote) and (yield from scanner.at((raw_quote,)))
        if not is_raw and (yield from scanner.at(*stops)):
            sink("".join(reversed(closers)))
            return True
        if (yield from scanner.at((",", "}"), (",", "]"))):
            scanner.advance(1)
        elif character in "{[]},:":
            sink(scanner.advance(1))
            if character in _CLOSERS:
                closers.append(_CLOSERS[character])
            elif character in "]}" and closers.pop() and not closers:
                return True
            at_key = character in "{," and closers[-1] == "}"
        else:
            copy = partial(_copy_scalar, scanner, raw_quote if is_raw else "", at_key=at_key, python=python)
            is_string = is_raw or character in "\"'"
            if len(closers) > 1 or (is_string and not at_key and "string" in types):
                yield from copy(sink)
            else:
                pieces: list[str] = []
                yield from copy(pieces.append)
                text = "".join(pieces)
                sink(text if at_key else _converted(text, types))
                types = parameter_types(text.strip()[1:-1], parameters) if at_key else ANY_TYPE
        yield from scanner.copy(_WHITESPACE, sink)
    return False


def _copy_scalar(scanner: Scanner, raw_quote: str, sink: Sink, *, at_key: bool, python: bool) -> Reading[None]:
    """Copy a key, string, number or constant. `raw_quote` is set if it begins with one."""
    if raw_quote:
        yield from scanner.accept((raw_quote,))
        sink('"')
        yield from scanner.copy_until([(raw_quote,)], lambda text: sink(_escape(text)))
        if (yield from scanner.accept((raw_quote,))):
            sink('"')
    elif scanner.unread[0] in "\"'":
        yield from copy_string(scanner, sink, python=python)
    else:
        text = yield from scanner.take(_BARE_KEY if at_key else _BARE_VALUE)
        word = text.rstrip()
        literal = None if at_key else _scalar(word)
        sink((literal or _quote(word)) + text[len(word) :] if scanner.unread else text)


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


def copy_string(scanner: Scanner, sink: Sink, *, python: bool = False) -> Reading[bool]:
    """Copy the string whose opening quote comes next. A backslash that begins no escape stands for itself."""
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
        sink((yield from _read_escape(scanner, quote, python)) if character == "\\" else _escape(character))


def _read_escape(scanner: Scanner, quote: str, python: bool) -> Reading[str]:
    """Return the JSON for the escape whose backslash was just consumed."""
    kind = yield from scanner.peek()
    if kind and kind in '"\\/bfnrt':
        return "\\" + scanner.advance(1)
    if kind == quote:
        return scanner.advance(1)
    length = {"u": 4, "x": 2 * python, "U": 8 * python}.get(kind)
    digits = (yield from scanner.look(_HEX_DIGITS, 1))[:length] if length else ""
    if len(digits) != length or not digits or int(digits, 16) > 0x10FFFF:
        return "\\\\" if kind else ""
    scanner.advance(1 + len(digits))
    return f"\\u{digits}" if kind == "u" else json.dumps(chr(int(digits, 16)))[1:-1]


class TaggedReader:
    """Reads arguments that are written as one tag for each parameter.

    Nothing in a value is escaped. A value therefore ends only where its closing tag is followed by more markup of the
    call, and a file's text may contain that tag anywhere else.

    Args:
        scanner: The text.
        call_format: A format with `TaggedArguments`.
        exact: Whether a grammar guarantees the form. Otherwise the model may have left a closing tag out.

    Attributes:
        start: The markup that begins a parameter.
    """

    def __init__(self, scanner: Scanner, call_format: CallFormat, *, exact: bool) -> None:
        tags = call_format.arguments
        assert isinstance(tags, TaggedArguments)
        before_key, after_key = tags.head.split("%s")
        self.start = pattern(before_key)
        self._scanner = scanner
        self._after_key = pattern(after_key)
        self._after_string_key = pattern(tags.string_head.partition("%s")[2])
        self._padded = after_key.endswith("\n")
        self._tail = pattern(tags.tail)
        call_ends = [end for end in (call_format.tail, call_format.end_marker) if end]
        ends = [pattern(tags.tail, following) for following in (before_key, *call_ends)]
        if not exact:
            next_head = pattern(call_format.tail, call_format.separator or "", call_format.head.partition("%s")[0])
            ends += [pattern(*call_ends, call_format.start_marker), next_head]
        self._value_ends = [*map(_on_new_line, ends), *ends] if self._padded else ends
        next_start = _on_new_line(self.start) if tags.tail.endswith("\n") else self.start
        self._early_start = () if exact else next_start

    def copy(self, sink: Sink, parameters: Schema) -> Reading[bool]:
        """Copy the parameters that come next as one object, with the types that the tool's schema gives them."""
        scanner = self._scanner
        seen = set[str]()

        def is_due(key: str) -> bool:
            return key not in seen and bool(declarations(key, parameters))

        sink("{")
        while (yield from scanner.accept(self.start)):
            key = (yield from scanner.take(_TAG_KEY)).strip().removesuffix("'")
            types = yield from self._read_head_end(parameter_types(key, parameters))
            sink(f"{', ' if seen else ''}{_quote(key)}: ")
            seen.add(key)
            if not (yield from self._copy_value(sink, types, is_due)):
                return False
            # Where a limit ends the text, what looks like the call's end may be a part of the value.
            if not (yield from scanner.accept(self._tail)) and scanner.cut_short:
                scanner.advance(len(scanner.unread))
                return False
        if (yield from scanner.accept_cut()):
            return False
        sink("}")
        return True

    def _read_head_end(self, types: frozenset[str]) -> Reading[frozenset[str]]:
        """Consume the rest of a parameter's head, and narrow `types` by it. The schema wins a contradiction."""
        scanner = self._scanner
        if (yield from scanner.accept(self._after_string_key)):
            types = types & _STRING or types
        elif not (yield from scanner.accept(self._after_key)):
            if not (yield from scanner.accept(pattern('">'))):  # The model left out a part of the head.
                yield from scanner.accept(self._after_key[:1])
        elif self._after_string_key:
            types = types - _STRING or types
        if self._padded and (yield from scanner.peek()) == "\n":
            scanner.advance(1)
        return types

    def _copy_value(self, sink: Sink, types: frozenset[str], is_due: Callable[[str], bool]) -> Reading[bool]:
        scanner = self._scanner
        if "string" not in types and (yield from scanner.skip_whitespace()) in _CLOSERS:
            complete = yield from copy_json(scanner, sink, self._value_ends, {}, python=True)
            # Text after the value is passed on, since invalid JSON tells the model more than a silent loss.
            yield from self._copy_text(lambda text: sink("".join(text.split())), is_due)
            return complete
        value = _RawValue(sink, types)
        yield from self._copy_text(value.add, is_due)
        value.end(complete=bool(scanner.unread))
        return bool(scanner.unread)

    def _copy_text(self, sink: Sink, is_due: Callable[[str], bool]) -> Reading[None]:
        """Copy up to the value's end, or up to the head of a parameter that the tool declares and the call lacks."""
        scanner = self._scanner
        while True:
            yield from scanner.copy_until([*self._value_ends, self._early_start], sink)
            key_start = (yield from scanner.match(self._early_start)) if self._early_start else None
            if key_start is None or is_due((yield from scanner.look(_TAG_KEY, key_start))):
                return
            sink(scanner.advance(1))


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
            if literal := _literal(text, self._types) if "string" in self._types else _literal(text.strip(), ANY_TYPE):
                self._sink(literal)
                return
            self._begin_string()
        if complete:
            self._sink('"')

    def _begin_string(self) -> None:
        self._is_string = True
        self._sink('"' + _escape("".join(self._held)))


def _literal(text: str, types: frozenset[str]) -> str | None:
    """Return the JSON of `text` if it spells a value of one of `types` other than a string."""
    literal = text if text[:1] in _CLOSERS else _scalar(text)
    try:
        return literal if literal and type_of(from_json(literal, allow_inf_nan=False)) in types else None
    except ValueError:
        return None


def _on_new_line(words: Pattern) -> Pattern:
    return ("\n" + words[0], *words[1:])


def _scalar(word: str) -> str | None:
    return word if _NUMBER.fullmatch(word) else _CONSTANTS.get(word)


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _escape(text: str) -> str:
    return _quote(text)[1:-1]
