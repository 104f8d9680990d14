"""Conversations with three given images, and their form for transformers' `apply_chat_template`."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from segue.images import Image
from segue_ingress.conversation.messages import Message, Role, ToolCall

Chat = Callable[[Image, Image, Image], list[Message]]


def image_message(role: Role, *parts: str | Image) -> Message:
    texts = [part for part in parts if isinstance(part, str)]
    return Message(role, "\n".join(texts), parts=parts if len(texts) < len(parts) else ())


def _user(*parts: str | Image) -> Message:
    return image_message("user", *parts)


def _loop(*results: tuple[str | Image, ...]) -> list[Message]:
    calls = tuple(ToolCall(str(index), "look", '{"at": "it"}') for index in range(len(results)))
    answers = [replace(image_message("tool", *parts), tool_call_id=str(i)) for i, parts in enumerate(results)]
    return [Message("assistant", tool_calls=calls), *answers]


_SYSTEM = Message("system", "Be brief.")
_ANSWER = Message("assistant", "A word.")
CHATS: dict[str, Chat] = {
    "text only": lambda a, b, c: [_SYSTEM, _user("Hello"), _ANSWER, _user("Again")],
    "image only": lambda a, b, c: [_user(a)],
    "image first": lambda a, b, c: [_SYSTEM, _user(a, "What is it?")],
    "several": lambda a, b, c: [_user("Compare ", a, b, " with ", c, a)],
    "newlines at the edges": lambda a, b, c: [_user("\nOne\n", a, "\n", b, "\n\nthree <b>\n\n", c, "\n")],
    "earlier turns": lambda a, b, c: [_user("See", a), _ANSWER, _user("Why?"), _ANSWER, _user(b, "And this?")],
}
TOOL_CHATS: dict[str, Chat] = {
    "result": lambda a, b, c: [_user("Go."), *_loop(("Before", a, "after"))],
    "parallel results": lambda a, b, c: [_user(c), *_loop((a,), ("None.",), ("Two:", b, c)), _ANSWER, _user("On.")],
}


def as_transformers(messages: Sequence[Message], *, all_parts: bool) -> list[dict[str, Any]]:
    """Convert messages. With `all_parts`, text without images is a list of parts too."""
    converted = []
    for message in messages:
        parts = [
            {"type": "text", "text": part} if isinstance(part, str) else {"type": "image", "size": part[1:]}
            for part in message.parts or (message.content,)
        ]
        data: dict[str, Any] = {
            "role": message.role,
            "content": parts if message.parts or all_parts else message.content,
        }
        for call in message.tool_calls:
            function = {"name": call.name, "arguments": json.loads(call.arguments)}
            data.setdefault("tool_calls", []).append({"id": call.id, "type": "function", "function": function})
        converted.append(data | ({"tool_call_id": message.tool_call_id} if message.tool_call_id else {}))
    return converted
