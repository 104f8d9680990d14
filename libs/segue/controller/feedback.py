"""Effects of the router machine that update the routing state (`routing.fleet.Fleet`).

Heartbeats lag behind offers. These reports let routing account for work that it has just assigned, and calibrate its
predictions against measured latency.
"""

from __future__ import annotations

from dataclasses import dataclass

from segue.controller.protocol import (
    AssignmentId,
    Candidate,
    Timings,
)


@dataclass(frozen=True, slots=True)
class LoadAssumed:
    """An offer is being sent. Count its predicted work against the worker until a heartbeat includes it."""

    assignment: AssignmentId
    candidate: Candidate


@dataclass(frozen=True, slots=True)
class OfferAccepted:
    """The worker accepted the offer, so its following heartbeats include the assignment."""

    assignment: AssignmentId


@dataclass(frozen=True, slots=True)
class LoadReleased:
    """The attempt ended and no longer counts towards its worker's load."""

    assignment: AssignmentId


@dataclass(frozen=True, slots=True)
class AttemptMeasured:
    """An attempt completed. `candidate` has the prediction and `timings` the measurement.

    `timings.first_token_ms` includes the round trip: the router's time to first token minus the worker's.
    """

    assignment: AssignmentId
    candidate: Candidate
    timings: Timings
