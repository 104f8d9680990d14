"""The policies with which Segue is compared. Three follow other routers' default rules, and none runs their code.

Where a policy reads a worker's cache or metrics, it gets the true state without any delay or error. As in those
projects' default set-ups, routers do not tell each other about their requests.
"""

from __future__ import annotations

import random
from abc import abstractmethod
from collections.abc import Sequence

from benchmarks.support.traces.cache import BlockCache, BlocksInUse
from benchmarks.support.traces.policies.base import Environment, Policy
from benchmarks.support.traces.trace_file import BLOCK_TOKENS, TraceRequest
from benchmarks.support.traces.worker import Job


class RoundRobin(Policy):
    """Sends requests to each worker in order, regardless of load and caches."""

    def choose(self, job: Job, now_ms: float) -> int:
        return job.index % len(self.workers)


class LowestCostPolicy(Policy):
    """Base class for policies that give each worker a cost, and break ties at random.

    Attributes:
        sent: For each worker, the blocks that this router has recently sent there.
        running: For each worker, this router's jobs there, each with the `cached_blocks` at the time of its choice.
    """

    def __init__(self, environment: Environment, router: int) -> None:
        super().__init__(environment, router)
        self.sent = [BlockCache(self.remembered_blocks()) for _ in self.workers]
        self.running: list[dict[Job, int]] = [{} for _ in self.workers]
        self._rng = random.Random(f"{self.config.seed} {router}")

    @abstractmethod
    def worker_costs(self, request: TraceRequest, cached: Sequence[int]) -> Sequence[float]:
        """Return a cost for each worker, given each one's `cached_blocks`. The request goes to the lowest."""

    def remembered_blocks(self) -> int:
        """Return the capacity of each worker's `sent`."""
        return self.config.costs.ssd_blocks

    def cached_blocks(self, worker: int, request: TraceRequest) -> int:
        """Return how many leading blocks of the prompt a worker is thought to have, by default in any local tier."""
        stored = self.workers[worker].cache.ssd.matched_blocks(request.blocks)
        return max(stored, self.sent[worker].matched_blocks(request.blocks))

    def choose(self, job: Job, now_ms: float) -> int:
        cached = [self.cached_blocks(worker, job.request) for worker in range(len(self.workers))]
        costs = self.worker_costs(job.request, cached)
        lowest = min(costs)
        chosen = self._rng.choice([worker for worker, cost in enumerate(costs) if cost == lowest])
        self.sent[chosen].touch(job.request.blocks)
        self.running[chosen][job] = cached[chosen]
        return chosen

    def on_finished(self, worker: int, job: Job, now_ms: float) -> None:
        del self.running[worker][job]


class LeastLoaded(LowestCostPolicy):
    """Chooses the worker with the least work in flight. Unlike a real router, it knows each answer's length."""

    def worker_costs(self, request: TraceRequest, cached: Sequence[int]) -> Sequence[float]:
        work_ms = self.config.costs.work_ms
        return [
            sum(work_ms(job.request, job.request.prefix_tokens(blocks)) for job, blocks in jobs.items())
            for jobs in self.running
        ]


class Weighted(LowestCostPolicy):
    """Minimizes a weighted sum of the blocks to prefill and the blocks of running requests."""

    PREFILL_FACTOR = 8

    def worker_costs(self, request: TraceRequest, cached: Sequence[int]) -> Sequence[float]:
        return [
            self.PREFILL_FACTOR * (len(request.blocks) - blocks) + sum(len(job.request.blocks) for job in jobs)
            for blocks, jobs in zip(cached, self.running, strict=True)
        ]


class Dynamo(LowestCostPolicy):
    """Dynamo 1.6's KV router: the blocks to prefill, also for earlier requests, plus the worker's active blocks."""

    RAM_CREDIT = 0.75
    SSD_CREDIT = 0.25

    def __init__(self, environment: Environment, router: int) -> None:
        super().__init__(environment, router)
        self._active = [BlocksInUse() for _ in self.workers]

    def cached_blocks(self, worker: int, request: TraceRequest) -> int:
        cache = self.workers[worker].cache
        device = cache.device.matched_blocks(request.blocks)
        ram = max(device, cache.ram.matched_blocks(request.blocks))
        ssd = max(ram, cache.ssd.matched_blocks(request.blocks))
        return round(device + self.RAM_CREDIT * (ram - device) + self.SSD_CREDIT * (ssd - ram))

    def worker_costs(self, request: TraceRequest, cached: Sequence[int]) -> Sequence[float]:
        costs = []
        for worker, jobs in enumerate(self.running):
            pending = sum(len(job.request.blocks) - blocks for job, blocks in jobs.items() if job.first_token_ms < 0)
            prefill = pending + len(request.blocks) - cached[worker]
            costs.append(prefill + self._active[worker].size_with(request.blocks))
        return costs

    def choose(self, job: Job, now_ms: float) -> int:
        worker = super().choose(job, now_ms)
        self._active[worker].add(job.request.blocks)
        return worker

    def on_finished(self, worker: int, job: Job, now_ms: float) -> None:
        super().on_finished(worker, job, now_ms)
        self._active[worker].remove(job.request.blocks)


class VllmRouter(LowestCostPolicy):
    """vllm-router 0.1.17's `cache_aware`: the least busy of the best matches, or of all if the load is unbalanced."""

    MIN_MATCH_SHARE = 0.3
    MAX_IMBALANCE_REQUESTS = 64
    MAX_IMBALANCE_RATIO = 1.5
    REMEMBERED_TOKENS = 1 << 22

    def remembered_blocks(self) -> int:
        return self.REMEMBERED_TOKENS // BLOCK_TOKENS

    def cached_blocks(self, worker: int, request: TraceRequest) -> int:
        return self.sent[worker].matched_blocks(request.blocks)

    def worker_costs(self, request: TraceRequest, cached: Sequence[int]) -> Sequence[float]:
        loads = [len(jobs) for jobs in self.running]
        busiest = max(loads)
        idlest = min(loads)
        is_unbalanced = busiest - idlest > self.MAX_IMBALANCE_REQUESTS and busiest > self.MAX_IMBALANCE_RATIO * idlest
        longest = max(cached)
        if is_unbalanced or longest <= self.MIN_MATCH_SHARE * len(request.blocks):
            return loads
        return [load if blocks == longest else float("inf") for load, blocks in zip(loads, cached, strict=True)]


class LlmD(LowestCostPolicy):
    """The default profile of llm-d's router in August 2026: scores for the queue, the free KV cache and the prefix."""

    QUEUE_WEIGHT = 2
    KV_CACHE_WEIGHT = 2
    PREFIX_WEIGHT = 3

    def remembered_blocks(self) -> int:
        return 4 * self.config.costs.device_blocks  # It keeps a block of 64 tokens for each of vLLM's blocks of 16.

    def cached_blocks(self, worker: int, request: TraceRequest) -> int:
        return self.sent[worker].matched_blocks(request.blocks)

    def worker_costs(self, request: TraceRequest, cached: Sequence[int]) -> Sequence[float]:
        queues = [worker.waiting for worker in self.workers]
        queue_range = max(1, max(queues) - min(queues))
        return [
            self.QUEUE_WEIGHT * worker.waiting / queue_range
            + self.KV_CACHE_WEIGHT * worker.used_blocks / self.config.costs.device_blocks
            - self.PREFIX_WEIGHT * blocks / len(request.blocks)
            for worker, blocks in zip(self.workers, cached, strict=True)
        ]
