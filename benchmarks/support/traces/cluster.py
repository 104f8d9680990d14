"""The event loop of trace replay. It connects arrivals, one routing policy and the simulated workers.

Runs are deterministic: simultaneous events run in the order in which they were scheduled, and all randomness comes from
the seed. Only `ReplayResult.decision_s` reads a real clock.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from itertools import count
from time import perf_counter

from benchmarks.support.traces.cache import ClusterStorage
from benchmarks.support.traces.costs import DEFAULT_COSTS, Costs, ReportError, TierSet
from benchmarks.support.traces.policies.base import ErrorFactors, Policy, WorkerReport
from benchmarks.support.traces.trace_file import TraceRequest
from benchmarks.support.traces.worker import Job, Worker


@dataclass(frozen=True)
class ReplayConfig:
    """The parameters of one replay. The first `warmup_requests` are routed but left out of the result."""

    policy: str
    tiers: TierSet
    error: ReportError
    seed: int
    workers: int = 8
    costs: Costs = DEFAULT_COSTS
    warmup_requests: int = 0


@dataclass(frozen=True, slots=True)
class FinishedJob:
    """A finished job, its worker, its TTFT as seen by the router, and its device time (`Costs.work_ms`)."""

    job: Job
    worker: int
    ttft_ms: float
    work_ms: float


@dataclass
class ReplayResult:
    """The finished jobs, each worker's time with a non-empty batch, and the real duration of each decision."""

    finished: list[FinishedJob] = field(default_factory=list)
    busy_ms: list[float] = field(default_factory=list)
    decision_s: list[float] = field(default_factory=list)


class _Reporter:
    """Builds the heartbeats of one worker."""

    def __init__(self, index: int, worker: Worker, config: ReplayConfig) -> None:
        self.new_jobs: list[Job] = []
        self._index = index
        self._worker = worker
        self._config = config
        self._rng = random.Random(config.seed * 1_000_003 + index)
        self._errors = ErrorFactors() if config.error is ReportError.NONE else self._sample_errors()
        self._reported_inflight: set[int] = set()

    def report(self, now_ms: float) -> WorkerReport:
        if self._config.error is ReportError.REDRAWN:
            self._errors = self._sample_errors()
        cache = self._worker.cache
        queue_ms = self._worker.queue_ms(now_ms)
        inflight = tuple(self._new_inflight_blocks(now_ms, queue_ms))
        self.new_jobs.clear()
        device = cache.device.take_changes()
        ram = cache.ram.take_changes()
        ssd = cache.ssd.take_changes()
        self._reported_inflight.difference_update(device.added, device.evicted)
        return WorkerReport(self._index, queue_ms, self._worker.active, device, ram, ssd, inflight, self._errors)

    def _new_inflight_blocks(self, now_ms: float, queue_ms: float) -> Iterator[tuple[int, float]]:
        for job in self.new_jobs:
            if job.prefilled_ms >= 0:
                continue
            prefill_ms = job.planned_prefill_tokens * self._config.costs.prefill_ms_per_token
            if job.started_ms >= 0:
                ready_in_ms = job.started_ms - now_ms + prefill_ms
            else:
                ready_in_ms = max(queue_ms, job.loaded_ms - now_ms + prefill_ms)  # The queue includes this job.
            for block in job.request.blocks[job.planned_blocks :]:
                if block not in self._reported_inflight and block not in self._worker.cache.device:
                    self._reported_inflight.add(block)
                    yield block, ready_in_ms

    def _sample_errors(self) -> ErrorFactors:
        limit = self._config.costs.max_report_error
        return ErrorFactors(*(self._rng.uniform(1 - limit, 1 + limit) for _ in range(4)))


class Cluster:
    """One router and its workers, good for a single `run`."""

    def __init__(self, config: ReplayConfig, policy: Policy, storage: ClusterStorage) -> None:
        self._config = config
        self._costs = config.costs
        self._policy = policy
        self._workers = [Worker(config.costs, config.tiers, storage) for _ in range(config.workers)]
        self._reporters = [_Reporter(index, worker, config) for index, worker in enumerate(self._workers)]
        self._events: list[tuple[float, int, Callable[[float], None]]] = []
        self._sequence = count()
        self._unfinished = 0
        self._result = ReplayResult()

    def run(self, requests: Sequence[TraceRequest]) -> ReplayResult:
        """Replay the requests until all have finished."""
        for index, request in enumerate(requests):
            self._schedule(request.arrival_ms, partial(self._route, Job(index, request)))
        for worker in range(len(self._workers)):
            stagger_ms = self._costs.heartbeat_ms * worker / len(self._workers)
            self._schedule(requests[0].arrival_ms + stagger_ms, partial(self._report_periodically, worker))
        self._unfinished = len(requests)
        while self._unfinished:
            now_ms, _, handler = heappop(self._events)
            handler(now_ms)
        self._result.busy_ms = [worker.busy_ms for worker in self._workers]
        return self._result

    def _schedule(self, time_ms: float, handler: Callable[[float], None]) -> None:
        if time_ms < math.inf:
            heappush(self._events, (time_ms, next(self._sequence), handler))

    def _route(self, job: Job, now_ms: float) -> None:
        if job.index == self._config.warmup_requests:
            for worker in self._workers:
                worker.busy_ms = 0.0
        started_s = perf_counter()
        chosen = self._policy.choose(job.index, job.request, now_ms)
        self._result.decision_s.append(perf_counter() - started_s)
        self._schedule(now_ms + self._costs.network_ms, partial(self._submit, chosen, job))

    def _submit(self, worker: int, job: Job, now_ms: float) -> None:
        self._workers[worker].submit(job, now_ms)
        self._reporters[worker].new_jobs.append(job)
        self._schedule(self._workers[worker].next_step_ms, partial(self._step, worker))

    def _step(self, worker: int, now_ms: float) -> None:
        if self._workers[worker].next_step_ms != now_ms:
            return  # An arrival has rescheduled this step.
        for job in self._workers[worker].step(now_ms):
            self._schedule(now_ms + self._costs.network_ms, partial(self._finish, worker, job))
        self._schedule(self._workers[worker].next_step_ms, partial(self._step, worker))

    def _finish(self, worker: int, job: Job, now_ms: float) -> None:
        self._unfinished -= 1
        self._policy.on_finished(worker, job, now_ms)
        if job.index >= self._config.warmup_requests:
            ttft_ms = job.first_token_ms + self._costs.network_ms - job.request.arrival_ms
            work_ms = self._costs.work_ms(job.computed_tokens, job.restored_tokens, max(1, job.request.output_tokens))
            self._result.finished.append(FinishedJob(job, worker, ttft_ms, work_ms))

    def _report_periodically(self, worker: int, now_ms: float) -> None:
        report = self._reporters[worker].report(now_ms)
        self._schedule(now_ms + self._costs.report_delay_ms, partial(self._policy.on_report, report))
        self._schedule(now_ms + self._costs.heartbeat_ms, partial(self._report_periodically, worker))
