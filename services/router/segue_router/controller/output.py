"""The router's data plane: the tokens that a request has delivered, and the fence that every further token passes.

A worker sends an attempt's first tokens as a `Delta`, which is an event for `RouterMachine`. The machine then binds the
attempt to the request's `Output`, until it ends the attempt. Later tokens arrive as `TokenRun` messages, which are too
many to be events. The interpreter calls `Output.relay` for each run, and forwards the accepted runs to the client.

The machine and the interpreter run on one thread and neither waits. An attempt that has ended therefore adds no token,
and a resume starts from exactly the tokens that were forwarded.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence, Sized
from dataclasses import dataclass, field
from typing import Protocol

from segue.protocol.fences import Fence
from segue_router.controller.fences import RouterFence

UNBOUND = 0
"""The value of `Output.bound_attempt` while no attempt is streaming. Attempts are numbered from 1."""


class Tokens(Protocol):
    """A `Delta` or a `TokenRun`, as a dataclass or as a protobuf message."""

    @property
    def index(self) -> int: ...

    @property
    def tokens(self) -> Sequence[int]: ...

    @property
    def logprobs(self) -> Sized: ...


@dataclass(slots=True, eq=False)
class Output:
    """The output of one submission, across its attempts."""

    fence: Fence
    submission_id: int  # See `events.Submitted`.
    start: int  # The number of output tokens that earlier submissions of the request delivered.
    max_new_tokens: int  # The limit for `tokens`.
    tokens: array[int] = field(default_factory=lambda: array("I"))  # Delivered by this router, at 4 bytes each.
    bound_attempt: int = UNBOUND  # The number of the attempt whose runs are accepted. Only the machine sets it.

    @property
    def next_index(self) -> int:
        """The number of output tokens that the client has."""
        return self.start + len(self.tokens)

    @property
    def budget(self) -> int:
        """Tokens that may still be generated."""
        return self.max_new_tokens - len(self.tokens)

    def relay(self, attempt: int, run: Tokens) -> bool:
        """Append a run from the route of `attempt`. If this returns True, the caller must forward the run at once."""
        if self.fence.stops(RouterFence.STALE_ATTEMPT, attempt != self.bound_attempt, run):
            return False
        if self.rejects(run, event=run):
            return False
        self.tokens.extend(run.tokens[:])  # A protobuf field is sliced faster than it is iterated.
        return True

    def rejects(self, new: Tokens, event: object) -> bool:
        """Return whether `new` is anything but exactly the next tokens, and count `event` as fenced if so."""
        count = len(new.tokens)
        overlap = self.next_index - new.index  # Positive if the client has some of them, and negative after a gap.
        stops = self.fence.stops
        return (
            stops(RouterFence.MALFORMED_DELTA, count == 0 or len(new.logprobs) not in (0, count), event)
            or stops(RouterFence.DUPLICATE_DELTA, overlap >= count > 0, event)
            or stops(RouterFence.OVERLAPPING_DELTA, 0 < overlap < count, event)
            or stops(RouterFence.DELTA_GAP, overlap < 0, event)
            or stops(RouterFence.OVER_BUDGET, count > self.budget, event)
        )
