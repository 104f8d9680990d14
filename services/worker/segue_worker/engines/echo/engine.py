"""The echo engine: real scheduling and paging, with a sleep in place of the forward pass.

`PagedEngine` supplies admission and the prefix cache, and `model.py` the output tokens. This file adds the step loop,
`_run`, which runs on the worker's event loop. Each iteration ends the cancelled jobs, plans a batch, sleeps for the
step's duration, and reports the jobs' progress to the page pool exactly as a real engine would.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from segue.continuation.layout import Layout
from segue.continuation.objects import ObjectView
from segue.image_rules import TextOnly
from segue.images import find_image_spans
from segue.protocol.common import NO_PROMPT_LOGPROBS, AssignmentId, FinishReason
from segue.protocol.worker_messages import DecodeCost, PrefillCost
from segue.supervision import spawn
from segue_worker.engines.base import (
    EngineEvent,
    EngineInfo,
    InvalidJobError,
    JobEnded,
    JobStarted,
    PrefillFinished,
    PrefillProgress,
    TokensGenerated,
)
from segue_worker.engines.echo.model import LAYOUT, echo_logprobs, echo_model, echo_prompt_logprobs, echo_tokens
from segue_worker.engines.paged.engine import PagedEngine
from segue_worker.engines.paged.job import Job
from segue_worker.engines.paged.scheduler import (
    Batch,
    BatchLimits,
    LaneView,
    free_lanes,
    schedule,
    steps_until_free_lane,
)
from segue_worker.paging.tables import GroupPages
from segue_worker.read_cost import CostMeter, ReadCost
from segue_worker.settings import WorkerSettings

_DEFAULT_CONTEXT = 32_768
_DEFAULT_CACHE_CONTEXTS = 4  # By default, the KV cache holds this many sequences of the maximum length.
_MIN_DEFAULT_PAGES = 8_192
_VOCAB_SIZE = 262_144  # Large enough for the token ids of common tokenizers.


@dataclass(slots=True)
class _Lane(LaneView):
    """A running job. The scheduler reads the inherited fields.

    Attributes:
        pending: Tokens to compute before the next one is generated: the rest of the prompt, or 1 during decode.
        output: The tokens that it has yet to generate.
        start: The position at which its prefill began.
        computed: The position up to which its tokens count as computed.
        generated: Number of output tokens so far.
    """

    job: Job
    output: Iterator[int]
    start: int
    computed: int
    generated: int = 0


class EchoEngine(PagedEngine):
    """Repeats each prompt, taking the time given by the `echo_*` settings. Its step loop is an asyncio task.

    Pages are reserved, shared and evicted as for a real model, but hold no data: captures return zeros. Each layer
    group has `num_pages` of them, or by default enough for four contexts and at least 8,192.
    """

    def __init__(self, settings: WorkerSettings, num_pages: int | None = None, layout: Layout = LAYOUT) -> None:
        name = settings.served_model_name or "echo"
        max_context = settings.max_context or _DEFAULT_CONTEXT
        model = echo_model(name, max_context, _VOCAB_SIZE, layout, settings.cache_version)
        folder = Path(settings.model).expanduser()  # Only its tokenizer and chat template are used.
        info = EngineInfo(
            model=model,
            served_model_name=name,
            layout=layout,
            page_size=settings.page_size,
            lanes=settings.lanes,
            max_num_batched_tokens=settings.max_num_batched_tokens,
            folder=folder if folder.is_dir() else None,
        )
        num_pages = num_pages or max(_MIN_DEFAULT_PAGES, _DEFAULT_CACHE_CONTEXTS * max_context // settings.page_size)
        super().__init__(info, {group.name: num_pages for group in layout.groups})
        self._prefill_ms_per_token = settings.echo_prefill_ms
        self._decode_step_ms = settings.echo_decode_ms
        self._load_meter = CostMeter(ReadCost(latency_ms=0.0, bytes_per_ms=1e9))

        self._lanes: dict[int, _Lane] = {}  # The running jobs, by lane index.
        self._waiting: deque[Job] = deque()
        self._aborted: set[AssignmentId] = set()  # Jobs to end before the next step.
        self._admission_order = count()
        self._wakeup = asyncio.Event()
        self._closing = False
        self._task: asyncio.Task[None] | None = None

    @property
    def load_meter(self) -> CostMeter:
        return self._load_meter

    async def warm_up(self) -> None:
        """Do nothing, because the costs are configured rather than measured."""

    def prefill_costs(self) -> Sequence[PrefillCost]:
        return (PrefillCost(self._info.model.max_context, self._prefill_ms_per_token),)

    def decode_costs(self) -> Sequence[DecodeCost]:
        return tuple(DecodeCost(batch_size, self._decode_step_ms) for batch_size in (1, self._info.lanes))

    # --- PagedEngine hooks ---

    def _start_loop(self) -> None:
        self._task = spawn(self._run(), name="echo engine")

    async def _stop_loop(self) -> None:
        self._closing = True
        self._wakeup.set()
        if self._task is not None:
            await asyncio.wait({self._task})

    def _enqueue(self, job: Job) -> None:
        if job.request.sampling.grammar:
            raise InvalidJobError("the echo engine cannot follow a grammar; use a real model for structured output")
        images = self._info.images
        if isinstance(images, TextOnly) and find_image_spans(job.request.tokens):
            raise InvalidJobError(f"the model is text-only: {images.reason}")
        if self._closing:
            raise RuntimeError("the worker is shutting down; retry on another worker")
        self._waiting.append(job)
        self._wakeup.set()

    def _wake(self) -> None:
        self._wakeup.set()

    def _abort(self, assignment: AssignmentId) -> None:
        self._aborted.add(assignment)
        self._wakeup.set()

    def _estimate_queue_ms(self, upcoming: Sequence[int], upcoming_steps: Sequence[int] = ()) -> float:
        """Add the time for all earlier prompts to the time until a lane is free.

        Args:
            upcoming: The prefill lengths of admitted jobs that have not been passed to `_enqueue` yet.
            upcoming_steps: Their predicted output tokens, each of which takes a decode step.
        """
        lanes = self._lanes.values()
        prefill_tokens = sum(lane.pending for lane in lanes if not lane.generated)
        prefill_tokens += sum(job.prefill_tokens for job in self._waiting) + sum(upcoming)
        wait_ms = prefill_tokens * self._prefill_ms_per_token
        if lanes and len(lanes) + len(self._waiting) + len(upcoming_steps) >= self._info.lanes:
            running = [lane.job.request.predicted_tokens(lane.generated) for lane in lanes]
            waiting = [*(job.request.predicted_tokens() for job in self._waiting), *upcoming_steps]
            wait_ms += steps_until_free_lane(running, waiting, self._info.lanes) * self._decode_step_ms
        return wait_ms

    async def _write_pages(self, targets: Sequence[GroupPages], objects: Sequence[ObjectView]) -> None:
        """Discard the data."""

    def _read_pages(self, source: GroupPages, target: ObjectView) -> None:
        target.kv_bytes().fill(0)  # The memory may have held another tenant's object.

    # --- Step loop ---

    async def _run(self) -> None:
        limits = BatchLimits(self._info.lanes, self._info.max_num_batched_tokens)
        while True:
            if self._aborted or self._closing:
                self._end_aborted_jobs()
            if self._closing:
                return

            self._fill_lanes()
            batch = schedule(self._lanes.values(), limits)
            # A job that has used up its reservation keeps its lane, but sits out the step.
            batch = Batch(tuple(filter(self._has_capacity, batch.decodes)), batch.prefills)
            if not batch.decodes and not batch.prefills:
                self._wakeup.clear()
                await self._wakeup.wait()
                continue

            self._emit(await self._step(batch))

    def _has_capacity(self, index: int) -> bool:
        """Return whether a lane's reservation covers its next token."""
        lane = self._lanes[index]
        return lane.computed < lane.job.pages.max_end

    def _end_aborted_jobs(self) -> None:
        """End the cancelled jobs, or all jobs if the engine is closing."""
        jobs = [*(lane.job for lane in self._lanes.values()), *self._waiting]
        ended = [job.assignment for job in jobs if self._closing or job.assignment in self._aborted]
        self._aborted.clear()
        self._lanes = {index: lane for index, lane in self._lanes.items() if lane.job.assignment not in ended}
        self._waiting = deque(job for job in self._waiting if job.assignment not in ended)
        self._emit([JobEnded(assignment, cancelled=True) for assignment in ended])

    def _fill_lanes(self) -> None:
        if self._waiting:
            indices = free_lanes(self._lanes, self._info.lanes)[: len(self._waiting)]
            self._emit([self._start_next_job(index) for index in indices])

    def _start_next_job(self, index: int) -> JobStarted:
        """Move the oldest waiting job into the free lane `index`."""
        job = self._waiting.popleft()
        start = job.pages.begin().start
        pending = len(job.request.tokens) - start
        self._lanes[index] = _Lane(
            lane=index,
            pending=pending,
            admission_order=next(self._admission_order),
            overtakes=job.request.overtakes(pending, self._info.max_num_batched_tokens),
            job=job,
            output=echo_tokens(job.request),
            start=start,
            computed=start,
        )
        return JobStarted(job.assignment, start)

    async def _step(self, batch: Batch) -> list[EngineEvent]:
        """Map the batch's pages, sleep in place of the forward pass, and advance its lanes."""
        tokens_by_lane = dict.fromkeys(batch.decodes, 1) | dict(batch.prefills)
        for index, tokens in tokens_by_lane.items():
            lane = self._lanes[index]
            lane.job.pages.prepare(lane.computed + tokens)
        await self._compute(tokens_by_lane)

        events: list[EngineEvent] = []
        for index, tokens in tokens_by_lane.items():
            events += self._advance(index, tokens)
        return events

    async def _compute(self, tokens_by_lane: Mapping[int, int]) -> None:
        """Sleep for the configured duration of a step that computes these numbers of tokens."""
        prefill_ms = 0.0
        decode_ms = 0.0  # It is charged once, however many lanes decode.
        for index, tokens in tokens_by_lane.items():
            if self._lanes[index].generated:
                decode_ms = self._decode_step_ms
            else:
                prefill_ms += tokens * self._prefill_ms_per_token
        await self._forward(prefill_ms + decode_ms)

    async def _forward(self, duration_ms: float) -> None:
        """Sleep. This is a method so that tests can override it, and run the engine step by step."""
        await asyncio.sleep(duration_ms / 1e3)

    def _advance(self, index: int, tokens: int) -> list[EngineEvent]:
        """Record a lane's progress, generate a token if its prompt is complete, and free the lane if the job ends."""
        lane = self._lanes[index]
        assignment = lane.job.assignment
        request = lane.job.request
        lane.computed += tokens
        lane.pending -= tokens
        lane.job.pages.computed(lane.computed)
        if lane.pending:
            return [PrefillProgress(assignment, lane.computed)]

        events: list[EngineEvent] = []
        is_first_token = not lane.generated
        if is_first_token:
            events.append(PrefillFinished(assignment, computed_tokens=lane.computed - lane.start))
        token = next(lane.output)
        lane.pending = 1
        lane.generated += 1

        vocab = self._info.model.vocab_size
        alternatives = request.sampling.logprobs - 1  # `logprobs` counts the chosen token too, and is 0 for none.
        logprobs = (echo_logprobs(token, alternatives, vocab),) if request.sampling.logprobs else ()
        prompt_logprobs = NO_PROMPT_LOGPROBS
        if is_first_token and request.scores_prompt:
            prompt_logprobs = echo_prompt_logprobs(request, vocab)
        events.append(TokensGenerated(assignment, (token,), logprobs, prompt_logprobs))

        stopped = token in request.stop_token_ids
        if stopped or lane.generated >= request.max_new_tokens:
            del self._lanes[index]
            events.append(JobEnded(assignment, FinishReason.STOP if stopped else FinishReason.LENGTH))
        return events
