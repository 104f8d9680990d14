"""The output of a generation, independent of the API that reports it.

Each choice produces `Started`, then any of the other events, then `Finished`. Only `KeepAlive` may precede `Started`.
The events of different choices interleave. `Finished` holds the sum of the events before it, and is all that a
non-streamed response needs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from segue_ingress.conversation.messages import Message, TurnTokens
from segue_ingress.parsing.deltas import Delta as Delta
from segue_ingress.parsing.deltas import ReasoningDelta as ReasoningDelta
from segue_ingress.parsing.deltas import TextDelta as TextDelta
from segue_ingress.parsing.deltas import ToolCallArguments as ToolCallArguments
from segue_ingress.parsing.deltas import ToolCallStart as ToolCallStart

Json = dict[str, Any]
FinishReason = Literal["stop", "length", "tool_calls"]


@dataclass(frozen=True, slots=True)
class Logprob:
    """A token with its bytes and natural log probability, and the most likely tokens at its position."""

    id: int
    data: bytes
    logprob: float
    top: Sequence[Logprob] = ()

    @property
    def text(self) -> str:
        """The token's text, in which a part of a character appears as U+FFFD."""
        return self.data.decode(errors="replace")


@dataclass(frozen=True)
class Started:
    """A worker has produced the first token. A stream opens here, unless a `KeepAlive` has opened it."""

    prompt_tokens: int
    cached_tokens: int
    prompt_logprobs: Sequence[Logprob] = ()
    """If requested, one entry for each prompt token but the first."""


@dataclass(frozen=True)
class KeepAlive:
    """The client of a stream has received nothing for `stream_keep_alive_s`, and the choice is not finished.

    The API must send an event that changes nothing. Many clients do not reset their timeout for an SSE comment.
    """


@dataclass(frozen=True, kw_only=True)
class Finished:
    """A complete choice.

    Attributes:
        message: The assistant's content, reasoning and tool calls.
        finish_reason: Why generation ended. A tool call that was cut short gives "length".
        retracted: Whether the message ends with such a call, whose arguments then end with a retraction.
        doubtful: Whether the ingress cut that call short, and not a limit. It does so if it cannot tell where an
            argument ends, or if a strict tool's arguments are invalid, so that no client runs the call.
        violated_keyword: The keyword of JSON Schema that a strict call or strict content has violated, if any.
        stop_reason: The client's stop string or stop token id that ended it, if any.
        token_ids: The generated tokens, up to and including the one that triggered a stop.
        logprobs: One entry per generated token, if requested.
        prompt_logprobs: As in `Started`.
        prompt_tokens: The length of the prompt.
        cached_tokens: Prompt tokens whose KV cache was reused.
        reasoning_tokens: The generated tokens that were spent on reasoning.
        details: The response's `segue` object, which reports workers, cache hits and timings.
        turn_tokens: The ids with which a chat's next turn should begin, if the template allows that.
    """

    message: Message
    finish_reason: FinishReason
    retracted: bool = False
    doubtful: bool = False
    violated_keyword: str | None = None
    stop_reason: str | int | None
    token_ids: Sequence[int]
    logprobs: Sequence[Logprob]
    prompt_logprobs: Sequence[Logprob] = ()
    prompt_tokens: int
    cached_tokens: int
    reasoning_tokens: int
    details: Json
    turn_tokens: TurnTokens | None = None

    @property
    def completion_tokens(self) -> int:
        return len(self.token_ids)


Event = Started | KeepAlive | Delta | Finished
EventCallback = Callable[[int, Event], None]
"""Receives a choice's index and its next event. It must not block, and an exception cancels the generation."""
