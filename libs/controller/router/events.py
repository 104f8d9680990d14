"""What can happen to a router: the only input of `router.RouterMachine`, besides the time.

The shell turns frames, timers, plans and lost connections into these. Events from outside (replies, deltas, results,
losses) may be late, repeated or about things long over: the machine fences and counts them. Events the shell makes
itself (`Planned`, timers) are fenced by the numbers they carry.
"""

from __future__ import annotations

from dataclasses import dataclass

from libs.controller.discovery import WorkerUnavailable
from libs.controller.protocol import (
    AssignmentId,
    Delta,
    OfferReply,
    Result,
    Submission,
)
from libs.controller.routing.plan import Plan


@dataclass(frozen=True, slots=True)
class Submitted:
    """A request arrived. `origin` is an opaque number of the shell (its route), echoed in every `Deliver`."""

    submission: Submission
    origin: int = 0


@dataclass(frozen=True, slots=True)
class Planned:
    """The answer to `PlanRequested` with the same numbers."""

    request_id: str
    plan_id: int
    plan: Plan


@dataclass(frozen=True, slots=True)
class ReplyReceived:
    """An offer was answered."""

    worker: str
    reply: OfferReply


@dataclass(frozen=True, slots=True)
class DeltaReceived:
    """Tokens arrived."""

    worker: str
    delta: Delta


@dataclass(frozen=True, slots=True)
class ResultReceived:
    """An assignment ended, as its worker says."""

    worker: str
    result: Result


@dataclass(frozen=True, slots=True)
class RouteDropped:
    """The assignment's route ended without a result (its tunnel was lost or retired, or it was too slow): no loss."""

    assignment: AssignmentId
    worker: str
    epoch: int
    reason: str = ""


@dataclass(frozen=True, slots=True)
class OfferTimedOut:
    """The timer of one offer fired."""

    assignment: AssignmentId


@dataclass(frozen=True, slots=True)
class HoldExpired:
    """The timer of a request that is held for a prefix fired. `plan_id`: of the plan that held it."""

    request_id: str
    plan_id: int


@dataclass(frozen=True, slots=True)
class PrefixesReported:
    """A worker process told news of prefixes that requests are held for: they are in its memory, or are not coming."""

    worker: str
    epoch: int
    prefixes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DeadlineReached:
    """The request's deadline timer fired. `origin` names the submission."""

    request_id: str
    origin: int


@dataclass(frozen=True, slots=True)
class RequestCancelled:
    """The requester gave up or its tunnel was lost. `origin` None = whoever submitted it (the Cancel call)."""

    request_id: str
    origin: int | None = None


@dataclass(frozen=True, slots=True)
class CapacityFreed:
    """A worker has room for up to `slots` more assignments. Level-triggered: fed at every heartbeat that shows room."""

    slots: int = 1


RouterEvent = (
    Submitted
    | Planned
    | ReplyReceived
    | DeltaReceived
    | ResultReceived
    | WorkerUnavailable
    | RouteDropped
    | OfferTimedOut
    | HoldExpired
    | PrefixesReported
    | DeadlineReached
    | RequestCancelled
    | CapacityFreed
)
