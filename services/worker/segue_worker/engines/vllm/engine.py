"""The engine interface implemented on vLLM. This runs in the worker.

The worker decides admission from two local models of vLLM's state, so an offer never waits for a step: `BlockLedger`
counts the reserved blocks, and `PrefixTree` mirrors the prefix cache. Each admitted request is a `Job`:

    the worker calls   the host is sent   the host answers                    the job is then
    reserve            Pin                                                    RESERVED or RESTORING
    load               Load               Copied
    finish_load                                                               RESERVED
    submit             Submit                                                 QUEUED
                                          Started, Prefilled..., Sampled...   PREFILLING, DECODING
                       Release            (after its Ended) Released          RELEASING, ENDED

A reservation pins the cached prefix in vLLM's prefix cache, and a restore adds pages to that cache. The job then starts
like any request with a cache hit. A restore that fails therefore costs only the prefill that it would have saved.

Between `submit` and QUEUED, a job may also wait for another job's restore or for its images (`JobStage`).
"""

from __future__ import annotations

import asyncio
import hmac
import itertools
import secrets
import time
from collections import Counter
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from segue.continuation import tenancy
from segue.continuation.chain import chunk_hashes, root
from segue.continuation.layout import GroupRange
from segue.continuation.objects import ObjectView
from segue.images import ImageSpan, find_image_spans
from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.common import AssignmentId, DeclineReason, GenerationRequest, Sampling, Tier
from segue.protocol.worker_messages import DecodeCost, PrefillCost, Resident, TierCost
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue.supervision import report_crash, run_to_completion, spawn
from segue.token_ids import TokenIds
from segue_worker.engines.base import (
    AdmissionError,
    CheckpointRange,
    ChunkLoad,
    Engine,
    EngineEvent,
    EngineFailed,
    EngineInfo,
    EngineStats,
    EventSink,
    JobEnded,
    JobStarted,
    PendingCall,
    PrefillFinished,
    PrefillProgress,
    RangeCompleted,
    Reservation,
    ResidencyUpdate,
    TokensGenerated,
)
from segue_worker.engines.costs import StepCosts
from segue_worker.engines.images.fetcher import FETCH_ERRORS, ImageFetcher, report_failed_fetch
from segue_worker.engines.step_log import StepLog, TimedStep
from segue_worker.engines.vllm.connection import EngineFailedError, HostConnection
from segue_worker.engines.vllm.copies import Copier
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.host.retention import answer_interval
from segue_worker.engines.vllm.job import WAITING_STAGES, Job, JobStage, JobTable
from segue_worker.engines.vllm.ledger import BlockLedger
from segue_worker.engines.vllm.prefixes import PrefixTree
from segue_worker.engines.vllm.process import HostProcess
from segue_worker.engines.vllm.timing import QueuePredictor, record_step
from segue_worker.engines.warm_up import WARMUP_NEW_TOKENS, is_test_prompt, measure_steps
from segue_worker.paging.admission import chain_matches
from segue_worker.read_cost import CostMeter

log = get_logger(__name__)

_WARMUP_LANES = 8
_DEFERRED_STAGES = (JobStage.AWAITING_RESTORE, JobStage.FETCHING)  # Submitted by the worker, but not to the host yet.
_STAGES_IN_VLLM = (JobStage.QUEUED, JobStage.PREFILLING, JobStage.DECODING)


class VllmEngine(Engine):
    """Runs requests on a started host, and stops it on `aclose`. The methods are documented in `engines.base`.

    Args:
        info: The engine's fixed properties.
        process: The host.
        images: Reads images from the bucket, or None for a text-only model.

    Attributes:
        last_update: The host's latest message, which has the scheduler's own counts.
    """

    _sink: EventSink

    def __init__(self, info: EngineInfo, process: HostProcess, images: ImageFetcher | None = None) -> None:
        self.process = process
        self.last_update = protocol.Update(
            events=(), cached={}, evicted={}, free_blocks=process.ready.total_blocks, preemptions=0, prefilled_tokens=0
        )
        self._test_prompt_tokens = 0  # The part of its `prefilled_tokens` that test prompts have caused.
        self._info = info
        self._chunking = info.layout.chunking
        self._window_interval = answer_interval(info.layout)  # Tokens between the windows that an answer stores.
        self._images = images
        self._event_loop = asyncio.get_running_loop()
        self._host = HostConnection(process, self._on_update, self._on_failure)
        self._copier = Copier(process, self._host)
        self._ledger = BlockLedger.for_host(process.ready)
        self._prefixes = PrefixTree(info)
        self._costs = StepCosts(info.max_num_batched_tokens, warming_up=True)
        self._steps = StepLog()
        self._step_started_s = 0.0  # On the monotonic clock.

        # The keys of pages in vLLM's prefix cache derive from a secret. A purge gives its tenant a new secret.
        self._key_secret = secrets.token_bytes(protocol.KEY_BYTES)
        self._secrets_after_purge: dict[str, bytes] = {}  # By owner.
        self._job_ids = itertools.count(1)
        # A job is in this map until the worker releases it, and in the table until the host does.
        self._jobs_by_assignment: dict[AssignmentId, Job] = {}
        self._jobs = JobTable()
        self._queue = QueuePredictor(self._costs, self._jobs, info.lanes)

    # --- Lifecycle ---

    def describe(self) -> EngineInfo:
        return self._info

    async def allocate_host_memory(self, size: int) -> memoryview:
        return await self.process.share_memory(size)

    def start(self, sink: EventSink) -> None:
        self._sink = sink
        self._host.start()

    async def warm_up(self) -> None:
        # `_run_dummy_batch` replaces the sink, so that the worker never sees a dummy job. A failure aborts startup, and
        # must leave that sink in place.
        worker_sink = self._sink
        lanes = min(self._info.lanes, _WARMUP_LANES)
        capacity_tokens = self._ledger.max_sequence_tokens()
        await measure_steps(self._run_dummy_batch, lanes, capacity_tokens, self._info.model.max_context)
        self._sink = worker_sink
        self._costs.warming_up = False
        self._prefixes = PrefixTree(self._info)  # No request can match the dummy pages, which vLLM will evict.

    async def _run_dummy_batch(self, size: int, prompt_tokens: int) -> None:
        ended: asyncio.Queue[JobEnded] = asyncio.Queue(size)

        def collect(events: Sequence[EngineEvent]) -> None:
            for event in events:
                if isinstance(event, JobEnded):
                    ended.put_nowait(event)

        self._sink = collect
        prompt = (0,) * prompt_tokens
        with suppress(AdmissionError):  # A small cache gets a smaller batch.
            for index in range(size):
                assignment = AssignmentId(f"warm-up {index}", 1)
                salt = secrets.token_hex(32)
                # One job has a temperature, because Segue seeds all sampling and vLLM's own warm-up uses no seed.
                sampling = Sampling(temperature=0.7 if index == 1 else 0.0)
                request = GenerationRequest(
                    request_id="warm-up",
                    model="",
                    tokens=TokenIds(prompt),
                    output_start=prompt_tokens,
                    max_new_tokens=WARMUP_NEW_TOKENS,
                    sampling=sampling,
                    tenant_salt=salt,
                )
                self.reserve(assignment, request)
                self.submit(assignment)

        while self._jobs_by_assignment:
            result = await ended.get()
            if result.error:
                raise StartError(f"vLLM cannot run a test prompt ({result.error})", remedy="see its output above")
            self.release(result.assignment)

    def forget_costs(self) -> None:
        self._costs.is_outdated = True

    def set_tier_costs(self, costs: Sequence[TierCost]) -> None:
        """Ignore the costs, because vLLM always evicts the least recently used block."""

    async def aclose(self) -> None:
        await self._host.aclose()
        self._end_all_jobs()
        if self._images:
            await self._images.store.close()

    def _on_failure(self, error: EngineFailedError) -> None:
        self._sink([EngineFailed()])
        report_crash("the engine failed", error)
        self._end_all_jobs(str(error))

    def _end_all_jobs(self, error: str = "") -> None:
        """End the submitted jobs of a host that is gone, as cancelled unless there is an `error`."""
        self._queue.invalidate()
        events: list[EngineEvent] = []
        for job in list(self._jobs):
            if job.stage in (*_DEFERRED_STAGES, *_STAGES_IN_VLLM):
                job.result = JobEnded(job.assignment, error=error, cancelled=not error)
            if job.stage not in (JobStage.RESERVED, JobStage.RESTORING):
                events += self._finish_release(job)
        if events:
            self._sink(events)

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
        if output_tokens is None:
            output_tokens = request.max_new_tokens
        job = self._create_job(assignment, request, output_tokens, shared_tokens)

        # Prefill will start after the cached prefix, or after a longer one that another job is about to compute.
        cached = self._current_cache_hit(job)
        job.computed = cached
        job.start = max([cached, *map(job.tokens_shared_with, self._jobs_before_decode())])
        # The router has chosen this worker for a prefix of `min_cached_tokens`, of which only whole pages can be used.
        required_start = min(job.page_start(min_cached_tokens), job.reusable_tokens)
        if job.start < required_start:
            raise AdmissionError(
                DeclineReason.PREFIX_GONE, f"expected {min_cached_tokens} cached tokens, but found {cached}"
            )

        self._ledger.reserve(job.id, len(request.tokens) + job.output_tokens, job.keys_between(0, cached))
        self._jobs_by_assignment[assignment] = job
        self._jobs.add(job)
        if cached:
            self._pin_prefix(job)

        chunks = _chunks_to_restore(job, chain)
        if chunks:
            self._jobs.advance(job, JobStage.RESTORING)
            job.start = job.page_start(chunks[-1].chunk.end)
        return Reservation(cached, chunks, job.chunk_hashes)

    def grow(self, assignment: AssignmentId, output_tokens: int) -> None:
        job = self._jobs_by_assignment.get(assignment)
        if job and job.active and output_tokens > job.output_tokens:
            self._ledger.grow(job.id, len(job.request.tokens) + output_tokens)
            job.output_tokens = output_tokens
            if job.stage in _STAGES_IN_VLLM:
                self._host.send(protocol.Grow(job.id, output_tokens))

    def submit(self, assignment: AssignmentId) -> None:
        job = self._jobs_by_assignment[assignment]
        if self._should_await_restore(job):
            # Storage may be slow, so wait only as long as computing the prefix would take.
            timeout_s = (self.queue_ms() + self._costs.prefill_ms(job.computed, job.start)) / 1e3
            self._jobs.advance(job, JobStage.AWAITING_RESTORE)
            job.restore_wait_timer = self._event_loop.call_later(timeout_s, self._pass_to_host, job)
        else:
            self._pass_to_host(job)

    def cancel(self, assignment: AssignmentId) -> None:
        job = self._jobs_by_assignment.get(assignment)
        if job and job.stage in _DEFERRED_STAGES:
            self._begin_release(job, JobEnded(assignment, cancelled=True))
        elif job and job.stage in _STAGES_IN_VLLM:
            self._host.send(protocol.Cancel(job.id))

    def release(self, assignment: AssignmentId) -> Sequence[CheckpointRange]:
        job = self._jobs_by_assignment.pop(assignment)
        if job.active:  # It was never submitted.
            self._begin_release(job, result=None)
            self._start_jobs_awaiting_restore()
        return self._prefixes.announce_end(job)

    def purge(self, owner: str) -> Collection[AssignmentId]:
        # vLLM knows blocks only by their page keys, so new keys put the old blocks out of reach until it evicts them.
        self._secrets_after_purge[owner] = secrets.token_bytes(protocol.KEY_BYTES)
        self._prefixes.purge(owner)
        jobs = [job for job in self._jobs_by_assignment.values() if job.owner == owner]
        for job in jobs:
            job.purged = True
        return [job.assignment for job in jobs]

    def _create_job(
        self, assignment: AssignmentId, request: GenerationRequest, output_tokens: int, shared_tokens: int
    ) -> Job:
        root_hash = root(self._info.model.fingerprint, request.prefix_salt, self._chunking)
        hashes = chunk_hashes(root_hash, request.tokens, self._chunking)
        secret = self._secrets_after_purge.get(tenancy.owner(request.tenant_salt), self._key_secret)
        return Job(
            id=next(self._job_ids),
            assignment=assignment,
            request=request,
            root_hash=root_hash,
            root_key=hmac.digest(secret, root_hash.encode(), "sha256"),
            page_size=self._info.page_size,
            chunking=self._chunking,
            shared_tokens=shared_tokens,
            window_interval=self._window_interval,
            chunk_hashes=hashes,
            keys=self._prefixes.known_keys(hashes),  # `Job` computes the remaining page keys.
            output_tokens=output_tokens,
        )

    def _current_cache_hit(self, job: Job) -> int:
        """Return the length of the cache hit that the job would get now."""
        return self._prefixes.cached_tokens(job.keys_between(0, job.reusable_tokens))

    def _pin_prefix(self, job: Job) -> None:
        """Have the host protect from eviction the pages that the job needs to continue from `job.computed`."""
        pages = {part.group: job.keys_between(part.start, part.end) for part in self._info.layout.needed(job.computed)}
        job.known_to_host = True  # From its first command on, the host has state that only a `Release` frees.
        self._host.send(protocol.Pin(job.id, pages))

    def _should_await_restore(self, job: Job) -> bool:
        """Return whether another job is restoring more of this one's prefix. vLLM itself shares running prefills."""
        restoring = (other for other in self._jobs.at(JobStage.RESTORING) if other is not job)
        return any(job.tokens_shared_with(other) > job.computed for other in restoring)

    def _start_jobs_awaiting_restore(self) -> None:
        for job in self._jobs.oldest_first(JobStage.AWAITING_RESTORE):
            if not self._should_await_restore(job):
                self._pass_to_host(job)

    def _pass_to_host(self, job: Job) -> None:
        """Send a submitted job to the host, or start a task that first sends its images. Fail it without a host."""
        if self._host.closed:
            self._begin_release(job, JobEnded(job.assignment, error="vLLM has stopped; retry on another worker"))
            return

        digests: list[str] = []
        if self._images:
            spans = find_image_spans(job.request.tokens)
            self._extend_pinned_prefix(job, spans)
            # An image inside the pinned prefix need not be fetched, and a repeated image is fetched once.
            digests = list(dict.fromkeys(span.image.digest for span in spans if span.end > job.computed))
        if self._images and digests:
            self._jobs.advance(job, JobStage.FETCHING)
            job.image_task = spawn(self._submit_with_images(job, self._images, digests), name="a job's images")
        else:
            self._send_submit(job)

    def _send_submit(self, job: Job) -> None:
        self._jobs.advance(job, JobStage.QUEUED)
        job.known_to_host = True
        self._host.send(job.submit_command(self._costs.step_tokens))

    def _extend_pinned_prefix(self, job: Job, spans: Sequence[ImageSpan]) -> None:
        """Pin the prefix that other jobs have cached meanwhile and raise `job.computed`, if that saves an image."""
        next_image = next((span for span in spans if span.end > job.computed), None)
        # With sliding windows, pinning a longer prefix also pins the window at its end. The reservation includes
        # one such window, which a restore may have used already.
        has_restored = any(job.loaded.values())
        if next_image is None or has_restored:
            return

        cached = self._current_cache_hit(job)
        if cached >= next_image.end:
            job.start = max(job.start, cached)
            job.computed = cached
            self._pin_prefix(job)

    async def _submit_with_images(self, job: Job, images: ImageFetcher, digests: Collection[str]) -> None:
        try:
            async with images.fetch(job.request.tenant_salt, digests, partial(self._send_image, job)):
                self._send_submit(job)
                # The host holds the files until the prefill is over, so they must count against the fetcher's memory
                # limit until then. This future never completes: `JobTable.advance` cancels the task after the prefill.
                await self._event_loop.create_future()
        except FETCH_ERRORS as error:
            result = report_failed_fetch(job.assignment, error)
        # If a read fails just as the job is cancelled, its error hides the cancellation, and the job has already ended.
        if job.active:
            self._begin_release(job, result)

    async def _send_image(self, job: Job, digest: str, data: bytes) -> None:
        await self._host.wait_until_idle()  # Other commands must not queue behind all the files of a prompt.
        if job.stage is JobStage.FETCHING:  # After the job's `Release`, the host would keep the file for ever.
            job.known_to_host = True
            self._host.send(protocol.ImageFile(job.id, digest, data))

    def _begin_release(self, job: Job, result: JobEnded | None) -> None:
        """Have the host free a job's blocks. `_finish_release` follows when it has, or at once if it has none.

        Only then is `result` emitted, so that the client's next request fits.
        """
        self._jobs.advance(job, JobStage.RELEASING)
        job.result = result
        if job.known_to_host and not self._host.closed:
            self._host.send(protocol.Release(job.id))
            return

        events = self._finish_release(job)
        if events:
            self._event_loop.call_soon(self._sink, events)  # The sink must not run inside a call from the worker.

    # --- The host's events ---

    def _on_update(self, update: protocol.Update) -> None:
        if update.preemptions > self.last_update.preemptions:
            log.error("vLLM preempted a request despite its reservation; please report this", total=update.preemptions)
        self.last_update = update
        self._queue.invalidate()
        # The pages that are new in the prefix cache. `_on_prefilled` removes each one that it credits to a job.
        uncredited_keys = self._prefixes.apply(update.cached, update.evicted)
        record_step(self._costs, self._steps, update.events, self._jobs)
        events = [translated for event in update.events for translated in self._on_event(event, uncredited_keys)]
        if events:
            self._sink(events)

    def _on_event(self, event: protocol.Event, uncredited_keys: set[bytes]) -> Iterator[EngineEvent]:
        match event:
            case protocol.Sampled():
                yield from self._on_sampled(event)
            case protocol.Prefilled():
                yield from self._on_prefilled(self._jobs[event.job], event.end, uncredited_keys)
            case protocol.Started():
                yield self._on_started(self._jobs[event.job], event.cached_tokens, event.shared_tokens)
            case protocol.Ended():
                job = self._jobs[event.job]
                if not event.error and not event.cancelled:
                    # With async scheduling, the host may report a job's last page one step after its last token.
                    yield from (RangeCompleted(job.assignment, chunk) for chunk in self._prefixes.extend(job))
                result = JobEnded(
                    job.assignment, event.finish_reason, event.error, cancelled=event.cancelled, invalid=event.invalid
                )
                self._begin_release(job, result)
            case protocol.Released():
                yield from self._finish_release(self._jobs[event.job])
            case protocol.Stepped():
                self._step_started_s = time.monotonic()

    def _on_started(self, job: Job, cached_tokens: int, shared_tokens: int) -> JobStarted:
        self._jobs.advance(job, JobStage.PREFILLING)
        job.start = cached_tokens
        job.computed = cached_tokens
        job.shared_tokens = max(shared_tokens, cached_tokens)
        self._ledger.start(job.id, job.keys_between(0, cached_tokens))
        self._step_started_s = time.monotonic()
        return JobStarted(job.assignment, cached_tokens)

    def _on_prefilled(self, job: Job, end: int, uncredited_keys: set[bytes]) -> Iterator[EngineEvent]:
        if job.stage is not JobStage.PREFILLING or end <= job.computed:
            return  # vLLM is recomputing a job that it has preempted.

        # If several jobs compute the same page, only the first job's copy enters the prefix cache, where other jobs can
        # share it. Remove that page from the caller's set, so that the update's later events cannot claim it too.
        first_copies = uncredited_keys.intersection(job.keys_between(job.computed, end))
        uncredited_keys.difference_update(first_copies)
        self._ledger.mark_cached(job.id, first_copies)
        self._ledger.advance(job.id, end, prefilling=end < len(job.tokens))
        if is_test_prompt(job.request):
            self._test_prompt_tokens += end - job.computed
        job.computed = end

        if end < len(job.tokens):
            yield PrefillProgress(job.assignment, end)
        else:
            self._jobs.advance(job, JobStage.DECODING)
            first_token_ms = self._costs.decode_ms(len(self._jobs.at(JobStage.DECODING)))
            # A step can prefill several prompts. `record_step` has counted in `tokens_ahead` the tokens of other
            # prompts that came first in this job's steps, and their time counts as queueing.
            queued_ms = self._costs.prefill_ms(end - job.tokens_ahead, end)
            yield PrefillFinished(job.assignment, end - job.start, first_token_ms, queued_ms)
        yield from (RangeCompleted(job.assignment, chunk) for chunk in self._prefixes.extend(job))

    def _on_sampled(self, sampled: protocol.Sampled) -> list[EngineEvent]:
        events: list[EngineEvent] = []
        may_evict_windows = self._ledger.may_evict_windows
        for job_id, tokens in sampled.tokens.items():
            job = self._jobs[job_id]
            job.append(tokens)
            job.computed = len(job.tokens) - 1  # The next step computes the KV cache of the last token.
            events.append(TokensGenerated(job.assignment, tuple(tokens), *sampled.scores.get(job_id, ())))

            # vLLM can free a block of a window or of recurrent state only when the job moves to another page. With
            # pages of 16 and one new token, that is when `computed` becomes 17, 33, 49 and so on.
            computed_pages, computed_in_page = divmod(job.computed, job.page_size)
            if 0 < computed_in_page <= len(tokens):
                self._ledger.advance(job_id, job.computed, prefilling=False)
            if computed_pages > job.indexed_pages:
                events += (RangeCompleted(job.assignment, chunk) for chunk in self._prefixes.extend(job))
            if may_evict_windows:
                events += self._store_window_early(job)
        return events

    def _store_window_early(self, job: Job) -> list[RangeCompleted]:
        """Store the window at a job's last chunk once, now, because vLLM may evict it before the job ends."""
        indexed_chunks = job.indexed_pages * job.page_size // job.chunking.chunk_tokens
        if job.early_window_chunks >= indexed_chunks:
            return []
        job.early_window_chunks = indexed_chunks
        return [RangeCompleted(job.assignment, chunk) for chunk in self._prefixes.announce_end(job)]

    def _finish_release(self, job: Job) -> list[EngineEvent]:
        """End the reservation of a job that has no blocks in vLLM any more, and return its last event if it has one."""
        self._jobs.advance(job, JobStage.ENDED)
        self._ledger.release(job.id)
        return [job.result] if job.result else []

    # --- Restore ---

    @property
    def load_meter(self) -> CostMeter:
        return self._copier.meter

    def plan_load(self, assignment: AssignmentId, chunks: Sequence[ChunkEntry]) -> tuple[ChunkLoad, ...]:
        job = self._jobs_by_assignment[assignment]
        page_size = self._info.page_size
        plan = []
        missing = self._missing_pages(job, chunks[-1].chunk.end)
        for entry in chunks:
            start = entry.chunk.start
            end = entry.chunk.end
            ranges = []
            for group, indices in missing.items():
                pages = indices.intersection(range(start // page_size, end // page_size))
                if pages:
                    ranges.append(GroupRange(group, min(pages) * page_size, (max(pages) + 1) * page_size))
            plan.append(ChunkLoad(entry, job.request.tokens[start:end], tuple(ranges)))
        return tuple(plan)

    async def load(self, assignment: AssignmentId, chunk: ChunkLoad, objects: Sequence[ObjectView]) -> None:
        if not chunk.ranges:
            return
        job = self._jobs_by_assignment[assignment]
        pages = {part.group: job.keys_between(part.start, part.end) for part in chunk.ranges}
        page_counts = Counter({group: len(keys) for group, keys in pages.items()})

        # Every loaded page stays pinned until the job starts, even if a later plan no longer needs it. So the ledger
        # must cover the finished loads (`job.loaded`), those under way (`job.loading`) and this one.
        loaded = Counter({group: len(indices) for group, indices in job.loaded.items()})
        self._ledger.reserve_restored(job.id, loaded + job.loading + page_counts)

        async def copy() -> None:
            try:
                await self._copier.load(job.id, pages, list(zip(chunk.ranges, objects, strict=True)))
            finally:
                job.loading -= page_counts
            for part in chunk.ranges:
                job.loaded[part.group].update(range(part.start // job.page_size, part.end // job.page_size))

        job.known_to_host = True
        job.loading += page_counts
        await run_to_completion(copy())

    def finish_load(self, assignment: AssignmentId, end: int) -> int:
        job = self._jobs_by_assignment[assignment]
        restored_end = job.page_start(end)
        # The restore counts only if no layer group lacks a page. Otherwise the job keeps the prefix that it had.
        if restored_end > job.computed and not any(self._missing_pages(job, end).values()):
            job.computed = restored_end
            self._prefixes.extend(job, restored=True)
        self._jobs.advance(job, JobStage.RESERVED)
        job.start = job.computed
        self._start_jobs_awaiting_restore()
        return job.computed

    def _missing_pages(self, job: Job, end: int) -> dict[str, set[int]]:
        """Return the page indices that each layer group lacks for a prefill from `end`, rounded down to a page."""
        missing = {}
        for part in self._info.layout.needed(job.page_start(end)):
            first = max(part.start, job.computed) // job.page_size
            missing[part.group] = set(range(first, part.end // job.page_size)) - job.loaded[part.group]
        return missing

    # --- Checkpoint ---

    def capture(self, token_range: CheckpointRange, targets: Mapping[str, ObjectView]) -> Collection[str] | None:
        keys = self._prefixes.keys_of(token_range)
        if not keys or self._host.closed:
            return None

        groups = [self._info.layout.group(name) for name in targets]
        pages = {}
        for group in groups:
            # A group with a window stores only the range's last pages, which the window includes.
            first_page = group.first_needed(len(token_range.tokens)) // self._info.page_size
            pages[group.name] = keys[first_page:]
        captured = self._copier.capture(pages, targets) if pages else ()

        # A chunk is useful without its windows, but not without its full attention.
        lacks_full_attention = any(not group.window and group.name not in captured for group in groups)
        return None if lacks_full_attention else captured

    def settle_checkpoint(self, token_range: CheckpointRange, *, durable: bool) -> None:
        self._prefixes.settle(token_range, durable=durable)

    def backfill(self, last: CheckpointRange, skip: Container[str]) -> Sequence[CheckpointRange]:
        return self._prefixes.backfill(last, skip)

    # --- Observation ---

    def queue_ms(self) -> float:
        step_elapsed_ms = (time.monotonic() - self._step_started_s) * 1e3
        return self._queue.predict_ms(step_elapsed_ms)

    def stats(self) -> EngineStats:
        # All layer groups draw on one pool of blocks, so each reports the same numbers.
        pool = self._ledger.pages(cached_pages=len(self._prefixes))
        return EngineStats(
            pages={group.name: pool for group in self._info.layout.groups},
            # vLLM does not say why it evicted a block, and it does not know which blocks still await a checkpoint.
            evicted_pages={"unknown": self._prefixes.evicted_pages},
            coalesced_jobs=len(self._jobs.at(JobStage.AWAITING_RESTORE)),
            fetching_jobs=len(self._jobs.at(JobStage.FETCHING)),
            fetched_images=self._images.fetched if self._images else 0,
            delayed_jobs=_JobsAwaitingGrowth(self._jobs_by_assignment),
            preemptions=self.last_update.preemptions,
            prefilled_tokens=self.last_update.prefilled_tokens - self._test_prompt_tokens,
            draft_tokens=self.last_update.draft_tokens,
            accepted_tokens=self.last_update.accepted_tokens,
        )

    def pending_calls(self) -> Collection[PendingCall]:
        return self._host.pending_calls()

    def take_steps(self) -> Sequence[TimedStep]:
        return self._steps.take()

    def prefill_costs(self) -> Sequence[PrefillCost]:
        return self._costs.prefill_table()

    def decode_costs(self) -> Sequence[DecodeCost]:
        return self._costs.decode_table()

    def residency_since(self, version: int | None) -> ResidencyUpdate:
        return self._prefixes.changes_since(version)

    def inflight_prefixes(self) -> Sequence[Resident]:
        prefixes: dict[str, Resident] = {}
        size = self._chunking.chunk_tokens
        # The job that has come furthest determines when a prefix arrives.
        jobs = (job for job in self._jobs_before_decode() if not job.purged)
        for job in sorted(jobs, key=lambda job: -job.computed):
            for index in range(job.computed // size, len(job.chunk_hashes)):
                digest = job.chunk_hashes[index]
                end = (index + 1) * size
                if digest not in prefixes and not self._prefixes.has_chunk(digest):
                    arrival_ms = self._costs.prefill_ms(job.computed, end)
                    prefixes[digest] = Resident(digest, end, Tier.INFLIGHT, self._info.model.fingerprint, arrival_ms)
        return list(prefixes.values())

    def _jobs_before_decode(self) -> list[Job]:
        """Return the jobs that have some of their input left to compute or restore."""
        return self._jobs.oldest_first(*WAITING_STAGES, JobStage.PREFILLING)


@dataclass(frozen=True)
class _JobsAwaitingGrowth:
    """The assignments that have generated all their reserved tokens. Unlike a set, this costs nothing until asked."""

    jobs: Mapping[AssignmentId, Job]

    def __contains__(self, assignment: object) -> bool:
        job = self.jobs.get(assignment) if isinstance(assignment, AssignmentId) else None
        return job is not None and job.generated >= job.output_tokens


def _chunks_to_restore(job: Job, chain: Sequence[ChunkEntry]) -> tuple[ChunkEntry, ...]:
    """Return the chunks of `chain` that add whole pages to a job's cached prefix, if they match its tokens.

    `chain` has the stored chunks that the router has found for the prompt.
    """

    def adds_pages(entry: ChunkEntry) -> bool:
        end = job.page_start(entry.chunk.end)
        return max(job.computed, entry.chunk.start) < end <= job.reusable_tokens

    chunks = tuple(filter(adds_pages, chain))
    start = job.computed // job.chunking.chunk_tokens * job.chunking.chunk_tokens
    matches = chain_matches(chunks, start, job.root_hash, job.request.tokens, job.chunk_hashes, job.chunking)
    return chunks if matches else ()
