"""Track the load of a server's data-parallel ranks, and choose the rank for each job. No I/O.

Each rank has a scheduler and a KV cache of its own, but all ranks die with their server. Routers therefore see one
worker, which has the lanes and the prefixes of all ranks, and that worker chooses the rank. A server without data
parallelism has one rank.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field

from segue.continuation.chain import Node
from segue.protocol.messages import AssignmentId, GenerationRequest
from segue_worker.engines.base import JobEnded, PendingCall
from segue_worker.engines.costs import StepCosts
from segue_worker.engines.paged.scheduler import steps_until_free_lane
from segue_worker.engines.remote.answer import Answer
from segue_worker.engines.remote.prefixes import RecentPrefixes

_PREFILL_WEIGHT = 4.0
"""A prefill also delays the requests beside it and after it, so its time counts several times."""
_CONTEXT_WEIGHT = 0.25
"""What a token in a running job's context costs a new answer, relative to prefilling one token.

Each decode step reads that token's KV cache. On a GPU, a thousand such reads take about as long as its prefill, and an
answer has a few hundred steps. This term makes a prefix that many conversations share spread to all ranks.
"""


@dataclass(slots=True, eq=False)
class Job:
    """One assignment. Times are in seconds of `time.monotonic`.

    Attributes:
        owner: The tenant's owner id, or empty if its salt is invalid.
        salt_suffix: The end of its cache salt, which each purge of the tenant changes.
        chunks: The full chunks of the input.
        expected_cached: The prefix that the server has probably cached.
        prefill_ms: The predicted time for the rest.
        rank: Its rank, from its submission on. The same holds for `answer` and `task`.
        is_alone: Whether no other prompt was ahead of it on its rank.
        solo_prefill_ms: The time to its first token, in that case.
        sampled_at: When the current sample of the decode rate began.
        sampled_tokens: The length of the output at that time.
    """

    assignment: AssignmentId
    request: GenerationRequest
    owner: str = ""
    salt_suffix: str = ""
    chunks: Sequence[Node] = ()
    expected_cached: int = 0
    prefill_ms: float = 0.0
    rank: Rank | None = None
    answer: Answer | None = None
    task: asyncio.Task[JobEnded] | None = None
    submitted_at: float = 0.0
    is_alone: bool = False
    solo_prefill_ms: float | None = None
    sampled_at: float = 0.0
    sampled_tokens: int = 0

    @property
    def output(self) -> Sequence[int]:
        return self.answer.output if self.answer else ()

    @property
    def predicted_tokens(self) -> int:
        """The further output to expect."""
        return self.request.predicted_tokens(len(self.output))


@dataclass(slots=True, eq=False)
class Rank:
    """The jobs that this worker has sent to one rank. Times are in seconds of `time.monotonic`.

    Attributes:
        jobs: Its jobs, oldest first. This is an ordered set.
        prefilling: Those of them that have no token yet.
    """

    number: int
    jobs: dict[Job, None] = field(default_factory=dict)
    prefilling: set[Job] = field(default_factory=set)
    last_submitted_at: float = 0.0
    last_prefill_end: float = 0.0
    _next_token: PendingCall | None = None

    def add(self, job: Job, now: float) -> None:
        job.rank = self
        job.submitted_at = now
        job.is_alone = not self.prefilling
        self.jobs[job] = None
        self.prefilling.add(job)
        self.last_submitted_at = now

    def remove(self, job: Job) -> None:
        if job is next(iter(self.jobs)):  # The other jobs have not waited as long.
            self._next_token = None
        del self.jobs[job]
        self.prefilling.discard(job)

    def finish_prefill(self, job: Job, now: float) -> None:
        self.prefilling.remove(job)
        self.last_prefill_end = now

    def record_token(self) -> None:
        self._next_token = None

    def next_token(self) -> PendingCall:
        """Return the wait for the next token. It stays the same object until there is one, or the oldest job ends."""
        if self._next_token is None:
            self._next_token = PendingCall(f"generate a token on rank {self.number}")
        return self._next_token

    def prefill_backlog_ms(self, now: float) -> float:
        """Predict the time until its prompts are computed. The server reports no progress, so time stands in for it."""
        if not self.prefilling:
            return 0.0
        since = max(self.last_prefill_end, min(job.submitted_at for job in self.prefilling))
        return max(0.0, sum(job.prefill_ms for job in self.prefilling) - 1e3 * (now - since))


class Ranks:
    """The ranks of one server.

    Args:
        count: The number of ranks.
        lanes: The jobs that each of them runs at once.
        prefixes: What they have cached.
        costs: The server's measured rates.
    """

    def __init__(self, count: int, lanes: int, prefixes: RecentPrefixes, costs: StepCosts) -> None:
        self.all = [Rank(number) for number in range(count)]
        self._lanes = lanes
        self._prefixes = prefixes
        self._costs = costs

    @property
    def decoding_jobs(self) -> int:
        """The jobs on all ranks that have a token. Routers take this for the worker's batch size."""
        return sum(len(rank.jobs) - len(rank.prefilling) for rank in self.all)

    def choose(self, job: Job, now: float) -> Rank:
        """Return the rank on which a job costs least. Equal ranks take turns, so that all their caches are used."""
        if len(self.all) == 1:
            return self.all[0]
        return min(self.all, key=lambda rank: (self._cost_ms(rank, job, now), rank.last_submitted_at))

    def cached_tokens(self, rank: Rank, job: Job) -> int:
        """Return the prefix of a job that a rank has cached, or will have once its earlier prompts are computed."""
        listed = self._prefixes.cached_tokens(rank.number, job.chunks)
        in_prefill = max((_common_tokens(job.chunks, other.chunks) for other in rank.prefilling), default=0)
        return min(max(listed, in_prefill), max(0, job.request.processed))

    def _cost_ms(self, rank: Rank, job: Job, now: float) -> float:
        length = len(job.request.tokens)
        prefill_ms = self._costs.prefill_ms(self.cached_tokens(rank, job), length)

        predicted = [other.predicted_tokens for other in rank.jobs]
        steps = steps_until_free_lane(predicted[: self._lanes], predicted[self._lanes :], self._lanes)
        wait_ms = rank.prefill_backlog_ms(now) + steps * self._costs.decode_ms(self._lanes * len(self.all))

        context_tokens = sum(len(other.request.tokens) + len(other.output) for other in rank.jobs)
        context_ms = context_tokens * self._costs.prefill_ms(0, length) / max(1, length)
        return wait_ms + _PREFILL_WEIGHT * prefill_ms + _CONTEXT_WEIGHT * context_ms


def _common_tokens(first: Sequence[Node], second: Sequence[Node]) -> int:
    """Return the length of the chunks with which both sequences begin. Each hash covers all earlier chunks too."""
    indices = range(min(len(first), len(second)))
    common = bisect_left(indices, True, key=lambda index: first[index].hash != second[index].hash)
    return first[common - 1].end if common else 0
