"""Translate a generation's events into Anthropic's stream events and final message.

A message is a list of content blocks, of which one is open at a time. `routes` feeds each event to a `Reply`:

    Started                  message_start
    ReasoningDelta("Hm.")    content_block_start (thinking), content_block_delta
    TextDelta("Four")        content_block_delta (signature), content_block_stop,
                             content_block_start (text), content_block_delta
    TextDelta(".")           content_block_delta
    Finished                 content_block_stop, message_delta, message_stop
"""

from __future__ import annotations

import io
from collections.abc import Iterator

from pydantic_core import from_json, to_json

from segue_ingress.anthropic.request_fields import MessagesBody
from segue_ingress.inference.events import (
    Event,
    Finished,
    Json,
    KeepAlive,
    ReasoningDelta,
    Started,
    TextDelta,
    ToolCallArguments,
    ToolCallStart,
)
from segue_ingress.inference.packed_reasoning import pack_reasoning

_EMPTY_TEXT = {"type": "text", "text": ""}
_EMPTY_THINKING = {"type": "thinking", "thinking": "", "signature": ""}
# For each type of block, the type of its deltas and their field for the text.
_DELTA_TYPES = {
    "text": ("text_delta", "text"),
    "thinking": ("thinking_delta", "thinking"),
    "tool_use": ("input_json_delta", "partial_json"),
}


class Reply:
    """The assistant's message while it is being generated. At most one content block is open at a time.

    Attributes:
        message: The response of a request that does not stream. It is complete after the `Finished` event.
    """

    def __init__(self, message_id: str, body: MessagesBody) -> None:
        self._max_tokens = body.max_tokens
        self._omit_thinking = body.thinking is not None and body.thinking.display == "omitted"
        self._closed_blocks: list[Json] = []
        self._open_block: Json | None = None  # It is still empty, as in its `content_block_start`.
        self._open_text = io.StringIO()  # Its text, reasoning or arguments so far.
        self.message: Json = {
            "id": message_id,
            "type": "message",
            "role": "assistant",
            # An alias is returned as it was given, or Claude Code would drop the thinking when it resumes a session.
            "model": body.model,
            "content": [],
            "stop_reason": None,
            "stop_sequence": None,
        }

    def feed(self, event: Event) -> Iterator[Json]:
        """Add `event` to the message and yield the stream events that report it."""
        match event:
            case TextDelta():
                if self._open_block is not _EMPTY_TEXT:
                    yield from self._open(_EMPTY_TEXT)
                self._open_text.write(event.text)
                yield self._delta("text_delta", text=event.text)
            case ReasoningDelta():
                if self._open_block is not _EMPTY_THINKING:
                    yield from self._open(_EMPTY_THINKING)
                self._open_text.write(event.text)
                if not self._omit_thinking:
                    yield self._delta("thinking_delta", thinking=event.text)
            case ToolCallStart():
                yield from self._open({"type": "tool_use", "id": event.id, "name": event.name, "input": {}})
            case ToolCallArguments(text=text):
                self._open_text.write(text)
                yield self._delta("input_json_delta", partial_json=text)
            case Started():
                yield {"type": "message_start", "message": self.message | {"usage": _usage(event)}}
            case KeepAlive():
                # `message_start` waits for the first token, so that its usage is right.
                yield {"type": "ping"}
                if self._open_block is not None:  # The SDKs drop pings, so an application's own timer misses them.
                    kind, field = _DELTA_TYPES[self._open_block["type"]]
                    yield self._delta(kind, **{field: ""})
            case Finished():
                yield from self._finish(event)

    def _open(self, empty_block: Json) -> Iterator[Json]:
        """Close the open block and start another."""
        yield from self._close()
        self._open_block = empty_block
        self._open_text = io.StringIO()
        yield {"type": "content_block_start", "index": len(self._closed_blocks), "content_block": empty_block}

    def _delta(self, kind: str, **fields: str) -> Json:
        return {"type": "content_block_delta", "index": len(self._closed_blocks), "delta": {"type": kind, **fields}}

    def _close(self, *, retracted: bool = False) -> Iterator[Json]:
        if self._open_block is None:
            return
        block = dict(self._open_block)
        text = self._open_text.getvalue()

        if block["type"] == "text":
            block["text"] = text
        elif block["type"] == "tool_use":
            # An object cannot be left open, so a retracted call's input has null for each key.
            block["input"] = _tool_input(text + "}" if retracted else text)
        else:
            # Reasoning that is not shown travels in the signature, so that the client can still send it back.
            block["thinking"] = "" if self._omit_thinking else text
            block["signature"] = pack_reasoning(text if self._omit_thinking else "")
            yield self._delta("signature_delta", signature=block["signature"])
        yield {"type": "content_block_stop", "index": len(self._closed_blocks)}
        self._closed_blocks.append(block)
        self._open_block = None

    def _finish(self, result: Finished) -> Iterator[Json]:
        if self._open_block is None and self._max_tokens:  # With `max_tokens` 0, the client expects no content.
            yield from self._open(_EMPTY_TEXT)  # Applications commonly read `content[0].text` without checking.
        yield from self._close(retracted=result.retracted)

        reason = self._stop_reason(result)
        stop = {"stop_reason": reason, "stop_sequence": result.stop_reason if reason == "stop_sequence" else None}
        usage = _usage(result, result.completion_tokens, result.reasoning_tokens)
        self.message |= {"content": self._closed_blocks, **stop, "usage": usage, "segue": result.details}
        yield {"type": "message_delta", "delta": stop, "usage": usage, "segue": result.details}
        yield {"type": "message_stop"}

    def _stop_reason(self, result: Finished) -> str:
        if result.finish_reason == "tool_calls":
            return "tool_use"
        if isinstance(result.stop_reason, str):
            return "stop_sequence"
        if result.finish_reason == "stop":
            return "end_turn"

        # Clients take "max_tokens" as the sign of a truncated call, so it is used for any limit that truncates one.
        ends_in_call = any(block["type"] == "tool_use" for block in self._closed_blocks[-1:])
        at_limit = result.completion_tokens >= self._max_tokens
        return "max_tokens" if at_limit or ends_in_call else "model_context_window_exceeded"


def _usage(prompt: Started | Finished, output_tokens: int = 0, thinking_tokens: int = 0) -> Json:
    """Unlike in OpenAI's API, the input counts do not overlap: their sum is the prompt's length."""
    return {
        "input_tokens": prompt.prompt_tokens - prompt.cached_tokens,
        "cache_read_input_tokens": prompt.cached_tokens,
        "cache_creation_input_tokens": 0,
        "output_tokens": output_tokens,
        "output_tokens_details": {"thinking_tokens": thinking_tokens},
    }


def _tool_input(arguments: str) -> Json:
    """Parse a call's arguments. They give no members unless they are a JSON object."""
    try:
        # A number such as 1e999 is parsed as infinity, which a JSON response cannot hold.
        value = from_json(to_json(from_json(arguments), inf_nan_mode="null"))
    except ValueError:
        return {}
    return value if isinstance(value, dict) else {}
