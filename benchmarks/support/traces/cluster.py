"""The event loop of trace replay. It connects arrivals, the routers of one policy and the simulated workers.

Runs are deterministic: simultaneous events run in the order in which they were scheduled, and all randomness comes from
the seed. Each request goes to a random router. Messages take no time.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from heapq import heappop, heappush
from itertools import count

from benchmarks.support.traces.cache import ClusterStorage
from benchmarks.support.traces.policies.base import Environment, Policy, ReplayConfig
from benchmarks.support.traces.trace_file import TraceError, TraceRequest
from benchmarks.support.traces.worker import Job, Worker

_HEARTBEAT_MS = 1_000.0


@dataclass(frozen=True, slots=True)
class FinishedJob:
    """A finished job and its worker."""

    job: Job
    worker: int

    @property
    def ttft_ms(self) -> float:
        return self.job.first_token_ms - self.job.request.arrival_ms

    @property
    def answer_ms(self) -> float:
        """The time from the request's arrival to its last token."""
        return self.job.finished_ms - self.job.request.arrival_ms


class Cluster:
    """The routers and their workers, good for a single `run`."""

    def __init__(self, config: ReplayConfig, policy: Callable[[Environment, int], Policy]) -> None:
        storage = ClusterStorage()
        self._workers = [Worker(config.costs, config.tiers, storage) for _ in range(config.workers)]
        environment = Environment(config, self._workers, storage)
        self._routers = [policy(environment, router) for router in range(config.routers)]
        self._queues: dict[Policy, deque[Job]] = {router: deque() for router in self._routers}
        self._router_of: dict[Job, Policy] = {}
        self._rng = random.Random(config.seed)
        self._events: list[tuple[float, int, Callable[[float], None]]] = []
        self._sequence = count()
        self._finished: list[FinishedJob] = []

    def run(self, requests: Sequence[TraceRequest]) -> list[FinishedJob]:
        """Replay the requests until all have finished.

        Raises:
            TraceError: If the policy finds no worker for a request even on an idle fleet.
        """
        for index, request in enumerate(requests):
            job = Job(index, request)
            self._router_of[job] = self._rng.choice(self._routers)
            self._schedule(request.arrival_ms, partial(self._arrive, job))
        self._schedule_heartbeats()
        while self._events:
            now_ms, _, handler = heappop(self._events)
            handler(now_ms)
        for queue in self._queues.values():
            if queue:
                tokens = queue[0].request.input_tokens
                raise TraceError(f"a prompt of {tokens} tokens fits no worker: remove it, or choose a larger shape")
        return self._finished

    def _schedule(self, time_ms: float, handler: Callable[[float], None]) -> None:
        if time_ms < math.inf:
            heappush(self._events, (time_ms, next(self._sequence), handler))

    def _schedule_heartbeats(self) -> None:
        """Schedule each worker's last periodic heartbeat before each arrival. No decision would see the others."""
        for router in self._routers:
            arrivals_ms = [job.request.arrival_ms for job, owner in self._router_of.items() if owner is router]
            for worker in range(len(self._workers)):
                offset_ms = _HEARTBEAT_MS * worker / len(self._workers)
                periods = {(arrival_ms - offset_ms) // _HEARTBEAT_MS for arrival_ms in arrivals_ms}
                for period in sorted(periods):
                    self._schedule(offset_ms + period * _HEARTBEAT_MS, partial(router.on_heartbeat, worker))

    def _arrive(self, job: Job, now_ms: float) -> None:
        router = self._router_of[job]
        self._queues[router].append(job)
        if len(self._queues[router]) == 1:
            self._route_queue(router, now_ms)

    def _route_queue(self, router: Policy, now_ms: float) -> None:
        """Submit a router's waiting jobs in order, until one finds no worker."""
        queue = self._queues[router]
        while queue:
            worker = router.choose(queue[0], now_ms)
            if worker is None:
                return
            self._workers[worker].submit(queue.popleft(), now_ms)
            self._schedule(self._workers[worker].next_step_ms, partial(self._step, worker))

    def _step(self, worker: int, now_ms: float) -> None:
        if self._workers[worker].next_step_ms != now_ms:
            return  # An arrival has rescheduled this step.
        finished = self._workers[worker].step(now_ms)
        self._schedule(self._workers[worker].next_step_ms, partial(self._step, worker))
        if not finished:
            return

        for job in finished:
            self._router_of[job].on_finished(worker, job, now_ms)
            self._finished.append(FinishedJob(job, worker))
        owners = {self._router_of[job] for job in finished}
        for router in self._rng.sample(self._routers, len(self._routers)):
            if router in owners or self._queues[router]:
                router.on_heartbeat(worker, now_ms)
                self._route_queue(router, now_ms)
