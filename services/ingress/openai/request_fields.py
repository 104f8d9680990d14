"""The request fields that the API accepts, with OpenAI's types and ranges. Null is the same as an omitted field.

Any other field is rejected by name, because silently ignoring an option would give a wrong result unnoticed.

To add a field:

1. Declare it below, in `GenerationBody` if it applies to both chats and completions.
2. If workers need it, add it to `Sampling` or `GenerationRequest` in both protos/segue/v1/common.proto and
   libs/controller/protocol.py, and set it in router_request.py.
3. List it in docs/api.md.
"""

from __future__ import annotations

from itertools import islice
from typing import Annotated, Literal, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    StrictBool,
    StrictFloat,
    StrictInt,
    StrictStr,
    model_validator,
)

Number = Annotated[StrictFloat | StrictInt, Field(allow_inf_nan=False)]
TokenId = Annotated[StrictInt, Field(ge=0, le=0xFFFF_FFFF)]
StopString = Annotated[StrictStr, Field(min_length=1, max_length=1_000)]

_MAX_PROMPTS = 16
# Without fail_fast, pydantic builds an error for every bad item in every branch of a union.
_NON_EMPTY = Field(min_length=1, fail_fast=True)


class _Body(BaseModel):
    """An immutable JSON object that rejects unknown keys."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    @model_validator(mode="before")
    @classmethod
    def _bound_unknown_fields(cls, data: object) -> object:
        """Truncate a huge object, so that pydantic does not build an error for every unknown key.

        Keeping one more key than there are fields guarantees that the first unknown key is still reported.
        """
        max_keys = len(cls.model_fields) + 1
        return dict(islice(data.items(), max_keys)) if isinstance(data, dict) and len(data) > max_keys else data


class StreamOptions(_Body):
    include_usage: StrictBool | None = None


class TextPart(_Body):
    type: Literal["text"]
    text: StrictStr


class Message(_Body):
    """A text-only chat message.

    Fields such as `tool_calls` are accepted as null, because clients send earlier response messages back unchanged.
    """

    role: Literal["system", "developer", "user", "assistant"]
    content: StrictStr | Annotated[list[TextPart], _NON_EMPTY]
    refusal: None = None
    annotations: None = None
    audio: None = None
    function_call: None = None
    tool_calls: None = None

    @property
    def text(self) -> str:
        return self.content if isinstance(self.content, str) else "\n".join(part.text for part in self.content)


class GenerationBody(_Body):
    """The fields common to chats and completions."""

    model: Annotated[StrictStr, Field(min_length=1)]
    max_tokens: Annotated[StrictInt, Field(ge=1)] | None = None
    temperature: Annotated[Number, Field(ge=0, le=2)] | None = None
    top_p: Annotated[Number, Field(ge=0, le=1)] | None = None
    frequency_penalty: Annotated[Number, Field(ge=-2, le=2)] | None = None
    presence_penalty: Annotated[Number, Field(ge=-2, le=2)] | None = None
    seed: Annotated[StrictInt, Field(ge=-(2**63), lt=2**64)] | None = None
    stop: StopString | Annotated[list[StopString], Field(max_length=4, fail_fast=True)] | None = None
    n: Literal[1] | None = None
    stream: StrictBool | None = None
    stream_options: StreamOptions | None = None
    user: StrictStr | None = None
    """Accepted for compatibility and ignored. Only the API key determines the tenant."""

    @model_validator(mode="after")
    def _check_stream_options(self) -> Self:
        if self.stream_options is not None and not self.stream:
            raise ValueError("stream_options: only allowed when stream is true")
        return self

    @property
    def stop_strings(self) -> tuple[str, ...]:
        return (self.stop,) if isinstance(self.stop, str) else tuple(self.stop or ())

    @property
    def include_usage(self) -> bool:
        return self.stream_options is not None and bool(self.stream_options.include_usage)


class ChatBody(GenerationBody):
    """The body of POST /v1/chat/completions."""

    messages: Annotated[list[Message], _NON_EMPTY]
    max_completion_tokens: Annotated[StrictInt, Field(ge=1)] | None = None

    @model_validator(mode="after")
    def _check_single_token_limit(self) -> Self:
        if self.max_tokens is not None and self.max_completion_tokens is not None:
            raise ValueError("max_tokens: give either max_tokens or max_completion_tokens, not both")
        return self


class CompletionBody(GenerationBody):
    """The body of POST /v1/completions."""

    prompt: (
        StrictStr
        | Annotated[list[TokenId], _NON_EMPTY]
        | Annotated[list[StrictStr], _NON_EMPTY, Field(max_length=_MAX_PROMPTS)]
        | Annotated[list[Annotated[list[TokenId], _NON_EMPTY]], _NON_EMPTY, Field(max_length=_MAX_PROMPTS)]
    )

    @property
    def prompts(self) -> tuple[str | list[int], ...]:
        """The `prompt` field normalized to a batch, in which each prompt is text or token ids."""
        if isinstance(self.prompt, str):
            return (self.prompt,)
        if isinstance(self.prompt[0], int):
            return (self.prompt,)
        return tuple(self.prompt)


class TokenizeBody(_Body):
    """The body of POST /tokenize."""

    model: Annotated[StrictStr, Field(min_length=1)]
    prompt: StrictStr | None = None
    messages: Annotated[list[Message], _NON_EMPTY] | None = None

    @model_validator(mode="after")
    def _check_single_input(self) -> Self:
        if (self.prompt is None) == (self.messages is None):
            raise ValueError("prompt: give either prompt or messages")
        return self
