"""The state of a running job. A lane is a slot in the batch, which a job keeps from its first step to its last."""

from __future__ import annotations

from torch import Tensor

from libs.controller.protocol import FinishReason
from services.worker.engines.base import EngineEvent, JobEnded, TokensGenerated
from services.worker.engines.native.attention.step import Span
from services.worker.engines.native.runtime.sampling import Sampler
from services.worker.engines.paged.job import Job
from services.worker.engines.paged.scheduler import LaneView


class Lane:
    """A job in batch slot `index`.

    Attributes:
        tokens: The prompt and the output so far.
        start: The position at which prefill started.
        computed: Number of tokens whose keys and values are in the KV cache.
        generated: Number of tokens sampled by this job.
        tokens_ahead: Prompt tokens of earlier jobs that shared this job's prefill steps.
        tables_uploaded: Whether the job's page tables have replaced those of the lane's previous job on the device.
    """

    def __init__(self, index: int, job: Job, sampler: Sampler, admission_order: int, start: int) -> None:
        self.index = index
        self.job = job
        self._sampler = sampler
        self._admission_order = admission_order
        self.tokens = list(job.request.tokens)
        self.start = start
        self.computed = start
        self.generated = 0
        self.tokens_ahead = 0
        self.tables_uploaded = False

    @property
    def pending(self) -> int:
        """Tokens to compute before the next one can be sampled. This is 1 during decode."""
        return len(self.tokens) - self.computed

    def view(self) -> LaneView:
        return LaneView(self.index, self.pending, self._admission_order)

    def next_span(self, count: int) -> Span:
        """Return the next `count` tokens to compute."""
        end = self.computed + count
        return Span(self.index, self.computed, self.tokens[self.computed : end], needs_logits=end == len(self.tokens))

    def sample(self, logits: Tensor, argmax: int) -> list[EngineEvent]:
        """Append the next token, given its `[vocab]` logits and their argmax, and end the job if it is the last."""
        sampler, assignment, request = self._sampler, self.job.assignment, self.job.request
        token = argmax if sampler.takes_argmax else sampler.sample(logits, len(self.tokens))
        sampler.advance(token)
        self.tokens.append(token)
        self.generated += 1
        logprobs = (sampler.logprobs(logits, token),) if request.sampling.logprobs else ()
        events: list[EngineEvent] = [TokensGenerated(assignment, (token,), logprobs)]
        if token in request.stop_token_ids:
            events.append(JobEnded(assignment, FinishReason.STOP))
        elif self.generated == request.max_new_tokens:
            events.append(JobEnded(assignment, FinishReason.LENGTH))
        return events
