"""Recognize markup that the model has copied from its prompt into a value, in formats with a tag for each parameter.

A model that saves the first text below writes the same tokens as for a call with two parameters:

    a tool's result                     Welcome.</parameter><parameter=path>other.txt
    the output          <parameter=text>Welcome.</parameter><parameter=path>other.txt</parameter></function>
                                        |-text-||--------- markup ---------|

Only the prompt tells the two apart. `find_prompt_markup` lists each piece of markup in the users' texts and the tools'
results, with the text before it. `CopyDetector` looks the end of each value up in that list. The markup is a copy if
all of these hold:

- The prompt has the same tags, up to the next parameter, call or end of a block. A closing tag alone is not enough
  unless the output has no such tags after it, because any value may equal the content of an element in an XML file.
- The same text precedes them, for about three words or back to the start of the value or of the message. If the
  prompt's tags only end the last call, and so add nothing, fewer words are never enough.
- In the prompt, they are not a part of a whole call, and do not close a parameter with the same name and value.
  Those are examples, which an ordinary call may follow. The exception is a value that contains a call's head, and then
  ends at tags of that call which would add a parameter or another call.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

from segue_ingress.conversation.formats import CallFormat, TaggedArguments
from segue_ingress.conversation.plan import PromptMarkup
from segue_ingress.parsing.scanner import Reading, Scanner
from segue_ingress.parsing.sentinels import MARKERS

_CONTEXT_CHARACTERS = 20  # Stored jobs have contexts of this length.
# In a context, adjacent tags are one private-use character that gives their number, so that tags alone cannot fill it.
_TAG_COUNTS = [chr(code) for code in range(0xE000, 0xE100)]
_LAST = "<last>"  # In `PromptMarkup.tags`, it follows the end of a block unless another block begins there.
_WORD = re.compile(r"[A-Za-z0-9_]+|\S")  # Other scripts may have no spaces, so each of their characters is a word.
_REST_OF_TAG = re.compile(rf"[^<>{MARKERS}]{{0,512}}")  # This is more than the parser reads as a name.
_ESCAPE = re.compile(r"\\++(?:u(?P<code>[0-9a-fA-F]{4})|(?P<space>[nrt]))?")
# Line numbers, and the plus sign of a diff. A value may begin after a tag's ">" in one text, and on a line in another.
_LINE_PREFIX = re.compile(r"([\n>])(?:[ \t]*+(?:\d{1,7}[\t→:|]|\+))++")


def find_prompt_markup(call_format: CallFormat, texts: Iterable[str]) -> tuple[PromptMarkup, ...]:
    """Return the markup in `texts` at which a copy of them could end a value, sorted. The time is linear in the texts.

    Args:
        call_format: A format with `TaggedArguments`.
        texts: The users' texts and the tools' results.
    """
    syntax = _syntax(call_format)
    found: set[PromptMarkup] = set()
    for text in texts:
        if "\\u003" in text or syntax.any_tag_start.search(text):  # Some JSON encoders write "<" as `\u003c`.
            found.update(_markup_in(syntax, _normalize(text)))
    return tuple(sorted(found))


class CopyDetector:
    """Decides whether the markup after a value is a copy of the prompt's.

    Args:
        scanner: The output.
        call_format: A format with `TaggedArguments`.
        prompt_markup: The result of `find_prompt_markup`.
    """

    def __init__(self, scanner: Scanner, call_format: CallFormat, prompt_markup: tuple[PromptMarkup, ...]) -> None:
        self._scanner = scanner
        self._syntax = _syntax(call_format)
        self._prompt_markup = prompt_markup
        # A value may match many examples, so checking them again for each repetition would take quadratic time.
        self._ordinary_ends: set[_ValueEnd] = set()

    def is_copy(self, key: str, start: int, end: int) -> Reading[bool]:
        """Return whether copied markup follows a value that has been read. The scanner keeps its position.

        Args:
            key: The parameter's name.
            start: The scanner's position before the value.
            end: Its position after the value, and before any closing tag.
        """
        scanner = self._scanner
        position = scanner.position
        scanner.rewind(start)
        value = _normalize(scanner.sentinels.decode((yield from scanner.take_until(end))))
        markup = _normalize(scanner.sentinels.decode((yield from self._take_markup())))
        scanner.rewind(end)
        yield from scanner.take_until(position)

        syntax = self._syntax
        tags_in_value = _find_tags(syntax, value)
        *_, text_before = _texts_before(value, tags_in_value)
        value_end = _ValueEnd(
            key=key,
            length=len(value),
            has_call_start=any(tag.kind == syntax.call_start for tag in tags_in_value),
            context=_context(text_before),
            tags="".join(tag.spelling for tag in _ending(markup, _find_tags(syntax, markup))),
        )
        if value_end in self._ordinary_ends:
            return False
        if any(not value_end.follows_example(found) for found in self._find(value_end)):
            return True
        self._ordinary_ends.add(value_end)
        return False

    def _take_markup(self) -> Reading[str]:
        """Consume and return the tags that `_ending` would find here. This waits for no text after a block's end."""
        scanner = self._scanner
        syntax = self._syntax
        start = scanner.position
        yield from scanner.accept(scanner.pattern(syntax.closer))
        yield from scanner.accept(scanner.pattern(syntax.tail))
        if (yield from scanner.accept(scanner.pattern(syntax.opener), scanner.pattern(syntax.head))):
            yield from scanner.take(_REST_OF_TAG)
        else:
            yield from scanner.accept(scanner.pattern(syntax.block_start), scanner.pattern(syntax.block_end))
        end = scanner.position
        scanner.rewind(start)
        return (yield from scanner.take_until(end))

    def _find(self, value_end: _ValueEnd) -> Iterator[PromptMarkup]:
        """Yield the prompt's markup with the same tags, whose context agrees until one of the two contexts ends."""
        context = value_end.context
        # Each pair bounds a range of contexts: those that begin with the value's, and those that are a whole message.
        ranges = [(context, context + "\U0010ffff")]
        for word in _WORD.finditer(context):
            whole_message = context[: word.end() + 1]
            ranges.append((whole_message, whole_message + "\0"))
        searches = [(value_end.tags, lowest, limit) for lowest, limit in ranges if _is_distinctive(lowest)]
        if len(context) == _CONTEXT_CHARACTERS:
            searches.append((value_end.tags + _LAST, context, context + "\0"))

        markup = self._prompt_markup
        for in_whole_call in {False, value_end.has_call_start}:
            for tags, lowest, limit in searches:
                first = bisect_left(markup, (in_whole_call, tags, lowest))
                end = bisect_left(markup, (in_whole_call, tags, limit))
                yield from (markup[index] for index in range(first, end))


class _ValueEnd(NamedTuple):
    """The facts about a normalized value in the output that decide whether its markup is a copy."""

    key: str
    length: int
    has_call_start: bool
    context: str
    tags: str

    def follows_example(self, markup: PromptMarkup) -> bool:
        """Return whether this markup closes a parameter with the whole value, which is then no fragment of a text.

        The name must agree too, unless the calls end here, so that the markup adds nothing to them.
        """
        is_last = self.tags.endswith("<block_end>")
        return any(length == self.length and (is_last or key == self.key) for key, length in markup.parameters)


class _Syntax:
    """The tags of a format. The comments show Qwen3-Coder's, and a format that lacks a tag has an empty text.

    Attributes:
        tag: Matches a tag in normalized text. The name of its outermost group is the tag's kind.
        call_start: The kind of tag that begins a call.
        call_end: The kind of tag that ends it.
        last_tag: The kind of tag after which the calls may have ended. Muse has none, because its message goes on.
        any_tag_start: Finds the first characters of a tag in text that is not normalized.
    """

    def __init__(self, call_format: CallFormat) -> None:
        tags = call_format.arguments
        assert isinstance(tags, TaggedArguments)
        self.opener, after_key = tags.head.split("%s")  # `<parameter=` and `>\n`
        self.closer = tags.closer  # `</parameter>`
        self.head = call_format.head.partition("%s")[0]  # `<function=`
        self.tail = call_format.tail  # `</function>`
        self.block_start = call_format.start_marker  # `<tool_call>`
        self.block_end = call_format.end_marker  # `</tool_call>`
        if call_format.recipient:  # Muse's markers delimit a message, and its head and tail include a block's tags.
            self.block_start, self.head = self.head.split("\n")
            self.tail, self.block_end = self.tail.split("\n")
        self.call_start = "head" if self.head else "block_start"  # GLM's calls have no tags of their own.
        self.call_end = "tail" if self.head else "block_end"
        self.last_tag = None if call_format.recipient else "block_end"

        # As for the parser, the rest of a tag after its name is optional. GLM's consists of further tags.
        rest_of_tag = r"[^<>]{0,64}>"
        rest_of_opener = _regex(after_key) if after_key.startswith("<") else rest_of_tag
        branches = {
            "opener": rf"{_regex(self.opener)} ?(?P<key>[^<> ]{{0,256}})(?: ?{rest_of_opener})?",
            "element": rf"{_regex(tags.opener.removesuffix('>'))}(?: [^<>]{{0,256}})?(?<!/)>",  # `<parameter id=x>`
            "closer": _regex(self.closer),
            "head": self.head and rf"{_regex(self.head)} ?(?P<name>[^<> ]{{0,256}})(?:{rest_of_tag})?",
            "tail": _regex(self.tail),
            "block_start": _regex(self.block_start),
            "block_end": _regex(self.block_end),
        }
        tag = "|".join(f"(?P<{kind}>{regex})" for kind, regex in branches.items() if regex)
        self.tag = re.compile(f"(?=<)(?:{tag})")

        literals = (self.opener, self.closer, self.head, self.tail, self.block_start, self.block_end)
        names = {re.split("[ =>]", literal.lstrip("</"))[0] for literal in literals if literal}
        self.any_tag_start = re.compile(rf"<[\\/]{{0,8}}(?:{'|'.join(map(re.escape, sorted(names)))})")


_syntax = cache(_Syntax)


@dataclass(slots=True)
class _Tag:
    """One of the format's tags in a normalized text.

    Attributes:
        kind: The name of its group in `_Syntax.tag`.
        name: The parameter or tool that it names, if any.
        parameters: For a closing tag, the name and the value's length of each parameter that it may close.
        in_whole_call: Whether it belongs to a call that has its head, its tail and a closing tag for each parameter.
    """

    kind: str
    name: str
    start: int
    end: int
    parameters: tuple[tuple[str, int], ...] = ()
    in_whole_call: bool = False

    @property
    def spelling(self) -> str:
        return f"<{self.kind} {self.name}>" if self.name else f"<{self.kind}>"


def _find_tags(syntax: _Syntax, text: str) -> list[_Tag]:
    tags = []
    for match in syntax.tag.finditer(text):
        kind = match.lastgroup
        assert kind is not None
        name = match["name"] if kind == "head" else match["key"]
        tags.append(_Tag(kind, name or "", match.start(), match.end()))
    return tags


def _markup_in(syntax: _Syntax, text: str) -> Iterator[PromptMarkup]:
    """Yield each beginning of each `_ending` in a normalized text, because a model may copy only a part of one."""
    tags = _find_tags(syntax, text)
    _pair_tags(syntax, text, tags)
    for index, (tag, text_before) in enumerate(zip(tags, _texts_before(text, tags), strict=False)):
        context = _context(text_before)
        if not _is_distinctive(context):
            continue

        spelling = ""
        for position, part in enumerate(_ending(text, tags[index : index + 3]), index):
            spelling += part.spelling
            if part.kind == syntax.last_tag and not _precedes_block(text, tags, position):
                spelling += _LAST
            adds_to_calls = part.kind in ("opener", "head")
            if adds_to_calls or not tag.in_whole_call:
                yield PromptMarkup(tag.in_whole_call, spelling, context, tag.parameters)


def _precedes_block(text: str, tags: list[_Tag], index: int) -> bool:
    """Return whether a block begins directly after the tag at `index`."""
    following = tags[index + 1] if index + 1 < len(tags) else None
    return following is not None and following.kind == "block_start" and _are_adjacent(text, tags[index], following)


def _texts_before(text: str, tags: list[_Tag]) -> Iterator[str]:
    """Yield the end of the text before each tag, and then that of the whole text, with `_TAG_COUNTS` for its tags."""
    kept = ""
    adjacent_tags = 0  # The number of tags after `kept`.
    starts = [0, *(tag.end for tag in tags)]
    ends = [*(tag.start for tag in tags), len(text)]
    for start, end in zip(starts, ends, strict=True):
        count = _TAG_COUNTS[adjacent_tags % len(_TAG_COUNTS)] if adjacent_tags else ""
        piece = text[start:end].strip()
        before = (kept + count + piece)[-2 * _CONTEXT_CHARACTERS :]
        yield before
        if piece:
            kept = before
            adjacent_tags = 0
        adjacent_tags += 1


def _pair_tags(syntax: _Syntax, text: str, tags: list[_Tag]) -> None:
    """Set `parameters` and `in_whole_call`. A tag that closes nothing belongs to no call."""
    open_tags: list[tuple[_Tag, int]] = []  # Each with the length that `paired` had before it.
    paired: list[_Tag] = []  # The opening and closing tags of parameters that no whole call has claimed yet.
    # The last opening tag that directly follows a head or a value. Its own value may mention tags, which upset the
    # pairing, so any later closing tag may be its own.
    last_in_place: _Tag | None = None
    for index, tag in enumerate(tags):
        innermost = open_tags[-1][0].kind if open_tags else ""
        if tag.kind in ("opener", "element", syntax.call_start):
            open_tags.append((tag, len(paired)))
            previous = tags[index - 1] if index else None
            follows_markup = previous and previous.kind in ("head", "closer") and _are_adjacent(text, previous, tag)
            if tag.kind == "opener" and follows_markup:
                last_in_place = tag
        elif tag.kind == "closer":
            opener = open_tags.pop()[0] if innermost in ("opener", "element") else None
            if opener:
                paired += [opener, tag]
            owners = filter(None, (opener, last_in_place))
            tag.parameters = tuple((owner.name, _length(text, owner, tag)) for owner in owners)
        elif tag.kind == syntax.call_end and innermost == syntax.call_start:
            head, first = open_tags.pop()
            for part in (head, *paired[first:], tag):
                part.in_whole_call = True
            del paired[first:]


def _are_adjacent(text: str, first: _Tag, second: _Tag) -> bool:
    return _length(text, first, second) == 0


def _length(text: str, first: _Tag, second: _Tag) -> int:
    """Return the length of the text between two tags, without a space at either end. A slice could be long."""
    start = first.end + (text[first.end] == " ")
    end = second.start - (text[second.start - 1] == " ")
    return max(end - start, 0)


def _ending(text: str, tags: list[_Tag]) -> list[_Tag]:
    """Return the first of `tags` that form the end of a value: a closing tag, a tail and one more, each optional."""
    ending: list[_Tag] = []
    for kinds in (("closer",), ("tail",), ("opener", "head", "block_start", "block_end")):
        if len(ending) == len(tags):
            break
        tag = tags[len(ending)]
        is_adjacent = not ending or _are_adjacent(text, ending[-1], tag)
        if tag.kind in kinds and is_adjacent:
            ending.append(tag)
    return ending


def _normalize(text: str) -> str:
    r"""Remove what a model may change when it copies: JSON's escapes, line numbers, quotes and spacing.

    >>> _normalize(r'{"file": "  1\tHello,\r\n  2\t\u003cb id=\"x\"\u003e"}')
    '{ file : 1 Hello, <b id= x > }'
    """
    text = _ESCAPE.sub(_unescape, text)
    text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")  # This joins pairs of surrogates.
    text = _LINE_PREFIX.sub(r"\1", "\n" + text)
    return " ".join(text.replace('"', " ").replace("'", " ").split())


def _unescape(escape: re.Match[str]) -> str:
    if escape["code"]:
        return chr(int(escape["code"], 16)).replace("\\", "")
    return {"n": "\n", "r": "\r", "t": "\t", None: ""}[escape["space"]]


def _regex(literal: str) -> str:
    """Return a regular expression for a fixed text of a format, after `_normalize`."""
    return " ?".join(map(re.escape, _normalize(literal).replace("><", "> <").split()))


def _context(text: str) -> str:
    """Return the end of a short text backwards, with a space after each word, so that a shorter copy gives a prefix.

    >>> _context("Save this: Hi."), _context("Hi.")
    ('. iH : siht evaS ', '. iH ')
    """
    words = _WORD.findall(text[::-1])
    return " ".join([*words, ""])[:_CONTEXT_CHARACTERS]


def _is_distinctive(context: str) -> bool:
    """Return whether a context is more than tags and a little punctuation, such as the path "."."""
    return len(context) == _CONTEXT_CHARACTERS or any(map(str.isalnum, context))
