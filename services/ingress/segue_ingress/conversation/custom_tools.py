"""Show the model a custom tool, whose input is free text, as a function with the single string parameter `input`."""

from __future__ import annotations

import json

from segue_ingress.conversation.json_text import parse_json
from segue_ingress.conversation.messages import Tool

_PARAMETERS = {
    "type": "object",
    "properties": {"input": {"type": "string"}},
    "required": ["input"],
    "additionalProperties": False,
}


def custom_tool(name: str, description: str | None, grammar: str | None) -> Tool:
    """Return the function that stands for a custom tool. The grammar of its input is shown, but not enforced."""
    description = description or ""
    if grammar:
        description += f"\nThe input must follow this grammar:\n{grammar}"
    return Tool(name, description.strip() or None, _PARAMETERS)


def custom_arguments(text: str) -> str:
    """Wrap a custom tool's input as function arguments."""
    return json.dumps({"input": text}, ensure_ascii=False)


def custom_input(arguments: str) -> str:
    """Unwrap a custom tool's input, also from a single key of another name. Other arguments are returned whole.

    >>> custom_input('{"input": "ls"}'), custom_input('{"command": "ls"}'), custom_input('{"a": 1, "b": 2}')
    ('ls', 'ls', '{"a": 1, "b": 2}')
    """
    try:
        parsed = parse_json(arguments)
    except ValueError:
        return arguments
    if not isinstance(parsed, dict):
        return arguments
    text = next(iter(parsed.values())) if len(parsed) == 1 else parsed.get("input")
    return text if isinstance(text, str) else arguments
