"""Rewrite escaped messages for templates that lack tools, parallel calls or a system role.

The generic tool prompt uses the Hermes format, which many models have seen in training.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import groupby, takewhile

from segue_ingress.text.template_input import TemplateData

_TOOL_PROMPT = """\
You can call functions to help the user. These are their JSON schemas:
<tools>
{tools}
</tools>

To call a function, answer with one block like this for each call:
<tool_call>
{{"name": <function-name>, "arguments": <arguments-as-json-object>}}
</tool_call>
You will then receive the results. If no function is needed, answer in plain text."""


def describe_tools(messages: Sequence[TemplateData], tools: Sequence[TemplateData]) -> list[TemplateData]:
    """Append the generic tool prompt to the system message, creating one if necessary."""
    prompt = _TOOL_PROMPT.format(tools="\n".join(json.dumps(tool, ensure_ascii=False) for tool in tools))
    if messages and messages[0]["role"] == "system":
        return [messages[0] | {"content": f"{messages[0]['content']}\n\n{prompt}"}, *messages[1:]]
    return [{"role": "system", "content": prompt}, *messages]


def inline_tool_calls(messages: Sequence[TemplateData]) -> list[TemplateData]:
    """Write calls into the assistant's text, and their results into user turns."""
    return _merge_into_user([_inline(message) for message in messages], "tool", "\n")


def inline_system(messages: Sequence[TemplateData]) -> list[TemplateData]:
    """Write system messages into user turns."""
    return _merge_into_user(messages, "system", "\n\n")


def inline_late_system(messages: Sequence[TemplateData]) -> list[TemplateData]:
    """Join the leading system messages and write later ones into user turns, where they leave the prefix unchanged."""
    leading = [message["content"] for message in takewhile(lambda message: message["role"] == "system", messages)]
    system = [messages[0] | {"content": "\n\n".join(leading)}] if leading else []
    return system + inline_system(messages[len(leading) :])


def split_parallel_calls(messages: Sequence[TemplateData]) -> list[TemplateData]:
    """Give each call its own assistant turn, as Llama 3's templates demand."""
    result = []
    for message in messages:
        result += [message | {"tool_calls": [call]} for call in message.get("tool_calls", ())] or [message]
    return result


def _inline(message: TemplateData) -> TemplateData:
    if message["role"] == "tool":
        return {"role": "tool", "content": f"<tool_response>\n{message['content']}\n</tool_response>"}
    if "tool_calls" not in message:
        return message
    message = dict(message)
    calls = [json.dumps(call["function"], ensure_ascii=False) for call in message.pop("tool_calls")]
    parts = [message["content"].rstrip(), *(f"<tool_call>\n{call}\n</tool_call>" for call in calls)]
    return message | {"content": "\n".join(filter(None, parts))}


def _merge_into_user(messages: Sequence[TemplateData], role: str, separator: str) -> list[TemplateData]:
    """Join messages of `role` with adjacent user messages, since many templates require alternating turns."""
    result: list[TemplateData] = []
    for _, group in groupby(messages, key=lambda message: message["role"] in (role, "user")):
        run = list(group)
        if any(message["role"] == role for message in run):
            run = [{"role": "user", "content": separator.join(message["content"] for message in run)}]
        result += run
    return result
