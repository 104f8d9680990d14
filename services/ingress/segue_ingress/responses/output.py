"""Turn a generation's events into the Responses API's stream events and response object, without I/O.

A `ResponseBuilder` is fed the events of `inference.events`, and returns stream events in this order:

    response.created, response.queued if in the background, response.in_progress
    for each item: response.output_item.added, its content events, response.output_item.done
    response.completed, response.incomplete, or error and response.failed
    [DONE]

This is a content event of a message:

    {"type": "response.output_text.delta", "sequence_number": 4, "item_id": "msg_...", "output_index": 0,
     "delta": "Hi", "logprobs": [], "content_index": 0}

Only one item is open at a time. A response that is not streamed is built in the same way, and its events are dropped.

A `custom_tool_call` has free text as its `input`, which the model writes as the arguments `{"input": "..."}`.
`inference.custom_calls` holds such a call back until it is complete, and it is left out otherwise.

Many clients show only a summary of reasoning. If the request asks for a summary, the item gets the whole reasoning as
its summary. Only the summary's events are sent then, because a client that reads both kinds would show the text twice.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count

from segue_ingress.errors import ApiError
from segue_ingress.inference.custom_calls import CustomCall, CustomCallBuffer
from segue_ingress.inference.events import Event, Finished, Json, KeepAlive, Logprob, Started
from segue_ingress.inference.packed_reasoning import pack_reasoning
from segue_ingress.parsing.deltas import ReasoningDelta, TextDelta, ToolCallArguments, ToolCallStart
from segue_ingress.responses.items import output_text
from segue_ingress.responses.records import output_item_id
from segue_ingress.responses.tools import CallTarget

DONE = "[DONE]"
"""Open Responses ends every stream with it, and OpenAI's SDKs accept it."""

_DELTA_EVENTS = {
    "message": "output_text.delta",
    "reasoning": "reasoning_text.delta",
    "function_call": "function_call_arguments.delta",
    "custom_tool_call": "custom_tool_call_input.delta",
}
_CONTINUING_DELTAS = {"message": TextDelta, "reasoning": ReasoningDelta, "function_call": ToolCallArguments}
_SUMMARY_EVENTS = {
    "content_part.added": "reasoning_summary_part.added",
    "reasoning_text.delta": "reasoning_summary_text.delta",
    "reasoning_text.done": "reasoning_summary_text.done",
    "content_part.done": "reasoning_summary_part.done",
}
_ERROR_CODES = {400: "invalid_prompt", 429: "rate_limit_exceeded"}  # A failed response's code, by HTTP status.


@dataclass(frozen=True, kw_only=True)
class OutputStyle:
    """The options of a request that decide which items its output becomes.

    Attributes:
        targets: The tools by the names under which the model knows them.
        has_output: False if the request only has its prompt prefilled, to warm the prefix cache.
        has_reasoning: Whether reasoning is shown.
        summarizes_reasoning: Whether it is repeated as a summary.
        packs_reasoning: Whether it is repeated as `encrypted_content`.
    """

    targets: Mapping[str, CallTarget]
    has_output: bool
    has_reasoning: bool
    summarizes_reasoning: bool
    packs_reasoning: bool


def new_response(response_id: str, parameters: Json) -> Json:
    """Return a response object without output. `parameters` is the result of `ResponsesBody.echoed_fields`."""
    identity = {"id": response_id, "object": "response", "created_at": int(time.time())}
    return identity | _unfinished("in_progress") | parameters


def as_queued(response: Json) -> Json:
    """Return a background response as it was when it was accepted."""
    return {key: value for key, value in response.items() if key != "segue"} | _unfinished("queued")


def as_failed(response: Json, error: ApiError) -> Json:
    details = {"code": _ERROR_CODES.get(error.status, "server_error"), "message": error.message}
    # A failed response is stored only if it is a background response.
    return response | {"status": "failed", "error": details, "store": bool(response["background"])}


def _unfinished(status: str) -> Json:
    return {
        "completed_at": None,
        "status": status,
        "error": None,
        "incomplete_details": None,
        "output": [],
        "usage": None,
    }


@dataclass
class _OpenItem:
    """The item that is being generated.

    Attributes:
        type: The item's type, such as "message".
        announced: The item without its content, as `response.output_item.added` has sent it.
        pieces: Its text or its arguments so far.
        logprobs: The log probabilities of a message's tokens, if requested.
        first_delta: Its first delta event, of which the later ones are changed copies.
    """

    type: str
    announced: Json
    pieces: list[str] = field(default_factory=list)
    logprobs: list[Json] = field(default_factory=list)
    first_delta: Json | None = None

    def part(self) -> Json:
        """Return the only content part of a message or of reasoning."""
        text = "".join(self.pieces)
        return output_text(text, self.logprobs) if self.type == "message" else {"type": "reasoning_text", "text": text}


class ResponseBuilder:
    """Builds one response.

    Args:
        response: The response object without output.
        style: The request's options.
        logprobs: The log probabilities of the tokens so far, if requested. The generation appends to this list.

    Attributes:
        response: The response object. It is complete once `feed` has received `Finished`.
    """

    def __init__(self, response: Json, style: OutputStyle, logprobs: Sequence[Logprob] = ()) -> None:
        self.response = response
        self._style = style
        self._sequence = count()
        self._started = False
        self._output: list[Json] = []  # The closed items.
        self._item: _OpenItem | None = None
        # While this holds a call back, the item before the call stays open, for `_keep_alive`.
        self._custom_calls = CustomCallBuffer({name for name, target in style.targets.items() if target.custom})
        self._logprobs = logprobs
        self._consumed_logprobs = 0  # How many of them were sent with earlier deltas, or skipped.

    def queued_events(self) -> list[Json]:
        """Return the events with which a background response begins."""
        return [self._event("created", response=self.response), self._event("queued", response=self.response)]

    def feed(self, event: Event) -> list[Json]:
        """Return the stream events that `event` causes. The last event of all comes from `final_event`."""
        # Most tokens only continue the open item.
        continues_item = self._item is not None and type(event) is _CONTINUING_DELTAS.get(self._item.type)
        if continues_item and not self._custom_calls.is_holding:
            assert isinstance(event, (TextDelta, ReasoningDelta, ToolCallArguments))
            return [self._append(event.text)]

        events = [translated for ready in self._custom_calls.feed(event) for translated in self._translate(ready)]
        if isinstance(event, ToolCallArguments) and self._custom_calls.is_holding:
            self._consumed_logprobs = len(self._logprobs)
        return events

    def finish(self, finished: Finished, now_s: int, *, cancelled: bool = False) -> Iterator[Json]:
        """Close the last item, yield its events, and complete `response` as of the Unix time `now_s`."""
        expects_answer = self._style.has_output and not cancelled
        cut_short = expects_answer and finished.finish_reason == "length"
        status = "incomplete" if cut_short or cancelled else "completed"
        omits_call = finished.retracted and self._custom_calls.is_holding
        if omits_call:
            yield from self._close_item("completed")
        else:
            for call in self._custom_calls.release():
                yield from self._open_custom_call(call)
        is_empty = self._item is None and not self._output
        if expects_answer and is_empty:  # An empty answer is still a turn of the conversation.
            yield from self._ensure_text_item("message", role="assistant")
        yield from self._close_item(status)

        # Codex, which sets no limit, ends its run at an incomplete response. In a completed one, it reports a retracted
        # function call to the model, which can then try again.
        may_be_clients_limit = self.response.get("max_output_tokens") is not None and not finished.doubtful
        if cut_short and finished.retracted and not omits_call and not may_be_clients_limit:
            cut_short = False
            status = "completed"

        self.response = self.response | {
            "status": "cancelled" if cancelled else status,
            "completed_at": now_s if status == "completed" else None,
            "incomplete_details": {"reason": "max_output_tokens"} if cut_short else None,
            "output": self._output,
            "usage": _usage(finished),
            "segue": finished.details,
        }

    def mark_not_stored(self, reason: str) -> None:
        self.response = self.response | {"store": False, "segue": self.response["segue"] | {"not_stored": reason}}

    def final_event(self) -> Json:
        # The API has no event for a cancellation, but a client that reconnects must be able to tell the end.
        status = self.response["status"]
        return self._event("incomplete" if status == "cancelled" else status, response=self.response)

    def error_events(self, error: ApiError) -> list[Json]:
        """Return `error`, which the SDKs raise, and `response.failed`, by whose code Codex decides to retry."""
        # The documented fields are flat, but the SDKs raise only for a nested `error`.
        fields = {"code": error.code, "message": error.message, "param": error.param}
        event = {"type": "error", "sequence_number": next(self._sequence), **fields, **error.body()}
        self.response = as_failed(self.response, error) | {"output": self._output}
        return [event, self.final_event()]

    def _translate(self, event: Event | CustomCall) -> Iterator[Json]:
        match event:
            case Started() | KeepAlive() if not self._started:
                self._started = True
                if self.response["status"] != "queued":  # A background response has sent this in `queued_events`.
                    yield self._event("created", response=self.response)
                self.response = self.response | {"status": "in_progress"}
                yield self._event("in_progress", response=self.response)
            case KeepAlive():
                yield self._keep_alive()
            case TextDelta():
                yield from self._ensure_text_item("message", role="assistant")
                yield self._append(event.text)
            case ReasoningDelta() if not self._style.has_reasoning:
                # The reasoning is hidden, so its log probabilities are skipped as well.
                self._consumed_logprobs = len(self._logprobs)
            case ReasoningDelta():
                yield from self._ensure_text_item("reasoning", summary=[])
                yield self._append(event.text)
            case CustomCall():
                yield from self._open_custom_call(event)
            case ToolCallStart():
                yield from self._open_call(event)
            case ToolCallArguments():
                yield self._append(event.text)
            case Finished():
                yield from self.finish(event, int(time.time()))

    def _keep_alive(self) -> Json:
        """Return an event that changes nothing: `response.in_progress`, or an empty delta if an item is open."""
        if self._item is None:
            # An agent's tools and instructions can be a megabyte, which the client has received already.
            return self._event("in_progress", response=self.response | {"tools": [], "instructions": None})
        # A client may replace its copy of the response with that of `response.in_progress`, and lose the open item.
        return self._delta("")

    def _ensure_text_item(self, item_type: str, **fields: object) -> Iterator[Json]:
        """Open a message or a reasoning item with its content part, unless the open item is of that type."""
        if self._item is None or self._item.type != item_type:
            yield from self._open_item(item_type, content=[], **fields)
            assert self._item is not None
            yield self._item_event("content_part.added", part=self._item.part())

    def _target(self, call: ToolCallStart) -> CallTarget:
        # An unknown tool is a function, whose call the client can refuse.
        return self._style.targets.get(call.name) or CallTarget(call.name)

    def _open_custom_call(self, call: CustomCall) -> Iterator[Json]:
        """Open the item of a custom tool's call, and send its whole input."""
        yield from self._open_call(call.start)
        assert self._item is not None
        self._item.pieces.append(call.input)
        yield self._delta(call.input)

    def _open_call(self, call: ToolCallStart) -> Iterator[Json]:
        target = self._target(call)
        fields = {"call_id": call.id, "name": target.name}
        if target.namespace:
            fields["namespace"] = target.namespace
        if target.custom:
            return self._open_item("custom_tool_call", input="", **fields)
        return self._open_item("function_call", arguments="", **fields)

    def _open_item(self, item_type: str, **fields: object) -> Iterator[Json]:
        yield from self._close_item("completed")
        item_id = output_item_id(item_type, self.response["id"], len(self._output))
        self._item = _OpenItem(item_type, {"id": item_id, "type": item_type, "status": "in_progress", **fields})
        yield self._event("output_item.added", output_index=len(self._output), item=self._item.announced)

    def _append(self, text: str) -> Json:
        """Add text to the open item, and return its delta with the log probabilities that are not reported yet."""
        item = self._item
        assert item is not None
        item.pieces.append(text)
        tokens = self._logprobs[self._consumed_logprobs :]
        self._consumed_logprobs = len(self._logprobs)
        if not tokens or item.type != "message":
            return self._delta(text)
        logprobs = [_logprob(token) | {"top_logprobs": [_logprob(top) for top in token.top]} for token in tokens]
        item.logprobs += logprobs
        return self._delta(text, logprobs)

    def _delta(self, text: str, logprobs: Sequence[Json] = ()) -> Json:
        """Return the open item's delta event. Only that of a message has log probabilities."""
        item = self._item
        assert item is not None
        fields: Json = {"delta": text, "logprobs": list(logprobs)} if item.type == "message" else {"delta": text}
        if item.first_delta is None:
            item.first_delta = self._item_event(_DELTA_EVENTS[item.type], **fields)
            return item.first_delta
        return {**item.first_delta, "sequence_number": next(self._sequence), **fields}

    def _close_item(self, status: str) -> Iterator[Json]:
        """Yield the events that end the open item, if there is one, and add the item to the output.

        The helper for the item's type yields the events, and returns the item's final form.
        """
        item = self._item
        if item is None:
            return

        if item.type == "function_call":
            done = yield from self._close_function_call(item, status)
        elif item.type == "custom_tool_call":
            done = yield from self._close_custom_call(item, status)
        else:
            done = yield from self._close_text(item, status)
        self._output.append(done)
        self._item = None

    def _close_function_call(self, item: _OpenItem, status: str) -> Generator[Json, None, Json]:
        done = item.announced | {"status": status}
        arguments = "".join(item.pieces)
        done["arguments"] = arguments
        yield self._item_event("function_call_arguments.done", name=done["name"], arguments=arguments)
        yield self._done_event(done)
        return done

    def _close_custom_call(self, item: _OpenItem, status: str) -> Generator[Json, None, Json]:
        """Report a custom call as done, which lets clients run it. A retracted one never gets an item."""
        done = item.announced | {"status": status}
        done["input"] = "".join(item.pieces)
        yield self._item_event("custom_tool_call_input.done", input=done["input"])
        yield self._done_event(done)
        return done

    def _close_text(self, item: _OpenItem, status: str) -> Generator[Json, None, Json]:
        done = item.announced | {"status": status}
        part = item.part()
        done["content"] = [part]
        if self._summarizes(item):
            done["summary"] = [_summary_part(item)]
        if item.type == "reasoning" and self._style.packs_reasoning:
            done["encrypted_content"] = pack_reasoning(part["text"])

        logprobs = {"logprobs": item.logprobs} if item.type == "message" else {}
        yield self._item_event(f"{part['type']}.done", text=part["text"], **logprobs)
        yield self._item_event("content_part.done", part=part)
        yield self._done_event(done)
        return done

    def _done_event(self, done: Json) -> Json:
        return self._event("output_item.done", output_index=len(self._output), item=done)

    def _summarizes(self, item: _OpenItem) -> bool:
        return item.type == "reasoning" and self._style.summarizes_reasoning

    def _item_event(self, kind: str, /, **fields: object) -> Json:
        """Return an event about the open item. For summarized reasoning, it is the summary's event of that kind."""
        assert self._item is not None
        if self._summarizes(self._item):
            kind = _SUMMARY_EVENTS[kind]
            fields["summary_index"] = 0
            if "part" in fields:
                fields["part"] = _summary_part(self._item)
        elif "content" in self._item.announced:
            fields["content_index"] = 0
        return self._event(kind, item_id=self._item.announced["id"], output_index=len(self._output), **fields)

    def _event(self, kind: str, /, **fields: object) -> Json:
        return {"type": f"response.{kind}", "sequence_number": next(self._sequence), **fields}


def _summary_part(item: _OpenItem) -> Json:
    return item.part() | {"type": "summary_text"}


def _logprob(token: Logprob) -> Json:
    return {"token": token.text, "bytes": list(token.data), "logprob": token.logprob}


def _usage(finished: Finished) -> Json:
    return {
        "input_tokens": finished.prompt_tokens,
        # Cache writes are a billing category at OpenAI. Here they happen in the background and are not counted.
        "input_tokens_details": {"cached_tokens": finished.cached_tokens, "cache_write_tokens": 0},
        "output_tokens": finished.completion_tokens,
        "output_tokens_details": {"reasoning_tokens": finished.reasoning_tokens},
        "total_tokens": finished.prompt_tokens + finished.completion_tokens,
    }
