"""Clients of background responses. Once a response is accepted, they reconnect or poll, and never send it again."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import string
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import httpx2

from segue.continuation.tenancy import DEFAULT_TENANT
from segue_cli.exactness import Generation
from tests.chaos.cluster import KEYS, ChaosCluster
from tests.chaos.load import as_embedded
from tests.e2e.support import SAMPLED

Json = dict[str, Any]

LOST_AFTER_S = 600.0
_OUTPUT_TOKENS = (400, 900)  # An answer must outlast an ingress's `shutdown_delay_s`.
_READ_TIMEOUT_S = 10.0  # Longer freezes of an ingress make its clients reconnect.
_RETRY_S = 0.5
_READ_AGAIN_TIMEOUT_S = 120.0
_RUNNING = ("queued", "in_progress")
HEADERS = {"authorization": f"Bearer {KEYS[DEFAULT_TENANT]}", "x-segue-token-ids": "1"}


@dataclass(eq=False)
class Answer:
    """One background response, as its client saw it.

    Attributes:
        ingress: The ingress that got the request, and so held the response first.
        polls: Whether the client polls instead of streaming.
        response: The latest response object. It is empty unless the request was accepted.
        events: The events of all connections, in order of arrival.
        reconnects: Streams that were opened again, and delivered further events.
        replay: The events of a stream from the start, some time after its end.
        stored: The response object at that time.
        error: Why the client gave up.
        interruption: The 503 or the broken connection that ended the first request, if any did.
    """

    max_tokens: int
    sampling: Mapping[str, object] | None = None
    ingress: str = ""
    polls: bool = False
    response: Json = field(default_factory=dict)
    events: list[Json] = field(default_factory=list)
    reconnects: int = 0
    replay: list[Json] = field(default_factory=list)
    stored: Json = field(default_factory=dict)
    error: str = ""
    interruption: str = ""

    @property
    def id(self) -> str:
        return self.response["id"]

    @property
    def running(self) -> bool:
        return self.response.get("status") in _RUNNING and not self.error

    @property
    def served(self) -> Json:
        return self.response.get("segue") or {}

    @property
    def output(self) -> list[int]:
        return self.served.get("token_ids", [])

    @property
    def generation(self) -> Generation:
        return Generation(self.id, as_embedded(self.served["prompt_token_ids"]), self.output, self.sampling)

    @property
    def resumed(self) -> bool:
        """Whether an ingress submitted it anew with its earlier tokens, after a takeover or an outage."""
        return any(attempt["resumed_at"] for attempt in self.served.get("attempt_details", [])[:1])

    @property
    def loss(self) -> str:
        """How the answer was lost, or an empty string. Each answer must run to its token limit."""
        if self.error or self.response["status"] == "incomplete":
            return self.error
        return f"its status is {self.response['status']}: {self.response.get('error')}"

    @property
    def change(self) -> str:
        """How an answer that was not lost has changed, or an empty string. The reference checks its tokens."""
        for position, event in enumerate(self.events):
            if event["sequence_number"] != position:
                return f"event {position} has the sequence number {event['sequence_number']}"
        if len(self.output) != self.max_tokens:
            return f"it has {len(self.output)} tokens instead of {self.max_tokens}"
        if not self.polls:
            for position, (seen, replayed) in enumerate(itertools.zip_longest(self.events, self.replay)):
                if seen != replayed:
                    return f"event {position} was {seen}, but is replayed as {replayed}"
        if not (self.replay and self.response == self.stored == self.replay[-1].get("response")):
            return "its final response object differs from the stored or the replayed one"
        return ""

    def forget_content(self) -> None:
        """Free all but what `resumed` needs."""
        self.response = {"segue": {"attempt_details": self.served.get("attempt_details", [])}}
        self.events = []
        self.replay = []
        self.stored = {}


class _StatusError(Exception):
    """An HTTP status that asking again would not change, such as 404."""


class _UnavailableError(Exception):
    """HTTP 503, which an ingress returns while a store is down."""


class BackgroundLoad:
    """A streaming and a polling client for each ingress. Each sends its next request when `wake` is called.

    Args:
        read_again_after_s: How long after its end an answer is read again. With None, that follows the last fault.
    """

    def __init__(self, cluster: ChaosCluster, seed: int, read_again_after_s: float | None = None) -> None:
        self._cluster = cluster
        self._seed = seed
        self._ingresses = cluster.healthy("ingress")
        self._woken = asyncio.Event()
        self._stopping = False
        self._read_again_after_s = read_again_after_s
        self._open: list[Answer] = []
        self._finished = asyncio.Queue[tuple[float, Answer] | None]()  # With the monotonic time of each end.
        self._ended = asyncio.Event()

    @property
    def running(self) -> list[Answer]:
        return [answer for answer in self._open if answer.running]

    async def run(self) -> None:
        """Send requests until `stop` is called, and follow the last ones to their end."""
        async with asyncio.TaskGroup() as tasks:
            for ingress, polls in itertools.product(self._ingresses, (False, True)):
                tasks.create_task(self._run_client(ingress.name, polls))
        self._ended.set()
        self._finished.put_nowait(None)

    async def finished(self) -> AsyncIterator[Answer]:
        """Yield each request once its answer, if it was accepted, has been read again."""
        urls = self._urls("")
        after_s = self._read_again_after_s
        while item := await self._finished.get():
            ended, answer = item
            delay_s = None if after_s is None else ended + after_s - time.monotonic()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._ended.wait(), delay_s)
            if answer.response and not answer.loss:
                await self._read_again(answer, urls)
            yield answer

    def wake(self) -> None:
        self._woken.set()
        self._woken.clear()

    def stop(self) -> None:
        self._stopping = True
        self.wake()

    async def _read_again(self, answer: Answer, urls: Iterator[str]) -> None:
        """Retrieve and replay an answer. After the last fault, any error counts as a loss."""
        give_up = time.monotonic() + _READ_AGAIN_TIMEOUT_S
        while True:
            url = f"{next(urls)}/{answer.id}"
            is_healed = self._ended.is_set()
            timeout = None if is_healed else _READ_TIMEOUT_S
            try:
                async with asyncio.timeout(LOST_AFTER_S):
                    answer.stored = await self._fetch("GET", url, timeout=timeout)
                    events = self._events("GET", f"{url}?stream=true", timeout=timeout)
                    answer.replay = [event async for event in events]
                return
            except (TimeoutError, httpx2.TransportError, _StatusError, _UnavailableError) as error:
                if is_healed or isinstance(error, _StatusError) or time.monotonic() > give_up:
                    answer.error = f"it could not be read again: {error!r}"
                    return
            await asyncio.sleep(_RETRY_S)

    async def _run_client(self, ingress: str, polls: bool) -> None:
        rng = random.Random(f"{self._seed}/{ingress}/{polls}")
        while not self._stopping:
            await self._woken.wait()
            if self._stopping or not self._cluster.replicas[ingress].healthy or not self._should_send(rng):
                continue
            # The reference implements only the native engine's random numbers.
            sampled = rng.random() < 0.5 and self._cluster.spec.engine == "native"
            sampling = {**SAMPLED, "seed": rng.getrandbits(31)} if sampled else None
            answer = Answer(self._max_tokens(rng), sampling, ingress, polls)
            self._open.append(answer)
            try:
                async with asyncio.timeout(LOST_AFTER_S):
                    await self._send(answer, self._input(rng))
                    await self._follow(answer)
            except TimeoutError:
                answer.error = f"it did not end within {LOST_AFTER_S:g} s"
            except _StatusError as error:
                answer.error = str(error)
            self._open.remove(answer)
            self._finish(answer)

    def _should_send(self, rng: random.Random) -> bool:
        return True

    def _max_tokens(self, rng: random.Random) -> int:
        return rng.randint(*_OUTPUT_TOKENS)

    def _input(self, rng: random.Random) -> Json:
        return {"input": random_text(rng, 60)}

    def _finish(self, answer: Answer) -> None:
        self._finished.put_nowait((time.monotonic(), answer))

    async def _send(self, answer: Answer, input_fields: Json) -> None:
        """Send the request once, and read its stream for as long as the connection lasts."""
        body = {
            "model": self._cluster.model,
            **input_fields,
            "max_output_tokens": answer.max_tokens,
            "ignore_eos": True,
            "background": True,
            "stream": not answer.polls,
            **(answer.sampling or {"temperature": 0}),
        }
        url = next(self._urls(answer.ingress))
        try:
            if answer.polls:
                answer.response = await self._fetch("POST", url, json=body)
            else:
                await _record(answer, self._events("POST", url, json=body))
        except _UnavailableError as error:
            answer.interruption = str(error)
        except httpx2.TransportError as error:
            answer.interruption = type(error).__name__

    async def _follow(self, answer: Answer) -> None:
        """Ask the ingresses in round robin, healthy or not, until the response has ended."""
        urls = self._urls(answer.ingress)
        while answer.running:
            await asyncio.sleep(_RETRY_S)
            url = f"{next(urls)}/{answer.id}"
            seen = len(answer.events)
            with suppress(httpx2.TransportError, _UnavailableError):
                if answer.polls:
                    answer.response = await self._fetch("GET", url)
                else:
                    query = {"stream": "true", "starting_after": answer.events[-1]["sequence_number"]}
                    await _record(answer, self._events("GET", url, params=query))
            if len(answer.events) > seen:
                answer.reconnects += 1

    def _urls(self, first: str) -> Iterator[str]:
        ingresses = sorted(self._ingresses, key=lambda ingress: ingress.name != first)
        return itertools.cycle(f"http://{ingress.address.target}/v1/responses" for ingress in ingresses)

    async def _fetch(self, method: str, url: str, **options: Any) -> Json:
        options = {"headers": HEADERS, "timeout": _READ_TIMEOUT_S} | options
        response = await self._cluster.http.request(method, url, **options)
        await _check_status(response)
        return response.json()

    async def _events(self, method: str, url: str, **options: Any) -> AsyncIterator[Json]:
        options = {"headers": HEADERS, "timeout": _READ_TIMEOUT_S} | options
        async with self._cluster.http.stream(method, url, **options) as response:
            await _check_status(response)
            async for line in response.aiter_lines():
                if line.startswith("data: {"):
                    yield json.loads(line.removeprefix("data: "))


def random_text(rng: random.Random, characters: int) -> str:
    return "".join(rng.choices(string.ascii_lowercase + " ", k=characters))


async def _record(answer: Answer, events: AsyncIterator[Json]) -> None:
    async for event in events:
        answer.events.append(event)
        answer.response = event.get("response", answer.response)


async def _check_status(response: httpx2.Response) -> None:
    if response.status_code != 200:
        error = _UnavailableError if response.status_code == 503 else _StatusError
        raise error(f"HTTP {response.status_code}: {(await response.aread()).decode()}")
