"""Outputs of `RouterMachine`, with their decision records. `segue_router.interpreter` applies them in order.

`RouterEffect`, at the end, also includes the effects in `routing.feedback`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from segue.protocol.common import (
    AssignmentId,
    DeclineReason,
    GenerationRequest,
    Pruned,
    RankedCandidate,
    TaskStep,
    Timings,
    Usage,
)
from segue.protocol.router_messages import CancelledDelivery, CompletedDelivery, Delivery, ErrorDelivery
from segue.protocol.worker_messages import Cancel, Offer
from segue_router.controller.events import DeadlineReached, OfferTimedOut, RequestStarved, RouterEvent, WaitExpired
from segue_router.controller.fair_queue import WaitReason
from segue_router.controller.output import Output
from segue_router.routing.feedback import AttemptJudged, AttemptMeasured, LoadAssumed, LoadReleased, OfferAccepted
from segue_router.routing.match import HashedPrompt
from segue_router.routing.suspects import Suspect

FinalDelivery = CompletedDelivery | ErrorDelivery | CancelledDelivery


class TimerKind(Enum):
    """Selects the event that the interpreter feeds when a timer fires."""

    OFFER = "offer"
    DEADLINE = "deadline"
    WAIT = "wait"
    STARVED = "starved"


@dataclass(frozen=True, slots=True)
class TimerId:
    """Identifies a timer.

    Attributes:
        number: Lets the machine ignore a timer that fires too late. It is the attempt number for OFFER, the plan id
            for WAIT, and the submission id for DEADLINE and STARVED.
    """

    kind: TimerKind
    request_id: str
    number: int

    def event(self) -> RouterEvent:
        """Return the event to feed when the timer fires."""
        match self.kind:
            case TimerKind.OFFER:
                return OfferTimedOut(AssignmentId(self.request_id, self.number))
            case TimerKind.DEADLINE:
                return DeadlineReached(self.request_id, self.number)
            case TimerKind.WAIT:
                return WaitExpired(self.request_id, self.number)
            case TimerKind.STARVED:
                return RequestStarved(self.request_id, self.number)


class Outcome(Enum):
    """How one attempt ended, in a decision record."""

    COMPLETED = "completed"
    DECLINED = "declined"
    TIMED_OUT = "timed-out"
    WORKER_LOST = "worker-lost"
    WORKER_RETIRED = "worker-retired"
    PREEMPTED = "preempted"
    HANDED_OVER = "handed-over"
    ROUTE_DROPPED = "route-dropped"
    FAILED = "failed"
    CANCELLED = "cancelled"
    DEADLINE = "deadline"


@dataclass(frozen=True, slots=True)
class AttemptRecord:
    """The outcome of one attempt in a `Decision`.

    Attributes:
        choice: Index of the offered candidate in `Decision.ranked`.
        measured_ttft_ms: Time from the offer to the first token at the router, or None if no token arrived.
    """

    attempt: int
    choice: int
    outcome: Outcome
    decline: DeclineReason
    detail: str
    predicted_ttft_ms: float
    measured_ttft_ms: float | None
    usage: Usage
    timings: Timings


@dataclass(frozen=True, slots=True)
class Failover:
    """An interruption of an accepted request, and where it continued. `decisions.proto` defines the fields."""

    from_worker: str
    reason: Outcome | None  # None if the request came from another router.
    resumed_at: int
    to_worker: str = ""
    pause_ms: float = 0.0
    usage: Usage = field(default_factory=Usage)
    handover_cause: str = ""


@dataclass(frozen=True, slots=True)
class Decision:
    """One routing plan, its attempts and the request's state after them. It contains no tokens.

    It has no attempts if the request was shed, or has ended while it waited for a worker.
    """

    request_id: str
    plan_id: int
    tenant: str
    model: str
    prompt_tokens: int
    resumed_at: int  # Output tokens delivered before this plan.
    decided_ms: float  # On the router's monotonic clock.
    ranked: tuple[RankedCandidate, ...]
    pruned: tuple[Pruned, ...]  # The number of workers and candidates that routing rejected, by reason.
    attempts: tuple[AttemptRecord, ...]
    avoid: tuple[str, ...] = ()  # From `PlanRequested`.
    revision: int = 0  # Catalog revision of the chunk lookup, or 0 if only cached entries were used.
    prefetch: bool = False  # Whether the request is the prefetch of a handover.
    task_step: TaskStep = TaskStep.UNSPECIFIED
    shed_reason: str = ""

    # These cover the whole submission so far.
    ending: FinalDelivery | None = None  # None if the request goes on.
    elapsed_ms: float = 0.0
    longest_pause_ms: float = 0.0
    failovers: tuple[Failover, ...] = ()


@dataclass(frozen=True, slots=True)
class PlanRequested:
    """Rank the workers for a request. The interpreter must always answer with `Planned`.

    Attributes:
        request: The request as the next attempt would run it, including the tokens already delivered.
        fingerprint: The variant that generated the stream's latest token. It is preferred, and only variants with the
            same weights hash may continue. Empty allows any variant of the model.
        avoid: Workers to rank last, as `decisions.proto` defines them.
        query_catalog: Whether to query the catalog for unknown chunks. False if an earlier plan already did.
        skip_fast_path: Rank all workers. The last plan took the fast path, which ranks only those that have the prefix
            on their device, and all of them have failed.
        waited_for: Why the request was queued, if it has just been woken. Otherwise None.
        reserve_if_declined: The request is starved, so the plan should name a worker that reserves capacity for it.
        suspect: Set if the prompt may have crashed a worker.
        may_use_slow_worker: The request is about to be shed, so a worker that is suspended as slow is better than none.
        hashed: The hashes of the request's previous plan, if they are still valid.
    """

    request_id: str
    plan_id: int
    request: GenerationRequest
    fingerprint: str
    avoid: tuple[str, ...]
    query_catalog: bool
    skip_fast_path: bool = False
    waited_for: WaitReason | None = None
    reserve_if_declined: bool = False
    suspect: Suspect | None = None
    may_use_slow_worker: bool = False
    hashed: tuple[HashedPrompt, ...] = field(default=(), repr=False)


@dataclass(frozen=True, slots=True)
class SendOffer:
    """Open a route to the worker and send the offer. If that cannot be done, feed `RouteDropped`.

    Token runs that arrive on the route go to `output.relay` and from there to the submitter, bypassing the machine.
    """

    worker: str
    offer: Offer
    output: Output = field(repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class SendCancel:
    """Send a cancel on the assignment's route or any tunnel to that process. Drop it if there is none."""

    worker: str
    cancel: Cancel


@dataclass(frozen=True, slots=True)
class CloseRoute:
    """Close the route of an assignment that has ended."""

    worker: str
    assignment: AssignmentId
    outcome: Outcome
    detail: str


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Fire the timer's event after `after_ms`; setting it again replaces it."""

    timer: TimerId
    after_ms: float


@dataclass(frozen=True, slots=True)
class CancelTimer:
    """Drop the timer if it has not fired."""

    timer: TimerId


@dataclass(frozen=True, slots=True)
class Deliver:
    """Send a delivery to the submitter. Each `Submitted` gets exactly one final delivery."""

    submission_id: int
    delivery: Delivery


@dataclass(frozen=True, slots=True)
class RecordDecision:
    """Log a decision, count it in the metrics and store its decision record."""

    decision: Decision


RouterEffect = (
    PlanRequested
    | SendOffer
    | SendCancel
    | CloseRoute
    | SetTimer
    | CancelTimer
    | Deliver
    | RecordDecision
    | LoadAssumed
    | OfferAccepted
    | LoadReleased
    | AttemptJudged
    | AttemptMeasured
)
