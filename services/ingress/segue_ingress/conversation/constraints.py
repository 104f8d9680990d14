"""The output formats and tool choices that a request may set, independent of the API that it came through.

Each API adapter translates its own fields, such as `response_format`, into these. `grammars` then enforces them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal


@dataclass(frozen=True)
class JsonSchema:
    """JSON that matches a schema. If `strict`, a keyword that cannot be enforced is an error instead of ignored.

    The `name` and `description` of an output format are only for the prompt.
    """

    schema: Mapping[str, Any]
    strict: bool = False
    name: str | None = None
    description: str | None = None


@dataclass(frozen=True)
class Regex:
    """Text that matches a regular expression from start to end."""

    pattern: str


@dataclass(frozen=True)
class Choice:
    """Exactly one of several texts."""

    options: Sequence[str]


@dataclass(frozen=True)
class Grammar:
    """Text that follows a context-free grammar in Lark or GBNF syntax."""

    source: str


@dataclass(frozen=True)
class NamedTool:
    """One call to the tool with this name."""

    name: str


ANY_OBJECT = JsonSchema({"type": "object"})
"""The format `json_object`, which the prompt does not show."""

Constraint = JsonSchema | Regex | Choice | Grammar
ToolChoice = Literal["auto", "none", "required"] | NamedTool
