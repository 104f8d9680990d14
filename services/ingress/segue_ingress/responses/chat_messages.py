"""Convert a conversation's items, in their JSON form, to the chat messages that a template renders.

The Responses API has separate items for the assistant's reasoning, its text and each of its calls. A chat template
expects them in one message:

    items                                       messages
    message (user)                              user
    reasoning, message, function_call           assistant, with reasoning, content and one call
    function_call_output                        tool
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Literal

from segue_ingress.conversation.custom_tools import custom_arguments
from segue_ingress.conversation.messages import Message, Part, Role, ToolCall, join_parts
from segue_ingress.inference.events import Json
from segue_ingress.responses.items import image_of
from segue_ingress.responses.tools import function_name


def role_of(item: Json) -> Role:
    """Return the role of the chat message that an item belongs to."""
    if item["type"].endswith("_output"):
        return "tool"
    role: Role | Literal["developer"] = item.get("role", "assistant")
    return "system" if role == "developer" else role


def text_of(item: Json) -> str:
    """Return the text that an item adds to a prompt."""
    # Each type of item has one of these fields.
    content = item.get("content") or item.get("output") or item.get("arguments") or item.get("input") or ""
    return "".join((item.get("name", ""), item.get("call_id", ""), _joined_text(content)))


def to_messages(instructions: str | None, items: Iterable[Json]) -> list[Message]:
    """Convert items to messages.

    Adjacent items of one role are merged, because many templates require roles to alternate. Tool outputs stay apart.
    """
    prompt_items = [{"type": "message", "role": "system", "content": instructions}] if instructions else []
    # Additional tools are declared to the model with the other tools, and are no message.
    prompt_items += [item for item in items if item["type"] != "additional_tools"]
    messages: list[Message] = []
    for role, group in groupby(prompt_items, role_of):
        if role == "assistant":
            messages.append(_assistant_message(group))
        elif role == "tool":
            messages += [
                Message.of(role, _message_parts(item["output"]), tool_call_id=item.get("call_id")) for item in group
            ]
        else:
            parts = [part for item in group for part in _message_parts(item["content"])]
            messages.append(Message.of(role, join_parts(parts, "\n\n")))
    return messages


def _assistant_message(items: Iterable[Json]) -> Message:
    """Merge adjacent messages, reasoning items and tool calls of the assistant into one chat message."""
    content = []
    reasoning = []
    calls = []
    separator = ""
    for item in items:
        if item["type"] == "message":
            parts = item["content"]
            content.append(separator + _joined_text([part for part in parts if part["type"] != "reasoning_text"]))
            reasoning += [part["text"] for part in parts if part["type"] == "reasoning_text"]
        elif item["type"] == "reasoning":
            reasoning.append(_joined_text(item["content"] or item["summary"]))
        else:
            arguments = item["arguments"] if item["type"] == "function_call" else custom_arguments(item["input"])
            calls.append(ToolCall(item["call_id"], function_name(item["name"], item.get("namespace")), arguments))
        # Text that a tool call or the token limit interrupted is rejoined exactly as it was generated.
        is_complete_message = item["type"] == "message" and item["status"] == "completed"
        separator = "\n\n" if is_complete_message else ""
    return Message("assistant", "".join(content), tuple(calls), reasoning="".join(reasoning) or None)


def _joined_text(content: str | Sequence[Json]) -> str:
    return content if isinstance(content, str) else "\n".join(part.get("text", "") for part in content)


def _message_parts(content: str | Sequence[Json]) -> list[Part]:
    if isinstance(content, str):
        return [content]
    parts: list[Part] = [part["text"] if "text" in part else image_of(part) for part in content]
    return join_parts(parts, "\n") or [""]
