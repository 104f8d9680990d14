"""Feedback from the router machine to routing."""

from __future__ import annotations

from dataclasses import dataclass

from libs.controller.protocol import (
    AssignmentId,
    Candidate,
    Timings,
    Usage,
)


@dataclass(frozen=True, slots=True)
class LoadAssumed:
    """An offer occupies its worker from now on: the load ledger adds the candidate's work."""

    assignment: AssignmentId
    candidate: Candidate


@dataclass(frozen=True, slots=True)
class OfferAccepted:
    """The worker took it: its next heartbeats contain it."""

    assignment: AssignmentId


@dataclass(frozen=True, slots=True)
class LoadReleased:
    """The assignment no longer occupies its worker."""

    assignment: AssignmentId


@dataclass(frozen=True, slots=True)
class AttemptMeasured:
    """An attempt completed: prediction against measurement, for the corrections. `rtt_ms`: how much later than its
    worker measured it the first token was here (the offer's way, the answer's, both ends' delays): part of `timings`'
    first token.
    """

    candidate: Candidate
    usage: Usage
    timings: Timings
    rtt_ms: float = 0.0
    assignment: AssignmentId | None = None
