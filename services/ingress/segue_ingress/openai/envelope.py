"""The parts of a response that chats and completions share: its header fields, its usage, and its stream of chunks.

`ChunkStream` sends a chunk for each event of a `Generation`, and a `ChunkFormat` supplies the fields in which the two
APIs differ.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from segue_ingress.http.endpoint import Exchange
from segue_ingress.http.responses import EventTemplate
from segue_ingress.inference.custom_calls import CustomCall, CustomCallBuffer
from segue_ingress.inference.events import Delta, Event, Finished, Json, KeepAlive, Logprob, Started
from segue_ingress.inference.generation import Generation
from segue_ingress.openai.request_fields import GenerationBody, StreamOptions
from segue_ingress.parsing.deltas import ReasoningDelta, TextDelta, ToolCallArguments

BYTES_PER_ECHOED_CHARACTER = 12  # up to four each in the choice, the JSON text and its encoding
_FORCED_USAGE = StreamOptions(include_usage=True, continuous_usage_stats=True)


class ChunkFormat(Protocol):
    """The fields of a streamed choice in which chats and completions differ. None means that no chunk is sent."""

    async def opening(self, index: int, started: Started) -> Json | None:
        """Return the fields of the first chunk of the choice with this index."""

    def delta(self, delta: Delta | CustomCall) -> Json | None:
        """Return the fields for more text, reasoning, a part of a function's call or a custom tool's whole call."""

    def keep_alive(self, index: int) -> Json:
        """Return the fields of an empty chunk, which keeps an idle connection open."""

    def closing(self, finished: Finished) -> Json:
        """Return the fields of a choice's last chunk."""

    def logprobs(self, index: int, tokens: Sequence[Logprob]) -> Json:
        """Return the `logprobs` of a choice's next tokens."""


def response_header(exchange: Exchange, generation: Generation, id_prefix: str, object_type: str) -> Json:
    """Return the fields that a response, or every chunk of a stream, begins with."""
    return {
        "id": f"{id_prefix}-{exchange.request_id}",
        "object": object_type,
        "created": int(time.time()),
        "model": generation.model.name,
    }


def finish_fields(finished: Finished) -> Json:
    """Return `finish_reason`, with vLLM's `stop_reason` if there is one."""
    stop_reason = {} if finished.stop_reason is None else {"stop_reason": finished.stop_reason}
    return {"finish_reason": finished.finish_reason, **stop_reason}


def usage_fields(finished: Sequence[Finished], choices_per_prompt: int) -> Json:
    """Return `usage`, which counts each prompt once, and the `segue` object, which says how each choice was served."""
    groups = [finished[start : start + choices_per_prompt] for start in range(0, len(finished), choices_per_prompt)]
    usage = _usage(
        prompt_tokens=sum(group[0].prompt_tokens for group in groups),
        # Choices reuse each other's prefill, so the lowest count is what was cached before the request.
        cached_tokens=sum(min(item.cached_tokens for item in group) for group in groups),
        completion_tokens=sum(item.completion_tokens for item in finished),
        reasoning_tokens=sum(item.reasoning_tokens for item in finished),
    )
    details = [item.details for item in finished]
    return {"usage": usage, "segue": details[0] if len(details) == 1 else details}


def _usage(*, prompt_tokens: int, cached_tokens: int | None, completion_tokens: int, reasoning_tokens: int) -> Json:
    """Return a `usage` object. `cached_tokens` is None until a worker has produced the prompt's first token."""
    total = prompt_tokens + completion_tokens
    usage: Json = {"prompt_tokens": prompt_tokens, "completion_tokens": completion_tokens, "total_tokens": total}
    if cached_tokens is not None:
        usage["prompt_tokens_details"] = {"cached_tokens": cached_tokens}
    if reasoning_tokens:
        usage["completion_tokens_details"] = {"reasoning_tokens": reasoning_tokens}
    return usage


@dataclass
class _StreamedChoice:
    """The state of one choice in a stream.

    Attributes:
        reported_tokens: The tokens whose ids and log probabilities have been sent. A token that produces no chunk,
            because its text is held back or is markup, is reported with the next chunk.
        kind: The type of the latest delta.
        template: The chunk for more deltas of that type, already serialized except for the text. Most tokens
            therefore need no JSON object.
    """

    reported_tokens: int = 0
    kind: type[Delta | CustomCall] | None = None
    template: EventTemplate | None = None


class ChunkStream:
    """Sends a generation's events as chunks.

    Args:
        generation: The prepared request.
        body: The request's fields, for its options.
        header: The fields with which every chunk begins.
        chunks: Formats the choices.
        first_fields: More fields for the first chunk only.
        custom_tools: The names of the tools whose input is free text.
    """

    def __init__(
        self,
        generation: Generation,
        body: GenerationBody,
        header: Json,
        chunks: ChunkFormat,
        first_fields: Json | None = None,
        custom_tools: Collection[str] = (),
    ) -> None:
        self._generation = generation
        self._response = generation.exchange.response
        self._body = body
        self._header = header
        self._chunks = chunks
        self._first_fields = first_fields or {}
        self._choices = [_StreamedChoice() for _ in generation.choices]
        self._custom_calls = [CustomCallBuffer(custom_tools) for _ in generation.choices] if custom_tools else []
        self._cached_tokens: dict[int, int] = {}  # By the prompt's index: the lowest count of its started choices.
        options = _FORCED_USAGE if generation.model.tokenizer.force_include_usage else body.stream_options
        self._options = options
        has_counts = body.return_token_ids or (options.include_usage and options.continuous_usage_stats)
        self._only_text_varies = generation.request.logprobs is None and not has_counts

    async def run(self) -> None:
        """Run the generation and end the stream."""
        body = self._body
        on_event = self._hold_custom_calls if self._custom_calls else self._on_event
        finished = await self._generation.run(self._header["id"], on_event, stream=True, on_start=self._open)
        if self._options.include_usage:
            self._response.add_event({**self._header, "choices": [], **usage_fields(finished, body.n)})
        self._response.add_event("[DONE]")
        await self._response.end_stream()

    async def _open(self, index: int, started: Started) -> None:
        prompt_index = index // self._generation.request.n
        earlier_count = self._cached_tokens.get(prompt_index, started.cached_tokens)
        self._cached_tokens[prompt_index] = min(earlier_count, started.cached_tokens)
        self._send(index, await self._chunks.opening(index, started))

    def _hold_custom_calls(self, index: int, event: Event) -> None:
        for ready in self._custom_calls[index].feed(event):
            self._on_event(index, ready)

    def _on_event(self, index: int, event: Event | CustomCall) -> None:
        state = self._choices[index]
        match event:
            # The fast path, for a delta of the same type as the one before it.
            case TextDelta() | ReasoningDelta() | ToolCallArguments() if type(event) is state.kind:
                state.template = state.template or self._template(index, event)
                if state.template:
                    self._response.add_text(state.template, event.text)
                else:
                    self._send(index, self._chunks.delta(event))
            case Started():
                pass  # `_open` has sent its chunk.
            case KeepAlive() if self._options.include_usage:
                # This chunk has no choices, because benchmark tools, which ask for usage, would count one as a token.
                self._response.add_event(self._chunk(index, choices=[]))
            case KeepAlive():
                # A client that does not ask for usage may read `choices[0]` of every chunk, so it gets an empty choice.
                self._send(index, self._chunks.keep_alive(index))
            case Finished():
                self._send(index, self._chunks.closing(event))
            case _:  # Any other delta is encoded in full.
                self._send(index, self._chunks.delta(event))
                state.kind = type(event)
                state.template = None

    def _template(self, index: int, delta: TextDelta | ReasoningDelta | ToolCallArguments) -> EventTemplate | None:
        """Return the chunk for this delta and those that continue it, unless they differ in more than their text."""
        if not self._only_text_varies:
            return None
        fields = self._chunks.delta(replace(delta, text=EventTemplate.TEXT))
        return EventTemplate(self._chunk(index, [self._choice(index, fields)])) if fields else None

    def _send(self, index: int, fields: Json | None) -> None:
        if fields is not None:
            self._response.add_event(self._chunk(index, [self._choice(index, fields)]))

    def _choice(self, index: int, fields: Json) -> Json:
        """Return a chunk's choice with the unreported tokens' ids and log probabilities, and mark those as reported."""
        state = self._choices[index]
        output = self._generation.choices[index].output
        choice = {"index": index, "logprobs": None, "finish_reason": None, **fields}
        logprobs = output.logprobs[state.reported_tokens :]
        if logprobs:
            choice["logprobs"] = self._chunks.logprobs(index, logprobs)
        if self._body.return_token_ids:
            choice["token_ids"] = output.ids[state.reported_tokens :]
        state.reported_tokens = len(output.ids)
        return choice

    def _chunk(self, index: int, choices: list[Json]) -> Json:
        """Return a whole chunk. The first call uses up `first_fields`."""
        chunk = {**self._header, "choices": choices, **self._first_fields}
        self._first_fields = {}
        if self._options.include_usage:
            # OpenAI sends the field in every chunk and fills it only in the last.
            chunk["usage"] = self._running_usage(index) if self._options.continuous_usage_stats else None
        return chunk

    def _running_usage(self, index: int) -> Json:
        """Return the usage so far. As in vLLM, it counts only the choice with this index."""
        choice = self._generation.choices[index]
        return _usage(
            prompt_tokens=len(choice.prompt.ids),
            cached_tokens=self._cached_tokens.get(index // self._generation.request.n),
            completion_tokens=len(choice.output.ids),
            reasoning_tokens=choice.output.reasoning_tokens,
        )
