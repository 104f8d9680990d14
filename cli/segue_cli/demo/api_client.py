"""A streaming client of the HTTP API that records latencies and how each request was served."""

from __future__ import annotations

import itertools
import json
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

import httpx
from pydantic import BaseModel

from segue_cli.exactness import Generation

_TIMEOUT_S = 240.0

DeltaCallback = Callable[[int], Awaitable[None]]
"""Awaited after each text delta with the number of deltas so far. A delta holds at least one token."""


class TierShare(BaseModel):
    """The part of a prefix that was restored from one storage tier."""

    tokens: int
    bytes: int


class AttemptDetail(BaseModel):
    """One attempt that delivered tokens: an entry of `segue.attempt_details`."""

    worker: str
    resumed_at: int
    tier: str
    cached_tokens: int
    restored_tokens: int
    computed_tokens: int
    predicted_ttft_ms: float
    ttft_ms: float


class Served(BaseModel):
    """The `segue` object of a response, which docs/api.md describes field by field."""

    request_id: str
    worker: str
    workers: list[str]
    epoch: int
    attempts: int
    tier: str
    predicted_ttft_ms: float
    prompt_tokens: int
    cached_tokens: int
    restored_tokens: int
    computed_tokens: int
    restored_by_tier: dict[str, TierShare]
    prompt_token_ids: list[int]
    token_ids: list[int]
    attempt_details: list[AttemptDetail] = []


class StreamBrokenError(RuntimeError):
    """A request was refused, or its stream ended with an error or without `[DONE]`."""


@dataclass(frozen=True)
class Answer:
    """A completed stream, with latencies as the client measured them.

    Attributes:
        ttft_ms: Time from sending the request to the first text delta.
        max_gap_ms: Longest pause between two deltas.
        tokens_per_s: Decode rate after the first delta.
        sampling: The request's sampling parameters. None means greedy decoding.
    """

    text: str
    finish_reason: str
    ttft_ms: float
    max_gap_ms: float
    tokens_per_s: float
    sampling: Mapping[str, object] | None
    served: Served

    @property
    def all_tokens(self) -> list[int]:
        """The prompt followed by the output."""
        return self.served.prompt_token_ids + self.served.token_ids

    @property
    def processed(self) -> list[int]:
        """The tokens that have KV cache entries. The last output token was never fed to the model."""
        return self.all_tokens[:-1]

    @property
    def generation(self) -> Generation:
        """This answer in the form that the reference model checks."""
        return Generation(self.served.request_id, self.served.prompt_token_ids, self.served.token_ids, self.sampling)


class ApiClient:
    """Send requests for one model. `chat` and `complete` raise StreamBrokenError unless the stream completes."""

    def __init__(self, base_url: str, model: str, http: httpx.AsyncClient) -> None:
        self.model = model
        self._base_url = base_url
        self._http = http

    async def chat(self, messages: list[dict[str, str]], max_tokens: int) -> Answer:
        """Generate the next chat turn greedily."""
        return await self._stream("/chat/completions", {"messages": messages, "max_tokens": max_tokens})

    async def complete(
        self,
        prompt: Sequence[int],
        max_tokens: int,
        sampling: Mapping[str, object] | None = None,
        on_delta: DeltaCallback | None = None,
    ) -> Answer:
        """Continue a prompt of token ids, greedily unless `sampling` sets a temperature."""
        fields = {"prompt": list(prompt), "max_tokens": max_tokens}
        return await self._stream("/completions", fields, sampling, on_delta)

    async def tokenize(self, text: str) -> list[int]:
        """Return the token ids of `text`, including any beginning-of-sequence token."""
        url = self._base_url.removesuffix("/v1") + "/tokenize"
        response = await self._http.post(url, json={"model": self.model, "prompt": text}, timeout=_TIMEOUT_S)
        return list(response.raise_for_status().json()["tokens"])

    async def _stream(
        self,
        path: str,
        fields: Mapping[str, object],
        sampling: Mapping[str, object] | None = None,
        on_delta: DeltaCallback | None = None,
    ) -> Answer:
        body = {
            "model": self.model,
            "temperature": 0,
            "stream": True,
            "stream_options": {"include_usage": True},
            **fields,
            **(sampling or {}),
        }
        text, finish_reason, served, done = "", "", None, False
        arrivals: list[float] = []
        start = time.perf_counter()
        async with self._http.stream(
            "POST", self._base_url + path, json=body, headers={"x-segue-token-ids": "1"}, timeout=_TIMEOUT_S
        ) as response:
            if response.status_code != 200:
                await response.aread()
                raise StreamBrokenError(f"HTTP {response.status_code}: {response.text}")
            async for line in response.aiter_lines():
                if not line.startswith("data: "):
                    continue
                if line == "data: [DONE]":
                    done = True
                    break
                event = json.loads(line.removeprefix("data: "))
                if "error" in event:
                    raise StreamBrokenError(event["error"]["message"])
                if event.get("segue"):
                    served = Served.model_validate(event["segue"])
                for choice in event["choices"]:
                    finish_reason = choice["finish_reason"] or finish_reason
                    delta = choice["delta"].get("content") if "delta" in choice else choice["text"]
                    if delta:
                        arrivals.append(time.perf_counter())
                        text += delta
                        if on_delta is not None:
                            await on_delta(len(arrivals))
        if not done or served is None or not arrivals:
            raise StreamBrokenError(f"the stream ended early, after {len(arrivals)} text deltas")
        gaps_s = [later - earlier for earlier, later in itertools.pairwise(arrivals)]
        decode_s = arrivals[-1] - arrivals[0]
        return Answer(
            text=text,
            finish_reason=finish_reason,
            ttft_ms=(arrivals[0] - start) * 1e3,
            max_gap_ms=max(gaps_s, default=0.0) * 1e3,
            tokens_per_s=(len(served.token_ids) - 1) / decode_s if decode_s > 0 else 0.0,
            sampling=sampling,
            served=served,
        )
