"""Simplify the definition of a tool. Many templates walk a tool's JSON schema, and fail on some valid ones.

If rendering fails, `chat_template` replaces each tool that the template rejects with the first of `plainer_tools` that
it accepts.
"""

from __future__ import annotations

import json
from typing import Any

from segue_ingress.templates.template_input import TemplateData

_JSON_TYPES = ("string", "integer", "number", "boolean", "array", "object")


def plainer_tools(tool: TemplateData) -> list[TemplateData]:
    """Return substitutes for a tool on which a template fails, the most faithful one first.

    1. The same tool, with empty values for a missing description or list of parameters.
    2. A tool whose parameters each have only one plain type. The real schema is appended to its description.
    """
    function = {"name": "", "description": ""} | tool["function"]
    schema = {"type": "object", "properties": {}} | function.get("parameters", {})
    properties = schema["properties"] if isinstance(schema["properties"], dict) else {}
    required = schema["required"] if isinstance(schema.get("required"), list) else []
    flat = {
        "type": "object",
        "properties": {name: {"type": _main_type(value), "description": ""} for name, value in properties.items()},
        "required": [name for name in properties if name in required],
    }
    description = f"{function['description']} The arguments' JSON schema: {json.dumps(schema, ensure_ascii=False)}"
    completed = function | {"parameters": schema}
    flattened = function | {"description": description.lstrip(), "parameters": flat}
    return [tool | {"function": completed}, tool | {"function": flattened}]


def _main_type(schema: Any) -> str:
    """Return the first of `_JSON_TYPES` that a schema declares, or else "string".

    The declared `type` is searched as text, because it may be a name or a list such as `["integer", "null"]`.
    """
    declared = schema.get("type") if isinstance(schema, dict) else None
    return next((name for name in _JSON_TYPES if name in str(declared)), "string")
