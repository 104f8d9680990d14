"""Run the output parser over text, and sum up its deltas."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

from segue_ingress.conversation.formats import find_markers
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.parsing.deltas import Delta, ReasoningDelta, TextDelta, ToolCallArguments, ToolCallStart
from segue_ingress.parsing.parser import OutputParser

Calls = list[tuple[str, str]]
PLAIN_TAG = re.compile(r"</?(?:atem|function|parameter|invoke)\b")
"""No tokenizer has these XML tags as tokens."""


class Parsed(NamedTuple):
    reasoning: str
    content: str
    calls: Calls

    @property
    def decoded_calls(self) -> list[tuple[str, Mapping[str, Any]]]:
        return [(name, json.loads(arguments)) for name, arguments in self.calls]

    @property
    def runnable_calls(self) -> list[tuple[str, Mapping[str, Any]]]:
        return [(name, json.loads(arguments)) for name, arguments in self.calls if is_json(arguments)]


class Token(str):
    """A piece that the model writes as one control token."""

    __slots__ = ()


def with_tokens(plan: OutputPlan) -> OutputPlan:
    """Give a plan the marker tokens that real tokenizers have for its formats."""
    reasoning = find_markers(*vars(plan.reasoning).values()) if plan.reasoning else []
    markers = [marker for marker in (*plan.call_format.markers, *reasoning) if not PLAIN_TAG.match(marker)]
    return replace(plan, marker_ids={marker: index for index, marker in enumerate(markers)})


def tokenize(plan: OutputPlan, text: str) -> list[str]:
    """Cut a text into plain pieces and the plan's marker tokens. Whatever stands between « and » is plain."""
    markers = "|".join([*map(re.escape, plan.marker_ids), "(?!)"])
    parts = re.split(f"«([^»]*)»|({markers})", text)
    # The split yields text, the first group and the second group in rotation, so every third part is a marker.
    return [Token(part) if index % 3 == 2 else part for index, part in enumerate(parts) if part]


def feed(parser: OutputParser, pieces: Iterable[str]) -> list[Delta]:
    methods = {True: parser.feed_control_token, False: parser.feed}
    return [delta for piece in pieces for delta in methods[isinstance(piece, Token)](piece)]


def parse(plan: OutputPlan, pieces: Iterable[str], *, cut_short: bool = False) -> Parsed:
    """Parse a whole answer. A string is fed one character at a time."""
    parser = OutputParser(plan)
    return total(feed(parser, pieces) + parser.finish(cut_short=cut_short))


def parse_tokens(plan: OutputPlan, text: str, *, cut_short: bool = False) -> Parsed:
    """Parse the pieces of `tokenize`, and assert that splitting the plain ones into characters changes nothing."""
    pieces = tokenize(plan, text)
    characters = [part for piece in pieces for part in ([piece] if isinstance(piece, Token) else piece)]
    parsed = parse(plan, pieces, cut_short=cut_short)
    assert parse(plan, characters, cut_short=cut_short) == parsed
    return parsed


def is_json(text: str) -> bool:
    try:
        json.loads(text)
    except ValueError:
        return False
    return True


def total(deltas: Iterable[Delta]) -> Parsed:
    reasoning = ""
    content = ""
    calls = Calls()
    for delta in deltas:
        match delta:
            case ReasoningDelta(text):
                reasoning += text
            case TextDelta(text):
                content += text
            case ToolCallStart(index, _, name):
                assert index == len(calls)
                calls.append((name, ""))
            case ToolCallArguments(index, text):
                assert index == len(calls) - 1
                calls[index] = (calls[index][0], calls[index][1] + text)
    return Parsed(reasoning, content, calls)


def split(text: str, cuts: Iterable[int]) -> list[str]:
    """Cut a text at the given positions, which wrap around its length."""
    positions = sorted({cut % (len(text) + 1) for cut in cuts})
    return [text[start:end] for start, end in pairwise([0, *positions, None])]
