"""The expected shape of one request's answers, from which both its grammar and its parser are made."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from segue_ingress.conversation.constraints import Constraint, JsonSchema
from segue_ingress.conversation.formats import HERMES, CallFormat, ReasoningFormat

_ANY_ARGUMENTS = JsonSchema({"additionalProperties": True})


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
        open_quotation: The opening of a code fence or span in which the prompt has left the answer.
        marker_ids: The token ids of the markers that are single tokens. Only those tokens count as these markers.
        textual_markers: Those of them that llguidance cannot tell from their spelling in plain tokens.
    """

    constraint: Constraint | None = None
    tools: Mapping[str, JsonSchema] = field(default_factory=dict)
    exclusive: bool = False
    forced: bool = False
    parallel: bool = True
    call_format: CallFormat = HERMES
    reasoning: ReasoningFormat | None = None
    reasoning_open: bool = False
    open_quotation: str = ""
    marker_ids: Mapping[str, int] = field(default_factory=dict)
    textual_markers: tuple[str, ...] = ()

    @property
    def fully_constrained(self) -> bool:
        """Whether a grammar dictates all that follows the reasoning, so that there is no free text."""
        return self.forced or self.constraint is not None

    @property
    def needs_grammar(self) -> bool:
        """Whether a grammar dictates at least the calls."""
        return self.fully_constrained or any(tool.strict for tool in self.tools.values())

    def with_only_strict_schemas(self) -> OutputPlan:
        """Return the plan of a grammar in which the tools that are not strict take any arguments."""
        return replace(self, tools={name: tool if tool.strict else _ANY_ARGUMENTS for name, tool in self.tools.items()})
