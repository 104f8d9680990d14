"""Errors that end an HTTP request, and constructors for the common ones (listed in docs/api.md, "Errors")."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace


def abbreviate(text: str, max_characters: int = 200) -> str:
    """Cut the middle out of a long text, so that an error never echoes a huge value."""
    if len(text) <= max_characters:
        return text
    kept = (max_characters - 3) // 2
    return f"{text[:kept]}...{text[-kept:]}"


class ClientDisconnectedError(Exception):
    """The client closed its connection or stopped reading, so no response can be sent."""


@dataclass
class ApiError(Exception):
    """An error to report to the client in OpenAI's format.

    Attributes:
        status: The HTTP status.
        message: The explanation for people, cut to 1,000 characters.
        type: OpenAI's error category.
        param: The request field at fault, if any.
        code: A stable identifier for programs.
        retry_after_s: The value of the Retry-After header, if a retry may succeed.
    """

    status: int
    message: str
    type: str = "invalid_request_error"
    param: str | None = None
    code: str | None = None
    retry_after_s: float | None = None

    def __post_init__(self) -> None:
        self.message = abbreviate(self.message, 1_000)

    def body(self) -> dict[str, dict[str, str | None]]:
        """Return the JSON of an error response, or of an error event if the response is already streaming."""
        return {"error": {"message": self.message, "type": self.type, "param": self.param, "code": self.code}}

    def headers(self) -> dict[str, str]:
        """Return the advice on retries."""
        if self.code == "insufficient_quota":
            return {"x-should-retry": "false"}  # The official clients would retry a 429.
        if self.retry_after_s is None:
            return {}
        return {"retry-after": str(_whole_seconds(self.retry_after_s))}

    def with_retry_hint(self) -> ApiError:
        """Return the error for a stream whose headers are sent, with Retry-After as part of the message.

        Codex takes its delay from this wording.
        """
        if self.retry_after_s is None:
            return self
        return replace(self, message=f"{self.message} (try again in {_whole_seconds(self.retry_after_s)} s)")


def _whole_seconds(retry_after_s: float) -> int:
    """Round a delay up, and to at least 1 s, because clients retry immediately on 0."""
    return max(1, math.ceil(retry_after_s))


def bad_request(message: str, param: str | None = None, code: str | None = None) -> ApiError:
    return ApiError(400, message, param=param, code=code)


def model_not_found(name: str, reason: str = "does not exist") -> ApiError:
    return ApiError(
        404,
        f"The model `{abbreviate(name)}` {reason}: GET /v1/models lists what is served. "
        "To serve another model under this name, add it to the setting `aliases` of that model's workers.",
        param="model",
        code="model_not_found",
    )


def no_model_registered() -> ApiError:
    message = (
        "No model has registered yet. A worker registers its model once it has loaded it: try again shortly. "
        "If this lasts, read the workers' logs."
    )
    return unavailable(message, retry_after_s=5.0, code="no_model_registered")


def model_unusable(name: str, reason: str) -> ApiError:
    message = f"The tokenizer and chat template of the model `{abbreviate(name)}` cannot be loaded: {reason}."
    return ApiError(503, message, "service_unavailable_error", "model", "model_unusable", retry_after_s=5.0)


def context_exceeded(limit: int, prompt_tokens: int, max_tokens: int, param: str) -> ApiError:
    return bad_request(
        f"This model's maximum context length is {limit} tokens. However, you requested "
        f"{prompt_tokens + max_tokens} tokens ({prompt_tokens} in the prompt, {max_tokens} for the completion). "
        "Please reduce the length of either one.",
        param,
        "context_length_exceeded",
    )


def overloaded(message: str, retry_after_s: float) -> ApiError:
    return ApiError(429, message, "rate_limit_error", code="overloaded", retry_after_s=retry_after_s)


def unavailable(message: str, retry_after_s: float = 1.0, code: str = "service_unavailable") -> ApiError:
    return ApiError(503, message, "service_unavailable_error", code=code, retry_after_s=retry_after_s)


def deadline_exceeded(seconds: float) -> ApiError:
    return ApiError(
        504,
        f"The request got no token for {seconds:g} s: try again, or raise the setting `request_deadline_s`.",
        "timeout_error",
        code="deadline_exceeded",
    )


def internal_error(request_id: str, detail: str = "") -> ApiError:
    message = f"The request failed (request id {request_id})" + (f": {detail}" if detail else ".")
    return ApiError(500, message, "server_error", code="internal_error")


def slow_client() -> ApiError:
    return ApiError(
        429,
        "The stream was dropped because its client reads more slowly than the model writes: read faster.",
        "rate_limit_error",
        code="slow_client",
    )


def cancelled_by_operator() -> ApiError:
    return ApiError(503, "The request was cancelled by an operator.", "service_unavailable_error", code="cancelled")
