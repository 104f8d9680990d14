"""The items of a request's `input`, and the conversion of items to chat messages.

In the Responses API, a conversation is a list of items: messages, reasoning, tool calls and tool outputs. The classes
here parse them, and `to_json` gives their full form, which output items have too:

>>> MessageItem(role="user", content="Hi").to_json()
{'status': 'completed', 'type': 'message', 'role': 'user', 'content': [{'type': 'input_text', 'text': 'Hi'}]}

That form is stored, listed by `input_items` and read by `to_messages`. An image appears in it as a `file_id` that holds
its digest and size. The parser reads no `file_id`, so a client cannot refer to an image that way.

The annotations come from `http.fields` and `http.omissions`:

- `Metadata` is accepted and has no effect, and `Items` is a list.
- `OrOmitted` with `omit_other_types` replaces an item or part of an unknown type with an `Omitted`, instead of refusing
  the request. An omitted part becomes a short note for the model.
- `keep_images` exempts images from that, and makes each an `ImagePart`, which `responses.images` resolves later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field, ValidationInfo, field_validator

from segue.images import Image
from segue_ingress.conversation.messages import Message, Part, Role, ToolCall, join_parts
from segue_ingress.http.fields import Body, ImagePart, Items, Metadata, Omitted
from segue_ingress.http.omissions import OrOmitted, keep_images, object_as_text, omit_other_types
from segue_ingress.inference.events import Json
from segue_ingress.inference.packed_reasoning import unpack_reasoning
from segue_ingress.responses.tools import AnyTool, custom_arguments, describe_tools, function_name

MAX_IDENTIFIER_CHARACTERS = 2_048
"""OpenAI documents no limit for ids and user names. Gateways make long ids by packing their own state into them."""

Identifier = Annotated[str, Field(max_length=MAX_IDENTIFIER_CHARACTERS)]


class ItemText(Body):
    type: Literal["input_text", "output_text", "text", "reasoning_text", "summary_text"]
    text: str = ""
    annotations: Metadata = None
    logprobs: Metadata = None
    parsed: Metadata = None
    prompt_cache_breakpoint: Metadata = None


class ItemRefusal(Body):
    type: Literal["refusal"]
    text: str = Field("", alias="refusal")


_Part = Annotated[
    OrOmitted | Annotated[ItemText | ItemRefusal, Field(discriminator="type")],
    omit_other_types("input_text", "output_text", "text", "reasoning_text", "summary_text", "refusal"),
]
_Status = Annotated[str, AfterValidator(lambda name: name if name in ("in_progress", "incomplete") else "completed")]


class _Item(Body):
    id: Identifier | None = None
    status: _Status = "completed"
    created_by: Metadata = None

    def _fields(self, *names: str) -> dict[str, Any]:
        return self.model_dump(mode="json", include={"type", "id", "status", *names}, exclude_none=True, by_alias=True)


class MessageItem(_Item):
    type: Literal["message"] = "message"
    role: Literal["user", "assistant", "system", "developer"]
    content: str | Items[_Part] | None = None
    phase: Metadata = None

    @field_validator("content", mode="before")
    @classmethod
    def _read_content(cls, value: object, info: ValidationInfo) -> object:
        return keep_images(value) if info.data.get("role") == "user" else value

    def to_json(self) -> Json:
        make_text = output_text if self.role == "assistant" else _input_text
        if isinstance(self.content, str):
            return self._fields("role") | {"content": [make_text(self.content)]}
        return self._fields("role") | {"content": [_content(part, make_text) for part in self.content or ()]}


class ReasoningItem(_Item):
    type: Literal["reasoning"]
    content: Items[_Part] = Field(default_factory=list)
    summary: Items[_Part] = Field(default_factory=list)
    encrypted_content: str = ""

    def to_json(self) -> Json:
        texts = [part.text for part in self.content]
        if not any(texts):  # Some clients send back only `encrypted_content`.
            unpacked = unpack_reasoning(self.encrypted_content)
            if unpacked:
                texts = [unpacked]
        return self._fields() | {
            "content": [{"type": "reasoning_text", "text": text} for text in texts],
            "summary": [{"type": "summary_text", "text": part.text} for part in self.summary],
        }


class _CallItem(_Item):
    call_id: Identifier
    name: Identifier
    namespace: Identifier | None = None
    caller: Metadata = None
    is_async: Metadata = Field(None, alias="async")


class FunctionCallItem(_CallItem):
    type: Literal["function_call"]
    arguments: Annotated[str, BeforeValidator(object_as_text)] = "{}"
    parsed_arguments: Metadata = None

    def to_json(self) -> Json:
        return self._fields("call_id", "name", "namespace", "arguments")


class CustomCallItem(_CallItem):
    type: Literal["custom_tool_call"]
    input: str

    def to_json(self) -> Json:
        return self._fields("call_id", "name", "namespace", "input")


class CallOutputItem(_Item):
    type: Literal["function_call_output", "custom_tool_call_output"]
    call_id: Identifier | None = None
    output: Annotated[str | Items[_Part], BeforeValidator(object_as_text), BeforeValidator(keep_images)] = ""
    name: Metadata = None
    namespace: Metadata = None
    caller: Metadata = None

    def to_json(self) -> Json:
        output = self.output if isinstance(self.output, str) else [_content(part, _input_text) for part in self.output]
        return self._fields("call_id") | {"output": output}


class AdditionalToolsItem(_Item):
    type: Literal["additional_tools"]
    role: Literal["developer"] = "developer"
    tools: Items[AnyTool]

    def to_json(self) -> Json:
        return self._fields("role") | {"tools": describe_tools(self.tools)}


class ItemReference(Body):
    type: Literal["item_reference"] = "item_reference"
    id: str


def _default_type(item: object) -> object:
    """Fill in a missing `type`. An item that has only an id is a reference, and any other is a message."""
    if not isinstance(item, dict) or item.get("type") is not None:
        return item
    has_only_id = item.keys() - {"type"} == {"id"}
    return item | {"type": "item_reference" if has_only_id else "message"}


def _agent_message_as_user(item: object) -> object:
    """Turn a message between Codex's agents into a user's. Its text names the sender."""
    match item:
        case {"type": "agent_message", "content": list(parts), **fields}:
            return {**fields, "type": "message", "role": "user", "content": list(map(_plain_part, parts))}
    return item


def _plain_part(part: object) -> object:
    match part:
        case {"type": "encrypted_content", "encrypted_content": str(text)}:
            return _input_text(text)  # It is the argument of a tool call, which only OpenAI's server encrypts.
    return part


ID_PREFIXES = {
    "message": "msg",
    "reasoning": "rs",
    "function_call": "fc",
    "function_call_output": "fco",
    "custom_tool_call": "ctc",
    "custom_tool_call_output": "ctco",
    "additional_tools": "at",
}
"""The types of items that a conversation can hold, and how their ids begin."""

InputItem = Annotated[
    MessageItem
    | ReasoningItem
    | FunctionCallItem
    | CustomCallItem
    | CallOutputItem
    | AdditionalToolsItem
    | ItemReference,
    Field(discriminator="type"),
]
AnyItem = Annotated[
    OrOmitted | InputItem,
    omit_other_types(*ID_PREFIXES, "item_reference"),
    BeforeValidator(_default_type),
    BeforeValidator(_agent_message_as_user),
]


def role_and_content(item: AnyItem) -> tuple[str, object]:
    """Return an item's role, and its content if it is a message, from which `check_new_message` finds the newest."""
    if isinstance(item, MessageItem):
        return item.role, item.content
    if item.type.endswith("_output"):
        return "tool", None
    if isinstance(item, Omitted | AdditionalToolsItem):
        return "system", None
    return "assistant", None


def output_text(text: str, logprobs: Sequence[Json] = ()) -> Json:
    """Return a content part of an assistant's message."""
    return {"type": "output_text", "text": text, "annotations": [], "logprobs": list(logprobs)}


def _input_text(text: str) -> Json:
    return {"type": "input_text", "text": text}


def _content(part: ItemText | ItemRefusal | Omitted, make_text: Callable[[str], Json]) -> Json:
    return {"type": "input_image", "pending": part} if isinstance(part, ImagePart) else make_text(part.text)


def image_entries(item: Json) -> list[Json]:
    """Return an item's images. A new image holds its `ImagePart` as `pending`, until `ItemImages` resolves it."""
    content = item.get("content") or item.get("output")
    return [part for part in content if part["type"] == "input_image"] if isinstance(content, list) else []


def image_entry(shown: Image | str) -> Json:
    """Return the content part for an image, which is a reference to it, or for the note that replaces an image."""
    if isinstance(shown, str):
        return _input_text(shown)
    return {"type": "input_image", "detail": "auto", "file_id": "image-{}-{}-{}".format(*shown)}


def image_of(entry: Json) -> Image:
    """Return the image that an `image_entry` refers to."""
    _, digest, width, height = entry["file_id"].split("-")
    return Image(digest, int(width), int(height))


def role_of(item: Json) -> Role:
    """Return the role of the chat message that an item belongs to."""
    if item["type"].endswith("_output"):
        return "tool"
    role: Role | Literal["developer"] = item.get("role", "assistant")
    return "system" if role == "developer" else role


def text_of(item: Json) -> str:
    """Return the text that an item adds to a prompt."""
    values = map(item.get, ("content", "output", "arguments", "input"))  # Each type of item has one of these.
    content = next(filter(None, values), "")
    return "".join((item.get("name", ""), item.get("call_id", ""), _text(content)))


def to_messages(instructions: str | None, items: Iterable[Json]) -> list[Message]:
    """Convert items to messages. Adjacent items of one role are merged, because many templates require alternation."""
    entries = [{"type": "message", "role": "system", "content": instructions}] if instructions else []
    entries += [item for item in items if item["type"] != "additional_tools"]
    messages: list[Message] = []
    for role, group in groupby(entries, role_of):
        if role == "assistant":
            messages.append(_assistant_message(group))
        elif role == "tool":
            messages += [Message.of(role, _parts(item["output"]), tool_call_id=item.get("call_id")) for item in group]
        else:
            parts = [part for item in group for part in _parts(item["content"])]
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
            content.append(separator + _text(item["content"]))
        elif item["type"] == "reasoning":
            reasoning.append(_text(item["content"] or item["summary"]))
        else:
            arguments = item["arguments"] if item["type"] == "function_call" else custom_arguments(item["input"])
            calls.append(ToolCall(item["call_id"], function_name(item["name"], item.get("namespace")), arguments))
        # Text that a tool call or the token limit interrupted is rejoined exactly as it was generated.
        is_complete_message = item["type"] == "message" and item["status"] == "completed"
        separator = "\n\n" if is_complete_message else ""
    return Message("assistant", "".join(content), tuple(calls), reasoning="".join(reasoning) or None)


def _text(content: str | Sequence[Json]) -> str:
    return content if isinstance(content, str) else "\n".join(part.get("text", "") for part in content)


def _parts(content: str | Sequence[Json]) -> list[Part]:
    if isinstance(content, str):
        return [content]
    parts: list[Part] = [part["text"] if "text" in part else image_of(part) for part in content]
    return join_parts(parts, "\n") or [""]
