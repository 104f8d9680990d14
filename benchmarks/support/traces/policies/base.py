"""The interface between trace replay and a routing policy."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

from benchmarks.support.traces.cache import NO_CHANGES, CacheChanges
from benchmarks.support.traces.trace_file import TraceRequest
from benchmarks.support.traces.worker import Job


@dataclass(frozen=True, slots=True)
class ErrorFactors:
    """The factors by which a worker's reported costs differ from its true costs."""

    queue: float = 1.0
    prefill: float = 1.0
    decode: float = 1.0
    restore: float = 1.0


@dataclass(frozen=True, slots=True)
class WorkerReport:
    """A simulated worker's heartbeat.

    Attributes:
        worker: The worker's index.
        queue_ms: The wait that a new job would have.
        active: Jobs in the batch.
        device: Changes to the device cache since the previous report; `ram` and `ssd` likewise.
        inflight: Blocks that newly arrived jobs will compute, each with the ms until it is ready.
        errors: Factors that a policy must apply to every cost that it uses.
    """

    worker: int
    queue_ms: float = 0.0
    active: int = 0
    device: CacheChanges = NO_CHANGES
    ram: CacheChanges = NO_CHANGES
    ssd: CacheChanges = NO_CHANGES
    inflight: tuple[tuple[int, float], ...] = ()
    errors: ErrorFactors = ErrorFactors()


class Policy(ABC):
    """Chooses a worker for each request. It knows its own choices at once and the workers' state with a delay."""

    @abstractmethod
    def choose(self, index: int, request: TraceRequest, now_ms: float) -> int:
        """Return the index of the worker for the request at this position in the trace."""

    def on_report(self, report: WorkerReport, now_ms: float) -> None:  # noqa: B027 - an optional hook
        """Receive a worker's delayed heartbeat."""

    def on_finished(self, worker: int, job: Job, now_ms: float) -> None:  # noqa: B027 - an optional hook
        """Receive a finished job with its timings."""
