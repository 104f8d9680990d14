"""The guards of the worker machine, which `segue.protocol.fences.Fence` evaluates and counts."""

from __future__ import annotations

from enum import Enum


class WorkerFence(Enum):
    """Reasons why the worker machine ignores an event."""

    UNKNOWN_ASSIGNMENT = "unknown-assignment"
    WRONG_EPOCH = "wrong-epoch"
    FENCED = "fenced"  # The assignment was cancelled or has ended.
    NO_TUNNEL = "no-tunnel"  # The lost tunnel carried no assignments.
    ALREADY_DRAINING = "already-draining"
    NOT_DRAINING = "not-draining"
