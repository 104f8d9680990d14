"""The soak's users: several tenants with conversations, long documents, short questions and chats with images."""

from __future__ import annotations

import asyncio
import base64
import io
import random
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress

import httpx2
from PIL import Image

from tests.chaos.background import HEADERS, Answer, BackgroundLoad, Json, random_text
from tests.chaos.cluster import RARE_TENANT, TEAMS, ChaosCluster, Replica
from tests.chaos.load import Load, Outcome, Stream
from tests.e2e.support import random_prompt

_DOCUMENT_TOKENS = (2_000, 3_800)
_CHAT_TURNS = 6
_RARE_INTERVAL_S = 30
_SHUTDOWN_GRACE_S = 25.0  # The ingress's 30 s, less its margins.
_BACKGROUND_SEND_SHARE = 0.15
_BACKGROUND_TOKENS = (150, 400)
_READ_AGAIN_AFTER_S = 20.0
_CONTINUE_WITHIN_S = 60.0


class SoakLoad(Load):
    """The users. `served` has the latest completed streams, for the sampler to take."""

    def __init__(self, cluster: ChaosCluster, seed: int) -> None:
        self._others = (self._read_documents, self._ask_briefly, self._chat, self._visit_rarely)
        super().__init__(cluster, seed, len(TEAMS) + len(self._others))
        self.served: deque[Stream] = deque(maxlen=1_000)
        self.conversations = []  # Their chunks expire within minutes, so the final checks use only new prompts.

    async def request(self, stream: Stream, abandon: bool = False) -> Stream:
        stream = await super().request(stream, abandon)
        if stream.outcome is Outcome.COMPLETED:
            self.served.append(stream)
        return stream

    def _outcome_of_error(self, stream: Stream, ingress: Replica) -> Outcome:
        # An ingress that exits takes its streams along, and other faults can stall one for all of the grace period.
        outlasted_grace = not ingress.healthy and time.monotonic() > stream.times[0] + _SHUTDOWN_GRACE_S
        if outlasted_grace and "The server is shutting down" in stream.error:
            return Outcome.RETRIED
        if stream.error.startswith("HTTP 503") and "The image store is unavailable" in stream.error:
            return Outcome.DEFERRED
        return super()._outcome_of_error(stream, ingress)

    async def _run_user(self, user: int, rng: random.Random) -> None:
        if user < len(TEAMS):
            await self._converse(rng, [[], [], []], TEAMS[user])
        else:
            await self._others[user - len(TEAMS)](rng)

    async def _read_documents(self, rng: random.Random) -> None:
        while not self._stopping:
            document = random_prompt(rng.randint(*_DOCUMENT_TOKENS), rng.getrandbits(64))
            for _ in range(2):
                await self._take_turn(rng, document + random_prompt(20, rng.getrandbits(64))[1:], TEAMS[1])

    async def _ask_briefly(self, rng: random.Random) -> None:
        while not self._stopping:
            await self._take_turn(rng, random_prompt(rng.randint(4, 40), rng.getrandbits(64)), rng.choice(TEAMS))

    async def _chat(self, rng: random.Random) -> None:
        messages: list[Json] = []
        while not self._stopping:
            content = [{"type": "text", "text": random_text(rng, 80)}]
            if rng.random() < 0.5:
                content.append({"type": "image_url", "image_url": {"url": _random_image(rng)}})
            messages = [*(messages if len(messages) < 2 * _CHAT_TURNS else ()), {"role": "user", "content": content}]
            answer = await self._take_turn(rng, [], TEAMS[2], messages)
            messages = [*messages, {"role": "assistant", "content": answer.text}]

    async def _visit_rarely(self, rng: random.Random) -> None:
        """Stay below a fair share of each budget, so that these chunks expire instead of being evicted."""
        while not self._stopping:
            await self._take_turn(rng, random_prompt(270, rng.getrandbits(64)), RARE_TENANT)
            for _ in range(_RARE_INTERVAL_S):
                await asyncio.sleep(0 if self._stopping else 1)


class SoakBackgroundLoad(BackgroundLoad):
    """Clients that attach images, and continue and delete responses. They ignore most wake-ups, to save CPU."""

    def __init__(self, cluster: ChaosCluster, seed: int) -> None:
        super().__init__(cluster, seed, _READ_AGAIN_AFTER_S)
        self._previous: tuple[float, str] | None = None

    def _should_send(self, rng: random.Random) -> bool:
        return rng.random() < _BACKGROUND_SEND_SHARE

    def _max_tokens(self, rng: random.Random) -> int:
        return rng.randint(*_BACKGROUND_TOKENS)

    def _input(self, rng: random.Random) -> Json:
        content = [{"type": "input_text", "text": random_text(rng, 60)}]
        content.append({"type": "input_image", "image_url": _random_image(rng)})
        fields: Json = {"input": [{"role": "user", "content": content}]}
        previous = self._previous
        self._previous = None
        if previous and time.monotonic() < previous[0] + _CONTINUE_WITHIN_S:
            fields["previous_response_id"] = previous[1]
        return fields

    def _finish(self, answer: Answer) -> None:
        if answer.response and not answer.loss and _may_be_continued(answer):
            self._previous = (time.monotonic(), answer.id)
        super()._finish(answer)

    async def _read_again(self, answer: Answer, urls: Iterator[str]) -> None:
        await super()._read_again(answer, urls)
        if not _may_be_continued(answer):
            with suppress(httpx2.TransportError):  # It expires anyway.
                await self._cluster.http.delete(f"{next(urls)}/{answer.id}", headers=HEADERS)


def _may_be_continued(answer: Answer) -> bool:
    """The other answers are deleted. A third turn might not fit into the context."""
    return not answer.polls and not answer.response.get("previous_response_id")


def _random_image(rng: random.Random) -> str:
    file = io.BytesIO()
    Image.frombytes("RGB", (32, 32), rng.randbytes(32 * 32 * 3)).save(file, "PNG")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
