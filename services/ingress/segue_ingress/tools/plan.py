"""The expected shape of one request's answers, from which both its grammar and its parser are made."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from segue_ingress.tools.constraints import Constraint, JsonSchema
from segue_ingress.tools.formats import HERMES, CallFormat, ReasoningFormat


@dataclass(frozen=True, kw_only=True)
class OutputPlan:
    """Optional reasoning, followed by content or tool calls. The defaults describe plain text.

    Attributes:
        constraint: The form that content must have.
        tools: The parameters of each tool that may be called, by name.
        exclusive: Whether a call to any other tool is dropped, instead of being forwarded as the model's mistake.
        forced: Whether the answer must consist of tool calls.
        parallel: Whether it may have more than one call.
        call_format: The spelling of calls.
        reasoning: The spelling of reasoning, if the answer may begin with it.
        reasoning_open: Whether the prompt has already begun the reasoning.
        marker_ids: The token ids of those markers of both formats that are single tokens.
    """

    constraint: Constraint | None = None
    tools: Mapping[str, JsonSchema] = field(default_factory=dict)
    exclusive: bool = False
    forced: bool = False
    parallel: bool = True
    call_format: CallFormat = HERMES
    reasoning: ReasoningFormat | None = None
    reasoning_open: bool = False
    marker_ids: Mapping[str, int] = field(default_factory=dict)

    @property
    def needs_grammar(self) -> bool:
        return self.forced or self.constraint is not None
