"""Parse a JSON request body and report its first problem as an OpenAI error that names the field."""

from __future__ import annotations

import codecs
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError
from pydantic_core import from_json

from services.ingress.errors import ApiError, abbreviate, bad_request

BodyT = TypeVar("BodyT", bound=BaseModel)


def parse_body(schema: type[BodyT], raw: bytes) -> BodyT:
    """Parse `raw` and validate it against one of the models in `request_fields`.

    Raises:
        ApiError: 400 for invalid JSON or an unknown, missing or invalid field.
    """
    try:
        # Unlike json.loads, this rejects deep nesting, lone surrogates and UTF-16, which json_limits cannot measure.
        content = from_json(raw.removeprefix(codecs.BOM_UTF8), cache_strings=False)
    except ValueError as error:
        raise bad_request(f"The body is not valid JSON: {error}.", code="invalid_json") from None
    if not isinstance(content, dict):
        raise bad_request("The body is not a JSON object.", code="invalid_json")
    try:
        return schema.model_validate(content)
    except ValidationError as error:
        raise _to_api_error(error, content) from None


def _to_api_error(error: ValidationError, content: dict[str, Any]) -> ApiError:
    """Describe the first unknown field or, if there is none, the first other problem."""
    problems = error.errors(include_url=False, include_context=False, include_input=False)
    first = min(problems, key=lambda problem: problem["type"] != "extra_forbidden")
    if not first["loc"]:  # Validators that span several fields raise "FIELD: reason".
        name, _, reason = first["msg"].removeprefix("Value error, ").partition(": ")
        return bad_request(f"Invalid '{name}': {reason}.", name, "invalid_value")
    path = _json_path(first["loc"], content, missing=first["type"] == "missing")
    if first["type"] == "extra_forbidden":
        return bad_request(
            f"Unsupported parameter: '{path}' is not supported here; leave it out.", path, "unsupported_parameter"
        )
    if first["type"] == "missing":
        return bad_request(f"Missing required parameter: '{path}'.", path, "missing_required_parameter")
    if path == "n":
        return bad_request(
            "Unsupported value: 'n' must be 1; send the request several times.", "n", "unsupported_value"
        )
    # A field with a union type has one problem per alternative.
    reasons = sorted({problem["msg"] for problem in problems if _json_path(problem["loc"], content) == path})
    return bad_request(f"Invalid '{path}': {'; or '.join(reasons)}.", path, "invalid_value")


def _json_path(location: tuple[int | str, ...], content: object, *, missing: bool = False) -> str:
    """Convert a pydantic error location to a path such as `messages[0].content`.

    Locations also contain the labels of union alternatives. These are dropped by keeping only the steps that exist in
    `content`, plus the last step if it names a `missing` field.
    """
    path, value = "", content
    for index, step in enumerate(location):
        is_missing_field = missing and index == len(location) - 1
        if isinstance(step, int) and isinstance(value, list):
            path += f"[{step}]"
            value = value[step] if step < len(value) else None
        elif isinstance(step, str) and isinstance(value, dict) and (step in value or is_missing_field):
            path = f"{path}.{abbreviate(step)}" if path else abbreviate(step)
            value = value.get(step)
    return path
