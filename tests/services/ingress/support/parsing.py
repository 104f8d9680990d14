"""Run the output parser over text, and sum up its deltas."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Any, NamedTuple

from segue_ingress.tools.deltas import Delta, ReasoningDelta, TextDelta, ToolCallArguments, ToolCallStart
from segue_ingress.tools.parser import OutputParser
from segue_ingress.tools.plan import OutputPlan

Calls = list[tuple[str, str]]


class Parsed(NamedTuple):
    reasoning: str
    content: str
    calls: Calls

    @property
    def decoded_calls(self) -> list[tuple[str, Mapping[str, Any]]]:
        return [(name, json.loads(arguments)) for name, arguments in self.calls]


def parse(plan: OutputPlan, pieces: Iterable[str], *, cut_short: bool = False) -> Parsed:
    """Parse a whole answer. A string is fed one character at a time."""
    parser = OutputParser(plan)
    return total([delta for piece in pieces for delta in parser.feed(piece)] + parser.finish(cut_short=cut_short))


def total(deltas: Iterable[Delta]) -> Parsed:
    reasoning, content, calls = "", "", Calls()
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
