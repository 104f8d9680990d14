"""Common routing policies to compare Segue with. They receive the same heartbeats but do not distinguish tiers."""

from __future__ import annotations

import random
from abc import abstractmethod
from collections.abc import Sequence

from benchmarks.support.traces.costs import Costs
from benchmarks.support.traces.policies.base import Policy, WorkerReport
from benchmarks.support.traces.trace_file import TraceRequest
from benchmarks.support.traces.worker import Job


class RoundRobin(Policy):
    """Sends requests to each worker in order, regardless of load and caches."""

    def __init__(self, workers: int) -> None:
        self._workers = workers

    def choose(self, index: int, request: TraceRequest, now_ms: float) -> int:
        return index % self._workers


class LowestCostPolicy(Policy):
    """Base class for policies that track caches and running requests, and break ties at random.

    A block counts as cached on a worker from the moment a request with it is sent there until the worker reports that
    it has left its SSD, the largest tier.
    """

    def __init__(self, workers: int, seed: int) -> None:
        self.cached: list[set[int]] = [set() for _ in range(workers)]
        self.running_requests = [0] * workers
        self.running_blocks = [0] * workers
        self._rng = random.Random(seed)

    @abstractmethod
    def worker_costs(self, request: TraceRequest) -> Sequence[float]:
        """Return a cost for each worker. The request goes to the lowest."""

    def matched_blocks(self, request: TraceRequest) -> list[int]:
        """Return how many leading blocks of the prompt each worker is thought to have."""
        blocks = request.blocks
        return [
            next((index for index, block in enumerate(blocks) if block not in cached), len(blocks))
            for cached in self.cached
        ]

    def choose(self, index: int, request: TraceRequest, now_ms: float) -> int:
        costs = self.worker_costs(request)
        lowest = min(costs)
        chosen = self._rng.choice([worker for worker, cost in enumerate(costs) if cost == lowest])
        self.cached[chosen].update(request.blocks)
        self.running_requests[chosen] += 1
        self.running_blocks[chosen] += len(request.blocks)
        return chosen

    def on_report(self, report: WorkerReport, now_ms: float) -> None:
        self.cached[report.worker].update(report.ssd.added)
        self.cached[report.worker].difference_update(report.ssd.evicted)

    def on_finished(self, worker: int, job: Job, now_ms: float) -> None:
        self.running_requests[worker] -= 1
        self.running_blocks[worker] -= len(job.request.blocks)


class LeastLoaded(LowestCostPolicy):
    """Chooses the worker with the least predicted work in flight."""

    def __init__(self, workers: int, seed: int, costs: Costs) -> None:
        super().__init__(workers, seed)
        self._costs = costs
        self._errors = [1.0] * workers
        self._load_ms = [0.0] * workers
        self._request_ms: dict[int, float] = {}

    def worker_costs(self, request: TraceRequest) -> Sequence[float]:
        return self._load_ms

    def choose(self, index: int, request: TraceRequest, now_ms: float) -> int:
        matched = self.matched_blocks(request)
        worker = super().choose(index, request, now_ms)
        uncached = request.input_tokens - request.prefix_tokens(matched[worker])
        self._request_ms[index] = self._costs.work_ms(uncached, 0, request.output_tokens) * self._errors[worker]
        self._load_ms[worker] += self._request_ms[index]
        return worker

    def on_report(self, report: WorkerReport, now_ms: float) -> None:
        super().on_report(report, now_ms)
        self._errors[report.worker] = report.errors.prefill

    def on_finished(self, worker: int, job: Job, now_ms: float) -> None:
        super().on_finished(worker, job, now_ms)
        self._load_ms[worker] = max(0.0, self._load_ms[worker] - self._request_ms.pop(job.index))


class LongestPrefix(LowestCostPolicy):
    """Chooses the worker with the longest cached prefix, regardless of load."""

    def worker_costs(self, request: TraceRequest) -> Sequence[float]:
        return [-blocks for blocks in self.matched_blocks(request)]


class CacheAware(LowestCostPolicy):
    """Chooses the least busy worker if load is unbalanced, else a good prefix match, else the emptiest cache."""

    MIN_MATCH_SHARE = 0.3
    MAX_IMBALANCE_REQUESTS = 64
    MAX_IMBALANCE_RATIO = 1.5

    def worker_costs(self, request: TraceRequest) -> Sequence[float]:
        busiest = max(self.running_requests)
        idlest = min(self.running_requests)
        if busiest - idlest > self.MAX_IMBALANCE_REQUESTS and busiest > self.MAX_IMBALANCE_RATIO * idlest:
            return self.running_requests
        matched = self.matched_blocks(request)
        if max(matched) > self.MIN_MATCH_SHARE * len(request.blocks):
            return [-blocks for blocks in matched]
        return [len(cached) for cached in self.cached]


class WeightedOverlap(LowestCostPolicy):
    """Minimizes a weighted sum of the blocks to prefill and the blocks of running requests."""

    PREFILL_FACTOR = 8

    def worker_costs(self, request: TraceRequest) -> Sequence[float]:
        return [
            self.PREFILL_FACTOR * (len(request.blocks) - matched) + running
            for matched, running in zip(self.matched_blocks(request), self.running_blocks, strict=True)
        ]
