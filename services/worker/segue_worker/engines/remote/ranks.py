"""Track the load of a server's data-parallel ranks, and choose the rank for each job. This module does no I/O.

Each rank has a scheduler and a KV cache of its own, but all ranks die with their server. Routers therefore see one
worker, which has the lanes and the prefixes of all ranks, and that worker chooses the rank. A server without data
parallelism has one rank.

`Ranks.choose` takes the rank with the lowest cost, in milliseconds:

    the wait for the rank's earlier prompts and for a lane
    + 4    * the time to prefill the part of the prompt that the rank has not cached
    + 0.25 * the time that prefilling all tokens of the rank's running jobs would take

For example, a cached prefix of 1,000 tokens is worth as much as 16,000 tokens of running jobs, because
4 * 1,000 = 0.25 * 16,000. The job goes to the rank with its prefix, unless another rank is less loaded by that much.

Each `Rank` also tells the worker's watchdog whether it has hung, and whether a job's silence has an explanation.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from segue.continuation.chain import Node
from segue.protocol.common import AssignmentId, GenerationRequest
from segue_worker.engines.base import JobEnded, PendingCall
from segue_worker.engines.costs import StepCosts
from segue_worker.engines.remote.answer import Answer
from segue_worker.engines.remote.prefixes import RecentPrefixes, prefix_tokens

_PREFILL_COST_FACTOR = 4.0
"""A prefill also delays the requests beside it and after it, so its time counts several times."""
_CONTEXT_COST_FACTOR = 0.25
"""The cost to a new answer of one token in another running job, relative to prefilling one token.

Each decode step reads that token's KV cache. On a GPU, a thousand such reads take about as long as its prefill, and an
answer has a few hundred steps. This term makes a prefix that many conversations share spread to all ranks.
"""


@dataclass(slots=True, eq=False)
class Job:
    """One assignment of the remote engine, from `reserve` to `release`. Times are in seconds of `time.monotonic`.

    Attributes:
        fingerprint: Identifies the model, which may be an adapter.
        owner: The tenant's owner id, or empty if its salt is invalid.
        salt_suffix: Appended to the tenant's cache salt. Each purge of the tenant changes it for later jobs.
        chunks: The hashed full chunks of the input.
        expected_cached_tokens: The length of the prefix that the server has probably cached.
        prefill_ms: The predicted time to prefill the rest of the input.
        unshared_tokens: The part of the input that no running job had in its KV cache at `reserve`.
        rank: The rank that runs the job. This, `answer` and `task` are None until the job is submitted.
        answer: Sends the job's HTTP requests, and holds its output.
        task: Runs `answer`.
        is_cancelled: Whether `task` has been cancelled.
        has_no_prompt_ahead: Whether its rank had no other job in prefill when this job was submitted.
        unqueued_prefill_ms: The measured time to its first token, if it had no prompt ahead.
        last_delivery: The serial number of the latest server-sent event that delivered tokens for this job. A rank
            numbers the deliveries of all its jobs in order of arrival.
        previous_delivery: The serial number of the job's delivery before that.
        decode_sample_started_at: When the current measurement of the decode rate began.
        output_before_decode_sample: The length of the output at that time.
    """

    assignment: AssignmentId
    request: GenerationRequest
    fingerprint: str
    owner: str = ""
    salt_suffix: str = ""
    chunks: Sequence[Node] = ()
    expected_cached_tokens: int = 0
    prefill_ms: float = 0.0
    unshared_tokens: int = 0
    rank: Rank | None = None
    answer: Answer | None = None
    task: asyncio.Task[JobEnded] | None = None
    is_cancelled: bool = False
    submitted_at: float = 0.0
    has_no_prompt_ahead: bool = False
    unqueued_prefill_ms: float | None = None
    last_delivery: int = 0
    previous_delivery: int = 0
    decode_sample_started_at: float = 0.0
    output_before_decode_sample: int = 0

    @property
    def output(self) -> Sequence[int]:
        return self.answer.output if self.answer else ()

    @property
    def requested_at(self) -> float:
        """When the latest HTTP request of its answer was sent. An answer can take several."""
        return self.answer.requested_at if self.answer else 0.0

    @property
    def is_fetching(self) -> bool:
        """Whether it is waiting for the bucket to deliver its images."""
        return self.answer is not None and self.answer.is_fetching

    @property
    def predicted_tokens(self) -> int:
        """The number of further output tokens to expect."""
        return self.request.predicted_tokens(len(self.output))

    @property
    def uncached_tokens(self) -> int:
        return len(self.request.tokens) - self.expected_cached_tokens

    def expect_cached_prefix(self, cached_tokens: int, costs: StepCosts) -> None:
        """Set `expected_cached_tokens` and `prefill_ms`, given the prefix that the server has probably cached."""
        # The last token is always computed, and so is the whole prompt if its logprobs are requested.
        max_reusable_tokens = max(0, self.request.max_cached_tokens)
        self.expected_cached_tokens = min(cached_tokens, max_reusable_tokens)
        self.prefill_ms = costs.prefill_ms(self.expected_cached_tokens, len(self.request.tokens))


class Rank:
    """The jobs that this worker has sent to one rank. Times are in seconds of `time.monotonic`.

    A server can have thousands of jobs, so the totals that each choice of a rank needs are kept up to date.

    Attributes:
        jobs: Its jobs, oldest first. This is an ordered set.
        prefilling: Its jobs that have no token yet, oldest first.
        context_tokens: The total length of all its jobs, input plus output.
        uncomputed_tokens: The input of the jobs in `prefilling`, without their cached prefixes.
        held_chunks: How many of its jobs have each chunk hash.
        last_submitted_at: When it got its latest job.
        last_prefill_end: When one of its jobs last got a first token.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self.jobs: dict[Job, None] = {}
        self.prefilling: dict[Job, None] = {}
        self.context_tokens = 0
        self.uncomputed_tokens = 0
        self.held_chunks: Counter[str] = Counter()
        self.last_submitted_at = 0.0
        self.last_prefill_end = 0.0
        self._prefill_ms = 0.0  # The sum over `prefilling` of the predicted times.
        self._prefilling_chunks: Counter[str] = Counter()  # How many jobs in `prefilling` have each chunk hash.
        self._repeated_tokens = 0  # The part of `context_tokens` that is in a chunk of another job too.
        self._deliveries = 0  # The server-sent events with tokens so far.
        self._next_token_call: PendingCall | None = None

    def add(self, job: Job, now: float) -> None:
        """Assign a job to this rank, and record that in the job too. It counts as prefilling until `finish_prefill`."""
        job.rank = self
        job.submitted_at = now
        job.has_no_prompt_ahead = not self.prefilling
        self.jobs[job] = None
        self.context_tokens += len(job.request.tokens)
        self.last_submitted_at = now
        self.prefilling[job] = None
        self.uncomputed_tokens += job.uncached_tokens
        self._prefill_ms += job.prefill_ms
        self._prefilling_chunks.update(chunk.hash for chunk in job.chunks)
        self._repeated_tokens += self.held_prefix_tokens(job.chunks)
        self.held_chunks.update(chunk.hash for chunk in job.chunks)

    def remove(self, job: Job) -> None:
        """Forget a job that has ended."""
        oldest_job = next(iter(self.jobs))
        if job is oldest_job:  # Restart the watchdog's timer, because the other jobs have not waited as long.
            self._next_token_call = None
        del self.jobs[job]
        self.context_tokens -= len(job.request.tokens) + len(job.output)
        _count_down(self.held_chunks, job.chunks)
        self._repeated_tokens -= self.held_prefix_tokens(job.chunks)
        if job in self.prefilling:
            self._leave_prefill(job)

    def finish_prefill(self, job: Job, now: float) -> None:
        self._leave_prefill(job)
        self.last_prefill_end = now

    def _leave_prefill(self, job: Job) -> None:
        del self.prefilling[job]
        self.uncomputed_tokens -= job.uncached_tokens
        self._prefill_ms -= job.prefill_ms
        _count_down(self._prefilling_chunks, job.chunks)

    def record_tokens(self, job: Job, count: int) -> None:
        """Record that the server has delivered `count` tokens for a job, and give that delivery a serial number."""
        self.context_tokens += count
        self._deliveries += 1
        job.previous_delivery = job.last_delivery
        job.last_delivery = self._deliveries
        self._next_token_call = None

    def prefill_backlog_ms(self, now: float) -> float:
        """Predict the time until its prompts are computed.

        The server reports no progress. So this is the predicted time of all its prompts, minus the time since the
        oldest of them could begin.
        """
        if not self.prefilling:
            return 0.0
        oldest_job = next(iter(self.prefilling))
        prefill_started_at = max(self.last_prefill_end, oldest_job.submitted_at)
        return max(0.0, self._prefill_ms - 1e3 * (now - prefill_started_at))

    def inflight_prefix_tokens(self, chunks: Sequence[Node]) -> int:
        """Return the length of the longest prefix of a sequence that the rank is about to compute."""
        return prefix_tokens(chunks, self._prefilling_chunks)

    def held_prefix_tokens(self, chunks: Sequence[Node]) -> int:
        """Return the length of the longest prefix that a sequence shares with one of the rank's jobs."""
        return prefix_tokens(chunks, self.held_chunks)

    @property
    def held_tokens(self) -> int:
        """The KV cache that its jobs need, whether they run or wait in the server. A shared prefix counts once."""
        return self.context_tokens - self._repeated_tokens

    # --- For the worker's watchdog, which detects hung ranks and stalled streams ---

    def next_token_call(self) -> PendingCall:
        """Represent the wait for the rank's next token as a call that the watchdog can time.

        The result stays the same object until a token arrives or the oldest job ends.
        """
        if self._next_token_call is None:
            self._next_token_call = PendingCall(f"generate a token on rank {self.number}")
        return self._next_token_call

    def may_be_preempted(self, job: Job) -> bool:
        """Return whether an engine preemption in the server could explain why a job gets no tokens.

        The server must preempt in order (`ServerKind.preempts_in_order`). The job then cannot have been preempted if a
        later request is still generating.

        Suppose that the job's last delivery has the number 10. A later request's delivery 11 proves nothing, because it
        may come from the same step. Once that request has a second delivery, such as 14, it has run a step without the
        job. Its `previous_delivery` is then 11, which is above 10.
        """
        later_jobs = (other for other in self.jobs if other.requested_at > job.requested_at)
        return not any(other.previous_delivery > job.last_delivery for other in later_jobs)


def _count_down(counts: Counter[str], chunks: Sequence[Node]) -> None:
    for chunk in chunks:
        left = counts.pop(chunk.hash) - 1
        if left:
            counts[chunk.hash] = left


class Ranks:
    """The ranks of one server.

    Args:
        count: The number of ranks.
        lanes: The number of jobs that each rank runs at once.
        prefixes: The prefixes that each rank has probably cached.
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
        """The number of decoding jobs on all ranks. Routers treat this as the worker's batch size."""
        return sum(len(rank.jobs) - len(rank.prefilling) for rank in self.all)

    def choose(self, job: Job, now: float) -> Rank:
        """Return the rank on which a job costs least.

        Of ranks with equal costs, the one that has gone longest without a new job wins, so that all caches are used.
        """
        if len(self.all) == 1:
            return self.all[0]
        return min(self.all, key=lambda rank: (self._cost_ms(rank, job, now), rank.last_submitted_at))

    def cached_tokens(self, rank: Rank, job: Job) -> int:
        """Return how many of a job's tokens a rank has cached, or will have once its earlier prompts are computed."""
        already_cached = self._prefixes.cached_tokens(rank.number, job.chunks)
        return max(already_cached, rank.inflight_prefix_tokens(job.chunks))

    def _cost_ms(self, rank: Rank, job: Job, now: float) -> float:
        """Compute the formula in the module's docstring."""
        length = len(job.request.tokens)
        ms_per_token = self._costs.prefill_ms(0, length) / max(1, length)
        max_reusable_tokens = job.request.max_cached_tokens
        cached_tokens = min(self.cached_tokens(rank, job), max_reusable_tokens)
        prefill_ms = ms_per_token * (length - cached_tokens)
        context_ms = ms_per_token * rank.context_tokens

        # Assume that all answers are as long as this job's. A lane then becomes free every `answer_ms / lanes`. With
        # 8 lanes and 9 jobs, this job must wait for two lanes, which takes 2 / 8 of `answer_ms`.
        missing_lanes = max(0, len(rank.jobs) + 1 - self._lanes)
        answer_ms = job.predicted_tokens * self._costs.decode_ms(self._lanes * len(self.all))
        wait_ms = rank.prefill_backlog_ms(now) + answer_ms * missing_lanes / self._lanes
        return wait_ms + _PREFILL_COST_FACTOR * prefill_ms + _CONTEXT_COST_FACTOR * context_ms
