"""Users who hold multi-turn conversations over the HTTP API, and a record of everything that they receive."""

from __future__ import annotations

import asyncio
import enum
import json
import random
import signal
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any

import httpx2

from segue.continuation.tenancy import DEFAULT_TENANT
from segue_cli.embedded.children import Child, ChildFailedError
from segue_cli.embedded.polling import poll
from segue_cli.exactness import Generation
from segue_worker.models.tiny import VOCAB
from tests.chaos.cluster import GREEDY_TENANT, KEYS, ChaosCluster, Replica
from tests.e2e.support import SAMPLED, random_prompt
from tests.support.answer_kinds import FORCED_CALL, JSON_ANSWER, MAX_JSON_TOKENS, PENALTIES

HUNG_AFTER_S = 120.0
_RESTART_TIMEOUT_S = 600.0  # Users wait while the whole cluster restarts.
_CONVERSATIONS_PER_USER = 3
_MAX_HISTORY_TOKENS = 1_300
_THINK_S = (3.0, 12.0)
_ABANDON_SHARE = 0.04
_GRAMMAR_SHARE = 0.4
_LATER_STEP_SHARE = 0.25
_GREEDY_CHOICES = (32, 32, *[1] * 96)  # The `n` of each client. The workers accept at most 128 requests in all.
_GREEDY_TOKENS = 1_000
_GREEDY_RETRY_S = 2.0
_DEFERRED_RETRY_S = 2.0
_MAX_UNCHECKED = 200


class Outcome(enum.StrEnum):
    RUNNING = "running"
    COMPLETED = "completed"
    ABANDONED = "abandoned"  # The user hung up on purpose.
    RETRIED = "retried"  # The ingress was killed, and another stream repeats the request.
    DEFERRED = "deferred"  # Its new image could not be stored during an outage, and another stream repeats the request.
    REFUSED = "refused"  # HTTP 429.
    FAILED = "failed"
    HUNG = "hung"


@dataclass(eq=False)
class Stream:
    """One HTTP request.

    Attributes:
        messages: If there are any, the request is a chat, and the response supplies `prompt`.
        grammar: The request's fields for a JSON answer or a forced tool call. Its grammar then ends the answer.
        output: The tokens of the first choice.
        text: The text of a chat's answer, or the arguments of its tool call.
        times: Monotonic times of the start, of each chunk and of the end.
        served: The response's `segue` object, if the stream completed.
    """

    prompt: list[int]
    max_tokens: int
    sampling: Mapping[str, object] | None = None
    ingress: str = ""
    tenant: str = DEFAULT_TENANT
    choices: int = 1
    messages: Sequence[Mapping[str, object]] = ()
    grammar: Mapping[str, object] = field(default_factory=dict)
    text: str = ""
    request_id: str = ""
    output: list[int] = field(default_factory=list)
    times: list[float] = field(default_factory=lambda: [time.monotonic()])
    served: dict[str, Any] = field(default_factory=dict)
    outcome: Outcome = Outcome.RUNNING
    error: str = ""

    @property
    def generation(self) -> Generation:
        return Generation(self.request_id, as_embedded(self.prompt), self.output, self.sampling)

    @property
    def attempts(self) -> list[dict[str, Any]]:
        return self.served.get("attempt_details", [])

    @property
    def feature(self) -> str:
        """What is special about this answer, if anything. Some answers of each kind must be resumed."""
        if self.messages and self.messages[-1]["role"] == "tool":
            return "a tool's result"
        if self.grammar:
            return "a forced call" if "tools" in self.grammar else "JSON"
        return "penalties" if "frequency_penalty" in (self.sampling or {}) else ""

    def longest_gap_s(self, since: float) -> float:
        return max((end - max(start, since) for start, end in pairwise(self.times) if end > since), default=0.0)


def as_embedded(prompt: Sequence[int]) -> list[int]:
    """Replace the ids of images by the ordinary tokens as which the soak's workers compute them."""
    # Only an image's ids have any of the top bits set.
    return [token % VOCAB if token >> 30 else token for token in prompt]


def later_step(rng: random.Random) -> list[dict[str, object]]:
    """Return the messages of an agent that has just run a tool. Routers treat them as a task's later step."""
    order = rng.getrandbits(32)
    function = {"name": "find_order", "arguments": json.dumps({"order": order})}
    return [
        {"role": "user", "content": f"Where is order {order}?"},
        {"role": "assistant", "tool_calls": [{"id": "call_1", "type": "function", "function": function}]},
        {"role": "tool", "tool_call_id": "call_1", "content": f"It is in warehouse {rng.getrandbits(8)}."},
    ]


class _ApiError(Exception):
    """The API answered with an error, or ended a stream without `[DONE]`."""


class Load:
    """The users. They are idle most of the time to save CPU, and `wake` makes them all send just before a fault."""

    def __init__(self, cluster: ChaosCluster, seed: int, users: int) -> None:
        self.conversations: list[list[int]] = [[] for _ in range(users * _CONVERSATIONS_PER_USER)]
        self._cluster = cluster
        self._seed = seed
        self._users = users
        self._woken = asyncio.Event()
        self._stopping = False
        self._open: list[Stream] = []
        self._sent = 0
        self._finished = asyncio.Queue[Stream | None]()  # `request` waits while it is long.

    @property
    def running(self) -> list[Stream]:
        return [stream for stream in self._open if stream.tenant != GREEDY_TENANT]

    async def run(self) -> None:
        """Send requests until `stop` is called, and let the last ones finish."""
        async with asyncio.TaskGroup() as tasks:
            for user in range(self._users):
                tasks.create_task(self._run_user(user, random.Random(f"{self._seed}/{user}")))
        self._finished.put_nowait(None)

    async def finished(self) -> AsyncIterator[Stream]:
        """Yield each stream when it has ended, until `run` has returned."""
        while stream := await self._finished.get():
            yield stream

    def wake(self) -> None:
        self._woken.set()
        self._woken.clear()

    def stop(self) -> None:
        self._stopping = True
        self.wake()

    async def request(self, stream: Stream, abandon: bool = False) -> Stream:
        """Send a request to a healthy ingress, and return its last stream. `Outcome` says when it is repeated."""
        async for _ in poll("the reference model has caught up", _RESTART_TIMEOUT_S):
            if self._finished.qsize() < _MAX_UNCHECKED:
                break
        while True:
            attempt = replace(stream, output=[])
            await self._send(attempt, abandon)
            if attempt.outcome is Outcome.DEFERRED:
                if time.monotonic() > stream.times[0] + HUNG_AFTER_S:
                    hung = replace(attempt, outcome=Outcome.HUNG)
                    self._finished.put_nowait(hung)
                    return hung
                await asyncio.sleep(_DEFERRED_RETRY_S)
            elif attempt.outcome is not Outcome.RETRIED:
                return attempt

    async def flood(self, duration_s: float) -> None:
        """Let another tenant ask for more long answers than the cluster can hold, and then hang up on all of them."""
        with suppress(TimeoutError):
            async with asyncio.timeout(duration_s), asyncio.TaskGroup() as tasks:
                for choices in _GREEDY_CHOICES:
                    tasks.create_task(self._run_greedy_client(choices))
                while True:  # The users must send while the lanes are full.
                    await asyncio.sleep(_GREEDY_RETRY_S)
                    self.wake()

    async def _run_greedy_client(self, choices: int) -> None:
        while True:
            prompt = random_prompt(20, random.getrandbits(64))
            stream = Stream(prompt, _GREEDY_TOKENS, tenant=GREEDY_TENANT, choices=choices)
            await self._send(stream, abandon=False)
            await asyncio.sleep(_GREEDY_RETRY_S)

    async def _send(self, stream: Stream, abandon: bool) -> None:
        """Run a stream, and pass it on to `finished` even if it is cancelled. Ingresses are used in round robin."""
        async for _ in poll("an ingress is in service", _RESTART_TIMEOUT_S):
            ingresses = self._cluster.healthy("ingress")
            if ingresses:
                break
        self._sent += 1
        ingress = ingresses[self._sent % len(ingresses)]
        stream.ingress = ingress.name
        stream.times = [time.monotonic()]
        process = ingress.child
        self._open.append(stream)
        try:
            async with asyncio.timeout(HUNG_AFTER_S):
                stream.outcome = await self._receive(stream, ingress.address.target, abandon)
        except TimeoutError:
            stream.outcome = Outcome.HUNG
        except _ApiError as error:
            stream.error = str(error)
            stream.outcome = self._outcome_of_error(stream, ingress)
        except httpx2.TransportError as error:
            stream.error = repr(error)
            stream.outcome = Outcome.RETRIED if await _was_killed(process) else Outcome.FAILED
        finally:
            stream.times.append(time.monotonic())
            self._open.remove(stream)
            self._finished.put_nowait(stream)

    def _outcome_of_error(self, stream: Stream, ingress: Replica) -> Outcome:
        return Outcome.FAILED

    async def _run_user(self, user: int, rng: random.Random) -> None:
        await self._converse(rng, self.conversations[user :: self._users], DEFAULT_TENANT)

    async def _converse(self, rng: random.Random, conversations: Sequence[list[int]], tenant: str) -> None:
        system_prompt = random_prompt(300, self._seed)
        while not self._stopping:
            if self._cluster.spec.engine == "remote" and rng.random() < _GRAMMAR_SHARE:
                await self._ask_for_json(rng, tenant)
                continue
            if rng.random() < _LATER_STEP_SHARE:
                await self._take_turn(rng, [], tenant, later_step(rng))
                continue
            history = rng.choice(conversations)
            if not 0 < len(history) < _MAX_HISTORY_TOKENS:
                history[:] = system_prompt
            prompt = history + random_prompt(rng.randint(20, 160), rng.getrandbits(64))[1:]
            history[:] = prompt + (await self._take_turn(rng, prompt, tenant)).output

    async def _take_turn(
        self, rng: random.Random, prompt: list[int], tenant: str, messages: Sequence[Mapping[str, object]] = ()
    ) -> Stream:
        """Ask for a short answer, and then think."""
        sampling = self._choose_sampling(rng)
        return await self._ask(rng, Stream(prompt, rng.randint(24, 64), sampling, tenant=tenant, messages=messages))

    def _choose_sampling(self, rng: random.Random) -> Mapping[str, object] | None:
        if rng.random() >= 0.5:
            return None
        match self._cluster.spec.engine:
            case "native":  # The reference implements only this engine's random numbers.
                return {**SAMPLED, "seed": rng.getrandbits(31)}
            case "remote":
                return {"temperature": 0, **PENALTIES}
            case _:
                return None

    async def _ask_for_json(self, rng: random.Random, tenant: str) -> None:
        messages = [{"role": "user", "content": f"List the items of order {rng.getrandbits(32)}."}]
        grammar = rng.choice((JSON_ANSWER, FORCED_CALL))
        await self._ask(rng, Stream([], MAX_JSON_TOKENS, tenant=tenant, messages=messages, grammar=grammar))

    async def _ask(self, rng: random.Random, stream: Stream) -> Stream:
        """Send a user's request, and then think until the next fault is due, or for a few seconds."""
        stream = await self.request(stream, abandon=rng.random() < _ABANDON_SHARE)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._woken.wait(), 0 if self._stopping else rng.uniform(*_THINK_S))
        return stream

    async def _receive(self, stream: Stream, ingress: str, abandon: bool) -> Outcome:
        body = {
            "model": self._cluster.model,
            **({"messages": stream.messages} if stream.messages else {"prompt": stream.prompt}),
            "max_tokens": stream.max_tokens,
            "n": stream.choices,
            **(stream.grammar or {"ignore_eos": True}),
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
            **(stream.sampling or {"temperature": 0}),
        }
        url = f"http://{ingress}/v1/{'chat/' if stream.messages else ''}completions"
        headers = {"authorization": f"Bearer {KEYS[stream.tenant]}"}
        async with self._cluster.http.stream("POST", url, json=body, headers=headers, timeout=None) as response:
            stream.request_id = response.headers["x-request-id"]
            if response.status_code != 200:
                stream.error = f"HTTP {response.status_code}: {(await response.aread()).decode()}"
                if response.status_code == 429:
                    return Outcome.REFUSED
                raise _ApiError(stream.error)
            async for line in response.aiter_lines():
                if line == "data: [DONE]":
                    return Outcome.COMPLETED
                if line.startswith("data: "):
                    chunk = json.loads(line.removeprefix("data: "))
                    if chunk.get("error", {}).get("code") == "overloaded" and len(stream.times) == 1:
                        stream.error = chunk["error"]["message"]
                        return Outcome.REFUSED  # Only keep-alives preceded it.
                    _record_chunk(stream, chunk)
                if abandon and stream.output:
                    return Outcome.ABANDONED
        raise _ApiError("the stream ended without [DONE]")


def _record_chunk(stream: Stream, chunk: Mapping[str, Any]) -> None:
    if "error" in chunk:
        raise _ApiError(chunk["error"]["message"])
    if any(choice.get("token_ids") for choice in chunk["choices"]):  # A keep-alive must not hide a gap.
        stream.times.append(time.monotonic())
    stream.served = chunk.get("segue") or stream.served
    stream.prompt = chunk.get("prompt_token_ids") or stream.prompt
    for choice in chunk["choices"]:
        if choice["index"] == 0:
            stream.output += choice.get("token_ids") or []
            delta = choice.get("delta", {})
            stream.text += delta.get("content") or ""
            for call in delta.get("tool_calls", ()):
                stream.text += call["function"]["arguments"]


async def _was_killed(process: Child) -> bool:
    with suppress(ChildFailedError):  # A connection breaks slightly before the exit is reported.
        await process.wait_ended(5.0)
    return process.exit_code == -signal.SIGKILL
