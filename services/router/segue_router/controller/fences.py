"""The guards of the router machine, which `segue.protocol.fences.Fence` evaluates and counts."""

from __future__ import annotations

from enum import Enum


class RouterFence(Enum):
    """Reasons why the router ignores an event or a token run."""

    DUPLICATE_SUBMISSION = "duplicate-submission"
    UNKNOWN_REQUEST = "unknown-request"  # The request has ended or was never submitted here.
    OTHER_SUBMISSION = "other-submission"  # The event refers to another submission of the same request id.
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
