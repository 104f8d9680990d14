"""Show the model the JSON schema of its answer (docs/api/prompts.md, "Output schemas").

The schema is appended to a message near the end, so all text before it is the same with any schema or none. A message
of its own would not do: many templates take a late system message only as a user's, and then drop earlier reasoning.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import replace

from segue_ingress.conversation.messages import Conversation, Message

# The schema stays on its message until this many characters follow, so that a step of a tool loop usually repeats the
# whole previous prompt. About as much is computed again when the schema moves on or changes.
_MAX_CHARACTERS_BEHIND = 4_096


def show_schema(conversation: Conversation) -> Sequence[Message]:
    """Return the messages with the output schema in one of them, if there is one."""
    source = conversation.output_schema
    messages = list(conversation.messages)
    if source is None:
        return messages
    heading = "Your final answer must be JSON that matches this schema" + (f" ({source.name}):" if source.name else ":")
    note = "\n".join(filter(None, (heading, source.description, json.dumps(source.schema, ensure_ascii=False))))
    index = _find_place(messages[:-1] if conversation.continue_final_message else messages)
    if index is None:
        return [Message("user", note), *messages]
    messages[index] = replace(messages[index], content=f"{messages[index].content}\n\n{note}")
    return messages


def _find_place(messages: Sequence[Message]) -> int | None:
    """Return the index of the last user message, or of a later result or system message if that is too far back."""
    place = None
    behind = math.inf
    for index, message in enumerate(messages):
        behind += len(message.content) + len(message.reasoning or "")
        behind += sum(len(call.name) + len(call.arguments) for call in message.tool_calls)
        behind += _MAX_CHARACTERS_BEHIND if message.parts else 0  # An image takes about as many tokens.
        if message.role == "user" or (message.role != "assistant" and behind > _MAX_CHARACTERS_BEHIND):
            place = index
            behind = 0
    return place
