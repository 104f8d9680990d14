"""Feed vLLM's steps and queue into the cost model that all engines use. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence

from segue_worker.engines.costs import Backlog, StepCosts
from segue_worker.engines.paged.scheduler import steps_until_free_lane
from segue_worker.engines.step_log import StepLog, TimedStep
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.job import WAITING_STAGES, JobStage, JobTable

_BATCH_SIZE_BITS = 3  # The significant bits that a batch size keeps when it is rounded.


def record_step(costs: StepCosts, log: StepLog, events: Sequence[protocol.Event], jobs: JobTable) -> None:
    """Learn from the step that an update reports, if any, and add to the `tokens_ahead` of its prefilling jobs."""
    step = next((event for event in events if isinstance(event, protocol.Stepped)), None)
    if step is None or step.prefill_tokens == step.decoding_jobs == 0:
        return

    # Time that a job spends behind other prompts in the same step counts as queueing, not as its own prefill.
    prefills = [event for event in events if isinstance(event, protocol.Prefilled)]
    tokens_ahead = 0
    for prefill in prefills:
        jobs[prefill.job].tokens_ahead += tokens_ahead
        tokens_ahead += prefill.num_tokens
    costs.record(
        step.ms,
        decodes=_round_batch_size(step.decoding_jobs),
        prefill_tokens=step.prefill_tokens,
        context=max((prefill.end for prefill in prefills), default=0),
        first_token=any(prefill.end >= len(jobs[prefill.job].request.tokens) for prefill in prefills),
    )
    if not any(jobs[prefill.job].image_task or jobs[prefill.job].request.scores_prompt for prefill in prefills):
        positions = [range(prefill.end - prefill.num_tokens, prefill.end) for prefill in prefills]
        log.add(TimedStep(step.ms, step.decoding_jobs, positions))


class QueuePredictor:
    """Predicts how long a new request would wait before its prefill starts.

    It waits for the remaining prefills, and then for as many decode steps as it takes for a lane to become free. Every
    offer asks for this several times, so the decoding jobs are visited only if all lanes are taken, and then only once
    between two calls of `invalidate`.
    """

    def __init__(self, costs: StepCosts, jobs: JobTable, lanes: int) -> None:
        self._costs = costs
        self._jobs = jobs
        self._lanes = lanes
        self._remaining_tokens: list[int] | None = None  # The predicted output of each running job, shortest first.

    def invalidate(self) -> None:
        """Record that jobs may have started, generated tokens or ended."""
        self._remaining_tokens = None

    def predict_ms(self, step_elapsed_ms: float) -> float:
        """Return the wait, given the time for which the current step has already run."""
        waiting = self._jobs.oldest_first(*WAITING_STAGES)
        prefilling = self._jobs.at(JobStage.PREFILLING)
        decoding = len(self._jobs.at(JobStage.DECODING))
        running = len(prefilling) + decoding
        backlog = Backlog(
            decoding=decoding,
            prefilling=[range(job.computed, len(job.tokens)) for job in prefilling],
            waiting=[range(job.start, len(job.tokens)) for job in waiting],
            step_elapsed_ms=step_elapsed_ms if running else 0.0,
        )
        backlog_ms = self._costs.backlog_ms(backlog)
        if running + len(waiting) < self._lanes:
            return backlog_ms

        # The waiting jobs and the new one can take only the lanes that become free first.
        ending_first = self._sorted_remaining_tokens()[: len(waiting) + 1]
        lanes = len(ending_first) + max(0, self._lanes - running)
        steps = steps_until_free_lane(ending_first, [job.request.predicted_tokens() for job in waiting], lanes)
        return backlog_ms + steps * self._costs.decode_ms(self._lanes)

    def _sorted_remaining_tokens(self) -> list[int]:
        if self._remaining_tokens is None:
            running = (*self._jobs.at(JobStage.PREFILLING), *self._jobs.at(JobStage.DECODING))
            self._remaining_tokens = sorted(job.request.predicted_tokens(job.generated) for job in running)
        return self._remaining_tokens


def _round_batch_size(size: int) -> int:
    """Round up to one of four sizes per doubling. Every heartbeat lists the sizes, and a GPU has up to 1,024.

    >>> [_round_batch_size(size) for size in (7, 9, 100)]
    [7, 10, 112]
    """
    unit = 1 << max(0, size.bit_length() - _BATCH_SIZE_BITS)
    return math.ceil(size / unit) * unit
