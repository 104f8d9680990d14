"""Leave out the parts of a request that the model cannot use, where a refusal would end a conversation (docs/api.md).

Agents offer hosted tools by default. These are tools that the API's provider runs, such as web search. Clients also
repeat their history in every later request, so a 400 for one old attachment would recur forever.

The APIs' bodies therefore use this module's validators. They put an `Omitted` in the place of a hosted tool and of any
unknown item in a history, and `ignored_fields` names it in a response header. In the type

    Annotated[OmittedInstance | ToolReference, omit_other_types("function", "custom")]

`omit_other_types` is a `BeforeValidator` that replaces an object of any other type, and `OmittedInstance` lets the
result pass as the field's value. An invalid object of a served type is still refused.

`content_parts` finds the media in a message's content. Whether the model can see an image is known only after parsing,
so an image becomes an `ImagePart`, and `leave_out` may omit it later.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any

from pydantic import BeforeValidator, GetPydanticSchema
from pydantic.json_schema import SkipJsonSchema
from pydantic_core.core_schema import is_instance_schema

from segue_ingress.conversation.messages import Part
from segue_ingress.errors import abbreviate, bad_request
from segue_ingress.http.fields import MEDIA_NOTE, NOTE_INSTRUCTION, ImagePart, Omitted, invalid, refusal
from segue_ingress.http.json_limits import count_characters

OmittedInstance = Annotated[Omitted, GetPydanticSchema(lambda *_: is_instance_schema(Omitted)), SkipJsonSchema()]
"""pydantic's `InstanceOf[Omitted]`, hidden from the OpenAPI document."""


def declared_type(value: object) -> str | None:
    """Return the `type` of a JSON object, or None if the value is no object or its `type` is no string."""
    kind = value.get("type") if isinstance(value, dict) else None
    return kind if isinstance(kind, str) else None


def omit(value: dict[str, Any]) -> Omitted:
    """Return the placeholder for an object that has a `declared_type`."""
    name = value.get("name")
    return Omitted(
        type=abbreviate(value["type"]),
        name=abbreviate(name) if isinstance(name, str) else None,
        characters=count_characters(value),
    )


def omit_if(condition: Callable[[dict[str, Any]], object]) -> BeforeValidator:
    """Return a validator that omits an object if it has a `declared_type` and meets `condition`."""

    def replace(value: object) -> object:
        if isinstance(value, dict) and declared_type(value) is not None and condition(value):
            return omit(value)
        return value

    return BeforeValidator(replace)


def omit_other_types(*served: str) -> BeforeValidator:
    """Omit an object with any other `type`, including types that the API's owner adds later."""
    return omit_if(lambda value: value["type"] not in served)


def omit_hosted_tools(*served: str) -> BeforeValidator:
    """Omit a tool of any other `type`. A tool with its own definition stays, so that its mistyped type gets a 400."""

    def is_hosted(tool: dict[str, Any]) -> bool:
        has_schema = "parameters" in tool or "input_schema" in tool
        is_defined = "function" in tool or ("name" in tool and has_schema)
        return tool["type"] not in served and not is_defined

    return omit_if(is_hosted)


def leave_out(image: ImagePart, reason: str, *, text_only: bool = False, was_seen: bool = False) -> None:
    """Replace an image with a note, or raise `ApiError` (400) if `check_new_message` has marked it as required.

    Args:
        image: The image. Its `shown` becomes the note.
        reason: A clause that says why it cannot be used.
        text_only: Whether the model takes no images at all, in which case the note is the general one for media.
        was_seen: As for `image_note`.
    """
    if image.param:
        message = f"The {image.type} in '{image.param}' cannot be used, because {reason}; send a message without it."
        if text_only:
            raise bad_request(message, f"{image.param}.type", "unsupported_parameter")
        raise bad_request(message, image.param, "invalid_image")
    image.shown = MEDIA_NOTE if text_only else image_note(reason, was_seen=was_seen)


def image_note(reason: str, *, was_seen: bool = False) -> str:
    """Return the text that takes the place of an image.

    Args:
        reason: A clause that says why it is left out.
        was_seen: Whether it is one of the many oldest images, whose content the model may know from earlier turns.
    """
    instruction = "" if was_seen else f" {NOTE_INSTRUCTION}"
    return f"[An image was left out here, because {reason}.{instruction}]"


def text_or_image(block: Any) -> Part:
    """Return the image or the text that the model gets for a content block."""
    return block.shown if isinstance(block, ImagePart) else str(block.text)


def object_as_text(value: object) -> object:
    """Write an object as JSON. Clients forget to do so for a call's arguments."""
    return json.dumps(value, ensure_ascii=False) if isinstance(value, dict) else value


def _check_callers(callers: object) -> object:
    if callers and not (isinstance(callers, list) and "direct" in callers):
        raise refusal("only the model can call tools; add 'direct'")
    return callers


AllowedCallers = Annotated[Any, BeforeValidator(_check_callers)]
"""A tool's `allowed_callers`, which must include `direct`, the model itself. Any other caller is a hosted tool."""


def without_omitted[T](entries: Iterable[T | Omitted]) -> list[T]:
    """Return the entries that were not omitted."""
    return [entry for entry in entries if not isinstance(entry, Omitted)]


def check_new_message(field: str, messages: Iterable[tuple[str, object]]) -> None:
    """Refuse the last user message if it has media, which its sender expects the model to see, or no content.

    This refusal ends no conversation, because the user's next message turns the refused one into history.

    Nothing is refused if the assistant has answered the message. Nor is anything refused while a tool's result is
    unanswered, because many clients put a tool's images into a user message.

    Whether an image can be used is not known yet. This function only sets its `is_new` and `param`, so that `leave_out`
    raises instead of replacing it with a note.

    Args:
        field: The name of the request's list of messages.
        messages: The role and the content of each entry of that list. The role of a tool result is `tool`.

    Raises:
        PydanticCustomError: It names the content or its part.
    """
    entries = list(messages)
    index = _new_message_index([role for role, _ in entries])
    if index is None:
        return

    _, content = entries[index]
    if content is None:
        raise invalid("a user message needs content", f"{field}[{index}].content")
    for position, part in enumerate(content if isinstance(content, list) else ()):
        param = f"{field}[{index}].content[{position}]"
        if isinstance(part, ImagePart):
            part.is_new = True
            part.param = param
        elif isinstance(part, Omitted):
            reason = f"the type '{part.type}' is not supported; send only text and images"
            raise refusal(reason, f"{param}.type")


def _new_message_index(roles: Sequence[str]) -> int | None:
    """Return the index of the last user message after the assistant's last, or None if there is none or a tool result.

    >>> _new_message_index(["user", "assistant", "user", "user", "system"])
    3
    >>> _new_message_index(["user", "assistant", "tool", "user"]) is None
    True
    """
    found = None
    for index in reversed(range(len(roles))):
        if roles[index] == "assistant":
            break
        if roles[index] == "tool":
            return None
        if roles[index] == "user" and found is None:
            found = index
    return found


def check_forced_call(candidates: Sequence[object]) -> None:
    """Raise `ApiError` (400) if the tools among which `tool_choice` demands a call are all hosted."""
    first = candidates[0] if candidates else None
    if isinstance(first, Omitted) and not without_omitted(candidates):
        message = (
            f"Unsupported parameter 'tool_choice': it demands the hosted tool '{first.type}', which this server cannot "
            "run; use auto, or define a tool that the client runs."
        )
        raise bad_request(message, "tool_choice", "unsupported_parameter")
