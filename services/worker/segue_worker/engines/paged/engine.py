"""The base class of the native and echo engines: the interface of `engines/base.py`, implemented on a page pool.

`PagePool` allocates page ids and keeps the prefix cache, but holds no tensors. A subclass has the tensors and the step
loop. This class connects the worker to both:

    reserve   ->  the pool sets pages aside
    load      ->  the subclass copies stored chunks into those pages
    submit    ->  `PrefillCoalescer` holds the job while another computes its prefix  ->  the subclass's step loop
    events    <-  the pool adds the chunks that each step has completed               <-  the subclass's step loop
    capture   ->  the pool pins a chunk's pages while the subclass copies them out
    release   ->  the pages stay in the pool's prefix cache

An assignment is in one of these states between `reserve` and `release`:

    state        meaning                                                        listed in
    restoring    stored chunks are being loaded into its pages                  `_unsubmitted` and `_restoring`
    reserved     it has its pages, and waits for the worker to call `submit`    `_unsubmitted`
    follower     it is submitted, and waits for another request's prefix        `_coalescer`
    enqueued     the step loop has it, until `JobEnded`                         the subclass

Everything runs on the event loop, except `capture` and `_emit`.
"""

from __future__ import annotations

import asyncio
import mmap
import threading
import time
from abc import abstractmethod
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace

from segue import portability
from segue.continuation.chain import root
from segue.continuation.chunking import CHUNK_TOKENS, NATIVE_CHUNKING
from segue.continuation.layout import GroupRange
from segue.continuation.objects import ObjectView
from segue.continuation.tenancy import owner
from segue.protocol.catalog_facts import ChunkEntry
from segue.protocol.common import AssignmentId, DeclineReason, GenerationRequest, Tier
from segue.protocol.worker_messages import Resident, TierCost, prefill_ms_per_token
from segue.service.errors import StartError
from segue.service.logs import get_logger
from segue_worker.engines.base import (
    AdmissionError,
    CheckpointRange,
    ChunkLoad,
    Engine,
    EngineEvent,
    EngineInfo,
    EngineStats,
    EventSink,
    JobEnded,
    PendingCall,
    PrefillFinished,
    PrefillProgress,
    RangeCompleted,
    Reservation,
    ResidencyUpdate,
    TokensGenerated,
)
from segue_worker.engines.paged.coalescing import PrefillCoalescer
from segue_worker.engines.paged.job import Job
from segue_worker.engines.paged.reload_cost import ReloadCost
from segue_worker.engines.step_log import TimedStep
from segue_worker.engines.warm_up import is_test_prompt
from segue_worker.paging.admission import AllocationRequest
from segue_worker.paging.errors import PrefixGoneError, ReservationError
from segue_worker.paging.eviction import EvictionReason
from segue_worker.paging.pool import PagePool
from segue_worker.paging.sequence import Namespace
from segue_worker.paging.sizing import GroupSpec, PageSizes
from segue_worker.paging.tables import ChunkPages, GroupPages

log = get_logger(__name__)

_UNMEASURED_MS_PER_TOKEN = 1.0  # The assumed prefill cost until the engine has measured it.
_NO_EVICTIONS = {reason.value: 0 for reason in EvictionReason}
_CAPTURE_LOCKS = 64  # Sequences are spread over this many locks by their ids.


class PagedEngine(Engine):
    """Admission, prefix caching and checkpoint bookkeeping for an engine that uses `PagePool`.

    A subclass supplies the step loop, which reports through `_emit`, and the memory behind the pages. The public
    methods are documented in `engines.base`. Create the engine on the event loop that will use it.

    Args:
        info: The engine's fixed properties.
        num_pages: KV cache size in pages, by layer group name.
    """

    _sink: EventSink

    def __init__(self, info: EngineInfo, num_pages: Mapping[str, int]) -> None:
        self._info = info
        self._event_loop = asyncio.get_running_loop()
        self._prefilled_tokens = 0  # Prompt tokens computed by all finished prefills, for `stats`.
        # A capture pins its chunk's pages, so a sequence cannot reuse them when they leave its sliding window. A
        # reservation includes extra pages for only one such chunk, so the captures of a sequence must run one at a
        # time. Without a window, the locks do nothing.
        has_window = any(group.window for group in info.layout.groups)
        self._capture_locks: list[AbstractContextManager[object]] = [
            threading.Lock() if has_window else nullcontext() for _ in range(_CAPTURE_LOCKS)
        ]
        self._copies: set[PendingCall] = set()  # Loads and captures under way. The watchdog checks them for hangs.

        self._reload_cost = ReloadCost(info.layout)  # The pool first evicts prefixes that are cheap to get back.
        self.pool = PagePool(
            # The pool writes full attention as a window of 0.
            [GroupSpec(group.name, group.window or 0, num_pages[group.name]) for group in info.layout.groups],
            PageSizes(page=info.page_size, chunk=CHUNK_TOKENS, step=info.max_num_batched_tokens),
            self._reload_cost,
        )

        # Every assignment, from `reserve` to `release`.
        self._jobs: dict[AssignmentId, Job] = {}
        # For each assignment that is not submitted yet: the prompt tokens that it is expected to prefill.
        self._unsubmitted: dict[AssignmentId, int] = {}
        # The unsubmitted assignments that have chunks to restore.
        self._restoring: set[AssignmentId] = set()
        # For each planned restore: the destination pages, by chunk hash.
        self._load_targets: dict[AssignmentId, dict[str, ChunkPages]] = {}
        # The coalescer keeps these two collections and sees their later changes, so they must never be reassigned.
        self._coalescer = PrefillCoalescer(
            self.pool,
            unsubmitted=self._unsubmitted.keys(),
            restoring=self._restoring,
            start_job=self._start_job,
            estimate_ms=self._estimate_queue_ms,
        )

    # --- Supplied by subclasses ---

    @abstractmethod
    def _start_loop(self) -> None:
        """Start the step loop."""

    @abstractmethod
    async def _stop_loop(self) -> None:
        """Stop the step loop, which emits a cancelled `JobEnded` for each of its jobs."""

    @abstractmethod
    def _enqueue(self, job: Job) -> None:
        """Add a job to the step loop, or raise if it cannot run."""

    @abstractmethod
    def _wake(self) -> None:
        """Make the step loop look again at the jobs that have used up their reservations."""

    @abstractmethod
    def _abort(self, assignment: AssignmentId) -> None:
        """End a job before the next step, if the step loop has it."""

    @abstractmethod
    def _estimate_queue_ms(self, upcoming: Sequence[int], upcoming_steps: Sequence[int] = ()) -> float:
        """Predict a new job's wait in milliseconds, behind the step loop's jobs and the upcoming jobs.

        Args:
            upcoming: The prefill lengths of admitted jobs that the step loop does not have yet.
            upcoming_steps: Their predicted output tokens, each of which takes a decode step.
        """

    @abstractmethod
    async def _write_pages(self, targets: Sequence[GroupPages], objects: Sequence[ObjectView]) -> None:
        """Copy each stored object into its target pages."""

    @abstractmethod
    def _read_pages(self, source: GroupPages, target: ObjectView) -> None:
        """Copy pinned pages into an object's tensors. Called on the checkpointer's threads."""

    # --- Lifecycle ---

    def describe(self) -> EngineInfo:
        return self._info

    def start(self, sink: EventSink) -> None:
        self._sink = sink
        self._start_loop()

    def forget_costs(self) -> None:
        """Do nothing, unless the subclass measures its costs."""

    def take_steps(self) -> Sequence[TimedStep]:
        return ()

    def set_tier_costs(self, costs: Sequence[TierCost]) -> None:
        self._reload_cost.update(self.prefill_costs(), costs)

    async def aclose(self) -> None:
        for assignment in self._jobs:
            self.cancel(assignment)
        await self._stop_loop()
        await asyncio.sleep(0)  # Deliver the last events.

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
        """Reserve pages, reusing the prompt's cached prefix and planning to restore the stored chunks in `chain`.

        `shared_tokens` is ignored. Only vLLM's sparse layer groups need it.
        """
        fingerprint = fingerprint or self._info.model.fingerprint
        root_hash = root(fingerprint, request.prefix_salt, NATIVE_CHUNKING)
        namespace = Namespace(fingerprint, root_hash, owner(request.tenant_salt), request.memory_only)
        allocation = AllocationRequest(
            namespace,
            request.tokens,
            max_new_tokens=request.max_new_tokens if output_tokens is None else output_tokens,
            min_cached_tokens=min_cached_tokens,
            chain=tuple(chain),
            recompute=request.scores_prompt,  # Prompt logprobs need the logits of every position.
        )
        try:
            reserved = self.pool.reserve(assignment, allocation, time.monotonic())
        except PrefixGoneError as error:
            raise AdmissionError(DeclineReason.PREFIX_GONE, str(error)) from error
        except ReservationError as error:
            raise AdmissionError(DeclineReason.INSUFFICIENT_PAGES, str(error)) from error
        self._jobs[assignment] = Job(assignment, request, self.pool.job_pages(assignment), reserved.cached_tokens)

        # Queue estimates count only the tokens that no restore and no earlier request is expected to supply.
        if reserved.chunks_to_restore:
            self._restoring.add(assignment)
            expected_cached_tokens = reserved.chunks_to_restore[-1].chunk.end
        else:
            # This registers the request with its leader, if it has one. The leader then tries to keep the shared
            # prefix's pages when they leave its sliding window.
            leader_prefix = self.pool.follow_leader(assignment)
            expected_cached_tokens = leader_prefix.end if leader_prefix else reserved.cached_tokens
        self._unsubmitted[assignment] = len(request.tokens) - expected_cached_tokens
        return Reservation(reserved.cached_tokens, reserved.chunks_to_restore, reserved.chunk_hashes)

    def grow(self, assignment: AssignmentId, output_tokens: int) -> None:
        try:
            self.pool.grow(assignment, output_tokens, time.monotonic())
        except ReservationError as error:
            raise AdmissionError(DeclineReason.INSUFFICIENT_PAGES, str(error)) from error
        self._wake()

    def submit(self, assignment: AssignmentId) -> None:
        del self._unsubmitted[assignment]
        self._restoring.discard(assignment)
        self._coalescer.submit(self._jobs[assignment])

    def cancel(self, assignment: AssignmentId) -> None:
        was_follower = self._coalescer.remove(assignment)
        if was_follower:  # The step loop has never seen the job.
            self._emit([JobEnded(assignment, cancelled=True)])
        else:
            self._abort(assignment)

    def release(self, assignment: AssignmentId) -> Sequence[CheckpointRange]:
        del self._jobs[assignment]
        self._unsubmitted.pop(assignment, None)
        self._restoring.discard(assignment)
        self._load_targets.pop(assignment, None)
        ranges = self.pool.release(assignment, time.monotonic())
        self._coalescer.start_ready_jobs()
        return ranges

    def purge(self, owner: str) -> Collection[AssignmentId]:
        assignments = self.pool.purge(owner)
        self._coalescer.start_ready_jobs()
        return assignments

    def _release_without_caching(self, assignment: AssignmentId) -> None:
        """Take the place of `release` for a subclass's warm-up jobs, whose KV cache is neither kept nor stored."""
        del self._jobs[assignment]
        self.pool.discard(assignment, time.monotonic())

    def _start_job(self, job: Job) -> None:
        """Pass a job from the coalescer to the step loop, or end it with an error if the loop refuses it."""
        try:
            self._enqueue(job)
        except Exception as error:
            log.warning("engine rejected a request", request=job.assignment.request_id, error=str(error))
            self._emit([JobEnded.from_error(job.assignment, error)])

    # --- Events ---

    def _emit(self, events: Sequence[EngineEvent]) -> None:
        """Schedule a batch of events for delivery on the event loop. Safe to call from any thread."""
        if events and not self._event_loop.is_closed():
            self._event_loop.call_soon_threadsafe(self._deliver, events)

    def _deliver(self, events: Sequence[EngineEvent]) -> None:
        """Pass a step's events to the sink, with a `RangeCompleted` for each chunk that the step has filled.

        This also records the new tokens in the pool, and starts the followers whose prefix is now cached.
        """
        batch: list[EngineEvent] = []
        for event in events:
            batch.append(event)
            if isinstance(event, TokensGenerated):
                new_tokens = event.tokens
            elif isinstance(event, (PrefillProgress, PrefillFinished)):
                new_tokens = ()  # The prompt tokens that it reports can complete chunks too.
                if isinstance(event, PrefillFinished) and not is_test_prompt(self._jobs[event.assignment].request):
                    self._prefilled_tokens += event.computed_tokens
            else:
                continue
            completed = self.pool.append_tokens(event.assignment, new_tokens)
            batch += [RangeCompleted(event.assignment, token_range) for token_range in completed]
        self._sink(batch)
        self._coalescer.start_ready_jobs()

    # --- Restore ---

    def plan_load(self, assignment: AssignmentId, chunks: Sequence[ChunkEntry]) -> tuple[ChunkLoad, ...]:
        targets = self.pool.plan_restore(assignment, chunks)
        self._load_targets[assignment] = {target.entry.chunk.hash: target for target in targets}
        return tuple(_without_page_ids(target) for target in targets)

    async def load(self, assignment: AssignmentId, chunk: ChunkLoad, objects: Sequence[ObjectView]) -> None:
        target = self._load_targets[assignment][chunk.entry.chunk.hash]
        with self._copying("copy KV cache to the device"):
            await self._write_pages(target.groups, objects)
        self.pool.mark_loaded(assignment, target)

    def finish_load(self, assignment: AssignmentId, end: int) -> int:
        del self._load_targets[assignment]
        cached_tokens = self.pool.finish_restore(assignment, end)
        self._jobs[assignment] = replace(self._jobs[assignment], cached_tokens=cached_tokens)
        self._unsubmitted[assignment] = self._jobs[assignment].prefill_tokens
        self._restoring.discard(assignment)
        self._coalescer.start_ready_jobs()
        return cached_tokens

    # --- Checkpoint ---

    async def allocate_host_memory(self, size: int) -> memoryview:
        return memoryview(map_host_memory(size))

    def capture(self, token_range: CheckpointRange, targets: Mapping[str, ObjectView]) -> Collection[str] | None:
        with self._capture_locks[token_range.sequence_id % _CAPTURE_LOCKS]:
            capture = self.pool.begin_capture(token_range)
            if capture is None:
                # The range was evicted, was already stored or dropped, or a longer one with its start has replaced it.
                return None
            sources = [pages for pages in capture.groups if pages.group in targets]
            try:
                with self._copying("copy KV cache from the device"):
                    for pages in sources:
                        self._read_pages(pages, targets[pages.group])
            finally:
                self.pool.end_capture(capture)
        return [pages.group for pages in sources]

    def settle_checkpoint(self, token_range: CheckpointRange, *, durable: bool) -> None:
        """Record that the checkpointer has stored (`durable`) or dropped a range."""
        self.pool.settle_checkpoint(token_range, durable=durable)

    def backfill(self, last: CheckpointRange, skip: Container[str]) -> Sequence[CheckpointRange]:
        """Return a sequence's chunks up to `last` for another checkpoint, because a parent of it was not stored."""
        return self.pool.backfill(last, skip)

    # --- Observation ---

    def queue_ms(self) -> float:
        assignments = (*self._coalescer, *self._unsubmitted)
        prefill_tokens = [*self._coalescer.prefill_tokens(), *self._unsubmitted.values()]
        output_tokens = [self._jobs[assignment].request.predicted_tokens() for assignment in assignments]
        return self._estimate_queue_ms(prefill_tokens, output_tokens)

    def stats(self) -> EngineStats:
        return EngineStats(
            pages=self.pool.pages(),
            evicted_pages=_NO_EVICTIONS | self.pool.evicted_pages(),
            coalesced_jobs=len(self._coalescer),
            prefilled_tokens=self._prefilled_tokens,
        )

    def pending_calls(self) -> Collection[PendingCall]:
        return self._copies.copy()

    @contextmanager
    def _copying(self, task: str) -> Iterator[None]:
        """List a copy in `pending_calls` while it runs. Safe to use on any thread."""
        call = PendingCall(task)
        self._copies.add(call)
        try:
            yield
        finally:
            self._copies.remove(call)

    def residency_since(self, version: int | None) -> ResidencyUpdate:
        return self.pool.changes_since(version)

    def inflight_prefixes(self) -> Sequence[Resident]:
        costs = self.prefill_costs()
        prefixes = []
        for prefix in self.pool.inflight_prefixes():
            ms_per_token = prefill_ms_per_token(costs, prefix.end) if costs else _UNMEASURED_MS_PER_TOKEN
            arrival_ms = prefix.remaining * ms_per_token  # `remaining` is its tokens that are not computed yet.
            prefixes.append(Resident(prefix.hash, prefix.end, Tier.INFLIGHT, prefix.fingerprint, arrival_ms))
        return prefixes


def map_host_memory(size: int) -> mmap.mmap:
    """Map `size` bytes that take memory only once they are written. Raises `StartError` if the kernel refuses."""
    try:
        memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    except OSError as error:
        raise StartError(
            f"cannot allocate {size >> 20} MiB of host memory ({error.strerror})", remedy="lower the setting ram_bytes"
        ) from error
    portability.prefer_huge_pages(memory)
    portability.exclude_from_core_dumps(memory)  # No purge could reach the KV cache in a dump.
    return memory


def _without_page_ids(target: ChunkPages) -> ChunkLoad:
    ranges = tuple(GroupRange(pages.group, pages.start, pages.end) for pages in target.groups)
    return ChunkLoad(target.entry, target.tokens, ranges)
