"""Measure the time of the engine's decode steps, and compare it with earlier steps at the same load. No I/O.

Routers use the result to suspend a worker that has become slow (docs/operate.md, "Slow workers"). It comes from
the engine's events alone, so this works with every engine.

A step's time is the gap between two events of the oldest stream. It does not count if any prefill ran meanwhile.
A sample is the mean of one second of such steps.

A step has a fixed cost, a cost for each sequence and a cost for each token of context. So if the load is k times that
of an earlier sample, a step should take at most k times as long:

    sample     sequences   context tokens   step     should take at most   slowdown
    earlier    4           8,000            20 ms
    lighter    2           1,000            100 ms   20 ms                 5
    heavier    8           40,000           100 ms   5 * 20 ms             1
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import NamedTuple

from segue.protocol.messages import AssignmentId, GenerationRequest, Pace
from segue_worker.engines.base import EngineEvent, JobEnded, JobStarted, PrefillFinished, TokensGenerated
from segue_worker.engines.warm_up import is_test_prompt

_SAMPLE_MS = 1_000.0
_RECENT_SAMPLES = 15  # The slowdown is their median, so it takes eight slow samples to raise it.
_MAX_BASELINES = 256
_BASELINE_RATIO = 0.9  # A sample becomes a baseline if it takes less than this share of its expected time.


class _Sample(NamedTuple):
    """The means of some decode steps."""

    step_ms: float
    sequences: float
    context_tokens: float

    def limit_ms(self, other: _Sample) -> float:
        """Return the longest that a step should take at the load of `other`, if the engine is as fast as it was."""
        return self.step_ms * max(1.0, other.sequences / self.sequences, other.context_tokens / self.context_tokens)


@dataclass(slots=True)
class _Totals:
    """The sums over the steps of an unfinished sample."""

    steps: int = 0
    ms: float = 0.0
    sequences: int = 0
    context_tokens: int = 0


@dataclass(slots=True)
class _Job:
    request: GenerationRequest
    context_tokens: int = 0  # Its input and output, once it decodes.
    merges_steps: bool = False

    @property
    def follows_steps(self) -> bool:
        """Whether it gets tokens in every step. A grammar can delay them, and so can a resumed presence penalty."""
        sampling = self.request.sampling
        may_be_delayed = sampling.grammar or (sampling.presence_penalty and self.request.resumed)
        return not may_be_delayed and not self.merges_steps


class PaceMeter:
    """Times one engine. Times are milliseconds on the caller's monotonic clock."""

    def __init__(self) -> None:
        self._jobs: dict[AssignmentId, _Job] = {}
        self._prefilling: set[AssignmentId] = set()
        self._decoding: dict[AssignmentId, _Job] = {}  # Oldest first.
        self._context_tokens = 0  # Of all decoding jobs.
        self._timed: AssignmentId | None = None  # The oldest decoding job that follows the steps.
        self._step_began_ms: float | None = None  # When that job last got tokens, unless a prefill has run since.

        self._totals = _Totals()
        self._latest: deque[_Sample] = deque(maxlen=3)
        self._sampled_at_ms = 0.0
        self._baselines: deque[_Sample] = deque(maxlen=_MAX_BASELINES)
        self._slowdowns = deque([1.0] * _RECENT_SAMPLES, maxlen=_RECENT_SAMPLES)

    def pace(self, now_ms: float) -> Pace:
        """Return the report for heartbeats and metrics."""
        if not self._latest:
            return Pace()
        slowdown = max(1.0, median_low(self._slowdowns))
        return Pace(self._latest[-1].step_ms, slowdown, age_ms=now_ms - self._sampled_at_ms)

    def job_submitted(self, assignment: AssignmentId, request: GenerationRequest) -> None:
        self._jobs[assignment] = _Job(request)
        if is_test_prompt(request):
            self._totals = _Totals()  # The test's sample must not include older steps.

    def observe(self, events: Sequence[EngineEvent], now_ms: float) -> None:
        """Record a batch of the engine's events."""
        # A short prefill may be announced in the batch that ends it, after the tokens of the streams that it delayed.
        has_prefill = bool(self._prefilling) or any(isinstance(event, JobStarted) for event in events)
        if has_prefill:
            self._step_began_ms = None

        for event in events:
            if isinstance(event, TokensGenerated):
                self._on_tokens(event, now_ms, may_begin_step=not has_prefill)
            elif isinstance(event, JobStarted):
                self._prefilling.add(event.assignment)
                self._jobs[event.assignment].merges_steps = event.merges_steps
            elif isinstance(event, PrefillFinished):
                self._on_prefill_finished(event.assignment)
            elif isinstance(event, JobEnded):
                self._on_job_ended(event, now_ms)

    def _on_prefill_finished(self, assignment: AssignmentId) -> None:
        self._prefilling.discard(assignment)
        job = self._jobs[assignment]
        job.context_tokens = len(job.request.tokens)
        self._context_tokens += job.context_tokens
        self._decoding[assignment] = job
        if self._timed is None and job.follows_steps:
            self._timed = assignment

    def _on_tokens(self, event: TokensGenerated, now_ms: float, *, may_begin_step: bool) -> None:
        job = self._jobs[event.assignment]
        job.context_tokens += len(event.tokens)
        self._context_tokens += len(event.tokens)
        if event.assignment != self._timed or not may_begin_step:
            return

        if self._step_began_ms is not None:
            totals = self._totals
            totals.steps += 1
            totals.ms += now_ms - self._step_began_ms
            totals.sequences += len(self._decoding)
            totals.context_tokens += self._context_tokens
            if totals.ms >= _SAMPLE_MS and not is_test_prompt(job.request):
                self._finish_sample(now_ms)
        self._step_began_ms = now_ms

    def _on_job_ended(self, event: JobEnded, now_ms: float) -> None:
        job = self._jobs.pop(event.assignment)
        self._prefilling.discard(event.assignment)
        self._decoding.pop(event.assignment, None)
        self._context_tokens -= job.context_tokens
        if event.assignment != self._timed:
            return
        self._timed = next((key for key, other in self._decoding.items() if other.follows_steps), None)
        self._step_began_ms = None

        if is_test_prompt(job.request) and event.finish_reason and self._totals.ms:
            # An idle worker has no further samples, so this one is enough to show a recovery.
            self._finish_sample(now_ms)
            slowdowns = [min(slowdown, self._slowdowns[-1]) for slowdown in self._slowdowns]
            self._slowdowns.extend(slowdowns)

    def _finish_sample(self, now_ms: float) -> None:
        totals = self._totals
        self._totals = _Totals()
        sample = _Sample(
            totals.ms / totals.steps, totals.sequences / totals.steps, totals.context_tokens / totals.steps
        )
        self._latest.append(sample)
        self._sampled_at_ms = now_ms
        self._slowdowns.append(self._slowdown(sample))

        # After a stall of this process, tokens arrive in a burst. So only the slowest of three samples is learned.
        if len(self._latest) == self._latest.maxlen:
            slowest = max(self._latest, key=lambda each: (self._slowdown(each), each.step_ms))
            if self._slowdown(slowest) < _BASELINE_RATIO:
                self._baselines.append(slowest)

    def _slowdown(self, sample: _Sample) -> float:
        """Return a sample's time divided by the most that the baselines allow, or 0 without any baseline."""
        return sample.step_ms / min((baseline.limit_ms(sample) for baseline in self._baselines), default=math.inf)
