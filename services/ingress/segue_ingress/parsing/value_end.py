"""Find where an argument's value ends, in call formats that write each parameter between tags.

Nothing in such a value is escaped, so it may contain the closing tag itself, and models also omit, repeat or misspell
tags. If the end is ambiguous, the call is doubtful.

A value ends at a closing tag that closes nothing within the value, if more markup of the call follows. These examples
are the text after Qwen3-Coder's `<parameter=path>`, with `|` for a line break. END is `</tool_call>` as one control
token, which ordinary text cannot forge, whereas the other tags are ordinary text:

    a.py|</parameter>|</function>|END                  "a.py"
    a.py|</parameter>|</function>|</function>|END      "a.py", because surplus closing tags are markup
    a.py|</function>|END                               "a.py", because the closing tag was evidently left out
    5|  </parameter>|</parameter>|</function>|END      "5|  </parameter>", because an indented tag is text
    <parameter=x>1</parameter>|</parameter>|...        "<parameter=x>1</parameter>", because the first tag is matched
    a.py|</path>|</function>|END                       doubtful: `</path>` is text, or a misspelt closing tag
    a.py|</parameter>|more|</function>|END             doubtful: the value may have ended before "more"

SECURITY.md, "Tool calls", lists the outputs that no parser can tell apart.

These are the names of the markup. A block holds one or more calls:

    <tool_call>   <function=f>   <parameter=   path>a.py   </parameter>   </function>   </tool_call>
    block start   call head      start                     closer         call tail     block end
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, field
from enum import Enum, auto

from segue_ingress.conversation.formats import CallFormat, TaggedArguments
from segue_ingress.parsing.nesting import Nesting, Search
from segue_ingress.parsing.scanner import GAP, Pattern, Reading, Scanner, Sink
from segue_ingress.parsing.sentinels import MARKERS
from segue_ingress.parsing.value_types import Schema, alternatives, is_declared

TAG_KEY = re.compile(rf'[^<>"\n{MARKERS}]{{0,256}}')
"""Matches a parameter's name within its tag."""

_MAX_SURPLUS_TAGS = 16
_KEPT_LINE_CHARACTERS = 64
_TAG_OR_TOKEN = re.compile(rf"(?:[{MARKERS}]|<[^<>\n]{{0,64}}>?)?")
_CLOSING_TAG = re.compile(r"</[^<>]{0,64}>\Z")
_INDENTATION = re.compile(r"\n[ \t]+\Z")


class _Verdict(Enum):
    """Whether a value ends at a piece of markup."""

    NO_END = auto()  # No value could end at this markup, so it belongs to the value.
    ENDS_LATER = auto()  # A value could end here, but this value's own closing tag is still to come.
    ENDS_HERE = auto()
    UNDECIDED = auto()  # Either of the last two is possible. The value continues, as a guess.


@dataclass
class Value:
    """A value while it is being read.

    Attributes:
        key: The parameter's name.
        sink: Receives the text.
        schema: The tool's schema.
        given_keys: The keys of the call so far.
        may_be_string: Whether the schema allows a string. Otherwise whitespace around the value means nothing.
        has_indented_opener: Whether the model has indented the call's first `<parameter=`. Indentation is then no sign
            that a tag belongs to the value.
        is_blank: Whether the text so far is only whitespace.
        may_have_ended: Whether the text has passed a closing tag that may have been the value's own.
        keeps_closing_tags: Whether tags that looked surplus have turned out to close elements of the value.
        last_line: The end of the text's last line so far.
    """

    key: str
    sink: Sink
    schema: Schema
    given_keys: Collection[str]
    may_be_string: bool
    has_indented_opener: bool
    is_blank: bool = True
    may_have_ended: bool = False
    keeps_closing_tags: bool = False
    last_line: str = ""
    _pieces: list[str] = field(default_factory=list)
    _last_non_blank: str = "\n"  # The last one that is neither a space nor a tab. It may be a line break.

    def add(self, text: str) -> None:
        """Append non-empty text, and pass it to the sink."""
        self._pieces.append(text)
        self.last_line = (self.last_line + text).rpartition("\n")[2][-_KEPT_LINE_CHARACTERS:]
        self._last_non_blank = text.rstrip(" \t")[-1:] or self._last_non_blank
        self.is_blank = self.is_blank and text.isspace()
        self.sink(text)

    @property
    def text(self) -> str:
        return "".join(self._pieces)

    @property
    def ends_in_indentation(self) -> bool:
        """Whether the last line so far consists of spaces or tabs that belong to a string, and not to the markup."""
        is_indentation = bool(self.last_line) and self._last_non_blank == "\n"
        return is_indentation and self.may_be_string and not self.has_indented_opener

    @property
    def ends_line_or_tag(self) -> bool:
        """Whether only spaces or tabs have followed the start of a line or the end of a tag."""
        return self._last_non_blank in "\n>"

    @property
    def any_key_may_follow(self) -> bool:
        """Whether the tool expects parameters that it does not declare."""
        declares_keys = any(node.get("properties") for node in alternatives(self.schema, self.schema))
        return not declares_keys or bool(self.schema.get("additionalProperties"))

    def is_missing(self, key: str | None) -> bool:
        """Return whether the tool declares a parameter that the call still lacks."""
        return key is not None and key not in self.given_keys and is_declared(key, self.schema)


class ValueEndFinder:
    """Copies values from a scanner up to their end.

    Args:
        scanner: The text.
        call_format: A format with `TaggedArguments`.

    Attributes:
        start: The markup that begins a parameter, such as `<parameter=`.
        closer: The closing tag of a value, such as `</parameter>`.
        closer_is_token: Whether that tag contains a control token, so that ordinary text cannot forge it.
        forgeable: Whether the tags are ordinary text while the block end is a control token, as in Qwen3-Coder.
        padded: Whether a line break on each side of a value belongs to the markup.
        ends: The markup at which a value may end.
    """

    def __init__(self, scanner: Scanner, call_format: CallFormat) -> None:
        tags = call_format.arguments
        assert isinstance(tags, TaggedArguments)
        pattern = scanner.pattern
        sentinels = scanner.sentinels

        # The comments show Qwen3-Coder's markup. `tags.head` and `tags.tail` are the texts before and after a value.
        before_key, after_key = tags.head.split("%s")  # `<parameter=` and `>\n`
        block_start = pattern(call_format.start_marker)  # `<tool_call>`
        block_end = pattern(call_format.end_marker)  # `</tool_call>`
        call_tail = pattern(call_format.tail)  # `</function>`
        call_head = pattern(call_format.head.partition("%s")[0])  # `<function=`

        self.start = pattern(before_key)
        self.closer = pattern(tags.closer)
        self.closer_is_token = sentinels.has_token(tags.closer)
        self.forgeable = sentinels.has_token(call_format.end_marker) and not self.closer_is_token
        self.padded = after_key.endswith("\n")
        self._scanner = scanner
        self._tags = tags
        self._block_markers = (block_start, block_end)
        # `<tool_call>` spelled in ordinary tokens, which shows that a value contains an example of a call.
        self._spelled_block_start: Pattern = (call_format.start_marker,) if self.forgeable else ()
        # `<parameter`, which also begins an XML element such as `<parameter name="x">`.
        self._element_opener = pattern(sentinels.encode(tags.opener).rstrip(">"))
        # A grammar ends a value at its closing tag. If that is ordinary text, another tag must follow.
        self._grammar_end = (sentinels.encode(tags.tail) + ("" if self.closer_is_token else "<"),)

        # Each list below holds the alternative forms of one piece of markup.

        # A stray is markup that makes the end doubtful if it stands in a value that has opened no parameter.
        if self.closer_is_token:
            key_closer = self.closer[:2]  # The `</｜DSML｜` with which each of DeepSeek's closing tags begins.
            if sentinels.has_token(after_key):
                key_closer = pattern(after_key)[:1]  # GLM's `</arg_key>`.
            self._strays = [self.closer, self._element_opener, key_closer]
        else:
            # In ordinary text it takes two closing tags in a row, because a single one may be a fragment of XML.
            self._strays = [self.closer + self.closer]

        # `</function></tool_call>`, and the other ways in which a call can end.
        call_ends = (call_tail + block_end, call_tail + block_start, call_tail + call_head, block_end)
        self._call_end = [end for end in call_ends if end]

        # `</parameter>` and then `<parameter=` or the end of the call, which is the usual end of a value. If the tags
        # are `forgeable`, `</function>` alone is not enough to show the end of the call.
        after_closer = self._call_end if self.forgeable else [call_tail, block_end]
        self._closer_then_markup = [self.closer + markup for markup in (self.start, *after_closer) if markup]

        # That usual end, and `</parameter>` alone, each with or without the line break that pads the value.
        self._padded_closer_then_markup = list(self._closer_then_markup)
        self._padded_closer = [self.closer]
        if self.padded:
            self._padded_closer_then_markup += map(_on_new_line, self._closer_then_markup)
            self._padded_closer.append(_on_new_line(self.closer))

        # If the model leaves the closing tag out, the value ends where the next call or parameter begins. If the format
        # writes a line break after the closing tag, that line break is still markup.
        separator = pattern(call_format.separator or "")
        self._next_call = [call_tail + block_end + block_start, call_tail + separator + call_head]
        self._next_parameter = self.start
        if tags.tail.endswith("\n"):
            self._next_call += [_on_new_line(end) for end in self._next_call]
            self._next_parameter = _on_new_line(self.start)
        self.ends = [*self._padded_closer, *self._next_call]

    def nesting(self) -> Nesting:
        """Return a new count of this format's tags."""
        # In GLM's format, a parameter begins with the key's tag, and not with the value's.
        begins_with_opener = self._element_opener[0] in self.start[0]  # As `<parameter` is a part of `<parameter=`.
        opener = self._element_opener if begins_with_opener else self.start
        return Nesting(self._scanner, opener, self.closer, self._closer_then_markup, self._block_markers)

    def copy(self, value: Value) -> Reading[bool]:
        """Copy up to the value's end, and return whether that end is certain.

        The loop stops at each piece of markup, and decides whether the value ends there or includes it.
        """
        scanner = self._scanner
        nesting = self.nesting()
        stops = [*self.ends, self._next_parameter, self._spelled_block_start, *nesting.tags, *self._strays]
        guessed = False  # Whether the value was continued at a place where it may have ended.
        has_stray = False
        while (yield from scanner.copy_until(stops, value.add)):
            # The usual end: a closing tag, and then another parameter or the end of the call.
            is_nested = nesting.depth > 0 or nesting.blocks > 0
            is_markup = not is_nested and not self._at_indented_tag(value)
            if is_markup and (yield from self.accept_closing_tags(value)):
                return not has_stray

            verdict = yield from self._judge(nesting, value)
            if verdict is _Verdict.ENDS_HERE:
                break
            if verdict is _Verdict.UNDECIDED:
                guessed = True

            # The markup belongs to the value. Record any doubt that it raises, and move past its first character.
            if verdict is _Verdict.NO_END and is_markup and (yield from scanner.at(*self._strays)):
                has_stray |= not (yield from nesting.at_opener())
            if not nesting.blocks and (yield from scanner.at(self.closer)):
                value.may_have_ended = True
            elif (yield from scanner.at(self._spelled_block_start)):
                value.may_have_ended = False  # A real call would begin with the marker's token.
            yield from nesting.step(value.add)

        if has_stray:
            return False
        return (yield from self._is_unusual_end_certain(nesting, value, guessed=guessed))

    def _is_unusual_end_certain(self, nesting: Nesting, value: Value, *, guessed: bool) -> Reading[bool]:
        """Return whether a value certainly ends here, although `accept_closing_tags` has not accepted this end."""
        # A tag or block that is still open within the value may be that of a later parameter or call, which the value
        # has swallowed.
        swallowed_parameter = nesting.depth and (guessed or self.closer_is_token)
        swallowed_call = nesting.blocks and (nesting.depth or value.may_have_ended)
        if swallowed_parameter or swallowed_call:
            return False
        if not (yield from self._scanner.at(*self._padded_closer)):
            return not self._may_contain_its_closer(value)
        if self._lacks_padding():
            # This tag may belong to the value, whose own closing tag the model has then left out.
            return not (nesting.depth or value.ends_in_indentation)
        return True

    def copy_under_grammar(self, value: Value) -> Reading[bool]:
        """Copy up to where a grammar has ended the value. That end is certain, so the result is always True.

        The value ends at the first closing tag, which "<" must follow if that tag is ordinary text. The exception is a
        tag that closes an element which the value has opened at the start of a line or after another tag. The grammar
        has the same rule, in `grammars.tagged_strings`, and the two must change together.
        """
        scanner = self._scanner
        nesting = Nesting(scanner, self._element_opener, self.closer, final_closers=())
        is_open = False  # Whether the value has opened an element with the same tag as its own.
        while (yield from scanner.copy_until([self._grammar_end, *nesting.tags], value.add)):
            if not is_open and (yield from scanner.at(self._grammar_end)):
                break
            if (yield from scanner.at(self.closer)):
                is_open = False
            elif value.ends_line_or_tag and not self.closer_is_token:
                # A tag that prose only mentions, such as one in backticks, opens no element.
                is_open |= yield from nesting.at_opener(or_mention=False)
            value.add(scanner.advance(1))
        return True

    def at_closed_end(self) -> Reading[bool]:
        """Return whether a closing tag comes next, and directly after it a parameter or the end of the call."""
        return (yield from self._scanner.at(*self._padded_closer_then_markup))

    def accept_closing_tags(self, value: Value) -> Reading[bool]:
        """Consume a value's closing tag and any surplus ones, and return whether it did.

        They are consumed only if the call's end follows them, or a declared parameter that the call still lacks.
        """
        scanner = self._scanner
        position = yield from self._closer_end()
        if position is None or value.keeps_closing_tags:
            return False

        # Collect the closing tags between the first one and the rest of the call.
        surplus: list[str] = []
        while True:
            gap = yield from scanner.look(GAP, position)
            position += len(gap)
            if (yield from self._call_continues(value, position)):
                break
            tag = yield from scanner.look(_TAG_OR_TOKEN, position)
            is_closing_tag = _CLOSING_TAG.match(scanner.sentinels.decode(tag))
            if not is_closing_tag or _INDENTATION.search(gap) or len(surplus) == _MAX_SURPLUS_TAGS:
                return False
            if self._lacks_padding() and gap and tag == self._tags.closer:
                return False  # This tag stands where the format puts the closing tag, and the first one does not.
            surplus.append(tag)
            position += len(tag)

        # A tag is not surplus if it closes an element that the value has opened.
        if not self.closer_is_token and any(_count_open(value.text, tag) > 0 for tag in surplus):
            value.keeps_closing_tags = True  # Counting again at each later tag would take quadratic time.
            return False
        scanner.advance(position)
        return True

    def _call_continues(self, value: Value, position: int) -> Reading[bool]:
        """Return whether the call's end or a missing parameter begins at a position of the unread text."""
        for end in self._call_end:
            if (yield from self._scanner.match(end, position)) is not None:
                return True
        return value.is_missing((yield from self._key_after(self.start, position)))

    def _judge(self, nesting: Nesting, value: Value) -> Reading[_Verdict]:
        """Decide whether the value ends at the markup that comes next. Nothing is consumed."""
        if (yield from self.at_closed_end()):
            return (yield from self._judge_closer(nesting, value))
        if (yield from self._scanner.at(*self._next_call)):
            return (yield from _judge_by_lookahead(nesting))
        return (yield from self._judge_opener(nesting, value))

    def _judge_closer(self, nesting: Nesting, value: Value) -> Reading[_Verdict]:
        """Return the verdict at a closing tag that a parameter or the end of the call follows."""
        closer_end = yield from self._closer_end()
        assert closer_end is not None
        gap = yield from self._scanner.look(GAP, closer_end)
        key = yield from self._key_after(self.start, closer_end + len(gap))
        # An unexpected parameter is one that the call already has, or that the tool does not take.
        is_unexpected = key is not None and not (value.is_missing(key) or value.any_key_may_follow)

        if nesting.depth:
            # An unexpected parameter is probably the next element of an XML file. It gets no lookahead, because one at
            # each element would keep the file from streaming.
            if is_unexpected:
                return _Verdict.UNDECIDED
            return (yield from _judge_by_lookahead(nesting))
        if is_unexpected and value.may_be_string and not self.closer_is_token:
            # The value may be a fragment of XML that reaches from one element into the next.
            if self._at_indented_tag(value):
                return _Verdict.NO_END
            begins_with_closer = value.is_blank and not self._at_line_break()
            opener_is_text = _INDENTATION.search(gap) and not value.has_indented_opener
            if begins_with_closer or opener_is_text:
                return _Verdict.UNDECIDED
        return _Verdict.ENDS_HERE

    def _judge_opener(self, nesting: Nesting, value: Value) -> Reading[_Verdict]:
        """Return the verdict where another parameter may begin, although the value has had no closing tag."""
        key = yield from self._key_after(self._next_parameter)
        begins_line = key is not None
        if not begins_line:
            key = yield from self._key_after(self.start)

        if key == value.key and value.is_blank and not self._at_indented_tag(value):
            return _Verdict.UNDECIDED  # The model may have doubled the value's opening tag.
        if value.is_missing(key) and (begins_line or (yield from nesting.at_opener(or_mention=False))):
            return (yield from _judge_by_lookahead(nesting))
        may_follow_closer = value.may_have_ended or "</" in value.last_line
        if begins_line and (may_follow_closer or value.any_key_may_follow):
            return _Verdict.UNDECIDED  # This may be a parameter that the tool does not declare.
        return _Verdict.NO_END

    def _may_contain_its_closer(self, value: Value) -> bool:
        """Return whether a value that has ended without a closing tag may have passed that tag, or a misspelt one."""
        text = self._scanner.sentinels.decode(value.text)
        if self.padded and value.may_be_string and text.endswith("\n"):
            return True  # The empty line may be all that is left of the tag.
        text = text.rstrip()
        if self._tags.closer in text:
            return True
        last_tag = _CLOSING_TAG.search(text)
        if last_tag and _count_open(text, last_tag[0]) == 0:
            return False  # The value ends with a balanced element of its own.
        last_line = text.rpartition("\n")[2]
        return "</" in last_line or last_line.endswith(">") or self._tags.closer.strip("<>") in last_line

    def _at_indented_tag(self, value: Value) -> bool:
        """Return whether the next tag is indented, and so belongs to the value. A control token is always markup."""
        return value.ends_in_indentation and not self.closer_is_token and not self._at_line_break()

    def _lacks_padding(self) -> bool:
        """Return whether the line break is missing that the format puts before the closing tag."""
        return self.padded and not self._at_line_break()

    def _at_line_break(self) -> bool:
        return self._scanner.unread.startswith("\n")

    def _closer_end(self) -> Reading[int | None]:
        """Return the end of the closing tag in the unread text, if that tag comes next."""
        for closer in self._padded_closer:
            end = yield from self._scanner.match(closer)
            if end is not None:
                return end
        return None

    def _key_after(self, words: Pattern, start: int = 0) -> Reading[str | None]:
        """Return the parameter's name that follows `words` at `start` of the unread text, or None without them."""
        end = yield from self._scanner.match(words, start)
        return None if end is None else (yield from self._scanner.look(TAG_KEY, end))


def _judge_by_lookahead(nesting: Nesting) -> Reading[_Verdict]:
    """Let a value end here unless a closing tag follows that closes nothing, and so must be the value's own."""
    search = yield from nesting.find_unmatched_closer()
    if search is Search.FOUND:
        return _Verdict.ENDS_LATER
    if search is Search.NOT_FOUND:
        return _Verdict.ENDS_HERE
    return _Verdict.UNDECIDED


def _count_open(text: str, closing_tag: str) -> int:
    """Return how many more times a text opens the XML element of `closing_tag` than it closes that element."""
    name = closing_tag.removeprefix("</").removesuffix(">")
    openers = re.findall(rf"<{re.escape(name)}(?:\s[^<>]*)?(?<!/)>", text)
    return len(openers) - text.count(closing_tag)


def _on_new_line(words: Pattern) -> Pattern:
    return ("\n" + words[0], *words[1:])
