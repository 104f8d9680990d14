"""Leave hosted tools and media out of a request whose refusal would end an agent's run (docs/api.md).

Agents offer hosted tools by default, and they repeat a tool's result in every later request. The parser puts an
`Omitted` in the place of such an object, and `fields.ignored_fields` names it for the response header.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any, TypeVar

from pydantic import BeforeValidator, GetPydanticSchema
from pydantic.json_schema import SkipJsonSchema
from pydantic_core.core_schema import is_instance_schema

from segue_ingress.errors import abbreviate, bad_request
from segue_ingress.http.fields import Omitted, refusal

T = TypeVar("T")

OrOmitted = Annotated[Omitted, GetPydanticSchema(lambda *_: is_instance_schema(Omitted)), SkipJsonSchema()]
"""The alternative to declare beside the served types: `Annotated[OrOmitted | Part, omit_other_types("text")]`."""


def omit_if(condition: Callable[[dict[str, Any]], object]) -> BeforeValidator:
    """Omit an object that meets `condition`, which is only given objects whose `type` is a string."""

    def replace(value: object) -> object:
        if not (isinstance(value, dict) and isinstance(value.get("type"), str) and condition(value)):
            return value
        name = value.get("name")
        return Omitted(abbreviate(value["type"]), abbreviate(name) if isinstance(name, str) else None, _length(value))

    return BeforeValidator(replace)


def omit_other_types(*served: str) -> BeforeValidator:
    """Omit an object with any other `type`, including types that the API's owner adds later."""
    return omit_if(lambda value: value["type"] not in served)


def omit_hosted_tools(*served: str) -> BeforeValidator:
    """Omit a tool of any other `type`. One that the client has defined is left to fail, since its type is mistyped."""

    def is_hosted(tool: dict[str, Any]) -> bool:
        is_defined = "function" in tool or ("name" in tool and ("parameters" in tool or "input_schema" in tool))
        return tool["type"] not in served and not is_defined

    return omit_if(is_hosted)


def _length(value: object) -> int:
    if isinstance(value, dict):
        return sum(map(_length, value.values()))
    return len(value) if isinstance(value, str) else 0


def kept(entries: Iterable[T | Omitted]) -> list[T]:
    """Return the entries that were not omitted."""
    return [entry for entry in entries if not isinstance(entry, Omitted)]


def check_media(field: str, messages: Iterable[tuple[str, object]]) -> None:
    """Refuse media that did not come from a tool, because its sender expects the model to see it.

    Many clients attach a tool's images to a user message after the result. Media therefore counts as a tool's from the
    result until the assistant's next message.

    Args:
        field: The name of the request's list of messages.
        messages: The role and the content of each entry of that list. The role of a tool result is `tool`.

    Raises:
        PydanticCustomError: A `refusal` that names the part.
    """
    after_result = False
    for index, (role, content) in enumerate(messages):
        after_result = role == "tool" or (after_result and role != "assistant")
        for position, part in enumerate(content if isinstance(content, list) else ()):
            if isinstance(part, Omitted) and not after_result:
                reason = f"the type '{part.type}' is not supported, because only text is served; send text instead"
                raise refusal(reason, f"{field}[{index}].content[{position}].type")


def check_forced_call(candidates: Sequence[object]) -> None:
    """Raise `ApiError` (400) if the tools among which `tool_choice` demands a call are all hosted."""
    if candidates and isinstance(first := candidates[0], Omitted) and not kept(candidates):
        message = (
            f"Unsupported parameter 'tool_choice': it demands the hosted tool '{first.type}', which this server cannot "
            "run; use auto, or define a tool that the client runs."
        )
        raise bad_request(message, "tool_choice", "unsupported_parameter")
