"""Record a streamed completion, including errors and repeated events, so that a test can check the protocol."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.support.deployment import Deployment


@dataclass
class RecordedStream:
    """Everything that a client received for one request.

    Attributes:
        deltas: Number of non-empty text deltas.
        logprobs: The log probability of each token, if the request asked for them.
        done_markers: Number of `[DONE]` events.
        errors: Messages of error events, or the body of an error response.
        served: The response's `segue` object (docs/api.md).
    """

    prompt: Sequence[int]
    status: int
    request_id: str
    trace_id: str = ""
    text: str = ""
    deltas: int = 0
    logprobs: list[float] = field(default_factory=list)
    finish_reasons: list[str] = field(default_factory=list)
    usages: list[dict[str, Any]] = field(default_factory=list)
    done_markers: int = 0
    errors: list[str] = field(default_factory=list)
    served: dict[str, Any] = field(default_factory=dict)

    @property
    def tokens(self) -> list[int]:
        return list(self.served.get("token_ids", ()))

    def assert_complete(self) -> None:
        """Assert that the stream ended exactly once, without an error, and that its usage adds up."""
        assert (self.status, self.errors) == (200, [])
        assert self.done_markers == len(self.finish_reasons) == len(self.usages) == 1
        (usage,) = self.usages
        assert usage["prompt_tokens"] == len(self.prompt)
        assert usage["completion_tokens"] == len(self.tokens)
        assert usage["total_tokens"] == len(self.prompt) + len(self.tokens)
        assert self.served["cached_tokens"] + self.served["computed_tokens"] == len(self.prompt)


StreamCallback = Callable[[RecordedStream], Awaitable[None]]


async def record_stream(
    deployment: Deployment, prompt: Sequence[int], fields: Mapping[str, object], on_delta: StreamCallback | None = None
) -> RecordedStream:
    """Stream a completion to its end.

    Args:
        deployment: The cluster to call.
        prompt: Token ids.
        fields: Further request fields, such as `max_tokens`. Decoding is greedy by default.
        on_delta: Awaited after each text delta, with the recording so far.
    """
    body = {
        "model": deployment.model,
        "prompt": list(prompt),
        "temperature": 0,
        "stream": True,
        "stream_options": {"include_usage": True},
        **fields,
    }
    url = deployment.cluster.base_url + "/completions"
    async with deployment.http.stream("POST", url, json=body, headers={"x-segue-token-ids": "1"}) as response:
        stream = RecordedStream(prompt, response.status_code, response.headers.get("x-request-id", ""))
        stream.trace_id = response.headers.get("x-trace-id", "")
        if response.status_code != 200:
            stream.errors.append((await response.aread()).decode(errors="replace"))
            return stream
        async for line in response.aiter_lines():
            if line == "data: [DONE]":
                stream.done_markers += 1
            elif line.startswith("data: "):
                await _record_event(stream, json.loads(line.removeprefix("data: ")), on_delta)
    return stream


async def _record_event(stream: RecordedStream, event: Mapping[str, Any], on_delta: StreamCallback | None) -> None:
    if "error" in event:
        stream.errors.append(event["error"]["message"])
        return
    if event.get("usage"):
        stream.usages.append(event["usage"])
    stream.served = event.get("segue") or stream.served
    for choice in event["choices"]:
        if choice.get("logprobs"):
            stream.logprobs += choice["logprobs"]["token_logprobs"]
        if choice["finish_reason"]:
            stream.finish_reasons.append(choice["finish_reason"])
        if choice["text"]:
            stream.text += choice["text"]
            stream.deltas += 1
            if on_delta is not None:
                await on_delta(stream)
