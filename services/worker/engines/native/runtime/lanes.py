"""Lanes: the physical rows of the device loop. A lane holds one job at a time and is refilled in place.

The host's record of a running job: its tokens (growing), how far they are computed, and its sampler's state. The lane's
device state, the page tables, is uploaded when the job gets its lane and then only where a table changed.
"""

from __future__ import annotations

from collections.abc import Sequence

from libs.controller import protocol
from libs.controller.protocol import FinishReason
from services.worker.engines.base import (
    EngineEvent,
    JobEnded,
    PrefillFinished,
    PrefillProgress,
    TokensGenerated,
)
from services.worker.engines.native.runtime.sampling import SamplerState, TokenLogprobs
from services.worker.engines.native.runtime.step import Span
from services.worker.engines.paged.job import Job
from services.worker.engines.paged.scheduler import LaneView


class Lane:
    """One running job. `computed`: tokens with K and V; `generated`: new ones; `primed`: its tables are uploaded."""

    def __init__(self, index: int, job: Job, sampler: SamplerState, admitted: int, computed: int) -> None:
        self.index = index
        self.job = job
        self.sampler = sampler
        self.admitted = admitted
        self.tokens = list(job.request.tokens)
        self.start = computed
        self.rows_ahead = 0
        self.computed = computed
        self.generated = 0
        self.primed = False

    @property
    def pending(self) -> int:
        """Tokens to feed before the next one can be drawn; 1 while decoding."""
        return len(self.tokens) - self.computed

    def view(self) -> LaneView:
        """What the iteration policy sees."""
        return LaneView(self.index, self.pending, self.admitted)

    def span(self, count: int) -> Span:
        """The next `count` tokens to feed."""
        end = self.computed + count
        return Span(self.index, self.computed, self.tokens[self.computed : end], end == len(self.tokens))

    def fed(self, span: Span, ahead: int = 0) -> Sequence[EngineEvent]:
        """Record a computed span. `ahead` counts the prompt tokens of earlier jobs in the same step."""
        self.computed = span.end
        if self.generated:
            return ()
        self.rows_ahead += ahead
        if self.pending:
            return (PrefillProgress(self.job.assignment, self.computed),)
        return (PrefillFinished(self.job.assignment, self.computed - self.start),)

    def drew(self, token: int, logprobs: TokenLogprobs | None) -> Sequence[EngineEvent]:
        """Append a sampled token, and end the job if it was the last one."""
        self.tokens.append(token)
        self.sampler.advance(token)
        self.generated += 1
        assignment, request = self.job.assignment, self.job.request
        event = TokensGenerated(assignment, (token,), () if logprobs is None else (_to_protocol(logprobs),))
        if token in request.stop_token_ids:
            return (event, JobEnded(assignment, FinishReason.STOP))
        if self.generated == request.max_new_tokens:
            return (event, JobEnded(assignment, FinishReason.LENGTH))
        return (event,)


def _to_protocol(logprobs: TokenLogprobs) -> protocol.TokenLogprobs:
    ids = tuple(token for token, _ in logprobs.top)
    return protocol.TokenLogprobs(logprobs.chosen, ids, tuple(value for _, value in logprobs.top))
