"""The events that `parser.OutputParser` returns. Each API adapter translates them into its own stream events."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class TextDelta:
    """More of the answer."""

    text: str


@dataclass(slots=True)
class ReasoningDelta:
    """More of the reasoning that precedes the answer."""

    text: str


@dataclass(slots=True)
class ToolCallStart:
    """The start of a tool call. `index` counts the choice's calls from 0."""

    index: int
    id: str
    name: str


@dataclass(slots=True)
class ToolCallArguments:
    """More of the JSON arguments of the latest call."""

    index: int
    text: str


Delta = TextDelta | ReasoningDelta | ToolCallStart | ToolCallArguments
