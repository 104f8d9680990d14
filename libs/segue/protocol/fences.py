"""Fences are named guards that make a state machine ignore and count late, duplicate or misdirected events.

Each guard has an enum member, so that its count can be exported as a metric and the mutation test can disable it.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum


class RouterFence(Enum):
    """Reasons why the router ignores an event or a token run."""

    DUPLICATE_SUBMISSION = "duplicate-submission"
    UNKNOWN_REQUEST = "unknown-request"  # The request has ended or was never submitted here.
    OTHER_ORIGIN = "other-origin"  # The event refers to another submission of the same request id.
    STALE_PLAN = "stale-plan"
    STALE_ATTEMPT = "stale-attempt"  # The event refers to an attempt that is not the active one.
    WRONG_WORKER = "wrong-worker"  # The sender is not the worker of the active attempt.
    WRONG_EPOCH = "wrong-epoch"
    WRONG_PHASE = "wrong-phase"  # The transition table has no row for the event.
    MALFORMED_DELTA = "malformed-delta"  # A delta or run is empty, or its logprobs do not match its tokens.
    DUPLICATE_DELTA = "duplicate-delta"
    OVERLAPPING_DELTA = "overlapping-delta"
    DELTA_GAP = "delta-gap"
    OVER_BUDGET = "over-budget"
    USAGE_MISMATCH = "usage-mismatch"  # A result reports fewer tokens than were delivered. It still applies.


class WorkerFence(Enum):
    """Reasons why the worker machine ignores an event."""

    UNKNOWN_ASSIGNMENT = "unknown-assignment"
    WRONG_EPOCH = "wrong-epoch"
    FENCED = "fenced"  # The assignment was cancelled or has ended.
    NO_TUNNEL = "no-tunnel"  # The lost tunnel carried no assignments.
    ALREADY_DRAINING = "already-draining"
    NOT_DRAINING = "not-draining"


FenceName = RouterFence | WorkerFence


class Fence:
    """Evaluates the guards of one machine and counts ignored events by (event type, reason)."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, FenceName]] = Counter()

    def stops(self, name: FenceName, condition: bool, event: object) -> bool:
        """Return `condition`, which is true if `event` must be ignored, and count the event in that case."""
        if condition:
            self.count(name, event)
        return condition

    def count(self, name: FenceName, event: object) -> None:
        """Count `event` under the given reason."""
        self.counts[type(event).__name__, name] += 1
