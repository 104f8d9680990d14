"""The result of routing one request: the values that the planner hands to the router state machine."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from segue.controller.feedback import NO_PROMPT, PlannedPrompt
from segue.controller.protocol import Process, Pruned, RankedCandidate, StatusCode


class ObstacleKind(Enum):
    """The reason why a plan has no candidate."""

    UNKNOWN_MODEL = "unknown-model"
    TOO_LONG = "too-long"
    NO_WORKER = "no-worker"  # No worker of the model is reachable, or all of them are draining.
    NO_COVERAGE = "no-coverage"  # Like NO_WORKER, but the pool's policy forbids waiting any longer.
    NO_CAPACITY = "no-capacity"
    REFUSED = "refused"  # This router cannot serve the request, but another one may.
    REPLACED = "replaced"  # The model variant that began the stream will not return.

    @property
    def code(self) -> StatusCode | None:
        """The status with which the request fails, or None if it should wait and be planned again."""
        return _FATAL_STATUS.get(self)


_FATAL_STATUS = {
    ObstacleKind.UNKNOWN_MODEL: StatusCode.NOT_FOUND,
    ObstacleKind.TOO_LONG: StatusCode.INVALID_ARGUMENT,
    ObstacleKind.NO_COVERAGE: StatusCode.UNAVAILABLE,
    ObstacleKind.REFUSED: StatusCode.UNAVAILABLE,
    ObstacleKind.REPLACED: StatusCode.UNAVAILABLE,
}


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why no worker can run a request. `detail` reaches the client and must not contain tenant data."""

    kind: ObstacleKind
    detail: str


@dataclass(frozen=True, slots=True)
class TieBreak:
    """How candidates with nearly equal scores are ordered.

    Attributes:
        key: Hashed with each worker id to order the tied workers. Empty means the request id.
        offset: Number of places by which that order is rotated.
        window_ms: Widens the tie to candidates up to this much slower than the best.
        min_cached_tokens: Excludes candidates with a shorter cached prefix from the tie.
    """

    key: str = ""
    offset: int = 0
    window_ms: float = 0.0
    min_cached_tokens: int = 0


DEFAULT_TIEBREAK = TieBreak()


@dataclass(frozen=True, slots=True)
class Hold:
    """An instruction to wait for a prefix that other workers are prefilling, instead of prefilling it again.

    Attributes:
        prefix: Hash of the prefix's last chunk.
        tokens: Length of the prefix.
        leaders: The worker processes that are prefilling it, or have it only in GPU pages, which peers cannot read.
        wait_ms: Time after which the request is planned again if the leaders report nothing.
        max_wait_ms: Limit on all of the request's holds together: the time it would need to prefill alone.
    """

    prefix: str
    tokens: int
    leaders: tuple[Process, ...]
    wait_ms: float
    max_wait_ms: float


@dataclass(frozen=True, slots=True)
class HeldPrefix:
    """The prefix for which a request was held and how much longer it may wait; an input to its next plan."""

    prefix: str
    tokens: int
    remaining_wait_ms: float


@dataclass(frozen=True, slots=True)
class Demand:
    """The device time that a request needs, and the capacity that this router has for it (`router.backlog`).

    Attributes:
        prefill_ms: Time to restore and prefill its input.
        decode_ms: Its part of the decode steps of a full batch, if it generates all of its `max_new_tokens`.
        workers: The workers that serve the model, times the fraction of their assignments that came from this router.
        free_lanes: The same part of the lanes that are not decoding and that the KV cache has room for.
    """

    prefill_ms: float
    decode_ms: float
    workers: float = 1.0
    free_lanes: float = 0.0


@dataclass(frozen=True, slots=True)
class Plan:
    """Either ranked candidates or an obstacle, never both.

    Attributes:
        ranked: Candidates in the order in which they should be offered the request.
        pruned: Counts of rejected workers and candidates, by reason.
        obstacle: Why there is no candidate.
        is_fast_path: Only GPU hits or only the preferred worker are ranked. If they all decline, a full plan is made.
        revision: The etcd revision of the catalog lookup; 0 if only cached entries were used.
        hold: Set if the request should wait instead of being offered now.
        is_leader: The best candidate prefills a prefix so long that other requests may be held for it.
        tiebreak: How near ties were ordered.
        demand: Set if any worker serves the model, even if none has room now.
        prompt: Passed to the fleet with each offer, until one is accepted.
    """

    ranked: tuple[RankedCandidate, ...] = ()
    pruned: tuple[Pruned, ...] = ()
    obstacle: Obstacle | None = None
    is_fast_path: bool = False
    revision: int = 0
    hold: Hold | None = None
    is_leader: bool = False
    tiebreak: TieBreak = DEFAULT_TIEBREAK
    demand: Demand | None = None
    prompt: PlannedPrompt = field(default=NO_PROMPT, repr=False)
