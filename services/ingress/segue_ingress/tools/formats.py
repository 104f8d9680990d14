"""How model families spell tool calls and reasoning."""

from __future__ import annotations

from dataclasses import dataclass, replace

ARGS, CALL_ID = "[ARGS]", "[CALL_ID]"


@dataclass(frozen=True, kw_only=True)
class CallFormat:
    """The spelling of tool calls in a chat template. Grammars force it exactly; the parser also accepts variations.

    Attributes:
        start_marker: Announces calls in free text.
        end_marker: Follows them, if the format has one.
        bare: Whether an answer may begin with a call's JSON, without the marker.
        opening: The text before the first call.
        head: The text before a call's arguments, with `%s` for the tool's name.
        tail: The text after a call's arguments.
        separator: The text between calls.
        closing: The text after the last call.
    """

    start_marker: str
    end_marker: str = ""
    bare: bool = False
    opening: str = ""
    head: str = '{"name": "%s", "arguments": '
    tail: str = "}"
    separator: str
    closing: str = ""

    @property
    def markers(self) -> list[str]:
        """The parts that a tokenizer may have as single, possibly special, tokens."""
        inner = (ARGS, CALL_ID) if ARGS in self.head else ()
        return [marker for marker in (self.start_marker, self.end_marker, *inner) if marker]


HERMES = CallFormat(
    start_marker="<tool_call>",
    end_marker="</tool_call>",
    opening="<tool_call>\n",
    separator="\n</tool_call>\n<tool_call>\n",
    closing="\n</tool_call>",
)
LLAMA3 = CallFormat(start_marker="<|python_tag|>", bare=True, head='{"name": "%s", "parameters": ', separator="; ")
MISTRAL_NEMO = CallFormat(start_marker="[TOOL_CALLS]", opening="[TOOL_CALLS][", separator=", ", closing="]")
MISTRAL_7B = replace(MISTRAL_NEMO, opening="[TOOL_CALLS] [")
MISTRAL_SMALL = CallFormat(
    start_marker="[TOOL_CALLS]", opening="[TOOL_CALLS]", head=f"%s{ARGS}", tail="", separator="[TOOL_CALLS]"
)
CALL_FORMATS = {"hermes": HERMES, "llama3": LLAMA3, "mistral": MISTRAL_NEMO, "mistral_args": MISTRAL_SMALL}
"""The formats by the names in `ChatTemplate.call_format`."""


@dataclass(frozen=True)
class ReasoningFormat:
    """The markers around reasoning. `start` is empty if the prompt has already opened it."""

    start: str
    end: str


REASONING_FORMATS = (ReasoningFormat("<think>", "</think>"), ReasoningFormat("[THINK]", "[/THINK]"))
