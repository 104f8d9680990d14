"""The continuous batching loop: the only thread that runs the model.

`NativeEngine` submits and cancels jobs from the event loop. Each iteration of `DeviceLoop._run` then does this:

    end the cancelled jobs
    move waiting jobs into free lanes
    run one step:
        choose the batch among the lanes that are `ready`
        map pages for its tokens
        run the forward pass
        sample
    pass the events to the sink

A job that has used up its reservation sits out until the worker extends it and calls `wake`. Every job ends with
exactly one `JobEnded`, after which the loop no longer touches its pages.

Errors are handled in three stages:

1. An error in a job's page tables, logits or grammar fails that job. An error in the forward pass fails its batch.
2. Unless the request was invalid, the loop then tests the device.
3. If that test fails, or anything else raises, the loop cancels all jobs and crashes its thread. That stops the worker.
"""

from __future__ import annotations

import itertools
import logging
import math
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import NamedTuple

import torch
from llguidance import LLTokenizer
from torch import Tensor

from segue.protocol.common import AssignmentId
from segue_worker.engines.base import (
    NAN_ERROR,
    EngineEvent,
    EngineFailed,
    EventSink,
    InvalidJobError,
    JobEnded,
    JobStarted,
    PrefillFinished,
    PrefillProgress,
)
from segue_worker.engines.costs import Backlog, StepCosts
from segue_worker.engines.grammar import MASK_WAIT_S, Grammar, validate_grammar
from segue_worker.engines.native.attention.backend import StepState
from segue_worker.engines.native.attention.kv_cache import KVCache
from segue_worker.engines.native.attention.step import PageTables, Step, TokenSpan, build_step, first_page
from segue_worker.engines.native.model.load import LoadedModel
from segue_worker.engines.native.runtime.errors import JobRejectedError, NotFiniteError
from segue_worker.engines.native.runtime.health import check_device
from segue_worker.engines.native.runtime.lanes import Lane
from segue_worker.engines.native.runtime.sampling import Sampler
from segue_worker.engines.paged.job import Job
from segue_worker.engines.paged.scheduler import Batch, BatchLimits, free_lanes, schedule, steps_until_free_lane
from segue_worker.engines.step_log import StepLog, TimedStep
from segue_worker.engines.validation import validate_prompt_logprobs, validate_sampling, validate_tokens

_log = logging.getLogger(__name__)


class _WaitingJob(NamedTuple):
    """A submitted job that has no lane yet."""

    job: Job
    sampler: Sampler


class _SpanOutput(NamedTuple):
    """The result of a forward pass for one span.

    Attributes:
        has_nan: Whether the hidden state of any of its tokens, or its logits, contain NaN.
        logits: Float32 `[vocab]` on the device, or None if the span ends in the middle of a prompt.
        argmax: The index of the largest logit, if there are logits.
    """

    has_nan: bool
    logits: Tensor | None = None
    argmax: int = 0


class DeviceLoop:
    """Runs jobs on a model from `start` until `close`. The public methods may be called from any thread.

    Args:
        model: The weights, already on the device.
        kv: The KV cache tensors, on the same device.
        limits: Maximum sequences and tokens in one step.
        sink: Receives the events, on the loop's thread.
        max_context: Maximum tokens of prompt plus output.
        threads: PyTorch compute threads on a CPU; 0 keeps the default.
        max_jobs: Maximum running and waiting jobs.
        tokenizer: The model's tokenizer, for llguidance. Without it, requests with a grammar are invalid.
    """

    def __init__(
        self,
        model: LoadedModel,
        kv: KVCache,
        limits: BatchLimits,
        sink: EventSink,
        *,
        max_context: int,
        threads: int = 0,
        max_jobs: int = 64,
        tokenizer: LLTokenizer | None = None,
    ) -> None:
        if max_context > model.descriptor.max_context:
            raise ValueError(f"max_context={max_context} exceeds the model's limit of {model.descriptor.max_context}")
        self._model = model
        self._kv = kv
        self._limits = limits
        self._sink = sink
        self._max_context = max_context
        self._threads = threads
        self._max_jobs = max_jobs
        self._tokenizer = tokenizer
        # With a thread per lane, one slow grammar does not delay the masks of other jobs.
        self._grammar_threads = ThreadPoolExecutor(limits.lanes, thread_name_prefix="grammar")
        self._thread = threading.Thread(target=self._run, name="device-loop", daemon=True)
        # Counts the model layers of all forward passes. The worker's watchdog reads it to tell a slow step from a hang.
        self.layers_started = 0

        # Used only by the loop's thread.
        self._device_tables = PageTables(
            kv.layout, model.descriptor.windows, limits.lanes, max_context, kv.page_size, model.device
        )
        self._admission_order = itertools.count()
        self._job_errors: list[Exception] = []  # The current iteration's failures that could be the device's fault.

        # Shared between threads. The lock is reentrant, and is never held during device work.
        self._lock = threading.Condition()
        self._waiting: dict[AssignmentId, _WaitingJob] = {}  # In order of submission.
        self._cancelled: set[AssignmentId] = set()  # Jobs to end before the next step.
        self._closing = False

        # Written under the lock by the loop's thread, which may therefore read them without it.
        self._lanes: dict[int, Lane] = {}  # The running jobs, by lane index.
        self._costs = StepCosts(limits.tokens, warming_up=True)
        self._step_started_s: float | None = None  # None between steps.
        self.steps = StepLog()

    def start(self) -> None:
        self._thread.start()

    def submit(self, job: Job) -> None:
        """Queue a job.

        Raises:
            InvalidJobError: If no worker could run the request.
            JobRejectedError: If the job does not fit, or the loop is full or closed.
        """
        request = job.request
        self._validate(job)
        # Replaying a resumed job's output into its sampler can be slow, so it is done on the caller's thread.
        sampler = Sampler(request.sampling, request.tokens, request.output_start, request.choice_index)
        with self._lock:
            assignments = self._assignments()
            if self._closing:
                raise JobRejectedError("the worker is shutting down; retry on another worker")
            if job.assignment in assignments:
                raise JobRejectedError(f"job {job.assignment!r} was already submitted; assignment ids must be unique")
            if len(assignments) >= self._max_jobs:
                raise JobRejectedError(f"the engine is full with {self._max_jobs} jobs; retry when one has ended")
            self._waiting[job.assignment] = _WaitingJob(job, sampler)
            self._lock.notify()

    def cancel(self, assignment: AssignmentId) -> None:
        """End a job before the next step. Unknown and ended jobs are ignored."""
        with self._lock:
            if assignment in self._assignments():
                self._cancelled.add(assignment)
                self._lock.notify()

    def wake(self) -> None:
        """Continue the jobs whose reservations have grown."""
        with self._lock:
            self._lock.notify()

    def finish_warm_up(self) -> None:
        """Start averaging step times instead of keeping the fastest, and start testing the device after failures."""
        with self._lock:
            self._costs.warming_up = False

    def forget_costs(self) -> None:
        """Let the next step replace the measured costs."""
        with self._lock:
            self._costs.is_outdated = True

    def costs(self) -> StepCosts:
        """Return a copy of the measured costs."""
        with self._lock:
            return self._costs.copy()

    def queue_ms(self, upcoming: Sequence[int] = (), upcoming_steps: Sequence[int] = ()) -> float:
        """Predict a new job's wait: the time for all earlier prompts, plus the time until a lane is free.

        Args:
            upcoming: The prefill lengths of admitted jobs that have not been passed to `submit` yet.
            upcoming_steps: Their predicted output tokens.
        """
        with self._lock:
            costs = self.costs()
            started_s = self._step_started_s
            lanes = list(self._lanes.values())
            waiting = [entry.job for entry in self._waiting.values()]

        # Each prompt is described by the range of positions that it has yet to compute.
        running_prompts = [range(lane.computed, len(lane.tokens)) for lane in lanes if lane.pending > 1]
        waiting_prompts = [range(job.cached_tokens, len(job.request.tokens)) for job in waiting]
        waiting_prompts += [range(length) for length in upcoming]
        decoding = len(lanes) - len(running_prompts)
        backlog = Backlog(
            decoding=decoding,
            prefilling=running_prompts,
            waiting=waiting_prompts,
            step_elapsed_ms=0.0 if started_s is None else (time.perf_counter() - started_s) * 1e3,
            prefill_budget=_prefill_budget(costs, lanes) if decoding else None,
        )
        wait_ms = costs.backlog_ms(backlog)

        if lanes and len(lanes) + len(waiting) + len(upcoming_steps) >= self._limits.lanes:
            running_steps = [lane.job.request.predicted_tokens(lane.generated) for lane in lanes]
            waiting_steps = [*(job.request.predicted_tokens() for job in waiting), *upcoming_steps]
            steps = steps_until_free_lane(running_steps, waiting_steps, self._limits.lanes)
            wait_ms += steps * costs.decode_ms(self._limits.lanes)
        return wait_ms

    def close(self, timeout_s: float = 30.0) -> None:
        """Cancel all jobs and stop the thread. Raises `TimeoutError` if the current step does not end in time."""
        with self._lock:
            self._closing = True
            self._lock.notify()
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
            if self._thread.is_alive():
                raise TimeoutError(f"the current step did not finish within {timeout_s} s; check the device")

    def _assignments(self) -> list[AssignmentId]:
        """List the running and waiting jobs. The caller holds the lock."""
        return [*(lane.job.assignment for lane in self._lanes.values()), *self._waiting]

    def _validate(self, job: Job) -> None:
        """Raise `InvalidJobError` for an invalid request, and `JobRejectedError` if it does not suit its pages."""
        request = job.request
        length = len(job.request.tokens)
        vocab = self._model.descriptor.vocab
        if not 0 <= job.cached_tokens < length:
            raise JobRejectedError(f"{job.cached_tokens} of {length} tokens are cached; the last must be computed")
        # The last output token is never computed, so the reservation is for `max_end + 1` tokens.
        if request.max_new_tokens < 1 or job.pages.max_end >= self._max_context:
            raise JobRejectedError(
                f"max_new_tokens={request.max_new_tokens} must be positive, and the {job.pages.max_end + 1} reserved "
                f"tokens must fit the context of {self._max_context}"
            )
        if not 0 <= request.output_start <= length:
            raise JobRejectedError(f"output_start={request.output_start} is outside the {length} tokens")
        validate_tokens(request.tokens, vocab)

        # Full-attention groups must already have all their pages. Sliding-window groups get theirs step by step.
        needed = math.ceil(job.pages.max_end / self._kv.page_size)
        for group in self._kv.layout.groups:
            mapped = len(job.pages.tables.get(group.name, ()))
            if group.window is None and mapped < needed:
                raise JobRejectedError(f"group {group.name} has {mapped} of the {needed} pages the job needs")

        validate_sampling(request.sampling, vocab)
        validate_prompt_logprobs(request)
        if request.sampling.grammar:
            validate_grammar(request, self._tokenizer)

    # --- The loop's thread ---

    def _run(self) -> None:
        """Run iterations until `close`, or until an error that no single job can be blamed for."""
        if self._threads:
            torch.set_num_threads(self._threads)
        unsent: list[EngineEvent] = []  # The events that must still go out if the device test raises.
        try:
            with torch.inference_mode(), _compute_stream(self._model.device):
                while self._wait_for_work():
                    cancellations = self._end_cancelled_jobs()
                    failed_starts = self._fill_lanes()
                    step_events = self._run_step()

                    # The events wait for the device test, because `EngineFailed` must precede the jobs' ends.
                    unsent = [*cancellations, *failed_starts, *step_events]
                    self._test_device_after_errors()
                    self._emit(unsent)
                    unsent = []
        except BaseException:
            self._emit([EngineFailed(), *unsent])
            raise
        finally:
            self._shut_down()

    def _wait_for_work(self) -> bool:
        """Block while no job can start, advance or end. Return False once the loop is closing."""

        def has_work() -> bool:
            can_start = bool(self._waiting) and len(self._lanes) < self._limits.lanes
            return can_start or bool(self._cancelled) or any(lane.has_capacity for lane in self._lanes.values())

        with self._lock:
            self._lock.wait_for(lambda: self._closing or has_work())
            return not self._closing

    def _test_device_after_errors(self) -> None:
        """If a job has failed in this iteration, run a test prompt. Raises `DeviceFailedError` if that fails too."""
        if self._job_errors and not self._costs.warming_up:  # A failed warm-up already aborts startup.
            check_device(self._model, self._job_errors)
        self._job_errors.clear()

    def _shut_down(self) -> None:
        """Refuse new jobs, and end all remaining jobs as cancelled."""
        with self._lock:
            self._closing = True
            self._cancelled.update(self._assignments())
        self._emit(self._end_cancelled_jobs())
        self._grammar_threads.shutdown(wait=False, cancel_futures=True)

    def _emit(self, events: Sequence[EngineEvent]) -> None:
        if events:
            self._sink(events)

    # --- Starting and ending jobs ---

    def _fill_lanes(self) -> list[JobEnded]:
        """Move waiting jobs into free lanes, and return the events of the jobs that failed to start."""
        with self._lock:
            waiting = list(self._waiting.values())
        if not waiting:
            return []

        failures = []
        for index, (job, sampler) in zip(free_lanes(self._lanes, self._limits.lanes), waiting, strict=False):
            try:
                grammar = self._start_grammar(job)
                start = self._begin_prefill(job)
                overtakes = job.request.overtakes(len(job.request.tokens) - start, self._limits.tokens)
                lane = Lane(index, job, sampler, grammar, next(self._admission_order), start, overtakes=overtakes)
            except Exception as error:
                failures.append(self._remove_failed(job, error))
                continue
            with self._lock:
                del self._waiting[job.assignment]
                self._lanes[index] = lane
        return failures

    def _start_grammar(self, job: Job) -> Grammar | None:
        """Start compiling the job's grammar in the background, if it has a grammar."""
        if not job.request.sampling.grammar or self._tokenizer is None:
            return None
        return Grammar(job.request, self._tokenizer, self._model.descriptor.vocab, self._grammar_threads)

    def _begin_prefill(self, job: Job) -> int:
        """Copy the shared pages that a job will append to, and return the position at which its prefill starts."""
        plan = job.pages.begin()
        for copy in plan.copies:
            self._kv.copy_page(copy.group, copy.source, copy.target, copy.slots)
        if not 0 <= plan.start < len(job.request.tokens):
            raise JobRejectedError(f"prefill cannot start at position {plan.start} of {len(job.request.tokens)} tokens")
        return plan.start

    def _end_cancelled_jobs(self) -> list[JobEnded]:
        with self._lock:
            cancelled = [assignment for assignment in self._assignments() if assignment in self._cancelled]
            for assignment in cancelled:
                self._remove(assignment)
        return [JobEnded(assignment, cancelled=True) for assignment in cancelled]

    def _remove_failed(self, job: Job, error: Exception) -> JobEnded:
        """Remove a job, and return its last event. Unless the request was invalid, a device test follows."""
        if not isinstance(error, InvalidJobError):
            _log.error("job %r failed", job.assignment, exc_info=error)
            self._job_errors.append(error)
        self._remove(job.assignment)
        return JobEnded.from_error(job.assignment, error)

    def _remove(self, assignment: AssignmentId) -> None:
        with self._lock:
            self._lanes = {index: lane for index, lane in self._lanes.items() if lane.job.assignment != assignment}
            self._waiting.pop(assignment, None)
            self._cancelled.discard(assignment)

    # --- One step ---

    def _run_step(self) -> list[EngineEvent]:
        """Schedule one batch, run it, and record how long it took."""
        batch = self._next_batch()
        with self._lock:
            started_s = time.perf_counter()
            self._step_started_s = started_s
        token_counts = dict.fromkeys(batch.decodes, 1) | dict(batch.prefills)  # By lane index.
        lanes = [self._lanes[index] for index in token_counts]

        # This is sent before the forward pass, because the worker measures queue time up to this event. It is sent only
        # once, because `_prepare_span` below marks each lane as started.
        self._emit([JobStarted(lane.job.assignment, lane.start) for lane in lanes if not lane.has_started])

        events: list[EngineEvent] = []
        spans: list[TokenSpan] = []
        for lane in lanes:
            try:
                spans.append(self._prepare_span(lane, token_counts[lane.index]))
            except Exception as error:
                events.append(self._remove_failed(lane.job, error))

        # Decodes go longest first, so that attention can batch neighbours of similar length with little padding.
        decoding = set(batch.decodes)
        decodes = sorted((span for span in spans if span.lane in decoding), key=lambda span: -span.start)
        prefills = [span for span in spans if span.lane not in decoding]
        if spans:
            events += self._forward_and_sample(decodes, prefills)
        self._record_step(decodes, prefills, started_s)
        return self._finish_step(lanes, events)

    def _next_batch(self) -> Batch:
        """Schedule the lanes that are ready, after a short wait for their grammars' masks."""
        masks = [lane.grammar.mask for lane in self._lanes.values() if lane.grammar]
        if masks:
            wait(masks, MASK_WAIT_S)
        ready = [lane for lane in self._lanes.values() if lane.ready]
        return schedule(
            [lane.view() for lane in ready],
            limits=self._limits,
            prefill_beside_decode=_prefill_budget(self._costs, ready),
        )

    def _prepare_span(self, lane: Lane, count: int) -> TokenSpan:
        """Map pages for a lane's next `count` tokens, and upload its page tables if they have changed."""
        if lane.grammar is not None:
            lane.grammar.mask.result()  # Raises for an invalid grammar, before any device time is spent on it.
        span = lane.next_span(count)
        page_size = self._kv.page_size

        # A table changes when its sliding window moves to other pages, which `prepare` reports, or when the reservation
        # grows. To detect that, `lane.uploaded_end` keeps the reservation's end at the previous step, or None at first.
        max_end = lane.job.pages.max_end
        changed_groups = lane.job.pages.prepare(span.end)
        is_new_or_grown = lane.uploaded_end != max_end
        for group in self._kv.layout.groups:
            if not is_new_or_grown and group.name not in changed_groups:
                continue
            # On CUDA an index out of range would break the whole process, so the ids are checked on the host. Only the
            # pages that the span attends to are checked, because those before a sliding window may be unmapped.
            table = lane.job.pages.tables[group.name]
            first = first_page(group, span.start, page_size)
            stop = math.ceil(span.end / page_size)
            self._kv.check_range(group.name, table[first:stop], span.end - first * page_size)
            self._device_tables.upload(lane.index, group.name, table)

        # Attention multiplies the unused slots of the last page by zero. NaN from its previous user would spread.
        enters_page = (span.end - 1) // page_size != (span.start - 1) // page_size
        if enters_page or not lane.has_started:
            for group in self._kv.layout.groups:
                self._kv.zero_rest_of_page(group.name, lane.job.pages.tables[group.name], span.end)
        lane.uploaded_end = max_end  # This also makes `lane.has_started` true.
        return span

    def _forward_and_sample(self, decodes: Sequence[TokenSpan], prefills: Sequence[TokenSpan]) -> list[EngineEvent]:
        """Run the forward pass, advance each lane, and sample where a lane has reached its last token."""
        spans = [*decodes, *prefills]
        try:
            outputs = self._forward(decodes, prefills)
        except Exception as error:
            return [self._remove_failed(self._lanes[span.lane].job, error) for span in spans]

        # Each lane adds up the tokens of the prompts that precede it in its steps. `_with_timings` reports the time for
        # those tokens as queueing, so that routers do not mistake it for this prompt's own prefill.
        tokens_ahead = 0
        for span in prefills:
            self._lanes[span.lane].tokens_ahead += tokens_ahead
            tokens_ahead += len(span.tokens)

        events: list[EngineEvent] = []
        for span, output in zip(spans, outputs, strict=True):
            lane = self._lanes[span.lane]
            if output.has_nan:
                events.append(self._remove_failed(lane.job, NotFiniteError(NAN_ERROR)))
                continue
            lane.computed = span.end
            if output.logits is not None:
                events += self._sample(lane, output.logits, output.argmax)
            else:
                events.append(PrefillProgress(lane.job.assignment, span.end))
        return events

    def _forward(self, decodes: Sequence[TokenSpan], prefills: Sequence[TokenSpan]) -> list[_SpanOutput]:
        """Run the model, and return the output of each decode and then of each prefill.

        This waits for the device, because the step's events promise that its KV cache is complete.
        """
        spans = [*decodes, *prefills]
        step = build_step(self._device_tables, decodes, prefills, self._model.dtype)
        hidden = self._model.hidden(StepState(step, self._kv, self._count_layer))  # [tokens, hidden]
        self._score_prompts(spans, hidden)

        # Each `tolist` waits for the device, so it is called on the whole batch and not for each span.
        output_by_lane = self._compute_logits(spans, step, hidden)
        token_has_nan = hidden.amax(dim=1).isnan().tolist()  # A maximum is NaN if any of its inputs is.

        outputs = []
        offset = 0
        for span in spans:
            output = output_by_lane[span.lane] if span.needs_logits else _SpanOutput(has_nan=False)
            if any(token_has_nan[offset : offset + len(span.tokens)]):
                output = output._replace(has_nan=True)
            outputs.append(output)
            offset += len(span.tokens)
        return outputs

    def _compute_logits(self, spans: Sequence[TokenSpan], step: Step, hidden: Tensor) -> dict[int, _SpanOutput]:
        """Return the output of each span that `needs_logits`, by lane index. Its `has_nan` covers only the logits."""
        lanes = [span.lane for span in spans if span.needs_logits]
        if not lanes:
            return {}
        logits = self._model.logits(hidden.index_select(0, step.logits_indices))  # [len(lanes), vocab]
        max_logits, argmaxes = logits.max(dim=1)
        rows = zip(lanes, logits, max_logits.tolist(), argmaxes.tolist(), strict=True)
        return {
            lane: _SpanOutput(has_nan=math.isnan(max_logit), logits=lane_logits, argmax=argmax)
            for lane, lane_logits, max_logit, argmax in rows
        }

    def _count_layer(self) -> None:
        self.layers_started += 1

    def _score_prompts(self, spans: Sequence[TokenSpan], hidden: Tensor) -> None:
        """Collect prompt logprobs from the step's `[tokens, hidden]` states, for the jobs that have requested them."""
        offset = 0
        for span in spans:
            scorer = self._lanes[span.lane].scorer
            if scorer:
                scorer.add(hidden[offset : offset + len(span.tokens)], self._model.logits)
            offset += len(span.tokens)

    def _sample(self, lane: Lane, logits: Tensor, argmax: int) -> list[EngineEvent]:
        """Sample a token, append it to the lane, and return the events. The first token also ends the prefill."""
        try:
            events = lane.sample(logits, argmax)
        except Exception as error:
            return [self._remove_failed(lane.job, error)]
        if lane.generated == 1:
            events.insert(0, PrefillFinished(lane.job.assignment, computed_tokens=lane.computed - lane.start))
        return events

    def _record_step(self, decodes: Sequence[TokenSpan], prefills: Sequence[TokenSpan], started_s: float) -> None:
        """Log the step's duration, and update the cost estimates with it."""
        ms = (time.perf_counter() - started_s) * 1e3
        if not any(lane.scorer and not lane.generated for lane in self._lanes.values()):
            self.steps.add(TimedStep(ms, len(decodes), [range(span.start, span.end) for span in prefills]))
        with self._lock:
            if decodes or prefills:
                self._costs.record(
                    ms,
                    decodes=len(decodes),
                    prefill_tokens=sum(len(span.tokens) for span in prefills),
                    context=max((span.end for span in prefills), default=0),
                    first_token=any(span.needs_logits for span in prefills),
                )
            self._step_started_s = None

    def _finish_step(self, lanes: Sequence[Lane], events: Sequence[EngineEvent]) -> list[EngineEvent]:
        """Report the lanes' progress to the page pool, free the lanes of ended jobs, and return the final events."""
        for lane in lanes:
            if lane.index in self._lanes:  # A failed job is gone, and its KV must not enter the prefix cache.
                lane.job.pages.computed(lane.computed)
        for event in events:
            if isinstance(event, JobEnded):
                self._remove(event.assignment)

        # The timings come last, because they depend on the updated costs and on the jobs that remain.
        lane_of = {lane.job.assignment: lane for lane in lanes}
        return [
            self._with_timings(event, lane_of[event.assignment]) if isinstance(event, PrefillFinished) else event
            for event in events
        ]

    def _with_timings(self, event: PrefillFinished, lane: Lane) -> PrefillFinished:
        """Add estimates of the time since `JobStarted` that was not this prompt's own prefill.

        `first_token_ms` is the sampling of its first token, priced as a decode step. `queued_ms` is the prefill of the
        prompts that came before it in the same steps. It does not include the wait for a lane.
        """
        decoding = [other for other in self._lanes.values() if other.pending == 1]
        # The other prompts' tokens are priced as if they were the last `tokens_ahead` tokens of this prompt.
        return replace(
            event,
            first_token_ms=self._costs.decode_ms(len(decoding)),
            queued_ms=self._costs.prefill_ms(lane.computed - lane.tokens_ahead, lane.computed),
        )


def _prefill_budget(costs: StepCosts, lanes: Sequence[Lane]) -> int:
    """Return how many prompt tokens a step may compute beside the lanes that decode."""
    positions = [lane.computed for lane in lanes if lane.pending > 1]
    return costs.prefill_budget(max(positions, default=0), decodes=len(lanes) - len(positions))


def _compute_stream(device: torch.device) -> AbstractContextManager[object]:
    """On CUDA, switch to a stream that has priority over KV cache transfers."""
    if device.type != "cuda":
        return nullcontext()
    torch.cuda.synchronize(device)  # The weights and the zeroed pages were written on the default stream.
    return torch.cuda.stream(torch.cuda.Stream(device, priority=-1))  # type: ignore[no-untyped-call]
