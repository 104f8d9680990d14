"""Translate the system prompt, messages and tools of a Messages request into a `Conversation`.

Anthropic's messages are lists of blocks, whereas chat templates expect OpenAI's layout. Tool results therefore become
`tool` messages, `tool_use` blocks become calls, and thinking blocks become the message's reasoning.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any

from segue_ingress.anthropic.blocks import (
    AssistantBlock,
    CompactionBlock,
    CustomTool,
    SystemBlock,
    TextBlock,
    ThinkingBlock,
    ToolResultBlock,
    ToolUseBlock,
    UserBlock,
    join_blocks,
    paragraphs,
)
from segue_ingress.anthropic.request_fields import PromptBody
from segue_ingress.conversation.messages import Conversation, Message, Tool, ToolCall
from segue_ingress.errors import bad_request
from segue_ingress.http.fields import MediaPart
from segue_ingress.inference.request import reasoning_variables

# Claude Code starts its system prompt with this line. Its value varies, which would defeat the prefix cache.
_BILLING_HEADER = "x-anthropic-billing-header:"
_ENCODER = json.JSONEncoder(ensure_ascii=False)  # `json.dumps` would build one for each call.


def to_conversation(body: PromptBody) -> Conversation:
    """Translate the prompt. The model continues a final assistant message, which Anthropic calls a prefill.

    Raises:
        ApiError: 400 if the last message is a tool call, or if no message has content.
    """
    messages = list(_messages(body))
    if messages and messages[-1] == Message("assistant"):  # There is nothing to continue.
        messages.pop()
    if not messages:
        raise bad_request("Invalid 'messages': they are all empty; add a user message.", "messages")
    if messages[-1].tool_calls:
        raise bad_request("Invalid 'messages': they end with a tool_use block; add its tool_result.", "messages")
    return Conversation(
        messages,
        tools=[_tool(tool) for tool in body.offered_tools()],
        template_kwargs=_template_kwargs(body),
        continue_final_message=messages[-1].role == "assistant",
    )


def _messages(body: PromptBody) -> Iterator[Message]:
    """Yield the turns. As in Anthropic's API, consecutive messages with the same role form one turn."""
    yield from _system_turn(body.system)

    last_user = max((index for index, message in enumerate(body.messages) if message.role == "user"), default=0)
    shown = []
    for index, message in enumerate(body.messages):
        is_temporary = message.role == "system" and message.clear_at == "next_user_message"
        if not (is_temporary and index < last_user):
            shown.append(message)

    for role, messages in groupby(shown, lambda message: message.role):
        blocks: list[Any] = [block for message in messages for block in _blocks(message.content)]
        if role == "system":
            yield from _system_turn(blocks)
        elif role == "user":
            yield from _user_turn(blocks)
        else:
            yield _assistant_turn(blocks)


def _blocks[T](content: str | Sequence[T]) -> Sequence[T | TextBlock]:
    return [TextBlock(type="text", text=content)] if isinstance(content, str) else content


def _system_turn(content: str | Sequence[SystemBlock]) -> Iterator[Message]:
    texts = (block.text for block in _blocks(content))
    prompt = paragraphs(text.partition("\n")[2] if text.startswith(_BILLING_HEADER) else text for text in texts)
    if prompt:
        yield Message("system", prompt)


def _user_turn(blocks: Sequence[UserBlock]) -> Iterator[Message]:
    """Yield the tool results first, because templates expect them directly after their calls."""
    others = []
    for block in blocks:
        if isinstance(block, ToolResultBlock):
            yield Message.of("tool", block.parts, tool_call_id=block.tool_use_id)
        else:
            others.append(block)
    has_results = len(others) < len(blocks)
    parts = join_blocks(others) if others else []
    if parts or not has_results:
        yield Message.of("user", parts)


def _assistant_turn(blocks: Sequence[AssistantBlock]) -> Message:
    """Join the blocks without separators, which gives back the text that the model generated.

    Media becomes a note. Other omitted blocks, such as the uses of hosted tools, leave no trace.
    """
    texts = []
    calls = []
    reasoning = []
    for block in blocks:
        if isinstance(block, TextBlock):
            texts.append(block.text)
        elif isinstance(block, ToolUseBlock):
            calls.append(ToolCall(block.id, block.name, _ENCODER.encode(block.input)))
        elif isinstance(block, ThinkingBlock):
            reasoning.append(block.reasoning)
        elif isinstance(block, CompactionBlock | MediaPart) and block.text:
            texts.append(f"{block.text}\n\n")
    return Message("assistant", "".join(texts), tuple(calls), reasoning="".join(reasoning) or None)


def _tool(tool: CustomTool) -> Tool:
    examples = (f"Example input: {_ENCODER.encode(example)}" for example in tool.input_examples)
    return Tool(tool.name, paragraphs([tool.description, *examples]) or None, tool.input_schema, tool.strict)


def _template_kwargs(body: PromptBody) -> dict[str, Any]:
    thinking = {"enable_thinking": body.thinking.type != "disabled"} if body.thinking else {}
    return reasoning_variables(body.output_config.effort) | thinking | body.chat_template_kwargs
