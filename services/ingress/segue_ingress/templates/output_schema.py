"""Show the model the JSON schema of its answer (docs/api/prompts.md, "Output schemas").

A grammar enforces the schema, but the model answers better if it has seen it, so `chat_template` adds it to the prompt.
It is appended to a message near the end, so that all text before it, and its KV cache, is the same with any schema or
none. It gets no system message of its own, because many templates treat a late one as a user's, and then drop earlier
reasoning.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import replace

from segue_ingress.conversation.messages import Conversation, Message

# The schema stays on its message until this many characters follow, so that a request of a tool loop usually repeats
# the whole previous prompt. About as much is computed again when the schema moves on or changes.
_MAX_CHARACTERS_BEHIND = 4_096


def show_schema(conversation: Conversation) -> Sequence[Message]:
    """Return the messages with the output schema in one of them, if there is one."""
    source = conversation.output_schema
    messages = list(conversation.messages)
    if source is None:
        return messages

    label = f" ({source.name})" if source.name else ""
    heading = f"Your final answer must be JSON that matches this schema{label}:"
    lines = (heading, source.description, json.dumps(source.schema, ensure_ascii=False))
    note = "\n".join(filter(None, lines))

    index = _find_place(messages[:-1] if conversation.continue_final_message else messages)
    if index is None:
        return [Message("user", note), *messages]
    messages[index] = replace(messages[index], content=f"{messages[index].content}\n\n{note}")
    return messages


def _find_place(messages: Sequence[Message]) -> int | None:
    """Return the index of the last user message, or of a later result or system message if that is too far back."""
    place = None
    behind = math.inf  # The characters that follow `place`.
    for index, message in enumerate(messages):
        behind += len(message.content) + len(message.reasoning or "")
        behind += sum(len(call.name) + len(call.arguments) for call in message.tool_calls)
        if message.parts:  # An image takes about as many tokens as the limit.
            behind += _MAX_CHARACTERS_BEHIND
        must_move = behind > _MAX_CHARACTERS_BEHIND
        if message.role == "user" or (must_move and message.role != "assistant"):
            place = index
            behind = 0
    return place
