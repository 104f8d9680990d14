"""Track the load of a server's data-parallel ranks, and choose the rank for each job. No I/O.

Each rank has a scheduler and a KV cache of its own, but all ranks die with their server. Routers therefore see one
worker, which has the lanes and the prefixes of all ranks, and that worker chooses the rank. A server without data
parallelism has one rank.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from segue.continuation.chain import Node
from segue.protocol.messages import AssignmentId, GenerationRequest
from segue_worker.engines.base import JobEnded, PendingCall
from segue_worker.engines.costs import StepCosts
from segue_worker.engines.remote.answer import Answer
from segue_worker.engines.remote.prefixes import RecentPrefixes, prefix_tokens

_PREFILL_WEIGHT = 4.0
"""A prefill also delays the requests beside it and after it, so its time counts several times."""
_CONTEXT_WEIGHT = 0.25
"""What a token in a running job's context costs a new answer, relative to prefilling one token.

Each decode step reads that token's KV cache. On a GPU, a thousand such reads take about as long as its prefill, and an
answer has a few hundred steps. This term makes a prefix that many conversations share spread to all ranks.

With both weights, a job leaves the rank that has its prefix if that rank's running jobs hold more tokens than another
rank's, by 16 times the length of the prefix.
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
        last_events: The rank's count of events at this job's last two events, the earlier one first.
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
    last_events: tuple[int, int] = (0, 0)
    sampled_at: float = 0.0
    sampled_tokens: int = 0

    @property
    def output(self) -> Sequence[int]:
        return self.answer.output if self.answer else ()

    @property
    def requested_at(self) -> float:
        """When its current request was sent to the server."""
        return self.answer.requested_at if self.answer else 0.0

    @property
    def predicted_tokens(self) -> int:
        """The further output to expect."""
        return self.request.predicted_tokens(len(self.output))


class Rank:
    """The jobs that this worker has sent to one rank. Times are in seconds of `time.monotonic`.

    A server can have thousands of jobs, so the totals that each choice of a rank needs are kept up to date.

    Attributes:
        jobs: Its jobs, oldest first. This is an ordered set.
        prefilling: Its jobs that have no token yet, oldest first.
        context_tokens: The input and the output of all its jobs.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self.jobs: dict[Job, None] = {}
        self.prefilling: dict[Job, None] = {}
        self.context_tokens = 0
        self.last_submitted_at = 0.0
        self.last_prefill_end = 0.0
        self._prefill_ms = 0.0
        self._prefilling_chunks: Counter[str] = Counter()
        self._events = 0
        self._next_token: PendingCall | None = None

    def add(self, job: Job, now: float) -> None:
        job.rank = self
        job.submitted_at = now
        job.is_alone = not self.prefilling
        self.jobs[job] = None
        self.context_tokens += len(job.request.tokens)
        self.last_submitted_at = now
        self.prefilling[job] = None
        self._prefill_ms += job.prefill_ms
        self._prefilling_chunks.update(chunk.hash for chunk in job.chunks)

    def remove(self, job: Job) -> None:
        if job is next(iter(self.jobs)):  # The other jobs have not waited as long.
            self._next_token = None
        del self.jobs[job]
        self.context_tokens -= len(job.request.tokens) + len(job.output)
        if job in self.prefilling:
            self._leave_prefill(job)

    def finish_prefill(self, job: Job, now: float) -> None:
        self._leave_prefill(job)
        self.last_prefill_end = now

    def _leave_prefill(self, job: Job) -> None:
        del self.prefilling[job]
        self._prefill_ms -= job.prefill_ms
        for chunk in job.chunks:
            self._prefilling_chunks[chunk.hash] -= 1
            if not self._prefilling_chunks[chunk.hash]:
                del self._prefilling_chunks[chunk.hash]

    def record_tokens(self, job: Job, count: int) -> None:
        """Record an event with tokens for one of its jobs."""
        self.context_tokens += count
        self._events += 1
        job.last_events = (job.last_events[1], self._events)
        self._next_token = None

    def prefill_backlog_ms(self, now: float) -> float:
        """Predict the time until its prompts are computed. The server reports no progress, so time stands in for it."""
        if not self.prefilling:
            return 0.0
        since = max(self.last_prefill_end, next(iter(self.prefilling)).submitted_at)
        return max(0.0, self._prefill_ms - 1e3 * (now - since))

    def prefilling_tokens(self, chunks: Sequence[Node]) -> int:
        """Return the length of the longest prefix of a sequence that the rank is about to compute."""
        return prefix_tokens(chunks, self._prefilling_chunks)

    # --- For the watchdog, from which the other ranks' tokens would hide what happens on this one ---

    def next_token(self) -> PendingCall:
        """Return the wait for the next token. It stays the same object until there is one, or the oldest job ends."""
        if self._next_token is None:
            self._next_token = PendingCall(f"generate a token on rank {self.number}")
        return self._next_token

    def may_be_preempted(self, job: Job) -> bool:
        """Return whether a silent job may only be waiting for KV cache.

        A rank preempts its latest request first, and continues it before any later one. One event of a later request
        proves nothing, because it may belong to the silent job's last step.
        """
        later = (other for other in self.jobs if other.requested_at > job.requested_at)
        return not any(other.last_events[0] > job.last_events[1] for other in later)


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
    def running_jobs(self) -> int:
        return sum(len(rank.jobs) for rank in self.all)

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
        return max(listed, rank.prefilling_tokens(job.chunks))

    def _cost_ms(self, rank: Rank, job: Job, now: float) -> float:
        length = len(job.request.tokens)
        ms_per_token = self._costs.prefill_ms(0, length) / max(1, length)
        cached_tokens = min(self.cached_tokens(rank, job), job.request.processed)
        prefill_ms = ms_per_token * (length - cached_tokens)
        context_ms = ms_per_token * rank.context_tokens

        # If the other answers are as long as this one, all of a full rank's lanes become free during one such answer.
        missing_lanes = max(0, len(rank.jobs) + 1 - self._lanes)
        answer_ms = job.predicted_tokens * self._costs.decode_ms(self._lanes * len(self.all))
        wait_ms = rank.prefill_backlog_ms(now) + answer_ms * missing_lanes / self._lanes
        return wait_ms + _PREFILL_WEIGHT * prefill_ms + _CONTEXT_WEIGHT * context_ms
