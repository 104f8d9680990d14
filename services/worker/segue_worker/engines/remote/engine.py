"""The remote engine: each job is an `Answer` on one rank of the vLLM server, run by a task of its own.

The engine cannot see the server's KV cache, so it accepts every reservation, and the worker's `lanes` and
`max_requests` are the only limits. The server queues or preempts whatever does not fit.

A server that fails its health checks stops the worker, whose streams then continue on other workers. The restarted
worker waits for the server and probes it again, because it may come back with another model or version. The server
does not say when it starts a prefill, so the worker's crash report names every job that has no token yet.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Collection, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from segue.continuation import chain as chains
from segue.continuation import tenancy
from segue.continuation.errors import IdentityError
from segue.continuation.objects import ObjectView
from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.messages import (
    AssignmentId,
    DecodeCost,
    GenerationRequest,
    Pages,
    PrefillCost,
    Resident,
    TierCost,
)
from segue.service.errors import StartError
from segue.supervision import report_crash, spawn
from segue.token_ids import TokenIds
from segue_worker.engines.base import (
    CheckpointRange,
    ChunkLoad,
    EngineEvent,
    EngineFailed,
    EngineInfo,
    EngineStats,
    EventSink,
    InvalidJobError,
    JobEnded,
    JobStarted,
    PendingCall,
    PrefillFinished,
    Reservation,
    ResidencyUpdate,
    TokensGenerated,
)
from segue_worker.engines.costs import WARMUP_NEW_TOKENS, StepCosts
from segue_worker.engines.paged.scheduler import steps_until_free_lane
from segue_worker.engines.remote.answer import Answer, Server
from segue_worker.engines.remote.completions import ServerError, Step, request_body
from segue_worker.engines.remote.prefixes import DEFAULT_CHUNKS, RecentPrefixes
from segue_worker.engines.remote.ranks import Job, Rank, Ranks
from segue_worker.read_cost import CostMeter, ReadCost

_HEALTH_INTERVAL_S = 1.0
_HEALTH_RETRY_S = 0.1
_HEALTH_ATTEMPTS = 3
_DECODE_SAMPLE_TOKENS = 32  # Tokens arrive in bursts, so only the mean of several gaps says how long a step takes.
_WARMUP_PROMPT_TOKENS = 512
_WARMUP_RUNS = 2
_EVENTS_PER_STEP = 256
"""One core reads fewer than 10,000 events a second. With more streams than this, an event carries several tokens."""
_MAX_REQUESTS_PER_RANK = 4_096  # The limit of the setting `max_requests`.
_NO_TENANT_SALT = "0" * 64


@dataclass(frozen=True, slots=True)
class _DelayedJobs:
    """A live view of the jobs that have a reason to be silent. The watchdog asks only about those that are."""

    jobs: Mapping[AssignmentId, Job]

    def __contains__(self, assignment: object) -> bool:
        job = self.jobs.get(assignment) if isinstance(assignment, AssignmentId) else None
        if job is None or job.answer is None or job.rank is None:
            return False
        return job.answer.is_delayed or job.rank.may_be_preempted(job)


class RemoteEngine:
    """Implements `Engine` for one model of a vLLM server. It stops the server's grammar threads when it closes."""

    def __init__(self, info: EngineInfo, server: Server, warmup_timeout_s: float) -> None:
        self._info = info
        self._server = server
        self._client = server.client
        self._warmup_timeout_s = warmup_timeout_s
        self._chunking = info.layout.chunking
        chunk_tokens = self._chunking.chunk_tokens
        rank_count = server.capabilities.ranks
        cache_tokens = server.capabilities.cache_tokens
        capacity = DEFAULT_CHUNKS if cache_tokens is None else cache_tokens // chunk_tokens
        self._prefixes = RecentPrefixes(info.model.fingerprint, chunk_tokens, capacity, rank_count)
        self._costs = StepCosts(info.max_num_batched_tokens)
        self._ranks = Ranks(rank_count, info.lanes // rank_count, self._prefixes, self._costs)
        self._jobs: dict[AssignmentId, Job] = {}
        self._salt_suffixes: dict[str, str] = {}  # By purged owner.
        self._reserved_pages = 0
        self._prefilled_tokens = 0
        self._sink: EventSink = lambda _: None
        self._events: list[EngineEvent] = []
        self._monitor: asyncio.Task[None] | None = None
        self._health_check: asyncio.Task[None] | None = None
        self._closing = False

    # --- Lifecycle ---

    def describe(self) -> EngineInfo:
        return self._info

    def start(self, sink: EventSink) -> None:
        self._sink = sink
        self._monitor = spawn(self._watch_health(), "vLLM server's health")

    async def warm_up(self) -> None:
        """Measure a first prefill rate and decode step. Each rank takes part, so none that hangs goes unnoticed."""
        self._costs.warming_up = True
        for rank in self._ranks.all:
            for _ in range(_WARMUP_RUNS):
                await self._measure(rank)
        self._costs.warming_up = False

    async def _measure(self, rank: Rank) -> None:
        """Time one answer to a prompt that no tenant can reuse."""
        vocab = self._info.model.vocab_size
        length = min(_WARMUP_PROMPT_TOKENS, self._info.model.max_context // 2)
        tokens = TokenIds((vocab // 2,) * length)
        request = GenerationRequest("warm-up", "", tokens, length, WARMUP_NEW_TOKENS, "", secrets.token_hex(32))
        body = request_body(request, vocab, seeded=True) | {"model": self._server.model}
        started = time.monotonic()
        try:
            async with asyncio.timeout(self._warmup_timeout_s):
                first, *_, last = [time.monotonic() async for _ in self._client.complete(body, self._named_rank(rank))]
        except (ServerError, ValueError, TimeoutError) as error:
            problem = str(error) or "no answer in time"
            raise StartError(
                f"rank {rank.number} of the vLLM server cannot run a test prompt ({problem})", remedy="see its log"
            ) from error
        self._costs.record(1e3 * (last - first) / (WARMUP_NEW_TOKENS - 1), decodes=1)
        self._costs.record(1e3 * (first - started), prefill_tokens=length, context=length, first_token=True)

    def set_tier_costs(self, costs: Sequence[TierCost]) -> None:
        """Do nothing, because there are no tiers."""

    async def aclose(self) -> None:
        self._closing = True
        tasks: list[asyncio.Task[object]] = [task for task in (self._monitor, self._health_check) if task is not None]
        for task in tasks:
            task.cancel()
        for job in self._jobs.values():
            if job.task is not None:
                self.cancel(job.assignment)
                tasks.append(job.task)
        if tasks:
            await asyncio.wait(tasks)
        self._flush()
        self._server.grammar_threads.shutdown(wait=False, cancel_futures=True)

    # --- Requests ---

    def reserve(
        self,
        assignment: AssignmentId,
        request: GenerationRequest,
        *,
        output_tokens: int | None = None,
        min_cached_tokens: int = 0,
        chain: Sequence[ChunkEntry] = (),
        shared_tokens: int = 0,
    ) -> Reservation:
        # The server refuses a limit beyond its context. The worker pauses the answer there, for a larger server.
        room = max(1, self._info.model.max_context - len(request.tokens))
        request = replace(request, max_new_tokens=min(request.max_new_tokens, room))
        job = self._jobs[assignment] = Job(assignment, request)
        with suppress(IdentityError):
            job.owner = tenancy.owner(request.tenant_salt or _NO_TENANT_SALT)
        job.salt_suffix = self._salt_suffixes.get(job.owner, "")
        job.chunks = self._chunks(request, request.tokens)
        listed_tokens = max(self._prefixes.cached_tokens(rank.number, job.chunks) for rank in self._ranks.all)
        self._expect_prefix(job, listed_tokens)
        self._reserved_pages += self._pages(len(request.tokens) + request.max_new_tokens)
        return Reservation(job.expected_cached, ())

    def grow(self, assignment: AssignmentId, output_tokens: int) -> None:
        """Do nothing, because the server manages its own KV cache and never waits for a reservation."""

    def submit(self, assignment: AssignmentId) -> None:
        job = self._jobs[assignment]
        now = time.monotonic()
        rank = self._ranks.choose(job, now)
        self._expect_prefix(job, self._ranks.cached_tokens(rank, job))
        rank.add(job, now)
        stream_interval = math.ceil(self._ranks.running_jobs / _EVENTS_PER_STEP)
        job.answer = Answer(self._server, job.request, self._named_rank(rank), job.salt_suffix, stream_interval)
        job.task = spawn(self._run(job, rank, job.answer), "remote job")
        # A task that is cancelled before its first step runs none of its code, so the last event comes from here.
        job.task.add_done_callback(partial(self._on_job_done, job, rank))
        if self._closing:
            self.cancel(assignment)

    def cancel(self, assignment: AssignmentId) -> None:
        job = self._jobs.get(assignment)
        # A second cancellation could interrupt the closing of the connection, which is what aborts the request.
        if job is not None and job.task is not None and job.answer is not None and not job.answer.cancelled:
            job.answer.cancelled = True
            job.task.cancel()

    def release(self, assignment: AssignmentId) -> Sequence[CheckpointRange]:
        job = self._jobs.pop(assignment)
        request = job.request
        self._reserved_pages -= self._pages(len(request.tokens) + request.max_new_tokens)
        if job.output:
            self._remember(job, self._chunks(request, request.tokens + job.output[:-1], job.chunks))
        return ()

    def purge(self, owner: str) -> Collection[AssignmentId]:
        """Change the tenant's cache salt, which puts its blocks in the server out of this worker's reach."""
        self._salt_suffixes[owner] = secrets.token_hex(8)
        self._prefixes.purge(owner)
        return [job.assignment for job in self._jobs.values() if job.owner == owner]

    def _expect_prefix(self, job: Job, cached_tokens: int) -> None:
        job.expected_cached = min(cached_tokens, max(0, job.request.processed))
        job.prefill_ms = self._costs.prefill_ms(job.expected_cached, len(job.request.tokens))

    def _remember(self, job: Job, chunks: Sequence[chains.Node]) -> None:
        """List chunks that the server has computed for a job, unless its tenant has been purged since it arrived."""
        assert job.rank is not None
        if job.salt_suffix == self._salt_suffixes.get(job.owner, ""):
            self._prefixes.add(job.rank.number, job.owner, chunks)

    # --- Observation ---

    def queue_ms(self) -> float:
        """Predict the wait on an average rank, because a request's prefix may tie it to any of them."""
        now = time.monotonic()
        ranks = self._ranks.all
        waiting = [job for job in self._jobs.values() if job.task is None]
        prefill_ms = sum(rank.prefill_backlog_ms(now) for rank in ranks) + sum(job.prefill_ms for job in waiting)
        # One job in every `count` stands for the average rank's jobs. Predicting for thousands would slow each offer.
        count = len(ranks)
        running = [job for rank in ranks for job in rank.jobs]
        steps = steps_until_free_lane(
            [job.predicted_tokens for job in running[count - 1 :: count]],
            [job.predicted_tokens for job in waiting[count - 1 :: count]],
            self._info.lanes // count,
        )
        return prefill_ms / count + steps * self._costs.decode_ms(self._info.lanes)

    def stats(self) -> EngineStats:
        """Report room for every request to fill the context, so that pages never limit routing."""
        total = len(self._ranks.all) * _MAX_REQUESTS_PER_RANK * self._pages(self._info.model.max_context)
        pages = Pages(total, free=max(0, total - self._reserved_pages), reserved=self._reserved_pages)
        groups = {self._info.layout.groups[0].name: pages}
        return EngineStats(groups, {}, prefilled_tokens=self._prefilled_tokens, delayed_jobs=_DelayedJobs(self._jobs))

    def pending_calls(self) -> Collection[PendingCall]:
        """Return the wait for each busy rank's next token. Otherwise the other ranks would hide that one hangs."""
        return [rank.next_token() for rank in self._ranks.all if rank.jobs]

    def prefill_costs(self) -> Sequence[PrefillCost]:
        return self._costs.prefill_table()

    def decode_costs(self) -> Sequence[DecodeCost]:
        return self._costs.decode_table()

    def residency_since(self, version: int | None) -> ResidencyUpdate:
        return self._prefixes.advertised.changes_since(version)

    def inflight_prefixes(self) -> Sequence[Resident]:
        return ()

    # --- KV cache transfer: no reservation lists chunks to restore, and no range is ever announced ---

    @property
    def load_meter(self) -> CostMeter:
        return CostMeter(ReadCost(latency_ms=0.0, bytes_per_ms=1.0))

    def plan_load(self, assignment: AssignmentId, chunks: Sequence[ChunkEntry]) -> tuple[ChunkLoad, ...]:
        return ()

    async def load(self, assignment: AssignmentId, chunk: ChunkLoad, objects: Sequence[ObjectView]) -> None:
        raise RuntimeError("the remote engine cannot load KV cache")

    def finish_load(self, assignment: AssignmentId, end: int) -> int:
        return self._jobs[assignment].expected_cached

    async def allocate_host_memory(self, size: int) -> memoryview:
        raise NotImplementedError("a remote server's KV cache cannot be copied")

    def capture(self, token_range: CheckpointRange, targets: Mapping[str, ObjectView]) -> Collection[str] | None:
        return None

    def settle_checkpoint(self, token_range: CheckpointRange, *, durable: bool) -> None:
        pass

    def backfill(self, failed: CheckpointRange, skip: Container[str]) -> Sequence[CheckpointRange]:
        return ()

    # --- One job ---

    async def _run(self, job: Job, rank: Rank, answer: Answer) -> JobEnded:
        self._emit(JobStarted(job.assignment, job.expected_cached))
        try:
            reason = await answer.generate(partial(self._on_step, job, rank, answer))
        except InvalidJobError as error:
            return JobEnded.from_error(job.assignment, error)
        except ServerError as error:
            # If the server is gone, routers must not spend the request's other attempts on this worker.
            await self._check_health()
            return JobEnded.from_error(job.assignment, error)
        self._record_prefill(job, job.expected_cached if answer.cached_tokens is None else answer.cached_tokens)
        return JobEnded(job.assignment, reason, cached_tokens=answer.cached_tokens)

    def _on_job_done(self, job: Job, rank: Rank, task: asyncio.Task[JobEnded]) -> None:
        rank.remove(job)
        if task.cancelled():
            self._emit(JobEnded(job.assignment, cancelled=True))
        elif (error := task.exception()) is not None:  # `spawn` reports it as a crash.
            self._emit(JobEnded(job.assignment, error=f"the remote engine failed ({type(error).__name__})"))
        else:
            self._emit(task.result())

    def _on_step(self, job: Job, rank: Rank, answer: Answer, step: Step) -> None:
        rank.record_tokens(job, len(step.tokens))
        if job in rank.prefilling:
            self._on_first_token(job, rank)
        elif answer.requests == 1:  # The gaps between requests say nothing about a step.
            self._sample_decode_rate(job)
        self._emit(TokensGenerated(job.assignment, step.tokens, step.logprobs, step.prompt_logprobs))

    def _on_first_token(self, job: Job, rank: Rank) -> None:
        now = time.monotonic()
        queued_ms = 1e3 * max(0.0, rank.last_prefill_end - job.submitted_at)
        if job.is_alone and not queued_ms:
            job.solo_prefill_ms = 1e3 * (now - job.submitted_at)
        job.sampled_at = now
        job.sampled_tokens = len(job.output)
        rank.finish_prefill(job, now)
        self._remember(job, job.chunks)
        first_token_ms = self._costs.decode_ms(self._ranks.decoding_jobs)
        self._emit(PrefillFinished(job.assignment, len(job.request.tokens), first_token_ms, queued_ms))

    def _sample_decode_rate(self, job: Job) -> None:
        count = len(job.output) - job.sampled_tokens
        if count < _DECODE_SAMPLE_TOKENS:
            return
        now = time.monotonic()
        batch_size = 1 << (self._ranks.decoding_jobs - 1).bit_length()  # Every heartbeat lists the sizes.
        self._costs.record(1e3 * (now - job.sampled_at) / count, decodes=batch_size)
        job.sampled_at = now
        job.sampled_tokens = len(job.output)

    def _record_prefill(self, job: Job, cached_tokens: int) -> None:
        length = len(job.request.tokens)
        self._prefilled_tokens += length - cached_tokens
        # The time after a long hit is mostly that of sending the prompt, and says little about the prefill rate.
        if job.solo_prefill_ms is not None and 2 * cached_tokens < length and not job.request.scores_prompt:
            self._costs.record(
                job.solo_prefill_ms, prefill_tokens=length - cached_tokens, context=length, first_token=True
            )

    def _named_rank(self, rank: Rank) -> int | None:
        """Return the rank to name in a request. A server with one rank needs none."""
        return rank.number if len(self._ranks.all) > 1 else None

    def _emit(self, event: EngineEvent) -> None:
        """Collect the events of one turn of the event loop, which are mostly those of one step of the server."""
        if not self._events:
            asyncio.get_running_loop().call_soon(self._flush)
        self._events.append(event)

    def _flush(self) -> None:
        events = self._events
        self._events = []
        if events:
            self._sink(events)

    def _chunks(
        self, request: GenerationRequest, tokens: Sequence[int], known: Sequence[chains.Node] = ()
    ) -> list[chains.Node]:
        """Hash the full chunks of `tokens`, of which the first are `known`."""
        try:
            root = chains.root(self._info.model.fingerprint, request.tenant_salt or _NO_TENANT_SALT, self._chunking)
            parent, start = (known[-1].hash, known[-1].end) if known else (root, 0)
            return [*known, *chains.chunks_after(parent, tokens[start:], start, self._chunking)]
        except IdentityError:  # An invalid request fails when it is submitted.
            return []

    def _pages(self, tokens: int) -> int:
        return -(-tokens // self._info.page_size)

    # --- The server's health ---

    async def _watch_health(self) -> None:
        while True:
            await asyncio.sleep(_HEALTH_INTERVAL_S)
            await self._check_health()

    async def _check_health(self) -> None:
        """Stop the worker if the server is down. Hundreds of streams fail at once, so they share one check."""
        if self._health_check is None or self._health_check.done():
            self._health_check = spawn(self._ask_for_health(), "health check")
        await asyncio.wait({self._health_check})

    async def _ask_for_health(self) -> None:
        for attempt in range(_HEALTH_ATTEMPTS):
            await asyncio.sleep(attempt * _HEALTH_RETRY_S)
            try:
                response = await self._client.get("/health")
                if response.is_success:
                    return
                problem = f"/health answers with status {response.status_code}"
            except ServerError as error:
                problem = str(error)
        message = f"the vLLM server at {self._client.url} is down: {problem}; a restarted worker waits for it"
        self._emit(EngineFailed())
        self._flush()
        report_crash("the engine failed", ServerError(message))
