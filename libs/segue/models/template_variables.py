"""The variables of chat templates that Segue interprets, and the check of an operator's defaults for them."""

from __future__ import annotations

import json

from pydantic_core import from_json

EFFORTS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
"""The values of `reasoning_effort` in the APIs, in ascending order."""
THINKING_SWITCHES = ("enable_thinking", "thinking")
"""The variables that turn reasoning on and off."""
SHOW_SCHEMA = "show_output_schema"
"""If this variable is false, the prompt does not show the request's output schema."""
SPECIAL_TOKENS = ("bos_token", "eos_token", "unk_token", "pad_token", "sep_token", "cls_token", "mask_token")

_JINJA_GLOBALS = ("cycler", "dict", "joiner", "lipsum", "namespace", "raise_exception", "range", "strftime_now")
_RESERVED = ("messages", "tools", "add_generation_prompt", *SPECIAL_TOKENS, *_JINJA_GLOBALS)


def check_defaults(text: str) -> None:
    """Raise ValueError unless `text` is a JSON object of variables with which requests can be rendered."""
    try:
        variables = from_json(text, allow_inf_nan=False)
    except ValueError:
        variables = None
    if not isinstance(variables, dict):
        raise ValueError('expected a JSON object, such as {"enable_thinking": false}')
    for name, value in variables.items():
        if name in _RESERVED:
            raise ValueError(f"the variable {name} is set by the server; remove it")
        if name in (*THINKING_SWITCHES, SHOW_SCHEMA) and not isinstance(value, bool):
            raise ValueError(f"the variable {name} is {json.dumps(value)}; give true or false, without quotes")
        if name == "reasoning_effort" and value not in EFFORTS:
            raise ValueError(f"the variable {name} is {json.dumps(value)}; give one of {', '.join(EFFORTS)}")
