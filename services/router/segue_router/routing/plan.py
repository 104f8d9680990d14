"""The result of routing one request: the values that the planner hands to the router state machine."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum

from segue.protocol.common import Pruned, RankedCandidate, StatusCode
from segue_router.routing.feedback import NO_PROMPT, PlannedPrompt
from segue_router.routing.match import HashedPrompt


class ObstacleKind(Enum):
    """The reason why a plan has no candidate."""

    UNKNOWN_MODEL = "unknown-model"
    TOO_LONG = "too-long"
    INVALID = "invalid"  # Every worker that is large enough has refused to continue the stream.
    MEMORY_ONLY = "memory-only"  # The request is `memory_only`, and no worker of the model serves such requests.
    NO_WORKER = "no-worker"  # No worker of the model is reachable, or all of them are draining.
    REPLACED = "replaced"  # Like NO_WORKER, but the weights or tokenizer that the request needs seem to be replaced.
    NO_CAPACITY = "no-capacity"
    SUSPECT = "suspect"  # The prompt may have crashed a worker, and no worker can be risked now; see `suspects`.
    REFUSED = "refused"  # This router cannot serve the request, but another one may.

    @property
    def code(self) -> StatusCode | None:
        """The status with which the request fails, or None if it should wait and be planned again."""
        return _FATAL_STATUS.get(self)


_FATAL_STATUS = {
    ObstacleKind.UNKNOWN_MODEL: StatusCode.NOT_FOUND,
    ObstacleKind.TOO_LONG: StatusCode.OUT_OF_RANGE,
    ObstacleKind.INVALID: StatusCode.INVALID_ARGUMENT,
    ObstacleKind.MEMORY_ONLY: StatusCode.UNAVAILABLE,
    ObstacleKind.REFUSED: StatusCode.UNAVAILABLE,
}


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why no worker can run a request. `detail` reaches the client and must not contain tenant data."""

    kind: ObstacleKind
    detail: str
    max_wait_ms: float = math.inf  # How long the request may be without a worker; see `coverage`.


@dataclass(frozen=True, slots=True)
class Demand:
    """The device time that a request needs, and the capacity that this router has for it (`controller.backlog`).

    Attributes:
        prefill_ms: Time to restore and prefill its input.
        decode_ms: The time to decode its expected output in a full batch, divided by the size of that batch.
        workers: This router's share of the model's workers. If it sent a quarter of the assignments on six workers,
            that is 1.5. The share is at least 1 divided by the number of routers.
        free_lanes: The same share of the lanes that are not decoding and for which there is enough KV cache.
        kv_cache_usage: The share of the worker's KV cache that running requests would hold, this one included.
        cached_share: The share of its prompt that needs no prefill. It is 1 on a server that offloads.
    """

    prefill_ms: float
    decode_ms: float
    workers: float = 1.0
    free_lanes: float = 0.0
    kv_cache_usage: float = 0.0
    cached_share: float = 0.0


@dataclass(frozen=True, slots=True)
class Plan:
    """Either ranked candidates or an obstacle, never both.

    Attributes:
        ranked: Candidates in the order in which they should be offered the request.
        pruned: Counts of rejected workers and candidates, by reason.
        obstacle: Why there is no candidate.
        is_fast_path: Only GPU hits or only the preferred worker are ranked. If they all decline, a full plan is made.
        revision: The etcd revision of the catalog lookup; 0 if only cached entries were used.
        demand: Set if any worker serves the model, even if none has capacity now.
        reserve_on: For a starved request, the worker that is asked to reserve capacity if it declines. Otherwise empty.
        workers_to_hold: For an interrupted stream or a prefetch, the workers that it holds if it has to queue.
        prompt: Passed to the fleet with each offer, until one is accepted.
        hashed: The prompt's hashes for each variant, without the catalog's entries.
    """

    ranked: tuple[RankedCandidate, ...] = ()
    pruned: tuple[Pruned, ...] = ()
    obstacle: Obstacle | None = None
    is_fast_path: bool = False
    revision: int = 0
    demand: Demand | None = None
    reserve_on: str = ""
    workers_to_hold: tuple[str, ...] = ()
    prompt: PlannedPrompt = field(default=NO_PROMPT, repr=False)
    hashed: tuple[HashedPrompt, ...] = field(default=(), repr=False)
