"""Parse the items of a request's `input`, and give them the JSON form in which they are stored.

`to_json` gives an item's full form, which output items have too:

>>> MessageItem(role="user", content="Hi").to_json()
{'status': 'completed', 'type': 'message', 'role': 'user', 'content': [{'type': 'input_text', 'text': 'Hi'}]}

That form is stored, listed by the `input_items` route and converted by `chat_messages`. An image's part of the content
is called an entry. It has one form until `responses.images` has uploaded the image, and another afterwards:

    {"type": "input_image", "pending": <the parsed ImagePart>}
    {"type": "input_image", "detail": "auto", "file_id": "image-<digest>-640-480"}

The parser reads no `file_id`, so a client cannot refer to an image that way.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field, ValidationInfo, field_validator

from segue.images import Image
from segue_ingress.http.content_parts import read_answer, read_parts, read_result
from segue_ingress.http.fields import Body, FailFastList, ImagePart, Omitted, SilentlyIgnored
from segue_ingress.http.omissions import OmittedInstance, object_as_text, omit_other_types
from segue_ingress.inference.events import Json
from segue_ingress.inference.packed_reasoning import unpack_reasoning
from segue_ingress.responses.tools import AnyTool, describe_tools

MAX_IDENTIFIER_CHARACTERS = 2_048
"""OpenAI documents no limit for ids and user names. Gateways make long ids by packing their own state into them."""

Identifier = Annotated[str, Field(max_length=MAX_IDENTIFIER_CHARACTERS)]


class ItemText(Body):
    type: Literal["input_text", "output_text", "text", "reasoning_text", "summary_text"]
    text: str = ""
    annotations: SilentlyIgnored = None
    logprobs: SilentlyIgnored = None
    parsed: SilentlyIgnored = None
    prompt_cache_breakpoint: SilentlyIgnored = None


class ItemRefusal(Body):
    type: Literal["refusal"]
    text: str = Field("", alias="refusal")


class ItemThinking(Body):
    """Reasoning within an assistant's message, where other APIs have it."""

    type: Literal["thinking"]
    text: str = Field("", alias="thinking")


_Part = OmittedInstance | Annotated[ItemText | ItemRefusal | ItemThinking, Field(discriminator="type")]
_PART_TYPES = ("input_text", "output_text", "text", "refusal")
_ReasoningParts = Annotated[
    FailFastList[_Part], BeforeValidator(partial(read_answer, served=(*_PART_TYPES, "reasoning_text", "summary_text")))
]


def _normalize_status(status: str) -> str:
    return status if status in ("in_progress", "incomplete") else "completed"


class _Item(Body):
    id: Identifier | None = None
    status: Annotated[str, AfterValidator(_normalize_status)] = "completed"
    created_by: SilentlyIgnored = None

    def _json_with(self, *names: str) -> dict[str, Any]:
        """Return the item's type, id and status and the named fields, leaving out those that are None."""
        wanted = ("type", "id", "status", *names)  # All are strings, for which `model_dump` would be slow.
        return {name: value for name, value in self.__dict__.items() if value is not None and name in wanted}


class MessageItem(_Item):
    type: Literal["message"] = "message"
    role: Literal["user", "assistant", "system", "developer"]
    content: str | FailFastList[_Part] | None = None
    phase: SilentlyIgnored = None

    @field_validator("content", mode="before")
    @classmethod
    def _read_content(cls, value: object, info: ValidationInfo) -> object:
        """Keep the images of a user's message. Those of other roles are omitted."""
        role = info.data.get("role")
        if role == "assistant":
            return read_answer(value, _PART_TYPES)
        return read_parts(value, _PART_TYPES, images=role == "user")

    def to_json(self) -> Json:
        make_text = output_text if self.role == "assistant" else _input_text
        if isinstance(self.content, str):
            return self._json_with("role") | {"content": [make_text(self.content)]}
        return self._json_with("role") | {"content": _parts_json(self.content or (), make_text)}


class ReasoningItem(_Item):
    type: Literal["reasoning"]
    content: _ReasoningParts = Field(default_factory=list)
    summary: _ReasoningParts = Field(default_factory=list)
    encrypted_content: str = ""

    def to_json(self) -> Json:
        texts = [part.text for part in self.content]
        if not any(texts):  # Some clients send back only `encrypted_content`.
            unpacked = unpack_reasoning(self.encrypted_content)
            if unpacked:
                texts = [unpacked]
        return self._json_with() | {
            "content": [{"type": "reasoning_text", "text": text} for text in texts],
            "summary": [{"type": "summary_text", "text": part.text} for part in self.summary],
        }


class _CallItem(_Item):
    call_id: Identifier
    name: Identifier
    namespace: Identifier | None = None
    caller: SilentlyIgnored = None
    is_async: SilentlyIgnored = Field(None, alias="async")


class FunctionCallItem(_CallItem):
    type: Literal["function_call"]
    arguments: Annotated[str, BeforeValidator(object_as_text)] = "{}"
    parsed_arguments: SilentlyIgnored = None

    def to_json(self) -> Json:
        return self._json_with("call_id", "name", "namespace", "arguments")


class CustomCallItem(_CallItem):
    type: Literal["custom_tool_call"]
    input: str

    def to_json(self) -> Json:
        return self._json_with("call_id", "name", "namespace", "input")


class CallOutputItem(_Item):
    type: Literal["function_call_output", "custom_tool_call_output"]
    call_id: Identifier | None = None
    output: Annotated[str | FailFastList[_Part], BeforeValidator(partial(read_result, served=_PART_TYPES))] = ""
    name: SilentlyIgnored = None
    namespace: SilentlyIgnored = None
    caller: SilentlyIgnored = None

    def to_json(self) -> Json:
        output = self.output if isinstance(self.output, str) else _parts_json(self.output, _input_text)
        return self._json_with("call_id") | {"output": output}


class AdditionalToolsItem(_Item):
    type: Literal["additional_tools"]
    role: Literal["developer"] = "developer"
    tools: FailFastList[AnyTool]

    def to_json(self) -> Json:
        return self._json_with("role") | {"tools": describe_tools(self.tools)}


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
    """Turn a message between the agents of Codex, OpenAI's coding client, into a user's. Its text names the sender."""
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
    OmittedInstance | InputItem,
    omit_other_types(*ID_PREFIXES, "item_reference"),
    BeforeValidator(_default_type),
    BeforeValidator(_agent_message_as_user),
]


def role_and_content(item: AnyItem) -> tuple[str, object]:
    """Return a parsed item's role, and its content if it is a message.

    The request's validation uses these to find and check the user's newest message (`check_new_message`).
    """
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


def _parts_json(parts: Sequence[_Part], make_text: Callable[[str], Json]) -> list[Json]:
    entries: list[Json] = []
    for part in parts:
        if isinstance(part, ImagePart):
            entries.append({"type": "input_image", "pending": part})
        elif isinstance(part, ItemThinking):
            entries.append({"type": "reasoning_text", "text": part.text})
        elif part.text or not isinstance(part, Omitted):
            entries.append(make_text(part.text))
    return entries


def image_entries(item: Json) -> list[Json]:
    """Return the entries of an item's images, in either form."""
    content = item.get("content") or item.get("output")
    return [part for part in content if part["type"] == "input_image"] if isinstance(content, list) else []


def image_entry(shown: Image | str) -> Json:
    """Return the entry of an uploaded image, or a text part if the model is shown a note in place of the image."""
    if isinstance(shown, str):
        return _input_text(shown)
    digest, width, height = shown
    return {"type": "input_image", "detail": "auto", "file_id": f"image-{digest}-{width}-{height}"}


def image_of(entry: Json) -> Image:
    """Return the image that an `image_entry` refers to."""
    _, digest, width, height = entry["file_id"].split("-")
    return Image(digest, int(width), int(height))
