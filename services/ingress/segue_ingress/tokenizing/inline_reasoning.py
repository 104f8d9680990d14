"""Recognize reasoning that a client sends back inside a message's content, as in `<think>Hm.</think>Four.`

`chat_prompt` calls this before it renders a conversation. Chat templates look for such markers themselves, but cannot
find them once `templates.control_tokens` has escaped the content. Moving the text to the message's `reasoning` lets the
client forge nothing: it could have set that field itself, and both fields are still escaped.
"""

from __future__ import annotations

from dataclasses import replace

from segue_ingress.conversation.formats import CALL_FORMATS, ReasoningFormat
from segue_ingress.conversation.messages import Conversation, Message
from segue_ingress.tokenizing.tokenizer import ModelTokenizer

_LINE_BREAKS = "\r\n"  # Templates write their own around the markers. Spaces stay, since they may be indentation.


def may_have_inline_reasoning(conversation: Conversation, tokenizer: ModelTokenizer) -> bool:
    """Return False if `extract_reasoning` would change nothing. This reads only the start of each message."""
    markers = tokenizer.reasoning_format
    if markers is None:
        return False
    start = markers.start.lstrip()
    return any(m.role == "assistant" and m.content.lstrip().startswith(start) for m in conversation.messages)


def extract_reasoning(conversation: Conversation, tokenizer: ModelTokenizer) -> Conversation:
    """Move reasoning between the model's markers from the start of each assistant message into its `reasoning`."""
    markers = tokenizer.reasoning_format
    if markers is None:
        return conversation
    content_opening = CALL_FORMATS[tokenizer.call_format].content_opening
    messages = [_extract(message, markers, content_opening) for message in conversation.messages]
    return replace(conversation, messages=messages)


def _extract(message: Message, markers: ReasoningFormat, content_opening: str) -> Message:
    """Return the message with its reasoning moved.

    `content_opening` is markup that some formats write between the reasoning and the answer, and is dropped. A message
    has `parts` only if it has images, and the reasoning must then be in the first part.
    """
    if message.role != "assistant" or message.reasoning:
        return message
    first_part, *other_parts = message.parts or (message.content,)
    text = first_part.lstrip() if isinstance(first_part, str) else ""
    start = markers.start.lstrip()
    if not text.startswith(start):
        return message
    reasoning, end_marker, answer = text.removeprefix(start).partition(markers.end)
    if not end_marker:
        return message

    answer = answer.lstrip(_LINE_BREAKS).removeprefix(content_opening)
    rest = Message.of(message.role, [answer, *other_parts])
    return replace(message, content=rest.content, parts=rest.parts, reasoning=reasoning.strip(_LINE_BREAKS) or None)
