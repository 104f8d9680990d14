"""Decide whether the tunnel pool accepts traffic: readiness and shutdown. `PoolCore` updates both after each change.

The pool is ready once every cell has `survivability_min` writers, even if it is still dialing more. With
`serve_partial`, it is also ready while only some cells have writers, except during the first `PARTIAL_AFTER_S` of
startup. Both names are settings of `PoolPolicy`. The router's `/readyz` depends on the pool's readiness.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, StrEnum

from segue_router.tunnel_pool.core.coverage import Coverage
from segue_router.tunnel_pool.core.model import Cell, PoolBugError
from segue_router.tunnel_pool.core.policy import PoolPolicy

PARTIAL_AFTER_S = 10.0


class ReadinessState(StrEnum):
    """The overall state of the pool."""

    NO_MAP = "no-map"  # No endpoint map has been received.
    EMPTY_MAP = "empty-map"  # The map lists no endpoint.
    STARTING = "starting"  # The pool is connecting and has never been ready.
    READY = "ready"
    DEGRADED = "degraded"  # The pool is ready, but some cells are below their minimum.
    LOST = "lost"  # The pool was ready and has lost too many writers.
    CLOSING = "closing"


@dataclass(frozen=True, slots=True)
class Readiness:
    """The pool's state, and the cells that are below their minimum number of writers."""

    state: ReadinessState
    missing: tuple[Cell, ...] = ()

    @property
    def ready(self) -> bool:
        """Whether the pool should receive traffic."""
        return self.state in (ReadinessState.READY, ReadinessState.DEGRADED)


class ReadinessGate:
    """Derives the pool's readiness from its coverage."""

    def __init__(self) -> None:
        self.ever_ready = False
        self.map_since: float | None = None  # When the pool first had endpoints to connect to.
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

        missing = tuple(cell for cell in sorted(cells) if coverage.cells[cell] < policy.survivability_min)
        if not has_map:
            return Readiness(ReadinessState.NO_MAP, missing)
        if not cells and not sum(coverage.endpoints.values()):
            return Readiness(ReadinessState.LOST if self.ever_ready else ReadinessState.EMPTY_MAP, missing)

        if self.map_since is None:
            self.map_since = now
        if not missing:
            return Readiness(ReadinessState.READY)

        some_cell_is_covered = any(coverage.cells.values())
        is_starting_up = not self.ever_ready and now - self.map_since < PARTIAL_AFTER_S
        if policy.serve_partial and some_cell_is_covered and not is_starting_up:
            return Readiness(ReadinessState.DEGRADED, missing)
        return Readiness(ReadinessState.LOST if self.ever_ready else ReadinessState.STARTING, missing)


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
        is_overdue = self.deadline is not None and now >= self.deadline
        if self.stage is ShutdownStage.DRAINING and (is_overdue or not bound):
            self._advance(ShutdownStage.CLOSING)
        if self.stage is ShutdownStage.CLOSING and not remaining:
            self._advance(ShutdownStage.RELEASED)
        return self.stage

    def _advance(self, stage: ShutdownStage) -> None:
        if _STAGE_ORDER.index(stage) != _STAGE_ORDER.index(self.stage) + 1:
            raise PoolBugError(f"shutdown cannot go from {self.stage.value} to {stage.value}")
        self.stage = stage
