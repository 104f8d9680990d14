"""The remote engine: each job is one streamed request to the vLLM server, run by a task of its own.

The engine cannot see the server's KV cache, so it accepts every reservation, and the worker's `lanes` and
`max_requests` are the only limits. The server queues or preempts whatever does not fit.

The server cannot start a grammar in the middle, so the engine checks every token itself before it emits it. At a
forbidden token it closes the stream, has the server draw that one token from the grammar's mask, and starts another
stream. A `non_preemptible` job fails instead.

A server that fails its health checks stops the worker, whose streams then continue on other workers. The restarted
worker waits for the server and probes it again, because it may come back with another model or version. The server
does not say when it starts a prefill, so the worker's crash report names every job that has no token yet.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Collection, Container, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial

from llguidance import LLTokenizer

from segue.continuation import chain as chains
from segue.continuation import tenancy
from segue.continuation.errors import IdentityError
from segue.continuation.objects import ObjectView
from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.messages import (
    AssignmentId,
    DecodeCost,
    FinishReason,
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
from segue_worker.engines.grammar import Grammar, unpack, validate_grammar
from segue_worker.engines.paged.scheduler import steps_until_free_lane
from segue_worker.engines.remote.client import Client
from segue_worker.engines.remote.completions import Json, ServerError, Step, read_event, request_body, restricted
from segue_worker.engines.remote.prefixes import DEFAULT_CHUNKS, RecentPrefixes
from segue_worker.engines.remote.probes import GRAMMAR_FLAG, Capabilities
from segue_worker.read_cost import CostMeter, ReadCost

_HEALTH_INTERVAL_S = 1.0
_HEALTH_RETRY_S = 0.1
_HEALTH_ATTEMPTS = 3
_DECODE_SAMPLE_TOKENS = 32  # Tokens arrive in bursts, so only the mean of several gaps says how long a step takes.
_WARMUP_PROMPT_TOKENS = 512
_WARMUP_RUNS = 2
_GRAMMAR_THREADS = 2
_MAX_REQUESTS = 4_096  # The limit of the setting `max_requests`.
_NO_TENANT_SALT = "0" * 64
_GRAMMAR_IGNORED = f"the vLLM server does not enforce the grammar; start it with {GRAMMAR_FLAG}"


@dataclass(slots=True, eq=False)
class _Job:
    """One assignment. Times are in seconds of `time.monotonic`.

    Attributes:
        owner: The tenant's owner id, or empty if its salt is invalid.
        salt_suffix: The end of its cache salt, which each purge of the tenant changes.
        chunks: The full chunks of the input.
        expected_cached: The prefix that the server has probably cached.
        prefill_ms: The predicted time for the rest.
        sampled: The time and the output length at which the current decode sample began.
    """

    assignment: AssignmentId
    request: GenerationRequest
    owner: str = ""
    salt_suffix: str = ""
    chunks: Sequence[chains.Node] = ()
    expected_cached: int = 0
    prefill_ms: float = 0.0
    output: list[int] = field(default_factory=list)
    grammar: Grammar | None = None
    task: asyncio.Task[JobEnded] | None = None
    cancelled: bool = False
    submitted_at: float = 0.0
    sampled: tuple[float, int] = (0.0, 0)
    solo_prefill_ms: float | None = None  # The time to the first token, if no other prompt was ahead.

    def remainder(self) -> GenerationRequest:
        """Return the request that resumes the job after its output."""
        request, output = self.request, self.output
        return replace(request, tokens=request.tokens + output, max_new_tokens=request.max_new_tokens - len(output))


class RemoteEngine:
    """Implements `Engine` for the model that the server behind `client` calls `model`. It closes the client."""

    def __init__(
        self,
        info: EngineInfo,
        client: Client,
        model: str,
        capabilities: Capabilities,
        grammar_tokenizer: LLTokenizer | None,
        warmup_timeout_s: float,
    ) -> None:
        self._info = info
        self._client = client
        self._model = model
        self._capabilities = capabilities
        self._grammar_tokenizer = grammar_tokenizer
        self._warmup_timeout_s = warmup_timeout_s
        self._grammar_threads = ThreadPoolExecutor(_GRAMMAR_THREADS, thread_name_prefix="grammar")
        self._chunking = info.layout.chunking
        cache_tokens = capabilities.cache_tokens
        capacity = DEFAULT_CHUNKS if cache_tokens is None else cache_tokens // self._chunking.chunk_tokens
        self._prefixes = RecentPrefixes(info.model.fingerprint, self._chunking.chunk_tokens, capacity)
        self._costs = StepCosts(info.max_num_batched_tokens)
        self._jobs: dict[AssignmentId, _Job] = {}
        self._salt_suffixes: dict[str, str] = {}  # By purged owner.
        self._prefilling: set[_Job] = set()
        self._decoding: set[_Job] = set()
        # These wait for the shared grammar threads, or in the server's queue, where a redraw starts at the back.
        self._delayed: set[AssignmentId] = set()
        self._last_prefill_end = 0.0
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
        """Measure a first prefill rate and decode step, with prompts that no tenant can reuse."""
        length = min(_WARMUP_PROMPT_TOKENS, self._info.model.max_context // 2)
        tokens = (self._info.model.vocab_size // 2,) * length
        self._costs.warming_up = True
        for _ in range(_WARMUP_RUNS):
            request = GenerationRequest(
                "warm-up", "", TokenIds(tokens), length, WARMUP_NEW_TOKENS, "", secrets.token_hex(32)
            )
            started = time.monotonic()
            try:
                async with asyncio.timeout(self._warmup_timeout_s):
                    first, *_, last = [time.monotonic() async for _ in self._client.complete(self._body(request))]
            except (ServerError, ValueError, TimeoutError) as error:
                problem = str(error) or "no answer in time"
                raise StartError(
                    f"the vLLM server cannot run a test prompt ({problem})", remedy="see its log"
                ) from error
            self._costs.record(1e3 * (last - first) / (WARMUP_NEW_TOKENS - 1), decodes=1)
            self._costs.record(1e3 * (first - started), prefill_tokens=length, context=length, first_token=True)
        self._costs.warming_up = False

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
        self._grammar_threads.shutdown(wait=False, cancel_futures=True)
        await self._client.aclose()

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
        job = self._jobs[assignment] = _Job(assignment, request)
        with suppress(IdentityError):
            job.owner = tenancy.owner(request.tenant_salt or _NO_TENANT_SALT)
        job.salt_suffix = self._salt_suffixes.get(job.owner, "")
        job.chunks = self._chunks(request, request.tokens)
        job.expected_cached = min(self._prefixes.cached_tokens(job.chunks), max(0, request.processed))
        job.prefill_ms = self._costs.prefill_ms(job.expected_cached, len(request.tokens))
        self._reserved_pages += self._pages(len(request.tokens) + request.max_new_tokens)
        return Reservation(job.expected_cached, ())

    def grow(self, assignment: AssignmentId, output_tokens: int) -> None:
        """Do nothing, because the server manages its own KV cache and never waits for a reservation."""

    def submit(self, assignment: AssignmentId) -> None:
        job = self._jobs[assignment]
        job.task = spawn(self._run(job), "remote job")
        # A task that is cancelled before its first step runs none of its code, so the last event comes from here.
        job.task.add_done_callback(partial(self._on_job_done, job))
        if self._closing:
            self.cancel(assignment)

    def cancel(self, assignment: AssignmentId) -> None:
        job = self._jobs.get(assignment)
        # A second cancellation could interrupt the closing of the connection, which is what aborts the request.
        if job is not None and job.task is not None and not job.cancelled:
            job.cancelled = True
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

    def _remember(self, job: _Job, chunks: Sequence[chains.Node]) -> None:
        """List chunks that the server has computed for a job, unless its tenant has been purged since it arrived."""
        if job.salt_suffix == self._salt_suffixes.get(job.owner, ""):
            self._prefixes.add(job.owner, chunks)

    # --- Observation ---

    def queue_ms(self) -> float:
        waiting = [job for job in self._jobs.values() if job.task is None]
        prefill_ms = sum(job.prefill_ms for job in self._prefilling)
        if self._prefilling:  # The server reports no progress, so the time spent so far stands in for it.
            since = max(self._last_prefill_end, min(job.submitted_at for job in self._prefilling))
            prefill_ms = max(0.0, prefill_ms - 1e3 * (time.monotonic() - since))
        running = [job.request.predicted_tokens(len(job.output)) for job in (*self._prefilling, *self._decoding)]
        steps = steps_until_free_lane(running, [job.request.predicted_tokens() for job in waiting], self._info.lanes)
        return prefill_ms + sum(job.prefill_ms for job in waiting) + steps * self._costs.decode_ms(self._info.lanes)

    def stats(self) -> EngineStats:
        """Report room for every request to fill the context, so that pages never limit routing."""
        total = _MAX_REQUESTS * self._pages(self._info.model.max_context)
        pages = Pages(total, free=max(0, total - self._reserved_pages), reserved=self._reserved_pages)
        groups = {self._info.layout.groups[0].name: pages}
        return EngineStats(groups, {}, prefilled_tokens=self._prefilled_tokens, delayed_jobs=self._delayed)

    def pending_calls(self) -> Collection[PendingCall]:
        return ()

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

    async def _run(self, job: _Job) -> JobEnded:
        try:
            return await self._stream(job)
        except InvalidJobError as error:
            return JobEnded.from_error(job.assignment, error)
        except ServerError as error:
            # If the server is gone, routers must not spend the request's other attempts on this worker.
            await self._check_health()
            return JobEnded.from_error(job.assignment, error)

    def _on_job_done(self, job: _Job, task: asyncio.Task[JobEnded]) -> None:
        self._prefilling.discard(job)
        self._decoding.discard(job)
        self._delayed.discard(job.assignment)
        if task.cancelled():
            self._emit(JobEnded(job.assignment, cancelled=True))
        elif (error := task.exception()) is not None:  # `spawn` reports it as a crash.
            self._emit(JobEnded(job.assignment, error=f"the remote engine failed ({type(error).__name__})"))
        else:
            self._emit(task.result())

    async def _stream(self, job: _Job) -> JobEnded:
        request, body = job.request, self._body(job.request)
        if request.sampling.grammar:
            assert self._grammar_tokenizer is not None
            job.grammar = Grammar(request, self._grammar_tokenizer, self._info.model.vocab_size, self._grammar_threads)
        job.submitted_at, is_alone = time.monotonic(), not self._prefilling
        self._prefilling.add(job)
        self._emit(JobStarted(job.assignment, job.expected_cached))
        # Only the first request's cache hits count, because the later ones find what it computed.
        reason, cached_tokens = await self._receive(job, request, body, is_alone)
        while not reason:
            reason = await self._redraw(job)
            if reason is FinishReason.LENGTH and (rest := job.remainder()).max_new_tokens:
                reason, _ = await self._receive(job, rest, self._body(rest))
        self._record_prefill(job, job.expected_cached if cached_tokens is None else cached_tokens)
        return JobEnded(job.assignment, reason, cached_tokens=cached_tokens)

    async def _receive(
        self, job: _Job, request: GenerationRequest, body: Json, is_alone: bool = False
    ) -> tuple[FinishReason, int | None]:
        """Emit the tokens of one request. Return its finish reason and cache hits, or neither at a forbidden token."""
        body["cache_salt"] += job.salt_suffix
        last, cached_tokens, start = Step(), None, len(job.output)
        self._delayed.add(job.assignment)
        async with aclosing(self._client.complete(body)) as events:
            async for event in events:
                if job.cancelled:  # The HTTP client can swallow a cancellation that arrives as it connects.
                    raise asyncio.CancelledError
                step = read_event(event, request, self._info.model.vocab_size, first=not job.output)
                if step.cached_tokens is not None:
                    cached_tokens = step.cached_tokens
                if count := len(step.tokens):
                    if last.finish_reason or len(job.output) + count > start + body["max_tokens"]:
                        raise ServerError("the vLLM server generated more tokens than were requested")
                    if job.grammar is not None:
                        self._delayed.add(job.assignment)
                        count = await asyncio.wrap_future(job.grammar.consume_allowed(step.tokens))
                    if count:
                        self._record_tokens(job, step.tokens[:count], is_alone)
                    if count < len(step.tokens):
                        self._emit_tokens(
                            job, replace(step, tokens=step.tokens[:count], logprobs=step.logprobs[:count])
                        )
                        return FinishReason.UNSPECIFIED, None
                    self._delayed.discard(job.assignment)
                if step.finish_reason:
                    last = step  # Held back, because a router completes the request once it has the last token.
                else:
                    self._emit_tokens(job, step)
        if not last.finish_reason or len(job.output) == start:
            raise ServerError("the vLLM server's stream ended without an answer")
        self._emit_tokens(job, last)
        return last.finish_reason, cached_tokens

    async def _redraw(self, job: _Job) -> FinishReason:
        """Replace a forbidden token with one from the grammar's mask. The reason is `LENGTH` unless it is a stop."""
        assert job.grammar is not None
        job.grammar.advance()
        mask = unpack(await asyncio.wrap_future(job.grammar.mask), self._info.model.vocab_size)
        if not job.request.non_preemptible:
            rest = job.remainder()
            body = await asyncio.wrap_future(self._grammar_threads.submit(restricted, self._body(rest), mask))
            reason, _ = await self._receive(job, rest, body)
            if reason:
                return reason
        # A reasoning parser can suspend a grammar for prompts that no probe foresees.
        raise InvalidJobError(_GRAMMAR_IGNORED)

    def _body(self, request: GenerationRequest) -> Json:
        if request.sampling.grammar:
            validate_grammar(request, self._grammar_tokenizer)
        # Unless its draws follow the position, a resumed answer would repeat the random numbers of its beginning.
        seeded = self._capabilities.draws_by_position or not request.resumed
        body = request_body(request, self._info.model.vocab_size, seeded=seeded) | {"model": self._model}
        if not self._capabilities.follows_grammars and body.pop("structured_outputs", None) and request.non_preemptible:
            raise InvalidJobError(_GRAMMAR_IGNORED)
        return body

    def _record_tokens(self, job: _Job, tokens: Sequence[int], was_alone: bool) -> None:
        now, is_first = time.monotonic(), not job.output
        job.output += tokens
        if is_first:
            queued_ms = 1e3 * max(0.0, self._last_prefill_end - job.submitted_at)
            if was_alone and not queued_ms:
                job.solo_prefill_ms = 1e3 * (now - job.submitted_at)
            self._last_prefill_end, job.sampled = now, (now, len(job.output))
            self._prefilling.remove(job)
            self._decoding.add(job)
            self._remember(job, job.chunks)
            first_token_ms = self._costs.decode_ms(len(self._decoding))
            self._emit(PrefillFinished(job.assignment, len(job.request.tokens), first_token_ms, queued_ms))
        elif (count := len(job.output) - job.sampled[1]) >= _DECODE_SAMPLE_TOKENS:
            batch_size = 1 << (len(self._decoding) - 1).bit_length()  # Every heartbeat lists the sizes.
            self._costs.record(1e3 * (now - job.sampled[0]) / count, decodes=batch_size)
            job.sampled = (now, len(job.output))

    def _record_prefill(self, job: _Job, cached_tokens: int) -> None:
        length = len(job.request.tokens)
        self._prefilled_tokens += length - cached_tokens
        # The time after a long hit is mostly that of sending the prompt, and says little about the prefill rate.
        if job.solo_prefill_ms is not None and 2 * cached_tokens < length and not job.request.scores_prompt:
            self._costs.record(
                job.solo_prefill_ms, prefill_tokens=length - cached_tokens, context=length, first_token=True
            )

    def _emit_tokens(self, job: _Job, step: Step) -> None:
        if step.tokens:
            self._emit(TokensGenerated(job.assignment, step.tokens, step.logprobs, step.prompt_logprobs))

    def _emit(self, event: EngineEvent) -> None:
        """Collect the events of one turn of the event loop, which are mostly those of one step of the server."""
        if not self._events:
            asyncio.get_running_loop().call_soon(self._flush)
        self._events.append(event)

    def _flush(self) -> None:
        events, self._events = self._events, []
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
                if (response := await self._client.get("/health")).is_success:
                    return
                problem = f"/health answers with status {response.status_code}"
            except ServerError as error:
                problem = str(error)
        message = f"the vLLM server at {self._client.url} is down: {problem}; a restarted worker waits for it"
        self._emit(EngineFailed())
        self._flush()
        report_crash("the engine failed", ServerError(message))
