"""The pydantic models of the content blocks and tools in a request to Anthropic's Messages API.

A block that becomes part of a message's content has a `text` attribute. `http.content_parts` turns a block of another
type into a text block or an `Omitted`.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Annotated, Any, ClassVar, Literal, Protocol

from pydantic import BeforeValidator, Field

from segue_ingress.conversation.messages import Part, join_parts
from segue_ingress.http.content_parts import read_answer, read_parts, read_result
from segue_ingress.http.fields import Body, FailFastList, IgnoredAndReported, SilentlyIgnored
from segue_ingress.http.omissions import AllowedCallers, OmittedInstance, omit_hosted_tools, text_or_image
from segue_ingress.inference.packed_reasoning import unpack_reasoning

_BY_TYPE = Field(discriminator="type")
Name = Annotated[str, Field(min_length=1, max_length=256)]


class _HasText(Protocol):
    @property
    def text(self) -> str: ...


def join_text(content: str | Iterable[_HasText]) -> str:
    """Return the text of a string or of blocks, each of which becomes a paragraph."""
    return content if isinstance(content, str) else paragraphs(block.text for block in content)


def join_blocks(blocks: Iterable[_HasText]) -> list[Part]:
    """Like `join_text`, for blocks that may be images. Each `Part` of the result is a text or an image."""
    parts = [text_or_image(block) for block in blocks]
    return join_parts([part for part in parts if part], "\n\n")


def paragraphs(texts: Iterable[str]) -> str:
    """Join the texts that are not empty with blank lines."""
    return "\n\n".join(filter(None, texts))


class Cacheable(Body):
    """An object that may mark a cache breakpoint. Segue needs none, because it caches every prefix."""

    cache_control: SilentlyIgnored = None


class TextBlock(Cacheable):
    type: Literal["text"]
    text: str = ""
    citations: SilentlyIgnored = None


TextContent = Annotated[
    str | FailFastList[OmittedInstance | TextBlock], BeforeValidator(partial(read_parts, served=("text",)))
]


class TextSource(Body):
    type: Literal["text"]
    data: str
    media_type: SilentlyIgnored = None


class ContentSource(Body):
    type: Literal["content"]
    content: TextContent


class DocumentBlock(Cacheable):
    type: Literal["document"]
    source: Annotated[TextSource | ContentSource, _BY_TYPE]
    title: str = ""
    context: str = ""
    citations: IgnoredAndReported = None

    @property
    def text(self) -> str:
        content = self.source.data if isinstance(self.source, TextSource) else join_text(self.source.content)
        return paragraphs([self.title, self.context, content])


class SearchResultBlock(Cacheable):
    type: Literal["search_result"]
    title: str
    source: str
    content: TextContent
    citations: IgnoredAndReported = None

    @property
    def text(self) -> str:
        return paragraphs([f"{self.title} ({self.source})", join_text(self.content)])


class ToolReferenceBlock(Cacheable):
    """A tool that the client's tool search has found."""

    type: Literal["tool_reference"]
    tool_name: str

    @property
    def text(self) -> str:
        return f"The tool {self.tool_name} is available."


_RESULT_TYPES = ("text", "document", "search_result", "tool_reference")
_ResultBlock = OmittedInstance | Annotated[TextBlock | DocumentBlock | SearchResultBlock | ToolReferenceBlock, _BY_TYPE]


class ToolResultBlock(Cacheable):
    type: Literal["tool_result"]
    tool_use_id: str
    content: Annotated[
        str | FailFastList[_ResultBlock], BeforeValidator(partial(read_result, served=_RESULT_TYPES))
    ] = ""
    is_error: bool = False
    status: str = ""
    toolset_name: SilentlyIgnored = None

    @property
    def parts(self) -> list[Part]:
        """The texts and images that the model gets as the tool's result."""
        parts: list[Part] = [self.content] if isinstance(self.content, str) else join_blocks(self.content)
        if self.is_error or self.status == "failed":  # Chat templates have no flag for a failed call.
            return join_parts(["Error: ", *parts], "")
        return parts


class ToolUseBlock(Cacheable):
    type: Literal["tool_use"]
    id: str
    name: str
    input: Any = Field(default_factory=dict)
    caller: SilentlyIgnored = None
    toolset_name: SilentlyIgnored = None


class ThinkingBlock(Cacheable):
    type: Literal["thinking"]
    thinking: str = ""
    signature: str = ""

    @property
    def reasoning(self) -> str:
        """The reasoning. If the client asked not to see it, Segue has sent it encoded in the signature instead."""
        return self.thinking or unpack_reasoning(self.signature)


class RedactedThinkingBlock(Cacheable):
    """Reasoning that only Anthropic can decrypt. It is left out of the prompt."""

    type: Literal["redacted_thinking"]
    data: SilentlyIgnored = None


class CompactionBlock(Cacheable):
    """Anthropic's summary of the messages that the client has dropped."""

    type: Literal["compaction"]
    text: str = Field("", alias="content")
    encrypted_content: SilentlyIgnored = None
    signature: SilentlyIgnored = None


class CustomTool(Cacheable):
    """A tool that the client defines and runs."""

    type: Literal["custom"] = "custom"
    name: Name
    description: str = ""
    input_schema: dict[str, Any]
    input_examples: FailFastList[dict[str, Any]] = Field(default_factory=list)
    strict: bool = False
    eager_input_streaming: SilentlyIgnored = None
    allowed_callers: AllowedCallers = None  # If it is given, it must include "direct", which means the model.


AnyTool = Annotated[OmittedInstance | CustomTool, omit_hosted_tools("custom")]
"""A client's tool, or an omitted hosted tool. That is a tool that Anthropic would run itself, such as web search."""


class ChangedTool(Body):
    """The tool in a `ToolChangeBlock`, given by its `name` or its `definition`. It may also be a hosted tool."""

    type: str
    name: str = ""
    definition: AnyTool | None = None


class ToolChangeBlock(Cacheable):
    """Adds a tool to those that the model is offered, or removes one. It adds no text to its message."""

    type: Literal["tool_addition", "tool_removal"]
    tool: ChangedTool
    text: ClassVar[str] = ""


# The blocks that a message of any role may have. Each list of type names must match the classes beside it.
_ANY_ROLE_TYPES = ("text", "compaction", "tool_addition", "tool_removal")
_AnyRoleBlock = TextBlock | CompactionBlock | ToolChangeBlock

SystemBlock = OmittedInstance | Annotated[_AnyRoleBlock, _BY_TYPE]
SystemContent = Annotated[str | FailFastList[SystemBlock], BeforeValidator(partial(read_parts, served=_ANY_ROLE_TYPES))]

_USER_TYPES = (*_ANY_ROLE_TYPES, "document", "search_result", "tool_result")
UserBlock = OmittedInstance | Annotated[_AnyRoleBlock | DocumentBlock | SearchResultBlock | ToolResultBlock, _BY_TYPE]
UserContent = Annotated[
    str | FailFastList[UserBlock], BeforeValidator(partial(read_parts, served=_USER_TYPES, images=True))
]

_ASSISTANT_TYPES = (*_ANY_ROLE_TYPES, "tool_use", "thinking", "redacted_thinking")
AssistantBlock = (
    OmittedInstance | Annotated[_AnyRoleBlock | ToolUseBlock | ThinkingBlock | RedactedThinkingBlock, _BY_TYPE]
)
AssistantContent = Annotated[
    str | FailFastList[AssistantBlock], BeforeValidator(partial(read_answer, served=_ASSISTANT_TYPES))
]
