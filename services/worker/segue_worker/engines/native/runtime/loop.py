"""The continuous batching loop: the only thread that runs the model.

Each iteration applies cancellations, moves waiting jobs into free lanes (batch slots), runs one forward pass over the
scheduled tokens, samples, and passes the events to the sink. Every job ends with exactly one `JobEnded`, after which
the loop no longer touches its pages.

An error in a job's page tables, logits or grammar fails that job, and an error in the forward pass fails that batch.
Unless the request was invalid, the loop then tests the device. If that test fails, or anything else raises, the loop
cancels all jobs and crashes its thread, which stops the worker.
"""

from __future__ import annotations

import itertools
import logging
import math
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import islice

import torch
from llguidance import LLTokenizer
from torch import Tensor

from segue.protocol.messages import AssignmentId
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
from segue_worker.engines.native.attention.step import PageTables, TokenSpan, build_step, first_page
from segue_worker.engines.native.model.load import LoadedModel
from segue_worker.engines.native.runtime.errors import JobRejectedError, NotFiniteError
from segue_worker.engines.native.runtime.health import check_device
from segue_worker.engines.native.runtime.lanes import Lane
from segue_worker.engines.native.runtime.sampling import Sampler
from segue_worker.engines.paged.job import Job
from segue_worker.engines.paged.scheduler import Batch, BatchLimits, schedule, steps_until_free_lane
from segue_worker.engines.validation import validate_prompt_logprobs, validate_sampling, validate_tokens

_log = logging.getLogger(__name__)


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
        tokenizer: The model's tokens. Without them, requests with a grammar are invalid.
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
        self.layers_started = 0  # Over all forward passes. Any thread may read it.
        # Used only by the loop's thread.
        self._tables = PageTables(
            kv.layout, model.descriptor.windows, limits.lanes, max_context, kv.page_size, model.device
        )
        self._admission_order = itertools.count()
        self._job_errors: list[Exception] = []
        # Shared between threads. The lock is never held during device work.
        self._lock = threading.Condition()
        self._waiting: dict[AssignmentId, tuple[Job, Sampler]] = {}
        self._cancelled: set[AssignmentId] = set()
        self._closing = False
        # Written under the lock by the loop's thread, which may therefore read them without it.
        self._lanes: dict[int, Lane] = {}
        self._costs = StepCosts(limits.tokens, warming_up=True)
        self._step_started_s = 0.0  # 0 between steps.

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
            self._waiting[job.assignment] = (job, sampler)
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

    def costs(self) -> StepCosts:
        """Return a snapshot of the measured costs."""
        with self._lock:
            return self._costs.copy()

    def queue_ms(self, upcoming: Sequence[int] = (), upcoming_steps: Sequence[int] = ()) -> float:
        """Predict a new job's wait, given the prefill lengths and output limits of unsubmitted jobs."""
        with self._lock:
            costs = self.costs()
            started_s = self._step_started_s
            lanes = list(self._lanes.values())
            waiting = [job for job, _ in self._waiting.values()]
        prefilling = [range(lane.computed, len(lane.tokens)) for lane in lanes if lane.pending > 1]
        decoding = len(lanes) - len(prefilling)
        backlog = Backlog(
            decoding=decoding,
            prefilling=prefilling,
            waiting=[*(range(job.cached_tokens, len(job.request.tokens)) for job in waiting), *map(range, upcoming)],
            step_elapsed_ms=(time.perf_counter() - started_s) * 1e3 if started_s else 0.0,
            prefill_budget=_prefill_budget(costs, lanes) if decoding else None,
        )
        wait_ms = costs.backlog_ms(backlog)
        if lanes:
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
        return [*(lane.job.assignment for lane in self._lanes.values()), *self._waiting]

    def _validate(self, job: Job) -> None:
        """Raise the errors of `submit` for a job that could not use its reservation."""
        request = job.request
        length = len(job.request.tokens)
        vocab = self._model.descriptor.vocab
        if not 0 <= job.cached_tokens < length:
            raise JobRejectedError(f"{job.cached_tokens} of {length} tokens are cached; the last must be computed")
        if request.max_new_tokens < 1 or job.pages.max_end >= self._max_context:
            raise JobRejectedError(
                f"max_new_tokens={request.max_new_tokens} must be positive, and the {job.pages.max_end + 1} reserved "
                f"tokens must fit the context of {self._max_context}"
            )
        if not 0 <= request.output_start <= length:
            raise JobRejectedError(f"output_start={request.output_start} is outside the {length} tokens")
        validate_tokens(request.tokens, vocab)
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
        if self._threads:
            torch.set_num_threads(self._threads)
        unsent: list[EngineEvent] = []
        try:
            with torch.inference_mode(), _compute_stream(self._model.device):
                while self._wait_for_work():
                    unsent = [*self._end_cancelled_jobs(), *self._fill_lanes(), *self._step()]
                    if self._job_errors and not self._costs.warming_up:  # A failed warm-up already aborts startup.
                        check_device(self._model, self._job_errors)
                    self._job_errors.clear()
                    self._emit(unsent)
                    unsent = []
        except BaseException:
            self._emit([EngineFailed(), *unsent])
            raise
        finally:
            with self._lock:
                self._closing = True
                self._cancelled.update(self._assignments())
            self._emit(self._end_cancelled_jobs())
            self._grammar_threads.shutdown(wait=False, cancel_futures=True)

    def _wait_for_work(self) -> bool:
        """Block while no job can start, advance or end. Return False once the loop is closing."""

        def has_work() -> bool:
            can_start = bool(self._waiting) and len(self._lanes) < self._limits.lanes
            return can_start or bool(self._cancelled) or any(lane.has_capacity for lane in self._lanes.values())

        with self._lock:
            self._lock.wait_for(lambda: self._closing or has_work())
            return not self._closing

    def _emit(self, events: Sequence[EngineEvent]) -> None:
        if events:
            self._sink(events)

    def _end_cancelled_jobs(self) -> list[JobEnded]:
        with self._lock:
            cancelled = [assignment for assignment in self._assignments() if assignment in self._cancelled]
            for assignment in cancelled:
                self._remove(assignment)
        return [JobEnded(assignment, cancelled=True) for assignment in cancelled]

    def _remove(self, assignment: AssignmentId) -> None:
        with self._lock:
            self._lanes = {index: lane for index, lane in self._lanes.items() if lane.job.assignment != assignment}
            self._waiting.pop(assignment, None)
            self._cancelled.discard(assignment)

    def _fail(self, job: Job, error: Exception) -> JobEnded:
        if not isinstance(error, InvalidJobError):
            _log.error("job %r failed", job.assignment, exc_info=error)
            self._job_errors.append(error)
        self._remove(job.assignment)
        return JobEnded.from_error(job.assignment, error)

    def _next_batch(self) -> Batch:
        masks = [lane.grammar.mask for lane in self._lanes.values() if lane.grammar]
        if masks:
            wait(masks, MASK_WAIT_S)
        ready = [lane for lane in self._lanes.values() if lane.ready]
        return schedule([lane.view() for lane in ready], (), self._limits, _prefill_budget(self._costs, ready))

    def _fill_lanes(self) -> list[JobEnded]:
        """Move waiting jobs into free lanes, and return the events of those that failed to start."""
        with self._lock:
            waiting = list(self._waiting.values())
        if not waiting:
            return []
        failures = []
        views = [lane.view() for lane in self._lanes.values()]
        refills = schedule(views, [job.prefill_tokens for job, _ in waiting], self._limits).refills
        for index, (job, sampler) in zip(refills, waiting, strict=False):
            try:
                lane = Lane(index, job, sampler, self._grammar(job), next(self._admission_order), self._begin(job))
            except Exception as error:
                failures.append(self._fail(job, error))
                continue
            with self._lock:
                del self._waiting[job.assignment]
                self._lanes[index] = lane
        return failures

    def _grammar(self, job: Job) -> Grammar | None:
        if not job.request.sampling.grammar or self._tokenizer is None:
            return None
        return Grammar(job.request, self._tokenizer, self._model.descriptor.vocab, self._grammar_threads)

    def _begin(self, job: Job) -> int:
        """Make a job's copy-on-write copies, and return the position at which its prefill starts."""
        plan = job.pages.begin()
        for copy in plan.copies:
            self._kv.copy_page(copy.group, copy.source, copy.target, copy.slots)
        if not 0 <= plan.start < len(job.request.tokens):
            raise JobRejectedError(f"prefill cannot start at position {plan.start} of {len(job.request.tokens)} tokens")
        return plan.start

    def _step(self) -> list[EngineEvent]:
        """Schedule one batch, run it, and record how long it took."""
        batch = self._next_batch()
        with self._lock:
            self._step_started_s = time.perf_counter()
        token_counts = dict.fromkeys(batch.decodes, 1) | dict(batch.prefills)
        lanes = {self._lanes[index].job.assignment: self._lanes[index] for index in token_counts}
        # This is sent before the forward pass, because the worker measures queue time up to this event.
        self._emit([JobStarted(key, lane.start) for key, lane in lanes.items() if lane.uploaded_end is None])
        events: list[EngineEvent] = []
        spans: list[TokenSpan] = []
        for lane in lanes.values():
            try:
                spans.append(self._prepare_span(lane, token_counts[lane.index]))
            except Exception as error:
                events.append(self._fail(lane.job, error))
        decoding = set(batch.decodes)
        decodes = sorted((span for span in spans if span.lane in decoding), key=lambda span: -span.start)
        prefills = [span for span in spans if span.lane not in decoding]
        if spans:
            events += self._execute(decodes, prefills)
        self._record_step(decodes, prefills)

        for lane in lanes.values():
            if lane.index in self._lanes:  # A failed job is gone, and its KV must not enter the prefix cache.
                lane.job.pages.computed(lane.computed)
        for event in events:
            if isinstance(event, JobEnded):
                self._remove(event.assignment)
        return [
            self._with_timings(event, lanes[event.assignment]) if isinstance(event, PrefillFinished) else event
            for event in events
        ]

    def _prepare_span(self, lane: Lane, count: int) -> TokenSpan:
        """Map pages for a lane's next `count` tokens, and upload its page tables if they have changed."""
        if lane.grammar is not None:
            lane.grammar.mask.result()  # Raises for an invalid grammar, before any device time is spent on it.
        span = lane.next_span(count)
        page_size = self._kv.page_size
        max_end = lane.job.pages.max_end
        changed = lane.job.pages.prepare(span.end)
        for group in self._kv.layout.groups:
            if lane.uploaded_end == max_end and group.name not in changed:
                continue
            # On CUDA an index out of range would break the whole process, so the ids are checked on the host.
            table = lane.job.pages.tables[group.name]
            first = first_page(group, span.start, page_size)
            stop = math.ceil(span.end / page_size)
            self._kv.check_range(group.name, table[first:stop], span.end - first * page_size)
            self._tables.upload(lane.index, group.name, table)
        lane.uploaded_end = max_end
        return span

    def _execute(self, decodes: Sequence[TokenSpan], prefills: Sequence[TokenSpan]) -> list[EngineEvent]:
        """Run the forward pass, advance each lane, and sample where a lane has reached its last token."""
        spans = [*decodes, *prefills]
        try:
            outputs, nan_rows = self._forward(decodes, prefills)
        except Exception as error:
            return [self._fail(self._lanes[span.lane].job, error) for span in spans]
        tokens_ahead = 0
        for span in prefills:
            self._lanes[span.lane].tokens_ahead += tokens_ahead
            tokens_ahead += len(span.tokens)
        events: list[EngineEvent] = []
        for span in spans:
            lane = self._lanes[span.lane]
            logits, max_logit, argmax = next(outputs) if span.needs_logits else (None, 0.0, 0)
            if any(list(islice(nan_rows, len(span.tokens)))) or math.isnan(max_logit):
                events.append(self._fail_with_nan(lane, span))
                continue
            lane.computed = span.end
            if logits is not None:
                events += self._sample(lane, logits, argmax)
            else:
                events.append(PrefillProgress(lane.job.assignment, span.end))
        return events

    def _forward(
        self, decodes: Sequence[TokenSpan], prefills: Sequence[TokenSpan]
    ) -> tuple[Iterator[tuple[Tensor, float, int]], Iterator[bool]]:
        """Run the model, and wait for the device, because the step's events promise that its KV cache is complete.

        Returns:
            The `[vocab]` logits, their maximum and their argmax for each span that needs logits, and whether the
            model's output for each token contains NaN.
        """
        step = build_step(self._tables, decodes, prefills, self._model.dtype)
        hidden = self._model.hidden(StepState(step, self._kv, self._count_layer))
        self._score_prompts([*decodes, *prefills], hidden)
        outputs: list[tuple[Tensor, float, int]] = []
        if len(step.logit_rows):
            logits = self._model.logits(hidden.index_select(0, step.logit_rows))
            max_logits, argmax = logits.max(dim=1)
            outputs = list(zip(logits, max_logits.tolist(), argmax.tolist(), strict=True))
        return iter(outputs), iter(hidden.amax(dim=1).isnan().tolist())

    def _fail_with_nan(self, lane: Lane, span: TokenSpan) -> JobEnded:
        # Attention multiplies unused slots by zero, so the NaN would spread to the pages' next users.
        for group in self._kv.layout.groups:
            self._kv.zero(group.name, lane.job.pages.tables[group.name], span.start, span.end)
        return self._fail(lane.job, NotFiniteError(NAN_ERROR))

    def _count_layer(self) -> None:
        self.layers_started += 1

    def _score_prompts(self, spans: Sequence[TokenSpan], hidden: Tensor) -> None:
        row = 0
        for span in spans:
            scorer = self._lanes[span.lane].scorer
            if scorer:
                scorer.add(hidden[row : row + len(span.tokens)], self._model.logits)
            row += len(span.tokens)

    def _sample(self, lane: Lane, logits: Tensor, argmax: int) -> list[EngineEvent]:
        try:
            events = lane.sample(logits, argmax)
        except Exception as error:
            return [self._fail(lane.job, error)]
        if lane.generated == 1:
            events.insert(0, PrefillFinished(lane.job.assignment, lane.computed - lane.start))
        return events

    def _record_step(self, decodes: Sequence[TokenSpan], prefills: Sequence[TokenSpan]) -> None:
        with self._lock:
            if decodes or prefills:
                self._costs.record(
                    (time.perf_counter() - self._step_started_s) * 1e3,
                    decodes=len(decodes),
                    prefill_tokens=sum(len(span.tokens) for span in prefills),
                    context=max((span.end for span in prefills), default=0),
                    first_token=any(span.needs_logits for span in prefills),
                )
            self._step_started_s = 0.0

    def _with_timings(self, event: PrefillFinished, lane: Lane) -> PrefillFinished:
        """Estimate how much of the prefill time went to the first token and to other jobs' prompts."""
        decoding = sum(other.pending == 1 for other in self._lanes.values())
        return replace(
            event,
            first_token_ms=self._costs.decode_ms(decoding),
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
