"""Parse JSON request bodies under the rule that all APIs share (docs/api.md, "The rule for fields").

- Null is the same as an omitted field. So is a blank value, such as `""`, that an optional field does not allow.
- A field that cannot change the output is declared as `SilentlyIgnored` and accepted.
- A known feature that Segue lacks is declared with `refuse_if_set`. It gets a 400 unless its value asks for nothing, as
  `false` does, or is neutral, as `"best_of": 1` is.
- If a client would repeat that feature in every later request, so that the 400 would end its conversation, the feature
  is declared as `IgnoredAndReported` instead. It is then named in the response header `x-segue-ignored-fields`.
- A field that is not declared is ignored, and named in that header too.
- So are tools that the provider would run (hosted tools), and media and unknown items in a history. The validators of
  `omissions` and `content_parts` replace each of these with an `Omitted`.

Each API declares its bodies as subclasses of `Body`. Declare lists as `FailFastList[T]`, and raise `invalid` or
`refusal` in validators.
"""

from __future__ import annotations

import codecs
from dataclasses import dataclass
from functools import cache
from typing import Annotated, Any, TypeVar

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    TypeAdapter,
    ValidationError,
    WithJsonSchema,
    field_validator,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_core import PydanticCustomError

from segue.images import Image
from segue_ingress.conversation.json_text import parse_json
from segue_ingress.errors import abbreviate, bad_request
from segue_ingress.http.validation_errors import to_api_error

T = TypeVar("T")

IGNORED_FIELDS_HEADER = "x-segue-ignored-fields"
_MAX_CACHE_SALT_CHARACTERS = 1_024
_BLANKS: tuple[object, ...] = (None, "", [], {}, [""])
NOTE_INSTRUCTION = "If asked about it, say that you could not read the attachment, and do not guess."
"""The end of the note for media that the model has not seen. Without it, a small model invents the content."""
MEDIA_NOTE = f"[An image or file was left out here, because this model cannot read it. {NOTE_INSTRUCTION}]"

FailFastList = Annotated[list[T], Field(fail_fast=True)]
"""A list whose validation stops at the first bad item. Otherwise pydantic builds an error for each of them."""
SilentlyIgnored = Annotated[Any, Field(description="Accepted, and without effect on the output.")]
"""The type of a field that accepts any value, and is never read."""


class Body(BaseModel):
    """An immutable JSON object in a request. Types are strict: "1" and true are not numbers, and NaN is refused."""

    model_config = ConfigDict(extra="allow", frozen=True, strict=True, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _normalize(cls, data: object) -> object:
        """Drop the blank values that mean an omitted field, and let 40.0 pass as an integer, as JSON Schema does."""
        if not isinstance(data, dict):
            return data
        normalized = data.copy()
        for key, value in data.items():
            if value and type(value) is str:  # Most values of a long history are.
                continue
            if value in _BLANKS and cls._is_omitted(key, value):
                del normalized[key]
            elif isinstance(value, float) and value.is_integer():
                normalized[key] = int(value)  # Clients get it from a slider, or from arithmetic such as `context / 2`.
        return normalized

    @classmethod
    def _is_omitted(cls, key: str, blank: object) -> bool:
        known = cls._fields_by_key()
        return key in known and _means_omitted(known[key], _BLANKS.index(blank))

    @classmethod
    @cache
    def _fields_by_key(cls) -> dict[str, FieldInfo]:
        return {field.alias or name: field for name, field in cls.model_fields.items()}


class SaltedBody(Body):
    """A body with a prompt. Read it with `ApiContext.authenticate_and_read`, which applies its `cache_salt`."""

    cache_salt: str | None = Field(None, max_length=_MAX_CACHE_SALT_CHARACTERS, repr=False)

    @field_validator("cache_salt", mode="before")
    @classmethod
    def _refuse_empty_cache_salt(cls, value: object) -> object:
        if value in _BLANKS:
            raise invalid("it is empty; send a secret string, or leave it out")
        return value

    @classmethod
    def _is_omitted(cls, key: str, blank: object) -> bool:
        """Only null omits the salt. If a gateway has lost a user's salt, that must not join the users' caches."""
        return blank is None if key == "cache_salt" else super()._is_omitted(key, blank)


@cache
def _means_omitted(field: FieldInfo, blank_index: int) -> bool:
    """Return whether the value `_BLANKS[blank_index]` counts as leaving the field out.

    Null always does. Another blank does if the field is optional and does not allow it, as in `"stop": ""`. A blank
    that the field allows, as in `"content": ""`, is a value like any other.

    The value is given by its index, because the cache cannot hash lists and dictionaries.
    """
    if _BLANKS[blank_index] is None:
        return True
    try:
        TypeAdapter(field.rebuild_annotation()).validate_python(_BLANKS[blank_index])
    except ValidationError:
        return not field.is_required()
    return False


@dataclass
class Omitted:
    """The placeholder in a parsed body for an object that the model does not see, such as a hosted tool or a file.

    Attributes:
        type: The object's `type`, such as `web_search` or `input_image`, or empty for an ignored field's value.
        name: The name of a tool, if it has one.
        characters: The length of the strings that were dropped, such as an image in base64.
    """

    type: str
    name: str | None
    characters: int

    @property
    def text(self) -> str:
        """The text that the model gets if the object was a part of a message's content."""
        return ""


@dataclass
class MediaPart(Omitted):
    """An image, a sound, a video or a binary file in a message's content. The model gets a note in its place."""

    @property
    def text(self) -> str:
        return MEDIA_NOTE


@dataclass
class ImagePart(MediaPart):
    """An image from a user or a tool. It stays omitted unless `inference.image_intake` can show it to the model.

    Attributes:
        data: Its URL or its base64 text, and later the file's bytes. It is empty if the request has no data for the
            image, as for one from a stored response, or has dropped the data to save memory.
        shown: The image, or the text note that the model gets in its place.
        path: Its name in the header of ignored fields, in case it is left out. `collect_ignored` sets it.
        options: The names of the options that came with it, such as `max_pixels`. They are ignored.
        is_new: Whether it is in the user's new message, which the assistant has not answered yet.
        param: Set together with `is_new`, to a path such as `messages[2].content[0]`. Leaving the image out is then
            a 400 that names this path.
    """

    data: str | bytes = ""
    shown: str | Image = MEDIA_NOTE
    path: str = "input[].content[].input_image"
    options: tuple[str, ...] = ()
    is_new: bool = False
    param: str | None = None


def invalid(reason: str, field: str = "") -> PydanticCustomError:
    """Return the error for a validator to raise on a bad value. A model validator names the `field` at fault."""
    return PydanticCustomError("invalid_value", "{reason}", {"field": field, "reason": reason})


def refusal(reason: str, field: str = "") -> PydanticCustomError:
    """Like `invalid`, for a valid request for a feature that Segue lacks."""
    return PydanticCustomError("unsupported", "{reason}", {"field": field, "reason": reason})


def _asks_for_nothing(value: object) -> bool:
    """Whether a value asks for nothing, as `""`, `[]`, 0 and `{"enabled": false}` do."""
    return all(map(_asks_for_nothing, value.values())) if isinstance(value, dict) else not value


IgnoredAndReported = Annotated[
    Any,
    BeforeValidator(lambda value: None if _asks_for_nothing(value) else Omitted(type="", name=None, characters=0)),
    Field(description="Ignored, and named in a response header unless it is empty."),
]
"""The type of a field whose value becomes None if it asks for nothing, and otherwise an `Omitted`."""


def ignore_unless(understood: Any) -> BeforeValidator:
    """Return a validator that makes an `Omitted` of a field's value, unless it is valid for the type `understood`."""
    adapter = TypeAdapter(understood)

    def check(value: object) -> object:
        try:
            return adapter.validate_python(value, strict=True)
        except ValidationError:
            return None if value in _BLANKS else Omitted(type="", name=None, characters=0)

    return BeforeValidator(check)


def refuse_if_set(reason: str, *, neutral: object = None) -> BeforeValidator:
    """Return a validator that refuses every value except an empty one and `neutral`, which changes nothing.

    For example, `best_of: Annotated[Any, refuse_if_set("why", neutral=1)] = None` accepts 0 and 1, and refuses 2.
    """

    def check(value: object) -> object:
        if not _asks_for_nothing(value) and value != neutral:
            raise refusal(f"{reason}; leave it out")
        return value

    # The OpenAPI document lists the accepted values and the reason.
    accepted = [None] if neutral is None else [None, neutral]
    documented = WithJsonSchema({"enum": accepted, "description": f"Not supported: {reason}."})
    return BeforeValidator(check, json_schema_input_type=Annotated[Any, documented])


def refuse_other_types(*supported: str) -> BeforeValidator:
    """Return a validator that refuses an object with any other `type`."""

    def check(value: object) -> object:
        kind = value.get("type") if isinstance(value, dict) else None
        if isinstance(kind, str) and kind not in supported:
            raise refusal(f"the type '{abbreviate(kind)}' is not supported; use {' or '.join(supported)}", "type")
        return value

    return BeforeValidator(check)


def parse_object(raw: bytes) -> dict[str, Any]:
    """Parse a body, or raise `ApiError` (400) if it is not a JSON object."""
    try:
        content = parse_json(raw.removeprefix(codecs.BOM_UTF8))
    except ValueError as error:
        raise bad_request(f"The body is not valid JSON: {error}.", code="invalid_json") from None
    if not isinstance(content, dict):
        raise bad_request("The body is not a JSON object.", code="invalid_json")
    return content


def validate_body[BodyT: Body](schema: type[BodyT], content: dict[str, Any]) -> BodyT:
    """Validate a parsed body against `schema`.

    Raises:
        ApiError: 400 for a missing, invalid or unsupported field, which the error names.
    """
    try:
        return schema.model_validate(content)
    except ValidationError as error:
        raise to_api_error(error, content) from None
