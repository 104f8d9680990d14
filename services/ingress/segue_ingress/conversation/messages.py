"""A conversation in a form that is independent of the client's API and of the model's chat template.

Each API adapter translates its request into a `Conversation`, and `tokenizing.chat_prompt` turns that into token ids.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby, takewhile
from typing import Any, Literal

from segue.images import Image
from segue.token_ids import TokenIds
from segue_ingress.conversation.constraints import JsonSchema

Role = Literal["system", "user", "assistant", "tool"]
Part = str | Image


@dataclass(frozen=True)
class Tool:
    """A function that the model may call."""

    name: str
    description: str | None = None
    parameters: Mapping[str, Any] | None = None
    """The JSON schema of the arguments."""
    strict: bool = False
    """Whether the arguments must follow the schema. This is not shown to the model."""


@dataclass(frozen=True)
class ToolCall:
    """A call that the model made. `arguments` is JSON text, normally of an object."""

    id: str
    name: str
    arguments: str


@dataclass(frozen=True)
class Message:
    """One turn. API adapters join content parts into `content` and map the role `developer` to `system`."""

    role: Role
    content: str = ""
    tool_calls: tuple[ToolCall, ...] = ()
    tool_call_id: str | None = None
    """The call that a `tool` message answers."""
    reasoning: str | None = None
    name: str | None = None
    parts: tuple[Part, ...] = ()
    """The texts and images in order, if the message has an image. `content` then has only the texts."""

    @classmethod
    def of(cls, role: Role, parts: Sequence[Part], **fields: Any) -> Message:
        """Return a message with these content parts, whose adjacent texts `join_parts` has already joined."""
        if len(parts) == 1 and isinstance(parts[0], str):
            return cls(role, parts[0], **fields)
        texts = [part for part in parts if isinstance(part, str)]
        has_images = len(texts) < len(parts)
        return cls(role, "\n".join(texts), parts=tuple(parts) if has_images else (), **fields)


def join_parts(parts: list[Part], separator: str) -> list[Part]:
    """Join adjacent texts. Nothing is put around an image, because that is up to the chat template."""
    if len(parts) < 2:  # Most messages have one part, and an agent's request has hundreds of messages.
        return parts
    joined: list[Part] = []
    for kind, group in groupby(parts, type):
        if kind is str:
            joined.append(separator.join(map(str, group)))
        else:
            joined += group
    return joined


@dataclass(frozen=True)
class TurnTokens:
    """The token ids of a prompt and its reply, so that the next prompt can repeat the ids that the model generated.

    Attributes:
        digest: Covers the tokenizer, the prompt's text and the reply. A later prompt that starts differently, for
            example because its system message has changed, ignores these ids.
        text_length: The number of characters in the prompt's text.
        ids: The ids of the prompt, and then those of the reply.
        answer_tokens: The number of the reply's ids.
    """

    digest: bytes
    text_length: int
    ids: TokenIds
    answer_tokens: int


@dataclass(frozen=True)
class Conversation:
    """Everything that determines a chat prompt.

    The request's `tool_choice` is deliberately not a part of it, so that changing the choice keeps the cached prefix.
    """

    messages: Sequence[Message]
    tools: Sequence[Tool] = ()
    template_kwargs: Mapping[str, Any] = field(default_factory=dict)
    """More template variables, such as `enable_thinking` or `documents`."""
    add_generation_prompt: bool = True
    continue_final_message: bool = False
    """Whether to leave the last message open for the model to continue. This overrides `add_generation_prompt`."""
    previous_turn: TurnTokens | None = None
    """The stored ids of an earlier turn, whose messages must also be in `messages`."""
    output_schema: JsonSchema | None = None
    """The format of the answer, which `templates.output_schema` adds to the messages."""

    @property
    def has_unanswered_tool_result(self) -> bool:
        """Whether a tool's result follows the last assistant message.

        A final assistant message is skipped. It is a prefill or an empty placeholder, and clients send both without
        `continue_final_message` too.
        """
        roles = [message.role for message in self.messages]
        if roles and roles[-1] == "assistant":
            roles.pop()
        return "tool" in takewhile(lambda role: role != "assistant", reversed(roles))
