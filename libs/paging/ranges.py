"""Values that describe the KV cache in tokens. They name no pages, so they may cross the engine interface."""

from __future__ import annotations

from dataclasses import dataclass, field

from libs.controller.protocol import AssignmentId


class LeaseHeldError(RuntimeError):
    """A route's pages were leased a second time before the first lease was released."""


@dataclass(frozen=True, slots=True)
class CheckpointRange:
    """A completed range of a route: one full chunk, or a tail (its length a multiple of 16). Holds no pages."""

    route: int
    """The pool's route id; never reused."""
    assignment: AssignmentId
    fingerprint: str
    owner: str
    parent: str
    hash: str
    start: int
    end: int
    tail: bool
    tokens: tuple[int, ...] = field(repr=False)
    """Token ids of [start, end)."""
    traceparent: str = field(default="", compare=False)
    """Of the request that computed it, which may be over when the checkpoint begins; empty = not traced."""
