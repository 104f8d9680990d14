"""Parse JSON request bodies under the rule that all APIs share (docs/api.md, "The rule for fields").

- Null is the same as an omitted field. So is an empty value that an optional field does not allow.
- A field that cannot change the output is declared as `Metadata` and accepted.
- A known feature that Segue lacks is declared with `unsupported`. Empty and neutral values pass, and others get a 400.
- If that 400 would end a conversation, the feature is declared as `Ignored` instead.
- A field that is not declared is ignored, and `ignored_fields` names it for a response header.
- Tools that the provider would run (hosted tools), media and unknown types in a history are replaced with an `Omitted`,
  and named in the same way (see `omissions`).

Each API declares its bodies as subclasses of `Body`. Declare lists as `Items[T]`, and raise `invalid` or `refusal` in
validators. `Exchange.read_json` calls `parse_object`, `validate_body` and `ignored_fields` in that order.
`validate_body` also translates pydantic's errors into one 400 that names the field at fault.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from itertools import islice
from typing import Annotated, Any, NamedTuple, TypeVar
from urllib.parse import quote

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    TypeAdapter,
    ValidationError,
    WithJsonSchema,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails, PydanticCustomError

from segue.images import Image
from segue_ingress.conversation.json_text import parse_json
from segue_ingress.errors import ApiError, abbreviate, bad_request

T = TypeVar("T")
BodyT = TypeVar("BodyT", bound="Body")

IGNORED_FIELDS_HEADER = "x-segue-ignored-fields"
_MAX_IGNORED_FIELDS = 20  # Proxies limit a response's headers to a few KiB.
_MAX_IGNORED_FIELD_CHARACTERS = 80
_BLANKS: tuple[object, ...] = (None, "", [], {}, [""])
MEDIA_NOTE = "[An image or file was left out here, because this model cannot read it.]"

Items = Annotated[list[T], Field(fail_fast=True)]
"""A list whose validation stops at the first bad item. Otherwise pydantic builds an error for each of them."""
Metadata = Annotated[Any, Field(description="Accepted, and without effect on the output.")]


class Body(BaseModel):
    """An immutable JSON object in a request. Types are strict: "1" and true are not numbers, and NaN is refused."""

    model_config = ConfigDict(extra="allow", frozen=True, strict=True, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _normalize(cls, data: object) -> object:
        """Drop the blank values that mean an omitted field, and let 40.0 pass as an integer, as JSON Schema does."""
        if not isinstance(data, dict):
            return data
        known = cls._fields_by_key()
        normalized = {}
        for key, value in data.items():
            if value in _BLANKS and key in known and _means_omitted(known[key], _BLANKS.index(value)):
                continue
            # Clients get such numbers from sliders, or from arithmetic such as `context / 2`.
            normalized[key] = int(value) if isinstance(value, float) and value.is_integer() else value
        return normalized

    @classmethod
    @cache
    def _fields_by_key(cls) -> dict[str, FieldInfo]:
        return {field.alias or name: field for name, field in cls.model_fields.items()}


@cache
def _means_omitted(field: FieldInfo, blank: int) -> bool:
    """Return whether the value `_BLANKS[blank]` counts as leaving the field out.

    Null always does. Another blank does if the field is optional and does not allow it, as in `"stop": ""`. A blank
    that the field allows, as in `"content": ""`, is a value like any other.

    The value is given by its index, because the cache cannot hash lists and dictionaries.
    """
    if _BLANKS[blank] is None:
        return True
    try:
        TypeAdapter(field.rebuild_annotation()).validate_python(_BLANKS[blank])
    except ValidationError:
        return not field.is_required()
    return False


@dataclass
class Omitted:
    """The placeholder in a parsed body for an object that the model does not see, such as a hosted tool or a file.

    Attributes:
        type: The object's `type`, such as `web_search` or `input_image`.
        name: The name of a tool, if it has one.
        characters: The length of the strings that were dropped, such as an image in base64.
    """

    type: str
    name: str | None
    characters: int

    @property
    def text(self) -> str:
        """The replacement of a content part."""
        return MEDIA_NOTE


@dataclass
class ImagePart(Omitted):
    """An image from a user or a tool. It stays omitted unless `inference.image_intake` can show it to the model.

    Attributes:
        data: Its URL or its base64 text, or the file once that has been read, for as long as the request keeps it.
        shown: The image, or the text note that the model gets in its place.
        path: Its name in the header of ignored fields.
        options: The names of the options for the model's processor that came with it, which are ignored.
        is_new: Whether it is in the user's new message.
        param: Its path in the body, if leaving it out is an error (`omissions.check_new_message`).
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


def _is_empty(value: object) -> bool:
    """Whether a value asks for nothing, as `""`, `[]`, 0 and `{"enabled": false}` do."""
    return all(map(_is_empty, value.values())) if isinstance(value, dict) else not value


Ignored = Annotated[
    Any,
    BeforeValidator(lambda value: None if _is_empty(value) else Omitted(type="", name=None, characters=0)),
    Field(description="Ignored, and named in a response header unless it is empty."),
]


def unsupported(reason: str, *neutral: object) -> BeforeValidator:
    """Refuse a value that is neither empty nor `neutral`: `best_of: Annotated[Any, unsupported("why", 1)] = None`."""

    def check(value: object) -> object:
        if not _is_empty(value) and value not in neutral:
            raise refusal(f"{reason}; leave it out")
        return value

    documented = WithJsonSchema({"enum": [None, *neutral], "description": f"Not supported: {reason}."})
    return BeforeValidator(check, json_schema_input_type=Annotated[Any, documented])


def only_types(*supported: str) -> BeforeValidator:
    """Refuse an object with another `type`, as in `Annotated[Format, only_types("text")]`."""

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


def validate_body(schema: type[BodyT], content: dict[str, Any]) -> BodyT:
    """Validate a parsed body against `schema`.

    Raises:
        ApiError: 400 for a missing, invalid or unsupported field, which the error names.
    """
    try:
        return schema.model_validate(content)
    except ValidationError as error:
        raise _to_api_error(error, content) from None


class IgnoredFields(NamedTuple):
    """The parts of a body that do not reach the model as text.

    Attributes:
        header: The paths of unknown fields and omitted objects, such as `colour, tools[].web_search`.
        omitted_characters: The length of the strings in omitted objects and images.
        images: The images. They are not in the header, because the model may yet see them.
    """

    header: str
    omitted_characters: int
    images: list[ImagePart]


def ignored_fields(body: Body) -> IgnoredFields:
    """Collect the unknown fields, omitted objects and images at any depth of a validated body."""
    ignored = list(_ignored(body, prefix=""))
    paths = dict.fromkeys(path for path, item in ignored if not isinstance(item, ImagePart))
    names = []
    for path in islice(paths, _MAX_IGNORED_FIELDS):
        name = quote(path, safe="[]")[:_MAX_IGNORED_FIELD_CHARACTERS]
        names.append(name or '""')
    if len(paths) > _MAX_IGNORED_FIELDS:
        names.append("...")

    return IgnoredFields(
        header=", ".join(names),
        omitted_characters=sum(item.characters for _, item in ignored if item),
        images=[item for _, item in ignored if isinstance(item, ImagePart)],
    )


def _ignored(body: Body, prefix: str) -> Iterator[tuple[str, Omitted | None]]:
    """Yield the path of everything that is ignored, with its placeholder if it is an omitted item of a list.

    This also sets the `path` of each `ImagePart`, under which the image is named if it is left out later.
    """
    for key in body.model_extra or ():
        yield prefix + key[:_MAX_IGNORED_FIELD_CHARACTERS], None
    for name, value in vars(body).items():
        # Most values are empty or strings, and checking for a pydantic class is slow.
        if not value or type(value) is str:
            continue
        if isinstance(value, Body):
            yield from _ignored(value, f"{prefix}{name}.")
        elif isinstance(value, Omitted):
            yield prefix + name, None
        elif isinstance(value, list) and not isinstance(value[0], int):  # Token ids can be many.
            for item in value:
                if isinstance(item, Body):
                    yield from _ignored(item, f"{prefix}{name}[].")
                elif isinstance(item, Omitted):
                    path = f"{prefix}{name}[].{item.type}"
                    if isinstance(item, ImagePart):
                        item.path = path
                        yield from ((f"{prefix}{name}[].{option}", None) for option in item.options)
                    yield path, item


def _to_api_error(error: ValidationError, content: dict[str, Any]) -> ApiError:
    """Describe the first refusal or, if there is none, the first other problem."""
    details = error.errors(include_url=False, include_input=False)
    # Many unions have `Omitted` as an alternative. The complaint that a value is not one would mean nothing to clients.
    problems = [(_json_path(item, content), item) for item in details if item["type"] != "is_instance_of"]
    for path, problem in problems:
        if problem["type"] == "unsupported":
            return bad_request(f"Unsupported parameter '{path}': {problem['msg']}.", path, "unsupported_parameter")

    # A union has one problem per alternative. The client meant the alternative that got deepest into the value, so
    # `messages[0].content[1].text` is reported rather than `messages[0].content`.
    path, first = problems[0]
    for other_path, problem in problems:
        if other_path.startswith((f"{path}.", f"{path}[")):
            path = other_path
            first = problem
    if first["type"] == "missing":
        return bad_request(f"Missing required parameter: '{path}'.", path, "missing_required_parameter")

    # Likewise, if the value has the type of some alternatives, the complaints of the others would only mislead.
    at_path = [problem for other, problem in problems if other == path]
    of_right_type = [problem for problem in at_path if not problem["type"].endswith("_type")]
    reasons = sorted({_reason(problem) for problem in of_right_type or at_path})
    return bad_request(f"Invalid '{path or 'body'}': {'; or '.join(reasons)}.", path or None, "invalid_value")


def _reason(problem: ErrorDetails) -> str:
    if problem["type"] == "model_type":  # pydantic's message names a class that the client does not know.
        return "Input should be an object"
    return problem["msg"].removeprefix("Value error, ")


def _json_path(problem: ErrorDetails, content: object) -> str:
    """Convert a pydantic error's location to a path such as `messages[0].content`.

    Locations also contain the labels of union alternatives. These are dropped by keeping only the steps that exist in
    `content`, plus the last step if it names a missing field.
    """
    path = ""
    value = content
    location = problem["loc"]
    for index, step in enumerate(location):
        is_missing_field = problem["type"] == "missing" and index == len(location) - 1
        if isinstance(step, int) and isinstance(value, list):
            path += f"[{step}]"
            value = value[step] if step < len(value) else None
        elif isinstance(step, str) and isinstance(value, dict):
            is_union_label = step not in value and not is_missing_field
            if not is_union_label:
                path += f".{abbreviate(step)}"
                value = value.get(step)

    field = problem.get("ctx", {}).get("field")  # Set by `invalid` and `refusal`.
    if field:
        path += f".{field}"
    return path.removeprefix(".")
