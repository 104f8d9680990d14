"""The fences of the router's state machine: its reasons to ignore a late, duplicate or misdirected event.

The ignored events are counted by these names. Those about a delta also apply to a token run.
"""

from __future__ import annotations

from enum import Enum


class RouterFence(Enum):
    """Reasons why the router ignores an event or a token run."""

    DUPLICATE_SUBMISSION = "duplicate-submission"  # A request with this id has not ended yet.
    UNKNOWN_REQUEST = "unknown-request"  # The request has ended or was never submitted here.
    OTHER_SUBMISSION = "other-submission"  # The event refers to another submission of the same request id.
    STALE_PLAN = "stale-plan"  # A newer plan has been requested since.
    STALE_ATTEMPT = "stale-attempt"  # The event refers to an attempt that is not the active one.
    WRONG_WORKER = "wrong-worker"  # The sender is not the worker of the active attempt.
    WRONG_EPOCH = "wrong-epoch"  # The sender is another process of that worker.
    WRONG_PHASE = "wrong-phase"  # The transition table has no row for the event.
    MALFORMED_DELTA = "malformed-delta"  # It is empty, or its logprobs do not match its tokens.
    DUPLICATE_DELTA = "duplicate-delta"  # All its tokens have been delivered.
    OVERLAPPING_DELTA = "overlapping-delta"  # Some of its tokens have been delivered.
    DELTA_GAP = "delta-gap"  # Tokens before its first one are missing.
    OVER_BUDGET = "over-budget"  # Its tokens would take the answer beyond `max_new_tokens`.
    USAGE_MISMATCH = "usage-mismatch"  # A result reports fewer tokens than were delivered. It still applies.
