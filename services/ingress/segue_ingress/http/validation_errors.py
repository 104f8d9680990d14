"""Translate pydantic's errors for a request body into one 400 that names the field at fault.

pydantic reports a problem for each alternative of a union. For `"content": [{"type": "text", "text": 5}]`, it says both
that `content` is not a string and that `text` is not a string. Only the second helps the client, which gets:

    Invalid 'messages[0].content[0].text': Input should be a valid string.
"""

from __future__ import annotations

from typing import Any

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from segue_ingress.errors import ApiError, abbreviate, bad_request


def to_api_error(error: ValidationError, content: dict[str, Any]) -> ApiError:
    """Describe the first unsupported feature in the parsed body `content` or, without any, the first other problem."""
    details = error.errors(include_url=False, include_input=False)
    # Many unions have the internal class `fields.Omitted` as an alternative. The complaint that a value is not an
    # instance of it would mean nothing to clients.
    problems = [(_json_path(item, content), item) for item in details if item["type"] != "is_instance_of"]
    for path, problem in problems:
        if problem["type"] == "unsupported":  # Raised by `fields.refusal`.
            return bad_request(f"Unsupported parameter '{path}': {problem['msg']}.", path, "unsupported_parameter")

    # A union has one problem per alternative. The client meant the alternative that got deepest into the value, so
    # `messages[0].content[1].text` is reported rather than `messages[0].content`.
    path, deepest = problems[0]
    for other_path, problem in problems:
        if other_path.startswith((f"{path}.", f"{path}[")):
            path = other_path
            deepest = problem
    if deepest["type"] == "missing":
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

    field = problem.get("ctx", {}).get("field")  # Set by `fields.invalid` and `fields.refusal`.
    if field:
        path += f".{field}"
    return path.removeprefix(".")
