"""The content blocks of a request. A block that becomes part of a message's content has a `text` attribute."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any, Literal, Protocol

from pydantic import Field

from segue_ingress.http.fields import Body, Items, Metadata, only_types, unsupported
from segue_ingress.http.omissions import OrOmitted, omit_if
from segue_ingress.inference.packed_reasoning import unpack_reasoning

_BY_TYPE = Field(discriminator="type")
_Citations = Annotated[Any, unsupported("answers have no citations", {}, {"enabled": False})]


class _HasText(Protocol):
    @property
    def text(self) -> str: ...


def join_text(content: str | Iterable[_HasText]) -> str:
    """Return the text of a string or of blocks, each of which becomes a paragraph."""
    return content if isinstance(content, str) else paragraphs(block.text for block in content)


def paragraphs(texts: Iterable[str]) -> str:
    """Join the texts that are not empty with blank lines."""
    return "\n\n".join(filter(None, texts))


class Cacheable(Body):
    """An object that may mark a cache breakpoint. Segue needs none, because it caches every prefix."""

    cache_control: Metadata = None


class TextBlock(Cacheable):
    type: Literal["text"]
    text: str
    citations: Metadata = None


TextContent = str | Items[Annotated[TextBlock, only_types("text")]]


class TextSource(Body):
    type: Literal["text"]
    data: str
    media_type: Metadata = None


class ContentSource(Body):
    type: Literal["content"]
    content: TextContent


class DocumentBlock(Cacheable):
    type: Literal["document"]
    source: Annotated[TextSource | ContentSource, _BY_TYPE, only_types("text", "content")]
    title: str = ""
    context: str = ""
    citations: _Citations = None

    @property
    def text(self) -> str:
        content = self.source.data if isinstance(self.source, TextSource) else join_text(self.source.content)
        return paragraphs([self.title, self.context, content])


class SearchResultBlock(Cacheable):
    type: Literal["search_result"]
    title: str
    source: str
    content: TextContent
    citations: _Citations = None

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


def _is_media(block: dict[str, Any]) -> bool:
    """Whether a block is an image, or a document that is not plain text."""
    match block:
        case {"type": "document", "source": {"type": "content", "content": list(parts)}}:
            return any(isinstance(part, dict) and part.get("type") == "image" for part in parts)
        case {"type": "document", "source": {"type": str(source)}}:
            return source not in ("text", "content")
    return block["type"] in ("image", "audio", "video")


def _is_hosted_tool_block(block: dict[str, Any]) -> bool:
    """Whether a block records the use of a tool that Anthropic ran, such as `web_search_tool_result`."""
    return bool(block["type"].endswith(("_tool_use", "_tool_result", "_tool_listing")))


_RESULT_TYPES = ("text", "document", "search_result", "tool_reference")
_ResultBlock = Annotated[
    OrOmitted | Annotated[TextBlock | DocumentBlock | SearchResultBlock | ToolReferenceBlock, _BY_TYPE],
    omit_if(lambda block: block["type"] not in _RESULT_TYPES or _is_media(block)),
]


class ToolResultBlock(Cacheable):
    type: Literal["tool_result"]
    tool_use_id: str
    content: str | Items[_ResultBlock] = ""
    is_error: bool = False
    status: Annotated[Any, unsupported("a call has only one, final result", "completed", "failed")] = None
    toolset_name: Metadata = None

    @property
    def text(self) -> str:
        # Chat templates have no flag for a failed call.
        return ("Error: " if self.is_error or self.status == "failed" else "") + join_text(self.content)


class ToolUseBlock(Cacheable):
    type: Literal["tool_use"]
    id: str
    name: str
    input: dict[str, Any]
    caller: Metadata = None
    toolset_name: Metadata = None


class ThinkingBlock(Cacheable):
    type: Literal["thinking"]
    thinking: str
    signature: str = ""

    @property
    def reasoning(self) -> str:
        """The visible reasoning, or else the one that the client asked not to be shown."""
        return self.thinking or unpack_reasoning(self.signature)


class RedactedThinkingBlock(Cacheable):
    """Reasoning that only Anthropic can decrypt. It is left out of the prompt."""

    type: Literal["redacted_thinking"]
    data: Metadata = None


UserBlock = Annotated[
    OrOmitted | Annotated[TextBlock | DocumentBlock | SearchResultBlock | ToolResultBlock, _BY_TYPE],
    only_types("text", "document", "search_result", "tool_result"),
    omit_if(_is_media),
]
AssistantBlock = Annotated[
    OrOmitted | Annotated[TextBlock | ToolUseBlock | ThinkingBlock | RedactedThinkingBlock, _BY_TYPE],
    only_types("text", "tool_use", "thinking", "redacted_thinking"),
    omit_if(_is_hosted_tool_block),
]
