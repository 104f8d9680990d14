"""The interface between trace replay and a routing policy."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.support.traces.cache import ClusterStorage
from benchmarks.support.traces.costs import DEFAULT_COSTS, Costs, ReportError, TierSet
from benchmarks.support.traces.worker import Job, Worker


@dataclass(frozen=True)
class ReplayConfig:
    """The parameters of one replay."""

    policy: str
    tiers: TierSet = TierSet.OBJECT
    error: ReportError = ReportError.REDRAWN
    seed: int = 0
    workers: int = 8
    routers: int = 1
    costs: Costs = DEFAULT_COSTS


@dataclass(frozen=True)
class Environment:
    """The true state of a replay. A policy reads only the parts that its real counterpart could know."""

    config: ReplayConfig
    workers: Sequence[Worker]
    storage: ClusterStorage


class Policy(ABC):
    """One router, which chooses a worker for each of its requests. Workers and routers are named by their indexes."""

    def __init__(self, environment: Environment, router: int) -> None:
        self.config = environment.config
        self.workers = environment.workers
        self.router = router

    @abstractmethod
    def choose(self, job: Job, now_ms: float) -> int | None:
        """Return the job's worker, or None to keep the job at the router until some request has ended."""

    def on_heartbeat(self, worker: int, now_ms: float) -> None:  # noqa: B027 - an optional hook
        """Read a worker's state, at a time at which Segue's router would get a heartbeat."""

    def on_finished(self, worker: int, job: Job, now_ms: float) -> None:  # noqa: B027 - an optional hook
        """Receive one of this router's finished jobs, with its timings."""
