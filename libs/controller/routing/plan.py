"""The result of routing one request."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from libs.controller.protocol import (
    Pruned,
    RankedCandidate,
    StatusCode,
)


@dataclass(frozen=True, slots=True)
class TieBreak:
    """How near ties are drawn. `name`: hashed with each worker, "" = the request's id; `seat`: the workers' order is
    turned by so many places; `band_ms`: how far beyond the best near ties reach at least, of those that begin behind
    `tokens` or more.
    """

    name: str = ""
    seat: int = 0
    band_ms: float = 0.0
    tokens: int = 0


DEFAULT_TIEBREAK = TieBreak()


class ObstacleKind(Enum):
    """Why a plan has no candidate. `code` is the status if nothing can change it; None = waiting may help."""

    UNKNOWN_MODEL = "unknown-model"
    TOO_LONG = "too-long"
    NO_WORKER = "no-worker"
    NO_COVERAGE = "no-coverage"  # as NO_WORKER, where waiting (longer) is not wanted
    NO_CAPACITY = "no-capacity"
    CATALOG_AWAY = "catalog-away"

    @property
    def code(self) -> StatusCode | None:
        """NOT_FOUND or INVALID_ARGUMENT for the two that never become feasible, UNAVAILABLE for one given up."""
        return _ENDS.get(self)


_ENDS = {
    ObstacleKind.UNKNOWN_MODEL: StatusCode.NOT_FOUND,
    ObstacleKind.TOO_LONG: StatusCode.INVALID_ARGUMENT,
    ObstacleKind.NO_COVERAGE: StatusCode.UNAVAILABLE,
}


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why nothing is feasible, for a human in `detail` (values and remedy, no tenant data)."""

    kind: ObstacleKind
    detail: str


@dataclass(frozen=True, slots=True)
class Hold:
    """Others compute a prefix that this request would compute anew: it had better wait and fetch it (`holding`).

    `prefix`: its name, of `tokens` tokens; `leaders`: the processes (worker, epoch) that compute it, or have it where
    nobody can fetch it yet; `wait_ms`: how long this is worth waiting for now, `alone_ms`: for a request in all.
    """

    prefix: str
    tokens: int
    leaders: tuple[tuple[str, int], ...]
    wait_ms: float
    alone_ms: float


@dataclass(frozen=True, slots=True)
class HeldPrefix:
    """What is known of a request that was held when it is planned anew: for which prefix, the seat it was dealt among
    those held for it here, and how much longer it may be held (0 = no longer).
    """

    prefix: str
    tokens: int
    seat: int
    remaining_wait_ms: float


@dataclass(frozen=True, slots=True)
class Plan:
    """The outcome of planning one attempt: candidates best first, or the obstacle. Exactly one of the two is empty.

    `partial`: the catalog was not asked, and only who has the prefix in its pages is ranked. When they are used up, a
    whole plan is made before anything else. `revision`: of the catalog's facts it is made from; 0 = from memory.
    `hold`: why none of the candidates should be asked yet; `leads`: the best of them computes a long prefix that others
    may come to wait for; `draw`: how near ties were drawn.
    """

    ranked: tuple[RankedCandidate, ...] = ()
    pruned: tuple[Pruned, ...] = ()
    obstacle: Obstacle | None = None
    partial: bool = False
    revision: int = 0
    hold: Hold | None = None
    leads: bool = False
    tiebreak: TieBreak = DEFAULT_TIEBREAK
