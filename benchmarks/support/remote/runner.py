"""Submit jobs to a remote engine as a worker does, and record when their tokens arrive."""

from __future__ import annotations

import asyncio
import itertools
import secrets
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field

from segue.protocol.common import AssignmentId, GenerationRequest, Sampling
from segue.token_ids import TokenIds
from segue_worker.engines.base import Engine, EngineEvent, JobEnded, TokensGenerated
from segue_worker.engines.remote.factory import load_remote_engine
from segue_worker.models.tiny import SPECIALS
from segue_worker.settings import WorkerSettings

_TIMEOUT_S = 900.0
TINY_STOP_IDS = (SPECIALS.index("<eos>"),)


def new_request(
    prompt: Sequence[int], max_new_tokens: int, sampling: Sampling, stop_ids: tuple[int, ...]
) -> GenerationRequest:
    """Return a request of a new tenant, for which the server has cached nothing."""
    return GenerationRequest(
        request_id="benchmark",
        model="",
        tokens=TokenIds(prompt),
        output_start=len(prompt),
        max_new_tokens=max_new_tokens,
        tenant_salt=secrets.token_hex(32),
        sampling=sampling,
        stop_token_ids=stop_ids,
    )


@dataclass
class Answer:
    """The output of one job. Times are in seconds of `time.perf_counter`, and there is one arrival for each token."""

    submitted_s: float
    ended: asyncio.Future[JobEnded]
    tokens: list[int] = field(default_factory=list)
    arrivals_s: list[float] = field(default_factory=list)
    events: int = 0  # Those with tokens.


class Runner:
    """Starts an engine and runs jobs on it.

    Attributes:
        first_token_cpu_s: This process's CPU time at the first token since the attribute was last set to None.
    """

    def __init__(self, engine: Engine) -> None:
        self.first_token_cpu_s: float | None = None
        self._engine = engine
        self._answers: dict[AssignmentId, Answer] = {}
        self._numbers = itertools.count()
        engine.start(self._record)

    async def generate(self, request: GenerationRequest) -> Answer:
        """Run one job to its end. Raises `RuntimeError` if it fails."""
        assignment = AssignmentId(f"job-{next(self._numbers)}", 1)
        self._engine.reserve(assignment, request)
        answer = Answer(time.perf_counter(), asyncio.get_running_loop().create_future())
        self._answers[assignment] = answer
        self._engine.submit(assignment)
        await asyncio.wait([answer.ended], timeout=_TIMEOUT_S)
        if not answer.ended.done():
            raise RuntimeError(f"a job has not ended within {_TIMEOUT_S:g} s")
        ended = answer.ended.result()
        self._engine.release(assignment)
        del self._answers[assignment]
        if not ended.finish_reason:
            raise RuntimeError(f"a job failed: {ended.error or 'it was cancelled'}")
        return answer

    def _record(self, events: Sequence[EngineEvent]) -> None:
        now_s = time.perf_counter()
        for event in events:
            if isinstance(event, TokensGenerated):
                answer = self._answers[event.assignment]
                answer.events += 1
                answer.tokens += event.tokens
                answer.arrivals_s += [now_s] * len(event.tokens)
                if self.first_token_cpu_s is None:
                    self.first_token_cpu_s = time.process_time()
            elif isinstance(event, JobEnded):
                self._answers[event.assignment].ended.set_result(event)


@asynccontextmanager
async def remote_runner(url: str) -> AsyncIterator[Runner]:
    """Yield a runner whose engine is connected to the server at `url`."""
    settings = WorkerSettings.model_validate({"engine": "remote", "engine_url": url, "engine_timeout_s": _TIMEOUT_S})
    async with aclosing(await load_remote_engine(settings)) as engine:
        yield Runner(engine)
