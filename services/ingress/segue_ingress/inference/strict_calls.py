"""Retract a call of a strict tool if its arguments are proven to violate the tool's schema.

Arguments are streamed as they arrive. The check comes just before their closing brace, without which no client runs
the call:

    >>> from segue_ingress.conversation.constraints import JsonSchema
    >>> calls = StrictCalls({"f": JsonSchema({"properties": {"n": {"type": "integer", "maximum": 5}}}, strict=True)})
    >>> calls.check([ToolCallStart(0, "call_0", "f"), ToolCallArguments(0, '{"n": 7}')])[1].text
    '{"n": 7, "n": null'
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from segue_ingress.conversation.constraints import JsonSchema
from segue_ingress.grammars.validation import violated_keyword
from segue_ingress.parsing.deltas import Delta, ToolCallArguments, ToolCallStart
from segue_ingress.parsing.retraction import retraction

_ESCAPE_QUOTE_OR_BRACE = re.compile(r'\\.|["{}]')  # The parser never sends a part of an escape.


class StrictCalls:
    """Filters the deltas of one choice.

    Attributes:
        violated_keyword: The keyword of JSON Schema for which a call has been retracted, if one has.
    """

    def __init__(self, tools: Mapping[str, JsonSchema]) -> None:
        self.violated_keyword: str | None = None
        self._tools = tools
        self._open_call: _OpenCall | None = None  # None outside the arguments of a strict tool.

    @property
    def retracted(self) -> bool:
        """Whether a call has been retracted, which must end the answer."""
        return self.violated_keyword is not None

    def check(self, deltas: list[Delta]) -> list[Delta]:
        """Return the deltas, up to and including the retraction of an invalid call."""
        for position, delta in enumerate(deltas):
            if isinstance(delta, ToolCallStart):
                tool = self._tools.get(delta.name)
                self._open_call = _OpenCall(tool) if tool and tool.strict else None
            elif self._open_call and isinstance(delta, ToolCallArguments):
                arguments = self._open_call.add(delta.text)
                if arguments is None:
                    continue
                schema = self._open_call.schema
                keyword = violated_keyword(arguments, schema)
                if keyword is not None:
                    self.violated_keyword = keyword
                    replacement = delta.text[:-1] + retraction(arguments[:-1], schema)
                    return [*deltas[:position], ToolCallArguments(delta.index, replacement)]
        return deltas


class _OpenCall:
    """Collects a call's arguments, and finds their closing brace."""

    def __init__(self, tool: JsonSchema) -> None:
        self.schema = tool.schema
        self._pieces: list[str] = []
        self._scanned_pieces = 0
        self._open_braces = 0
        self._in_string = False

    def add(self, text: str) -> str | None:
        """Add more arguments. If that completes them, return them all."""
        self._pieces.append(text)
        return "".join(self._pieces) if text.endswith("}") and self._is_closed() else None

    def _is_closed(self) -> bool:
        for found in _ESCAPE_QUOTE_OR_BRACE.findall("".join(self._pieces[self._scanned_pieces :])):
            if found == '"':
                self._in_string = not self._in_string
            elif not self._in_string:
                self._open_braces += (found == "{") - (found == "}")
        self._scanned_pieces = len(self._pieces)
        return self._open_braces == 0
