"""Convert a conversation to the plain data that chat templates expect, escaping every string from the client."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from typing import Any

from segue_ingress.conversation.json_text import parse_json
from segue_ingress.conversation.messages import Message, Tool, ToolCall
from segue_ingress.errors import bad_request
from segue_ingress.templates.broken_arguments import is_retracted, read_members, undo_retraction
from segue_ingress.templates.control_tokens import ControlTokens

TemplateData = dict[str, Any]
"""A message, tool or tool call in the layout of transformers' `apply_chat_template`."""

REASONING_KEYS = ("reasoning_content", "reasoning", "thinking")
"""The names under which templates look for a message's reasoning."""

_MAX_ITEMS = 1 << 18
_JAVASCRIPT_EXPONENT_THRESHOLD = 1e21  # JavaScript writes smaller whole numbers as integers.
_MISTRAL_ID = re.compile(r"[A-Za-z0-9]{9}")


class TemplateInput:
    """Convert the parts of one conversation.

    Marks, parsed arguments and indented JSON take much more memory than they did in the request. The methods therefore
    count one item for each mark, each JSON value and each level of a value's nesting. They raise `ApiError` (400) above
    `_MAX_ITEMS`, which is far beyond usual contexts.

    Args:
        control_tokens: The tokens to escape.
        short_ids: Whether call ids must be nine letters or digits, as Mistral's templates demand.
        object_arguments: Whether to parse the arguments of calls. Otherwise they stay JSON text.
        any_arguments: Whether the template takes arguments that are not an object. Otherwise `broken_arguments`
            reads their keys and values, and text without keys becomes `{"arguments": TEXT}`.
    """

    def __init__(
        self, control_tokens: ControlTokens, *, short_ids: bool, object_arguments: bool, any_arguments: bool
    ) -> None:
        self._control_tokens = control_tokens
        self._short_ids = short_ids
        self._object_arguments = object_arguments
        self._any_arguments = any_arguments
        self._items = 0
        self._names: dict[str, str] = {}  # The escaped form of each key, function name and call id, since they repeat.

    def message(self, message: Message) -> TemplateData:
        """Convert a message. Unset fields are left out, because templates test for their presence."""
        data: TemplateData = {"role": message.role, "content": self._text(message.content)}
        if message.name:
            data["name"] = self._name(message.name)
        if message.reasoning:
            data |= dict.fromkeys(REASONING_KEYS, self._text(message.reasoning))
        if message.tool_calls:
            data["tool_calls"] = [self._call(call) for call in message.tool_calls]
        if message.role == "tool":
            data["tool_call_id"] = self._call_id(message.tool_call_id or "")
        return data

    def tool(self, tool: Tool) -> TemplateData:
        optional = {"description": tool.description, "parameters": tool.parameters}
        given = {key: self.value(value) for key, value in optional.items() if value is not None}
        return {"type": "function", "function": {"name": self._name(tool.name), **given}}

    def value(self, value: Any, depth: int = 0) -> Any:
        """Copy a JSON value with its strings and keys escaped."""
        if isinstance(value, str):
            return self._text(value, depth)
        self._count(1 + depth)
        if isinstance(value, (dict, Mapping)):
            return {self._name(key): self.value(item, depth + 1) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [self.value(item, depth + 1) for item in value]
        return value

    def _text(self, text: str, depth: int = 0) -> str:
        escaped = self._control_tokens.escape(text)
        self._count(1 + depth + len(escaped) - len(text))  # The value, its indentation and its marks.
        return escaped

    def _call(self, call: ToolCall) -> TemplateData:
        function = {"name": self._name(call.name), "arguments": self.value(self._arguments(call.arguments))}
        return {"id": self._call_id(call.id), "type": "function", "function": function}

    def _arguments(self, given: str) -> Any:
        """Return a call's arguments in a form that the template takes, without escaping them."""
        self._count(given.count(",") + given.count("[") + given.count("{"))  # This bounds the values before parsing.
        text = given.strip() or "{}"
        if is_retracted(text):
            self._count_closing_brackets(text)
            written = undo_retraction(text)
            return written if self._object_arguments else json.dumps(written, ensure_ascii=False)

        arguments = _parse_arguments(given) if self._object_arguments else text
        if self._any_arguments or isinstance(arguments, dict):
            return arguments
        self._count_closing_brackets(text)
        return read_members(text) or {"arguments": given}

    def _count_closing_brackets(self, text: str) -> None:
        """Bound the work of `broken_arguments`, since invalid JSON can close more brackets than it opens."""
        self._count(sum(map(text.count, "]}")))

    def _call_id(self, call_id: str) -> str:
        if self._short_ids and not _MISTRAL_ID.fullmatch(call_id):
            return hashlib.sha256(call_id.encode()).hexdigest()[:9]
        return self._name(call_id)

    def _name(self, name: str) -> str:
        escaped = self._names.get(name)
        if escaped is None:
            escaped = self._names[name] = self._control_tokens.escape_name(name)
        if escaped != name:
            self._count(len(escaped) - len(name))
        return escaped

    def _count(self, items: int) -> None:
        self._items += items
        if self._items > _MAX_ITEMS:
            raise bad_request(
                f"The messages and tools hold more than {_MAX_ITEMS} brackets and JSON values, counting a value once "
                "for each level of nesting. Shorten them.",
                code="context_length_exceeded",
            )


def reasoning_as_part(message: TemplateData) -> TemplateData:
    """Put a message's reasoning into its content, which is where the templates of Ministral 3 and Magistral look."""
    if "reasoning" not in message:
        return message
    parts = [{"type": "thinking", "thinking": message["reasoning"]}]
    if message["content"] is not None:
        parts.append({"type": "text", "text": message["content"]})
    return message | {"content": parts}


def canonical_arguments(arguments: str) -> str:
    """Return the same text for all serializations of a value: clients reorder keys, respace, and write 1.0 as 1."""
    return json.dumps(_canonical(_parse_arguments(arguments)), ensure_ascii=False)


def _canonical(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _canonical(value[key]) for key in sorted(value)}
    if isinstance(value, list):
        return [_canonical(item) for item in value]
    if isinstance(value, float) and value.is_integer() and abs(value) < _JAVASCRIPT_EXPONENT_THRESHOLD:
        return int(value)
    return value


def _parse_arguments(arguments: str) -> Any:
    """Parse JSON text. Invalid text is kept, since agents send a truncated call back together with its error."""
    try:
        return parse_json(arguments.strip() or "{}")
    except ValueError:
        return arguments
