"""Decide whether the tunnel pool accepts traffic: readiness, admission without a tunnel, and shutdown.

The pool is ready once every required cell (a model in a zone) has `survivability_min` writers (tunnels). It does not
wait for the full target count. With `serve_partial`, it is also ready while only some cells are covered, except during
the first `partial_after_s` of startup. Times are the caller's monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, StrEnum

from .inventory import Coverage
from .model import Cell, PoolBugError
from .policy import NoCoverage, PoolPolicy


class ReadinessState(StrEnum):
    """The overall state of the pool."""

    NO_MAP = "no-map"  # No endpoint map has been received.
    EMPTY_MAP = "empty-map"  # The map lists no endpoint.
    STARTING = "starting"  # The pool is connecting and has never been ready.
    READY = "ready"
    DEGRADED = "degraded"  # The pool is ready, but some required cells are below their minimum.
    LOST = "lost"  # The pool was ready and has lost too many writers.
    CLOSING = "closing"


@dataclass(frozen=True, slots=True)
class Readiness:
    """The pool's state, and the required cells that are below their minimum number of writers."""

    state: ReadinessState
    missing: tuple[Cell, ...] = ()

    @property
    def ready(self) -> bool:
        """Whether the pool should receive traffic."""
        return self.state in (ReadinessState.READY, ReadinessState.DEGRADED)

    def __str__(self) -> str:
        return f"{self.state.value} (without a tunnel: {', '.join(self.missing)})" if self.missing else self.state.value


class ReadinessGate:
    """Derives the pool's readiness from its coverage."""

    def __init__(self) -> None:
        self.ever_ready = False
        self.map_since: float | None = None
        self.current: Readiness = Readiness(ReadinessState.NO_MAP)

    def update(
        self, policy: PoolPolicy, cells: Collection[Cell], coverage: Coverage, has_map: bool, now: float
    ) -> bool:
        """Re-evaluate readiness for the map's `cells`. Return True if it changed."""
        before = self.current
        self.current = self._evaluate(policy, cells, coverage, has_map, now)
        self.ever_ready = self.ever_ready or self.current.ready
        return self.current != before

    def close(self) -> None:
        """Report CLOSING from now on."""
        self.current = Readiness(ReadinessState.CLOSING)

    def _evaluate(
        self, policy: PoolPolicy, cells: Collection[Cell], coverage: Coverage, has_map: bool, now: float
    ) -> Readiness:
        if self.current.state is ReadinessState.CLOSING:
            return self.current
        required = sorted(policy.required_cells or cells)
        missing = tuple(cell for cell in required if coverage.cells[cell] < policy.survivability_min)
        if not has_map:
            return Readiness(ReadinessState.NO_MAP, missing)
        if not cells and not sum(coverage.endpoints.values()):
            return Readiness(ReadinessState.LOST if self.ever_ready else ReadinessState.EMPTY_MAP, missing)
        if self.map_since is None:
            self.map_since = now
        if not missing:
            return Readiness(ReadinessState.READY)
        served = any(coverage.cells.values())
        waiting_for_all = not self.ever_ready and now - self.map_since < policy.partial_after_s
        if policy.serve_partial and served and not waiting_for_all:
            return Readiness(ReadinessState.DEGRADED, missing)
        return Readiness(ReadinessState.LOST if self.ever_ready else ReadinessState.STARTING, missing)


class Refusal(StrEnum):
    """The reason for refusing to open a route."""

    NO_COVERAGE = "no-coverage"
    TOO_MANY_HELD = "too-many-held"
    CLOSING = "closing"


@dataclass(frozen=True, slots=True)
class Hold:
    """The caller should wait up to `wait_s` for a writer."""

    wait_s: float


@dataclass(frozen=True, slots=True)
class Direct:
    """The caller should bypass the pool with a dedicated RPC."""


@dataclass(frozen=True, slots=True)
class Refuse:
    """The caller should fail the request."""

    reason: Refusal


Admission = Hold | Direct | Refuse


def admit_without_coverage(policy: PoolPolicy, readiness: Readiness, held: int, waited_s: float) -> Admission:
    """Decide how to handle a request for which no writer is available.

    `held` is the number of other requests that are waiting, and `waited_s` is how long this one has waited.
    """
    if readiness.state is ReadinessState.CLOSING:
        return Refuse(Refusal.CLOSING)
    if policy.no_coverage is NoCoverage.DIRECT:
        return Direct()
    if policy.no_coverage is NoCoverage.FAIL:
        return Refuse(Refusal.NO_COVERAGE)
    if waited_s >= policy.no_coverage_wait_s:
        return Refuse(Refusal.NO_COVERAGE)
    if held >= policy.hold_max:
        return Refuse(Refusal.TOO_MANY_HELD)
    return Hold(policy.no_coverage_wait_s - waited_s)


class ShutdownStage(Enum):
    """The stages of a graceful shutdown, in order."""

    RUNNING = "running"
    DRAINING = "draining"  # There are no new routes or dials. Open routes may finish until the deadline.
    CLOSING = "closing"  # All writers are being closed.
    RELEASED = "released"  # All writers, dials and probes have ended.


_STAGE_ORDER = list(ShutdownStage)


class Shutdown:
    """Tracks the shutdown stage, which only moves forward."""

    def __init__(self) -> None:
        self.stage = ShutdownStage.RUNNING
        self.deadline: float | None = None

    def begin(self, grace_s: float, now: float) -> bool:
        """Start draining and return True. A repeated call returns False and can only move the deadline earlier."""
        deadline = now + grace_s
        self.deadline = deadline if self.deadline is None else min(self.deadline, deadline)
        if self.stage is not ShutdownStage.RUNNING:
            return False
        self._advance(ShutdownStage.DRAINING)
        return True

    def step(self, bound: int, remaining: int, now: float) -> ShutdownStage:
        """Advance and return the stage. `bound` counts open routes; `remaining` counts writers, dials and probes."""
        if self.stage is ShutdownStage.DRAINING and (not bound or (self.deadline is not None and now >= self.deadline)):
            self._advance(ShutdownStage.CLOSING)
        if self.stage is ShutdownStage.CLOSING and not remaining:
            self._advance(ShutdownStage.RELEASED)
        return self.stage

    def _advance(self, stage: ShutdownStage) -> None:
        if _STAGE_ORDER.index(stage) != _STAGE_ORDER.index(self.stage) + 1:
            raise PoolBugError(f"shutdown cannot go from {self.stage.value} to {stage.value}")
        self.stage = stage
