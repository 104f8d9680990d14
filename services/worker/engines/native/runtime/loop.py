"""The device loop: the one thread that submits work to the device.

Each turn it takes the commands that arrived (jobs, cancels), lets the pure policy (`scheduler`) choose the next batch,
runs one forward pass over its rows, draws the tokens and hands the turn's events to the sink. Nothing else runs on this
thread: no storage, no network, no waiting but for work. Commands take effect between iterations, so a cancelled job's
pages are untouched from its JobEnded event on.

A job ends with exactly one JobEnded. An error in a forward pass fails the jobs of that batch
alone; a row of NaN, or an error of a job's page tables or grammar, fails that job alone. After any failed job
the loop checks the device (`health`). A failed check, or any other error (the sink's included), closes the loop and
crashes its thread, which stops the worker.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from libs.controller.protocol import AssignmentId
from services.worker.engines.base import (
    EngineEvent,
    EventSink,
    JobEnded,
    JobStarted,
    PrefillFinished,
)
from services.worker.engines.native.model.load import LoadedModel
from services.worker.engines.native.runtime.attention import StepState
from services.worker.engines.native.runtime.errors import (
    NotFiniteError,
    RuntimeClosedError,
    RuntimeFullError,
    RuntimeRefusalError,
)
from services.worker.engines.native.runtime.grammars import MaskFactory, mask_of
from services.worker.engines.native.runtime.health import check_device
from services.worker.engines.native.runtime.kv import KVStore
from services.worker.engines.native.runtime.lanes import Lane
from services.worker.engines.native.runtime.measurements import (
    Measurements,
    Meter,
    prefill_timings,
    prompts_ms,
    step_ms,
)
from services.worker.engines.native.runtime.sampling import SamplerState, Sampling, token_logprobs
from services.worker.engines.native.runtime.step import PageTables, Span, build_step, first_page
from services.worker.engines.paged.job import Job
from services.worker.engines.paged.scheduler import Budgets, LaneView, plan

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Submitted:
    job: Job
    sampler: SamplerState

    @property
    def pending(self) -> int:
        return self.job.prefill_tokens


@dataclass(frozen=True, slots=True)
class _Cancel:
    key: AssignmentId


class DeviceLoop:
    """Runs jobs on a loaded model and its KV store. Runs from `start()` to `close()`.

    threads: compute threads of the device loop on a CPU; 0 leaves the library's default. max_jobs bounds what it holds.
    """

    def __init__(
        self,
        model: LoadedModel,
        kv: KVStore,
        budgets: Budgets,
        sink: EventSink,
        *,
        max_context: int,
        threads: int = 0,
        max_jobs: int = 64,
        grammars: Mapping[str, MaskFactory] | None = None,
    ) -> None:
        if max_context > model.descriptor.max_context:
            raise RuntimeRefusalError(f"max_context={max_context} is above the model's {model.descriptor.max_context}")
        self._model = model
        self._kv = kv
        self._budgets = budgets
        self._sink = sink
        self._max_context = max_context
        self._threads = threads
        self._max_jobs = max_jobs
        self._tables = PageTables(kv.layout, budgets.lanes, max_context, kv.page_size, model.device)
        self._grammars = grammars or {}
        self._errors: list[Exception] = []
        self._admissions = 0
        self._lock = threading.Lock()
        # Changed under the lock, by the loop's thread alone; so that thread may read them without it.
        self._lanes: dict[int, Lane] = {}
        self._waiting: deque[_Submitted] = deque()
        self._meter = Meter(warming=True)
        self._began = 0.0  # of the iteration under way, by perf_counter; 0 = none
        # Changed by any thread, under the lock.
        self._wake = threading.Condition(self._lock)
        self._commands: deque[_Submitted | _Cancel] = deque()
        self._held: set[AssignmentId] = set()
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="device-loop", daemon=True)

    def start(self) -> None:
        """Starts the thread; once."""
        self._thread.start()

    def submit(self, job: Job) -> None:
        """Queues a job. Raises RuntimeRefusalError, RuntimeFullError, RuntimeClosedError, or what its mask raises."""
        request, sampling = job.request, Sampling.from_request(job.request.sampling)
        self._validate(job)
        sampling.validate(self._model.descriptor.vocab)
        mask = mask_of(request.sampling.grammar, self._grammars)
        # Replaying a long output into the sampler is the caller's time, not the loop's.
        sampler = SamplerState(sampling, request.tokens, request.output_start, request.choice_index, mask)
        with self._wake:
            if self._closing:
                raise RuntimeClosedError(f"job {job.assignment!r} came after the device loop was closed")
            if job.assignment in self._held:
                raise RuntimeRefusalError(
                    f"job {job.assignment!r} is already held: keys must be unique among running jobs"
                )
            if len(self._held) >= self._max_jobs:
                raise RuntimeFullError(f"{self._max_jobs} jobs are held: submit when one has ended")
            self._held.add(job.assignment)
            self._commands.append(_Submitted(job, sampler))
            self._wake.notify()

    def _validate(self, job: Job) -> None:
        """Raise RuntimeRefusalError for a job that could not run to its end."""
        request, length, vocab = job.request, len(job.request.tokens), self._model.descriptor.vocab
        if not 0 <= job.cached_tokens < length:
            raise RuntimeRefusalError(f"{job.cached_tokens} of {length} tokens are cached; the last must be computed")
        if request.max_new_tokens < 1 or length + request.max_new_tokens > self._max_context:
            raise RuntimeRefusalError(
                f"max_new_tokens={request.max_new_tokens} must be positive and, with {length} prompt tokens, "
                f"fit the context of {self._max_context}"
            )
        if not 0 <= request.output_start <= length:
            raise RuntimeRefusalError(f"output_start={request.output_start} is outside the {length} tokens")
        if not (min(request.tokens) >= 0 and max(request.tokens) < vocab):
            bad = next(token for token in request.tokens if not 0 <= token < vocab)
            raise RuntimeRefusalError(f"token id {bad} is outside the vocabulary of {vocab}")
        needed = -(-(length + request.max_new_tokens - 1) // self._kv.page_size)
        for group in self._kv.layout.groups:
            mapped = len(job.pages.tables.get(group.name, ()))
            if group.window is None and mapped < needed:
                raise RuntimeRefusalError(f"group {group.name} has {mapped} of the {needed} pages the job needs")

    def cancel(self, key: AssignmentId) -> None:
        """Ends a job at the next iteration boundary with JobEnded. Ignored where the job is unknown or has ended."""
        with self._wake:
            if key in self._held:
                self._commands.append(_Cancel(key))
                self._wake.notify()

    def measurements(self) -> Measurements:
        """A snapshot."""
        with self._lock:
            lanes = list(self._lanes.values())
            queued = [*self._waiting, *(command for command in self._commands if isinstance(command, _Submitted))]
            waiting = [(entry.pending, len(entry.job.request.tokens)) for entry in queued]
            prefilling = [(lane.pending, len(lane.tokens)) for lane in lanes if lane.pending > 1]
            meter = self._meter
            return Measurements(
                iterations=meter.iterations,
                primed_rows=meter.primed_rows,
                decode_rows=meter.decode_rows,
                prompt_rows=meter.prompt_rows,
                tokens=meter.tokens,
                decode_step_ms=dict(meter.decode_step_ms),
                prefill_token_ms=dict(meter.prefill_token_ms),
                prefill_beside_decode_token_ms=dict(meter.prefill_beside_decode_token_ms),
                decoding_lanes=len(lanes) - len(prefilling),
                prefilling_lanes=len(prefilling),
                waiting_jobs=len(waiting),
                pending_prompts=(*prefilling, *waiting),
                elapsed_ms=(time.perf_counter() - self._began) * 1e3 if self._began else 0.0,
                running_budgets=tuple(lane.job.request.max_new_tokens - lane.generated for lane in lanes),
                waiting_budgets=tuple(entry.job.request.max_new_tokens for entry in queued),
            )

    def warmed(self) -> None:
        """What runs from now on is work: see `measurements`."""
        with self._lock:
            self._meter.warming = False

    def close(self, timeout_s: float = 30.0) -> None:
        """Ends the loop at the next iteration boundary; whatever it held ends with JobEnded. Raises TimeoutError."""
        with self._wake:
            self._closing = True
            self._wake.notify()
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
            if self._thread.is_alive():
                raise TimeoutError(f"the device loop did not reach an iteration boundary within {timeout_s} s")

    # What follows runs on the loop's thread.

    def _run(self) -> None:
        if self._threads:
            torch.set_num_threads(self._threads)
        try:
            with torch.inference_mode(), _own_stream(self._model.device):
                while self._turn():
                    pass
        except Exception:
            # End the remaining jobs now, so that routers can resume them on other workers.
            with self._wake:
                self._closing = True
            self._turn()
            raise

    def _turn(self) -> bool:
        """One iteration, waiting for work where there is none; False once the loop is closed."""
        with self._wake:
            while not (self._commands or self._closing or self._lanes or self._waiting):
                self._wake.wait()
            events = self._take_commands()
            closing = self._closing
            if closing:
                events += self._quiesce_all()
        if not closing:
            events += self._refill()
            events += self._iterate()
        if events:
            self._sink(events)
        errors, self._errors = self._errors, []
        if errors and not self._meter.warming:  # A failed warm-up already aborts the start.
            check_device(self._model, errors)
        return not closing

    def _take_commands(self) -> list[EngineEvent]:
        events: list[EngineEvent] = []
        while self._commands:
            command = self._commands.popleft()
            if isinstance(command, _Cancel):
                events += self._quiesce(command.key)
            else:
                self._waiting.append(command)
        return events

    def _quiesce(self, key: AssignmentId) -> list[EngineEvent]:
        for lane in self._lanes.values():
            if lane.job.assignment == key:
                self._release(lane)
                return [JobEnded(key, cancelled=True)]
        for entry in self._waiting:
            if entry.job.assignment == key:
                self._waiting.remove(entry)
                self._held.discard(key)
                return [JobEnded(key, cancelled=True)]
        return []

    def _quiesce_all(self) -> list[EngineEvent]:
        keys = [lane.job.assignment for lane in self._lanes.values()] + [
            entry.job.assignment for entry in self._waiting
        ]
        return [event for key in keys for event in self._quiesce(key)]

    def _release(self, lane: Lane) -> None:
        del self._lanes[lane.index]
        self._held.discard(lane.job.assignment)

    def _views(self) -> list[LaneView]:
        return [lane.view() for lane in self._lanes.values()]

    def _refill(self) -> list[EngineEvent]:
        """Puts queued jobs into the lanes that the policy refills."""
        events: list[EngineEvent] = []
        for index in plan(self._views(), [entry.pending for entry in self._waiting], self._budgets).refills:
            with self._lock:
                entry = self._waiting.popleft()
            job = entry.job
            try:
                begun = job.pages.begin()
                for copy in begun.copies:
                    self._kv.copy_page(copy.group, copy.source, copy.target, copy.slots)
                start, length = begun.start, len(job.request.tokens)
                if not 0 <= start < length:
                    raise RuntimeRefusalError(f"job {job.assignment!r} was to begin at {start} of {length} tokens")
            except Exception as error:  # the page tables' own error: this job's alone
                _log.exception("job %r could not begin", job.assignment)
                events.append(self._fail_job(job, error))
                with self._lock:
                    self._held.discard(job.assignment)
                continue
            with self._lock:
                self._lanes[index] = Lane(index, job, entry.sampler, self._admissions, start)
            self._admissions += 1
        return events

    def _iterate(self) -> list[EngineEvent]:
        self._began = began = time.perf_counter()
        batch = plan(self._views(), (), self._budgets)
        shares = [*((index, 1) for index in batch.decodes), *batch.prompts]
        lanes = {self._lanes[index].job.assignment: self._lanes[index] for index, _ in shares}
        # Sent before the forward pass, because the worker measures queue time up to this event.
        if started := [JobStarted(key, lane.start) for key, lane in lanes.items() if not lane.primed]:
            self._sink(started)
        events, spans, primed = self._prepare(shares)
        decodes = sorted((span for span in spans if span.lane in batch.decodes), key=lambda span: -span.start)
        prompts = [span for span in spans if span.lane not in batch.decodes]
        if spans:
            events += self._forward(decodes, prompts)
        elapsed_ms = (time.perf_counter() - began) * 1e3
        ended = {event.assignment: event for event in events if isinstance(event, JobEnded)}
        for key, lane in lanes.items():
            if key not in ended or not ended[key].error:  # A failed step's KV must not enter the prefix cache.
                lane.job.pages.computed(lane.computed)
        with self._lock:
            self._began = 0.0
            self._meter.primed_rows += primed
            self._meter.tokens += sum(span.wants_logits for span in spans)
            if spans:
                rows = sum(len(span.tokens) for span in prompts)
                longest = max((span.end for span in prompts), default=0)
                drew = any(span.wants_logits for span in prompts)
                self._meter.iteration(elapsed_ms, len(decodes), rows, longest, drew=drew)
            for lane in [lane for lane in self._lanes.values() if lane.job.assignment in ended]:
                self._release(lane)
        return [
            self._with_timings(event, lanes[event.assignment]) if isinstance(event, PrefillFinished) else event
            for event in events
        ]

    def _prepare(self, shares: Sequence[tuple[int, int]]) -> tuple[list[EngineEvent], list[Span], int]:
        """Has each lane's next rows mapped; returns failures, rows to compute, and how many lanes' tables were
        uploaded.
        """
        events: list[EngineEvent] = []
        spans: list[Span] = []
        primed = 0
        for index, count in shares:
            lane = self._lanes[index]
            span = lane.span(count)
            try:
                changed = lane.job.pages.prepare(span.end)
                names = changed if lane.primed else [group.name for group in self._kv.layout.groups]
                for name in names:
                    self._tables.prime(index, name, self._checked(lane, name, span))
                lane.primed = True
                primed += bool(names)
                spans.append(span)
            except Exception as error:  # the page tables' own error: this job's alone
                _log.exception("the pages of job %r could not be prepared", lane.job.assignment)
                events.append(self._failed(span, error))
        return events, spans, primed

    def _checked(self, lane: Lane, name: str, span: Span) -> Sequence[int]:
        """A table whose entries that the span touches are pages of the store."""
        table = lane.job.pages.tables[name]
        first = first_page(self._kv.layout.group(name), span.start, self._kv.page_size)
        end = -(-span.end // self._kv.page_size)
        touched = table[first:end]
        if len(touched) < end - first or min(touched) < 0 or max(touched) >= self._kv.pages[name]:
            raise RuntimeRefusalError(
                f"rows {span.start}..{span.end - 1} of job {lane.job.assignment!r} touch pages {first}..{end - 1} "
                f"of group {name}, mapped to {list(touched)} of {self._kv.pages[name]}: map them first"
            )
        return table

    def _forward(self, decodes: Sequence[Span], prompts: Sequence[Span]) -> list[EngineEvent]:
        spans = [*decodes, *prompts]
        events: list[EngineEvent] = []
        try:
            step = build_step(self._tables, decodes, prompts, self._model.dtype)
            hidden = self._model.hidden(StepState(step, self._kv))
            wanted = [span for span in spans if span.wants_logits]
            logits = self._model.logits(hidden.index_select(0, step.logit_rows)) if wanted else None
            # The copies to the host also wait for the device: the events below promise completed state.
            top, argmax = _reduce(logits) if logits is not None else ([], [])
            if logits is None and self._model.device.type == "cuda":
                torch.cuda.current_stream(self._model.device).synchronize()
        except Exception as error:  # Fail this batch; `_turn` then checks whether the device still works.
            _log.exception("a forward pass over %d rows failed", sum(len(span.tokens) for span in spans))
            return [self._failed(span, error) for span in spans]
        row = ahead = 0
        for number, span in enumerate(spans):
            lane, before = self._lanes[span.lane], ahead
            ahead += len(span.tokens) if number >= len(decodes) else 0
            if not span.wants_logits or logits is None:
                events += lane.fed(span, before)
                continue
            try:
                if top[row] != top[row]:
                    raise NotFiniteError(f"the logits at position {len(lane.tokens)} hold NaN")
                events += self._draw(lane, span, before, logits[row], argmax[row])
            except Exception as error:  # a row's NaN, or a grammar's own error: this job's alone
                _log.exception("no token could be drawn for job %r", lane.job.assignment)
                events.append(self._failed(span, error))
            row += 1
        return events

    def _draw(self, lane: Lane, span: Span, ahead: int, logits: Tensor, argmax: int) -> list[EngineEvent]:
        token = argmax if lane.sampler.takes_argmax else lane.sampler.choose(logits, len(lane.tokens))
        alternatives = lane.sampler.sampling.logprobs
        logprobs = None if alternatives is None else token_logprobs(logits, token, alternatives)
        return [*lane.fed(span, ahead), *lane.drew(token, logprobs)]

    def _failed(self, span: Span, error: Exception) -> JobEnded:
        return self._fail_job(self._lanes[span.lane].job, error)

    def _fail_job(self, job: Job, error: Exception) -> JobEnded:
        self._errors.append(error)
        return JobEnded(job.assignment, error=str(error) or type(error).__name__)

    def _with_timings(self, event: PrefillFinished, lane: Lane) -> PrefillFinished:
        """Estimate how much of the prefill time went to the first token and to other jobs' prompts."""
        state = self.measurements()
        ahead = [(lane.rows_ahead, len(lane.job.request.tokens))]
        return replace(
            event,
            first_token_ms=step_ms(state.decode_step_ms, state.decoding_lanes),
            queued_ms=prompts_ms(prefill_timings(state), ahead, self._budgets.tokens),
        )


def _reduce(logits: Tensor) -> tuple[list[float], list[int]]:
    """Per row the largest logit (NaN where there is one) and its lowest index, on the host."""
    top, argmax = logits.max(dim=1)
    return top.tolist(), argmax.tolist()


def _own_stream(device: torch.device) -> AbstractContextManager[object]:
    """On CUDA a stream above the transfers' (lower numbers come first); elsewhere nothing."""
    if device.type != "cuda":
        return nullcontext()
    torch.cuda.synchronize(device)  # the weights and zeroed pages were written on the default stream
    return torch.cuda.stream(torch.cuda.Stream(device, priority=-1))  # type: ignore[no-untyped-call]
