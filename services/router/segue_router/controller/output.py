"""The tokens that a request has delivered to its client, and the check that every further token must pass.

A worker sends an attempt's tokens in two kinds of message:

1. The first tokens arrive as a `Delta`, which is an event for `RouterMachine`. The machine appends them to the
   request's `Output` and sets `bound_attempt`, which it resets when the attempt ends.
2. Later tokens arrive as `TokenRun` messages, which are too many to be events. The code that reads the attempt's route
   calls `Output.relay` for each run, and forwards the accepted runs to the client.

Both happen on one thread, and neither awaits. An attempt that has ended therefore adds no token, and a resume starts
from exactly the tokens that were forwarded.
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
    def index(self) -> int:
        """The position of the first token in the whole answer."""
        ...

    @property
    def tokens(self) -> Sequence[int]: ...

    @property
    def logprobs(self) -> Sized: ...


@dataclass(slots=True, eq=False)
class Output:
    """The output of one submission, across its attempts."""

    fence: Fence  # Counts the rejected messages by reason.
    submission_id: int  # From the `Submitted` event.
    start: int  # The number of output tokens that earlier submissions of the request delivered.
    max_new_tokens: int  # The limit for `tokens`.
    tokens: array[int] = field(default_factory=lambda: array("I"))  # Delivered by this router, at 4 bytes each.
    bound_attempt: int = UNBOUND  # The number of the attempt whose runs are accepted. Only the machine sets it.
    last_token_ms: float | None = None  # When the latest of `tokens` arrived, or else a continued answer's submission.
    longest_pause_ms: float = 0.0  # The longest time between two arrivals of tokens.

    @property
    def next_index(self) -> int:
        """The number of output tokens that the client has."""
        return self.start + len(self.tokens)

    @property
    def remaining_tokens(self) -> int:
        """The number of tokens that may still be generated."""
        return self.max_new_tokens - len(self.tokens)

    def relay(self, attempt: int, run: Tokens, now_ms: float) -> bool:
        """Append a run from the route of `attempt`. If this returns True, the caller must forward the run at once."""
        if attempt != self.bound_attempt and self.fence.stops(RouterFence.STALE_ATTEMPT, True, run):
            return False
        if self.reject_unless_next(run, event=run):
            return False
        self.append(run.tokens[:], now_ms)  # A protobuf field is sliced faster than it is iterated.
        return True

    def append(self, tokens: Sequence[int], now_ms: float) -> None:
        """Add tokens that have passed `reject_unless_next`."""
        self.tokens.extend(tokens)
        if self.last_token_ms is not None and now_ms - self.last_token_ms > self.longest_pause_ms:
            self.longest_pause_ms = now_ms - self.last_token_ms
        self.last_token_ms = now_ms

    def reject_unless_next(self, new: Tokens, event: object) -> bool:
        """Return False if `new` has exactly the next tokens. Otherwise count `event` as fenced, and return True.

        If the client has tokens 0 to 9, then tokens 10 to 12 are the next ones. Tokens 7 to 9 are a duplicate, 9 to 11
        overlap, and 11 to 13 leave a gap.
        """
        count = len(new.tokens)
        overlap = self.next_index - new.index  # Positive if the client has some of them, and negative after a gap.
        is_malformed = count == 0 or len(new.logprobs) not in (0, count)
        is_over_budget = count > self.remaining_tokens
        if not (is_malformed or overlap or is_over_budget):
            return False

        stops = self.fence.stops  # It returns its condition, and counts the event if that is True.
        return (
            stops(RouterFence.MALFORMED_DELTA, is_malformed, event)
            or stops(RouterFence.DUPLICATE_DELTA, overlap >= count > 0, event)
            or stops(RouterFence.OVERLAPPING_DELTA, 0 < overlap < count, event)
            or stops(RouterFence.DELTA_GAP, overlap < 0, event)
            or stops(RouterFence.OVER_BUDGET, is_over_budget, event)
        )
