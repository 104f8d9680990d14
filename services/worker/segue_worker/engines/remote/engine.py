"""The remote engine: the interface of `engines/base.py`, implemented by HTTP requests to a vLLM or SGLang server.

Everything runs on the worker's event loop. An assignment goes through these steps:

    reserve    hashes the prompt's chunks, and guesses from `RecentPrefixes` how much of it the server has cached
    submit     lets `Ranks` choose a data-parallel rank, and starts a task in which an `Answer` streams the tokens
    (tokens)   become engine events, and their timing feeds the cost estimates that routers use
    release    adds the answer's chunks to `RecentPrefixes`, so that the conversation's next turn is routed here

The engine cannot see the server's KV cache, so it accepts every reservation, and the worker's `lanes` and
`max_requests` are the only limits. The server queues or preempts whatever does not fit. If its queue is full, the job
ends at once as `full`, and a router decides where the request waits. For the admission of agents' tasks, `stats` also
estimates how much of the cache the jobs need.

If the server is down, the worker stops (`health.py`). The restarted worker waits for the server and probes it again,
because it may come back with another model or version.

The server does not report when it starts a prefill. So `JobStarted` is emitted when it accepts the request, and a crash
report names every accepted job that has no token yet.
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
from segue.protocol.common import AssignmentId, GenerationRequest
from segue.protocol.worker_messages import DecodeCost, Pages, PrefillCost, Resident, TierCost
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue.supervision import spawn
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
from segue_worker.engines.costs import StepCosts, next_power_of_two
from segue_worker.engines.images.fetcher import FETCH_ERRORS, report_failed_fetch
from segue_worker.engines.paged.scheduler import steps_until_free_lane
from segue_worker.engines.remote.answer import GRAMMAR_THREADS, Answer, Server
from segue_worker.engines.remote.call_batches import CallBatches
from segue_worker.engines.remote.completions import (
    AbortedError,
    CompletionEvent,
    QueueFullError,
    ServerError,
    read_event,
    request_body,
)
from segue_worker.engines.remote.health import HealthMonitor
from segue_worker.engines.remote.kinds.base import CacheCounters
from segue_worker.engines.remote.model_list import ModelListMonitor
from segue_worker.engines.remote.prefixes import DEFAULT_CHUNKS, RecentPrefixes
from segue_worker.engines.remote.ranks import Job, Rank, Ranks
from segue_worker.engines.step_log import TimedStep
from segue_worker.engines.warm_up import WARMUP_NEW_TOKENS, build_test_prompt, is_test_prompt
from segue_worker.paging.advertised import MAX_CHUNKS
from segue_worker.read_cost import CostMeter, ReadCost

log = get_logger(__name__)

_DECODE_SAMPLE_TOKENS = 32  # Tokens arrive in bursts, so a step's time is taken as the mean of this many gaps.
_WARMUP_RUNS = 2
_MAX_SERVER_EVENTS_PER_STEP = 256
"""The most server-sent events to receive for each decode step, because one core reads them all.

With more streams, each event carries several tokens. For example, 600 streams get a `stream_interval` of 3.
"""
_MAX_REQUESTS_PER_RANK = 4_096  # The highest value of the setting `max_requests`. Only `stats` uses it.
_ISOLATION_REMEDY = (
    "remove the server's KV connector or external cache, or set the worker's share_engine_cache if all clients may "
    "see each other's prompts"
)
_NO_TENANT_SALT = "0" * 64  # Used for a request that has no salt.


@dataclass(frozen=True, slots=True)
class _DelayedJobs:
    """A live view of the jobs that have a known reason to produce no tokens (`EngineStats.delayed_jobs`).

    Membership is computed on demand, because it is costly and the watchdog checks only jobs without recent tokens.
    """

    jobs: Mapping[AssignmentId, Job]
    preempts_in_order: bool

    def __contains__(self, assignment: object) -> bool:
        job = self.jobs.get(assignment) if isinstance(assignment, AssignmentId) else None
        if job is None or job.answer is None or job.rank is None:
            return False
        # The job may be waiting in the server's queue or for its grammar, or the server may have preempted it.
        return job.answer.is_delayed or not self.preempts_in_order or job.rank.may_be_preempted(job)


class RemoteEngine:
    """Implements `Engine` for a server's model and its adapters. The public methods are documented in `engines.base`.

    Args:
        info: The engine's fixed properties.
        server: The HTTP client, the models, and the capabilities that were probed at startup. The engine shuts down
            `server.grammar_threads` and the client of the bucket when it closes.
        warmup_timeout_s: The limit for each test prompt of the warm-up.
        may_share_cache: Whether to serve all tenants and salts even if the server's cache ignores salts.
    """

    def __init__(
        self, info: EngineInfo, server: Server, warmup_timeout_s: float, *, may_share_cache: bool = False
    ) -> None:
        self._info = info
        self._server = server
        self._client = server.client
        self._checks = CallBatches(server.grammar_threads, GRAMMAR_THREADS)
        self._warmup_timeout_s = warmup_timeout_s
        self._may_share_cache = may_share_cache
        self._lacks_isolation = False  # `warm_up` finds this out.
        self._chunking = info.layout.chunking

        chunk_tokens = self._chunking.chunk_tokens
        rank_count = server.capabilities.ranks
        cache_tokens = server.capabilities.cache_tokens
        capacity_chunks = DEFAULT_CHUNKS if cache_tokens is None else cache_tokens // chunk_tokens
        if server.offloads:  # It does not report how much, so a conversation returns here for as long as possible.
            capacity_chunks = MAX_CHUNKS
        self._prefixes = RecentPrefixes(chunk_tokens, capacity_chunks, rank_count)
        self._costs = StepCosts(info.max_num_batched_tokens)
        self._ranks = Ranks(rank_count, info.lanes // rank_count, self._prefixes, self._costs)

        self._jobs: dict[AssignmentId, Job] = {}  # From `reserve` to `release`.
        self._salt_suffixes: dict[str, str] = {}  # For each purged tenant, by owner: a random suffix of its cache salt.
        self._reserved_pages = 0  # Only for `stats`. It limits nothing.
        self._unsubmitted: dict[Job, None] = {}  # The jobs that have no rank yet, oldest first.
        self._unsubmitted_tokens = 0  # The sum of their `unshared_tokens`.
        self._prefilled_tokens = 0

        self._sink: EventSink = lambda _: None
        self._events: list[EngineEvent] = []  # The next batch for the sink.
        self._health = HealthMonitor(self._client, self._on_engine_failed)
        self._model_list = ModelListMonitor(self._client, server.models, info.model.fingerprint)
        self._closing = False

    # --- Lifecycle ---

    def describe(self) -> EngineInfo:
        return self._info

    def start(self, sink: EventSink) -> None:
        self._sink = sink
        self._health.start()
        self._model_list.start()

    async def warm_up(self) -> None:
        """Measure a first prefill rate and decode step, and check that the server's cache honours salts.

        Every rank takes part, so that a hung rank fails startup.
        """
        needs_counters = not self._server.capabilities.reports_cached_tokens and not self._may_share_cache
        counters_before = await self._read_cache_counters() if needs_counters else None

        self._costs.warming_up = True
        cached_tokens = 0
        for rank in self._ranks.all:
            for _ in range(_WARMUP_RUNS):
                cached_tokens += await self._client.wait_for_room(partial(self._time_test_prompt, rank))
        self._costs.warming_up = False

        if needs_counters:
            cached_tokens += await self._count_test_hits(counters_before)

        # The test prompts have the same tokens but different salts, so any cache hit has crossed a salt.
        self._lacks_isolation = cached_tokens > 0 and not self._may_share_cache
        if self._lacks_isolation:
            log.warning(
                "the server's cache ignores cache_salt, so this worker refuses requests that need a cache of their own",
                url=self._client.url,
                remedy=_ISOLATION_REMEDY,
            )

    async def _read_cache_counters(self) -> CacheCounters | None:
        try:
            return await self._client.kind.cache_counters(self._client.get)
        except ServerError:
            return None

    async def _count_test_hits(self, before: CacheCounters | None) -> int:
        """Return the test prompts' cached tokens by the server's counters. If they do not tell, warn and return 0."""
        after = await self._read_cache_counters()
        test_prompt = build_test_prompt(self._info.model.max_context, self._info.model.vocab_size)
        test_tokens = len(test_prompt.tokens) * _WARMUP_RUNS * len(self._ranks.all)

        if before is None or after is None or after.queries - before.queries < test_tokens:
            reason = "no metric of its prefix cache has counted the test prompts"
        elif after.hits != before.hits and after.queries - before.queries > test_tokens:
            reason = "its metrics cannot tell the test's cache hits from those of other clients"
        else:
            return after.hits - before.hits
        kind = self._client.kind
        log.warning(
            f"the isolation of tenants is unverified, because the server reports no cached tokens, and {reason}",
            url=self._client.url,
            remedy=f"start {kind.name} with {kind.cached_tokens_flag}",
        )
        return 0

    async def _time_test_prompt(self, rank: Rank) -> int:
        """Time one answer to a prompt with a random salt, and return the cached tokens that the server reports."""
        vocab = self._info.model.vocab_size
        test_prompt = build_test_prompt(self._info.model.max_context, vocab)
        request = replace(test_prompt, max_new_tokens=WARMUP_NEW_TOKENS, tenant_salt=secrets.token_hex(32))
        length = len(request.tokens)
        model = self._server.models[self._info.model.fingerprint]
        body = request_body(request, vocab, seeded=True) | {"model": model.name}

        arrivals = []
        cached_tokens = 0
        started_at = time.monotonic()
        try:
            async with asyncio.timeout(self._warmup_timeout_s):
                async for event in self._client.complete(body, self._rank_header(rank)):
                    arrivals.append(time.monotonic())
                    cached_tokens += read_event(event, request, vocab).cached_tokens or 0
            first_at, *_, last_at = arrivals  # Raises ValueError if there are too few events.
        except (ServerError, ValueError, TimeoutError) as error:
            problem = str(error) or "no answer in time"
            raise StartError(
                f"rank {rank.number} of the server cannot run a test prompt ({problem})", remedy="see its log"
            ) from error

        # The time between the first and the last event is decode, and the time before the first event is prefill.
        self._costs.record(1e3 * (last_at - first_at) / (WARMUP_NEW_TOKENS - 1), decodes=1)
        self._costs.record(1e3 * (first_at - started_at), prefill_tokens=length, context=length, first_token=True)
        return cached_tokens

    def forget_costs(self) -> None:
        self._costs.is_outdated = True

    def set_tier_costs(self, costs: Sequence[TierCost]) -> None:
        """Do nothing, because there are no tiers."""

    async def aclose(self) -> None:
        self._closing = True
        tasks = []
        for job in self._jobs.values():
            if job.task is not None:
                self.cancel(job.assignment)
                tasks.append(job.task)
        await self._health.aclose()
        await self._model_list.aclose()
        if tasks:
            await asyncio.wait(tasks)
        self._flush()
        self._server.grammar_threads.shutdown(wait=False, cancel_futures=True)
        if self._server.images:
            await self._server.images.fetcher.store.close()

    def _on_engine_failed(self, event: EngineFailed) -> None:
        self._emit(event)
        self._flush()

    # --- Requests ---

    def reserve(
        self,
        assignment: AssignmentId,
        request: GenerationRequest,
        *,
        fingerprint: str = "",
        output_tokens: int | None = None,
        min_cached_tokens: int = 0,
        chain: Sequence[ChunkEntry] = (),
        shared_tokens: int = 0,
    ) -> Reservation:
        # The server refuses a request that could outgrow its context, so `max_new_tokens` is lowered to fit. If the
        # answer gets that far, the worker preempts it, so that a server with a longer context can continue it.
        remaining_context = max(1, self._info.model.max_context - len(request.tokens))
        request = replace(request, max_new_tokens=min(request.max_new_tokens, remaining_context))

        job = Job(assignment, request, fingerprint or self._info.model.fingerprint)
        self._jobs[assignment] = job
        with suppress(IdentityError):  # For a malformed salt, `owner` stays empty.
            job.owner = tenancy.owner(request.tenant_salt or _NO_TENANT_SALT)
        job.salt_suffix = self._salt_suffixes.get(job.owner, "")
        job.chunks = self._hash_chunks(job, request.tokens)

        # The job has no rank yet, so assume the rank with the longest prefix.
        cached_tokens = max(self._prefixes.cached_tokens(rank.number, job.chunks) for rank in self._ranks.all)
        job.expect_cached_prefix(cached_tokens, self._costs)
        job.unshared_tokens = len(request.tokens) - max(rank.held_prefix_tokens(job.chunks) for rank in self._ranks.all)
        self._unsubmitted[job] = None
        self._unsubmitted_tokens += job.unshared_tokens
        self._reserved_pages += self._pages_for(len(request.tokens) + request.max_new_tokens)
        return Reservation(job.expected_cached_tokens, chunks_to_restore=())

    def grow(self, assignment: AssignmentId, output_tokens: int) -> None:
        """Do nothing, because the server manages its own KV cache and never waits for a reservation."""

    def submit(self, assignment: AssignmentId) -> None:
        job = self._jobs[assignment]
        now = time.monotonic()
        rank = self._ranks.choose(job, now)
        job.expect_cached_prefix(self._ranks.cached_tokens(rank, job), self._costs)
        rank.add(job, now)  # This also sets `job.rank` and `job.submitted_at`.
        self._forget_evicted_chunks(rank)
        del self._unsubmitted[job]
        self._unsubmitted_tokens -= job.unshared_tokens

        stream_interval = math.ceil(self._ranks.running_jobs / _MAX_SERVER_EVENTS_PER_STEP)
        model = self._server.models[job.fingerprint]
        job.answer = Answer(
            self._server, self._checks, model, job.request, self._rank_header(rank), job.salt_suffix, stream_interval
        )
        job.task = spawn(self._run(job, rank, job.answer), "remote job")
        # A task that is cancelled before it starts runs none of its code, so a callback emits `JobEnded`.
        job.task.add_done_callback(partial(self._on_job_done, job, rank))
        if self._closing:
            self.cancel(assignment)

    def cancel(self, assignment: AssignmentId) -> None:
        job = self._jobs.get(assignment)
        if job is None or job.task is None:  # Unknown, or not submitted.
            return
        # A second cancellation could interrupt the closing of the connection, which is what aborts the request.
        if not job.is_cancelled:
            job.is_cancelled = True
            job.task.cancel()

    def release(self, assignment: AssignmentId) -> Sequence[CheckpointRange]:
        job = self._jobs.pop(assignment)
        request = job.request
        self._reserved_pages -= self._pages_for(len(request.tokens) + request.max_new_tokens)
        if job.rank is None:
            del self._unsubmitted[job]
            self._unsubmitted_tokens -= job.unshared_tokens
        if job.output:
            computed_tokens = request.tokens + job.output[:-1]  # The last token has no KV cache.
            self._record_cached_chunks(job, self._hash_chunks(job, computed_tokens))
        if job.rank is not None:
            self._forget_evicted_chunks(job.rank)
        return ()

    def purge(self, owner: str) -> Collection[AssignmentId]:
        """Change the tenant's cache salt, so that this worker can no longer reach its KV cache in the server.

        Nothing can be deleted there. A job keeps the `salt_suffix` that it got in `reserve`.
        """
        self._salt_suffixes[owner] = secrets.token_hex(8)
        self._prefixes.purge(owner)
        return [job.assignment for job in self._jobs.values() if job.owner == owner]

    def _record_cached_chunks(self, job: Job, chunks: Sequence[chains.Node]) -> None:
        """Record that a job's rank has cached these chunks, unless the tenant was purged after the job arrived."""
        assert job.rank is not None
        if job.salt_suffix == self._salt_suffixes.get(job.owner, ""):
            self._prefixes.add(job.rank.number, job.fingerprint, job.owner, chunks)

    def _forget_evicted_chunks(self, rank: Rank) -> None:
        self._prefixes.make_room(rank.number, rank.uncomputed_tokens, rank.held_chunks)

    # --- Observation ---

    def queue_ms(self) -> float:
        """Predict the wait on an average rank, because a request's prefix may tie it to any of them."""
        now = time.monotonic()
        ranks = self._ranks.all
        unsubmitted = list(self._unsubmitted)
        prefill_ms = sum(rank.prefill_backlog_ms(now) for rank in ranks) + sum(job.prefill_ms for job in unsubmitted)
        if len(self._jobs) < self._info.lanes:
            return prefill_ms / len(ranks)

        # Simulate one rank with its share of the jobs, because simulating thousands of jobs would slow each offer. With
        # 4 ranks, that share is the jobs at the indices 3, 7, 11 and so on.
        every_nth = slice(len(ranks) - 1, None, len(ranks))
        running = [job for rank in ranks for job in rank.jobs]
        steps = steps_until_free_lane(
            running=[job.predicted_tokens for job in running[every_nth]],
            waiting=[job.predicted_tokens for job in unsubmitted[every_nth]],
            lanes=self._info.lanes // len(ranks),
        )
        return prefill_ms / len(ranks) + steps * self._costs.decode_ms(self._info.lanes)

    def stats(self) -> EngineStats:
        """Report enough pages for every request to fill the context, so that pages never limit routing."""
        total = len(self._ranks.all) * _MAX_REQUESTS_PER_RANK * self._pages_for(self._info.model.max_context)
        pages = Pages(total, free=max(0, total - self._reserved_pages), reserved=self._reserved_pages)
        groups = {self._info.layout.groups[0].name: pages}
        images = self._server.images
        return EngineStats(
            pages=groups,
            evicted_pages={},
            prefilled_tokens=self._prefilled_tokens,
            fetching_jobs=sum(job.is_fetching for job in self._jobs.values()) if images else 0,
            fetched_images=images.fetcher.fetched if images else 0,
            delayed_jobs=_DelayedJobs(self._jobs, self._client.kind.preempts_in_order),
            silence_ms=self._health.silence_ms,
            missing_models=self._model_list.missing,
            lacks_isolation=self._lacks_isolation,
            server_pages=self._server_pages(),
            server_offloads=self._server.offloads,
        )

    def _server_pages(self) -> Pages:
        """Estimate the usage of the server's KV cache from this worker's jobs.

        The server's own metric would lag, and would leave out the requests in its queue. The estimate errs low: it
        lacks other clients, and the fixed part of a sequence's cache on a model with sliding windows or Mamba layers.
        """
        ranks = self._ranks.all
        total = self._pages_for(len(ranks) * (self._server.capabilities.cache_tokens or 0))
        held = min(total, self._pages_for(sum(rank.held_tokens for rank in ranks) + self._unsubmitted_tokens))
        return Pages(total, free=total - held, reserved=held)

    def pending_calls(self) -> Collection[PendingCall]:
        """Let the watchdog time each busy rank's next token. The tokens of other ranks would hide a hung rank."""
        busy_ranks = (rank for rank in self._ranks.all if not all(job.is_fetching for job in rank.jobs))
        return [rank.next_token_call() for rank in busy_ranks]

    def take_steps(self) -> Sequence[TimedStep]:
        return ()  # A server's API does not show its steps.

    def prefill_costs(self) -> Sequence[PrefillCost]:
        return self._costs.prefill_table()

    def decode_costs(self) -> Sequence[DecodeCost]:
        return self._costs.decode_table()

    def residency_since(self, version: int | None) -> ResidencyUpdate:
        return self._prefixes.advertised.changes_since(version)

    def inflight_prefixes(self) -> Sequence[Resident]:
        return ()

    # --- KV cache transfer: these are stubs, because this engine neither restores nor checkpoints ---

    @property
    def load_meter(self) -> CostMeter:
        return CostMeter(ReadCost(latency_ms=0.0, bytes_per_ms=1.0))  # Arbitrary, because nothing is loaded.

    def plan_load(self, assignment: AssignmentId, chunks: Sequence[ChunkEntry]) -> tuple[ChunkLoad, ...]:
        return ()

    async def load(self, assignment: AssignmentId, chunk: ChunkLoad, objects: Sequence[ObjectView]) -> None:
        raise RuntimeError("the remote engine cannot load KV cache")

    def finish_load(self, assignment: AssignmentId, end: int) -> int:
        return self._jobs[assignment].expected_cached_tokens

    async def allocate_host_memory(self, size: int) -> memoryview:
        raise NotImplementedError("a remote server's KV cache cannot be copied")

    def capture(self, token_range: CheckpointRange, targets: Mapping[str, ObjectView]) -> Collection[str] | None:
        return None

    def settle_checkpoint(self, token_range: CheckpointRange, *, durable: bool) -> None:
        pass

    def backfill(self, last: CheckpointRange, skip: Container[str]) -> Sequence[CheckpointRange]:
        return ()

    # --- One job ---

    async def _run(self, job: Job, rank: Rank, answer: Answer) -> JobEnded:
        """Run a job, and return its last event."""
        try:
            return await self._generate(job, rank, answer)
        except asyncio.CancelledError:
            # Routers move requests away from a silent server before its worker exits.
            if self._must_outlast_silence(job):
                await self._health.wait_while_silent()
            raise

    def _must_outlast_silence(self, job: Job) -> bool:
        """Return whether the job must keep running while the server is silent, so that a crash report can name it."""
        return not job.output and not self._client.kind.reports_crashes

    async def _generate(self, job: Job, rank: Rank, answer: Answer) -> JobEnded:
        if job.fingerprint in self._model_list.missing:  # Its name may now stand for other weights.
            return JobEnded(job.assignment, error="the server no longer has this model or adapter")
        if self._lacks_isolation and job.request.needs_isolation:
            problem = "the model's server ignores cache salts, so it serves neither several tenants nor a cache_salt"
            return JobEnded(job.assignment, error=f"{problem}: {_ISOLATION_REMEDY}", invalid=True)
        if job.request.memory_only and self._info.may_write_to_disk:
            problem = "the tenant is memory-only, but the model's server may keep prompts on a disk"
            remedy = "if it does not, set the worker's engine_memory_only"
            return JobEnded(job.assignment, error=f"{problem}: {remedy}", invalid=True)

        started = JobStarted(job.assignment, job.expected_cached_tokens, merges_steps=answer.stream_interval > 1)
        on_started = partial(self._emit, started)
        try:
            reason = await answer.generate(on_started, partial(self._on_tokens, job, rank, answer))
        except InvalidJobError as error:
            return JobEnded.from_error(job.assignment, error)
        except FETCH_ERRORS as error:
            return report_failed_fetch(job.assignment, error)
        except QueueFullError as error:
            return JobEnded(job.assignment, error=str(error), full=True)
        except ServerError as error:
            await self._health.check_after(error, outlast_silence=self._must_outlast_silence(job))
            if isinstance(error, AbortedError) and not job.output:
                return JobEnded(job.assignment, error=str(error), shutting_down=True)
            return JobEnded.from_error(job.assignment, error)

        cached_tokens = job.expected_cached_tokens if answer.cached_tokens is None else answer.cached_tokens
        self._record_prefill(job, answer, cached_tokens)
        return JobEnded(job.assignment, reason, cached_tokens=answer.cached_tokens)

    def _on_job_done(self, job: Job, rank: Rank, task: asyncio.Task[JobEnded]) -> None:
        rank.remove(job)
        if task.cancelled():
            self._emit(JobEnded(job.assignment, cancelled=True))
            return
        error = task.exception()
        if error is not None:  # `spawn` reports it as a crash.
            self._emit(JobEnded(job.assignment, error=f"the remote engine failed ({type(error).__name__})"))
        else:
            self._emit(task.result())

    def _on_tokens(self, job: Job, rank: Rank, answer: Answer, event: CompletionEvent) -> None:
        self._health.record_tokens()
        rank.record_tokens(job, len(event.tokens))
        if job in rank.prefilling:
            self._on_first_token(job, rank)
        elif answer.requests_sent == 1:  # The gaps between several HTTP requests would distort the step time.
            self._sample_decode_rate(job)
        self._emit(TokensGenerated(job.assignment, event.tokens, event.logprobs, event.prompt_logprobs))

    def _on_first_token(self, job: Job, rank: Rank) -> None:
        """End a job's prefill. The server reports no timings, so they are inferred from when tokens arrive."""
        now = time.monotonic()
        # The job counts as queued until the previous prompt on its rank got its first token.
        queued_ms = 1e3 * max(0.0, rank.last_prefill_end - job.submitted_at)
        # Only the time of a job that waited for no other prompt can show the prefill rate (see `_record_prefill`).
        if job.has_no_prompt_ahead and not queued_ms:
            job.unqueued_prefill_ms = 1e3 * (now - job.submitted_at)

        # Start the first measurement for `_sample_decode_rate`.
        job.decode_sample_started_at = now
        job.output_before_decode_sample = len(job.output)
        rank.finish_prefill(job, now)
        self._record_cached_chunks(job, job.chunks)

        # The cache hits are not known yet. `JobEnded` reports them.
        self._emit(
            PrefillFinished(
                job.assignment,
                computed_tokens=len(job.request.tokens),
                first_token_ms=self._costs.decode_ms(self._ranks.decoding_jobs),
                queued_ms=queued_ms,
            )
        )

    def _sample_decode_rate(self, job: Job) -> None:
        """Record the mean gap between a job's tokens as the time of a decode step, once there are enough tokens."""
        count = len(job.output) - job.output_before_decode_sample
        if count < _DECODE_SAMPLE_TOKENS:
            return
        now = time.monotonic()
        # Every heartbeat lists all measured batch sizes, so rounding keeps it small.
        batch_size = next_power_of_two(self._ranks.decoding_jobs)
        self._costs.record(1e3 * (now - job.decode_sample_started_at) / count, decodes=batch_size)
        job.decode_sample_started_at = now
        job.output_before_decode_sample = len(job.output)

    def _record_prefill(self, job: Job, answer: Answer, cached_tokens: int) -> None:
        """Count a finished job's computed prompt tokens, and learn the prefill rate if its time is representative."""
        length = len(job.request.tokens)
        if not is_test_prompt(job.request):
            self._prefilled_tokens += length - cached_tokens

        # After a long cache hit, the time is mostly that of sending the prompt. Prompt logprobs and images add time of
        # their own.
        is_mostly_computed = cached_tokens < length / 2
        is_representative = is_mostly_computed and not job.request.scores_prompt and not answer.has_images
        if is_representative and job.unqueued_prefill_ms is not None:
            self._costs.record(
                job.unqueued_prefill_ms, prefill_tokens=length - cached_tokens, context=length, first_token=True
            )

    def _rank_header(self, rank: Rank) -> int | None:
        """Return the value of a request's rank header, or None for a server with only one rank."""
        return rank.number if len(self._ranks.all) > 1 else None

    def _emit(self, event: EngineEvent) -> None:
        """Queue an engine event. The sink gets one batch per loop iteration, mostly from one step of the server."""
        if not self._events:
            asyncio.get_running_loop().call_soon(self._flush)
        self._events.append(event)

    def _flush(self) -> None:
        events = self._events
        self._events = []
        if events:
            self._sink(events)

    def _hash_chunks(self, job: Job, tokens: Sequence[int]) -> list[chains.Node]:
        """Hash the full chunks of a job's `tokens`, of which `job.chunks` are the first."""
        known = job.chunks
        try:
            root = chains.root(job.fingerprint, job.request.prefix_salt or _NO_TENANT_SALT, self._chunking)
            parent = known[-1].hash if known else root
            start = known[-1].end if known else 0
            return [*known, *chains.chunks_after(parent, tokens[start:], start, self._chunking)]
        except IdentityError:  # An invalid request fails when it is submitted.
            return []

    def _pages_for(self, tokens: int) -> int:
        return math.ceil(tokens / self._info.page_size)
