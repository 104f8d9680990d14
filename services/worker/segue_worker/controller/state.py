"""The mutable state that `WorkerMachine` keeps for each assignment, and the reports derived from it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property

from segue.protocol.messages import Offer, TierTokens, Timings, Usage
from segue.token_ids import TOKEN_BYTES

ACCOUNTING_TOKENS = 256
"""Fair shares count common prefixes in chunks of this many tokens, whatever the length of the model's own chunks."""


class Phase(StrEnum):
    """The state of an assignment. `machine.TABLE` lists the transitions."""

    RESERVING = "reserving"
    VOIDED = "voided"  # Cancelled while the reservation is pending.
    CLAIMING = "claiming"  # Not answered yet: the assignments that were preempted for it still hold their pages.
    RESTORING = "restoring"
    WAITING = "waiting"  # Ready to run when it is its turn.
    QUEUED = "queued"  # Submitted to the engine.
    PREFILLING = "prefilling"
    DECODING = "decoding"
    ENDING = "ending"  # The result is sent, but the engine may still use the pages.
    FENCED = "fenced"  # Cancelled, but the engine or a restore may still use the pages.
    GONE = "gone"


@dataclass(eq=False)
class AssignmentState:
    """The progress of one assignment. Timestamps use the caller's clock and are None until the event occurs."""

    offer: Offer
    tunnel: int
    arrival: int  # Sequence number for queue ordering.
    received_at_ms: float  # When the ingress received the request, so that a resumed answer keeps its age.
    max_tokens: int  # The output that fits `max_new_tokens`, the context and the whole KV cache.
    reserved_tokens: int  # The output that the reservation covers. It counts a `Grow` unless that is refused.
    reserved_before: int = 0  # The same before the last `Grow`.
    review_at: int = 0  # The number of generated tokens at which the machine next decides about growth.
    phase: Phase = Phase.RESERVING
    preempted_for_it: tuple[Offer, ...] = ()  # While CLAIMING: the assignments whose release it waits for.
    cached_tokens: int = 0  # Prefix length on the device when the run starts, including restored tokens.
    restored_by_tier: tuple[TierTokens, ...] = ()
    computed_tokens: int = 0
    generated_tokens: int = 0
    accepted_at_ms: float | None = None
    fetch_at_ms: float | None = None
    restored_at_ms: float | None = None
    scheduled_at_ms: float | None = None
    prefilled_at_ms: float | None = None
    first_token_at_ms: float | None = None

    @cached_property
    def first_index(self) -> int:
        """The position of this attempt's first token in the request's output."""
        return len(self.offer.request.tokens) - self.offer.request.output_start

    @property
    def preemptible(self) -> bool:
        """Whether the assignment may be preempted for a claim, or after its turn."""
        return not (self.offer.request.non_preemptible and self.generated_tokens)

    @property
    def sequence_tokens(self) -> int:
        """The input and the reserved output."""
        return len(self.offer.request.tokens) + self.reserved_tokens

    @cached_property
    def chunk_keys(self) -> tuple[int, ...]:
        """A key for each full chunk of the input. Inputs with a common prefix have the same keys for it."""
        data = self.offer.request.tokens.data
        size = ACCOUNTING_TOKENS * TOKEN_BYTES
        key = 0
        keys = []
        for end in range(size, len(data) + 1, size):
            key = hash((key, data[end - size : end]))
            keys.append(key)
        return tuple(keys)

    def usage(self) -> Usage:
        """Return the attempt's token counts so far."""
        return Usage(
            prompt_tokens=self.offer.request.output_start,
            cached_tokens=self.cached_tokens,
            restored_tokens=sum(part.tokens for part in self.restored_by_tier),
            computed_tokens=self.computed_tokens,
            generated_tokens=self.generated_tokens,
            restored_by_tier=self.restored_by_tier,
        )

    def timings(self) -> Timings:
        """Return the duration of each phase, or 0 for a phase that has not ended."""
        accepted = self.accepted_at_ms
        restored = self.restored_at_ms
        if accepted is None:
            return Timings()
        fetch = self.fetch_at_ms if self.fetch_at_ms is not None else accepted
        restore_ms = 0.0 if restored is None else restored - fetch
        ready = accepted if restored is None else restored
        scheduled = self.scheduled_at_ms if self.scheduled_at_ms is not None else ready
        prefilled = self.prefilled_at_ms
        return Timings(
            queue_ms=(fetch - accepted) + (scheduled - ready),
            restore_ms=restore_ms,
            prefill_ms=0.0 if prefilled is None else prefilled - scheduled,
            first_token_ms=0.0
            if prefilled is None or self.first_token_at_ms is None
            else self.first_token_at_ms - prefilled,
            ttft_ms=0.0 if self.first_token_at_ms is None else self.first_token_at_ms - accepted,
        )
