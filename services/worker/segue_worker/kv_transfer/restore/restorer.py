"""Runs one restore plan: fetches stored KV cache chunks and loads them into the engine in prompt order.

A `RestorePlan` lists one request's chunks, and for each the layer groups to load. `manager` passes it to
`ChunkRestorer.restore` on the event loop. Fetches run as far ahead as the memory limit allows, so they overlap with the
copies to the device, and a few of those copies overlap each other:

    SSD, peers, S3 ──── _ReadAhead ────▶ RAM ──── _Loader ────▶ device
                     chunks 5 to 12            chunks 1 to 4

The main loop is in `ChunkRestorer._run`. The plan ends at the last loaded chunk if an object cannot be fetched, if the
caller stops it, or if `_Deadline` finds that prefill has become the better choice.

What the neighbouring modules contribute:

    ObjectFetcher  Starts or joins the fetches of a chunk's objects (`acquire`), and keeps those objects in RAM until
                   `release`. Each fetch ends in a `FetchedObject` or a `FetchFailure`.
    FetchEstimate  Predicts the time of the fetches that a plan has not started. Its `farthest` is the last of SSD,
                   peers and S3 that the plan reads from, and selects the plan's queue and memory limit.
    RestoreQueue   Lets only one plan start fetches, the one with the least remaining time. A `QueuedRestore` is a
                   plan's entry in it. `is_in_time` predicts whether the plan, with its wait, will still beat prefill.
    RestoreBudget  Computes two time limits: whether the rest is worth restoring, and whether the source has stalled.
    Arrived        A number of bytes received (`size`), and the time at which the latest came (`at`).
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple, Self

from segue.continuation.errors import IdentityError
from segue.continuation.layout import Layout
from segue.continuation.object_format import ObjectMetadata
from segue.protocol.messages import Tier
from segue.supervision import run_to_completion
from segue_worker.engines.base import ChunkLoad, KVConnector
from segue_worker.kv_transfer.base import LoadedChunk, RestoreEnd, RestoreOutcome, RestorePlan
from segue_worker.kv_transfer.restore.budget import RestoreBudget, resumable_positions
from segue_worker.kv_transfer.restore.costs import RestoreCosts
from segue_worker.kv_transfer.restore.fetcher import FetchEstimate, ObjectFetcher, SharedFetch
from segue_worker.kv_transfer.restore.queue import QueuedRestore, RestoreQueue
from segue_worker.kv_transfer.tiers.base import Arrived, TierKind
from segue_worker.kv_transfer.tiers.hedged_read import FetchedObject, FetchFailure, SharedReads
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet

_RECHECK_INTERVAL_S = 0.25
"""A restore that is waiting compares itself with prefill this often, because the tiers' estimates change."""
_SKIPPED = "prefill is predicted to be faster"
_TOO_SLOW = "the restore fell behind prefill"
_OUTCOME_LABELS = {_SKIPPED: "skipped", _TOO_SLOW: "too_slow"}
"""Metric labels by an outcome's detail. Both are UNAVAILABLE, but an operator must tell them from an outage."""


class _PlannedObjects(NamedTuple):
    """The objects that a plan needs.

    Attributes:
        by_chunk: The objects of each chunk, up to the first chunk whose catalog entry is malformed.
        error: The fault in that entry, or None if all are valid.
    """

    by_chunk: list[list[ObjectRequest]]
    error: IdentityError | None


class _Acquired(NamedTuple):
    """An object that a plan needs, and the fetch that delivers it."""

    request: ObjectRequest
    fetch: SharedFetch


class ChunkRestorer:
    """The `Restorer` for real tiers. It runs any number of plans concurrently.

    Args:
        engine: Copies objects from RAM to the device.
        layout: The model's layer groups.
        tiers: The worker's tiers.
        reads: The threads and limits for reading from the tiers.
        costs: The current costs of restoring and of prefilling.
        on_restored: Called for each loaded chunk of any plan, so that a chunk that S3 lacks can be saved. The caller of
            one plan follows its progress through `on_loaded` instead.
    """

    def __init__(
        self,
        engine: KVConnector,
        layout: Layout,
        tiers: TierSet,
        reads: SharedReads,
        costs: RestoreCosts,
        on_restored: Callable[[RestorePlan, ChunkLoad], None],
    ) -> None:
        self._engine = engine
        self._layout = layout
        self._tiers = tiers
        self._costs = costs
        self._on_restored = on_restored
        self._settings = reads.settings
        self._counts = reads.counts
        self._fetcher = ObjectFetcher(tiers, reads)
        self._closing = asyncio.Event()
        self._active = 0  # The number of running plans.
        self._plans_started = 0
        self._idle = asyncio.Event()
        self._idle.set()

    async def restore(
        self, plan: RestorePlan, on_loaded: Callable[[LoadedChunk], None], stop: asyncio.Event
    ) -> RestoreOutcome:
        """Run a plan, calling `on_loaded` for each chunk in order, and return how far it got.

        Storage failures are returned, never raised. Once the call has ended, it no longer writes to the engine.
        """
        self._active += 1
        self._plans_started += 1
        self._idle.clear()
        try:
            outcome = await self._run(plan, on_loaded, stop)
        except Exception:
            self._counts.attempts["failed"] += 1
            raise
        finally:
            self._active -= 1
            if not self._active:
                self._idle.set()

        label = _OUTCOME_LABELS.get(outcome.detail, outcome.end.name.lower())
        self._counts.attempts[label] += 1
        return outcome

    async def aclose(self) -> None:
        """Stop all plans after their current chunks. Nothing writes to the engine afterwards."""
        self._closing.set()
        await self._idle.wait()
        await self._fetcher.aclose()

    async def _run(
        self, plan: RestorePlan, on_loaded: Callable[[LoadedChunk], None], stop: asyncio.Event
    ) -> RestoreOutcome:
        started = time.monotonic()
        plan_number = self._plans_started
        started_alone = self._active == 1

        # Take a place in the queue, unless prefill is predicted to be faster.
        requests, invalid_entry = _plan_objects(plan, self._layout)
        chunks = plan.chunks[: len(requests)]
        estimate = FetchEstimate(self._tiers, requests)
        queued = QueuedRestore(estimate, [chunk.entry.chunk.hash for chunk in chunks], started, prefetch=plan.prefetch)
        queue = self._fetcher.queues[estimate.farthest]
        deadline = self._make_deadline(plan, requests, estimate, queued, started)  # Sets the limit in `queued`.
        queue.add(queued)
        if not queue.is_in_time(queued):
            queue.discard(queued)
            return RestoreOutcome(RestoreEnd.UNAVAILABLE, plan.start, _SKIPPED)

        # Hand each chunk to the loader as it arrives. Leaving the block waits for the copies that have started.
        position = plan.start
        bytes_by_tier: Counter[Tier] = Counter()
        report = partial(self._report_loaded, plan, on_loaded)
        async with (
            _ReadAhead(self._fetcher, requests, estimate.farthest, queued, stops=(stop, self._closing)) as read_ahead,
            _Loader(partial(self._load, plan), report, limit=self._settings.concurrent_loads) as loader,
        ):
            for chunk in chunks:
                await loader.wait_for_slot()
                try:
                    objects = await read_ahead.wait_for_chunk(deadline)
                except TimeoutError:
                    return RestoreOutcome(RestoreEnd.UNAVAILABLE, position, _TOO_SLOW)
                if isinstance(objects, FetchFailure):
                    return RestoreOutcome(objects.reason, position, objects.detail)
                loader.start(chunk, objects, release=read_ahead.take_chunk())
                bytes_by_tier[_slowest_tier(objects)] += sum(fetched.cached.size for fetched in objects)
                position = chunk.entry.chunk.end
                deadline.note_loaded(position)
        if invalid_entry is not None:
            return RestoreOutcome(RestoreEnd.GONE, position, f"invalid catalog entry: {invalid_entry}")

        # Only an undisturbed restore from RAM alone measures the cost of that tier.
        none_started_since = plan_number == self._plans_started
        ran_alone = started_alone and none_started_since
        tiers_read = {tier for tier, size in bytes_by_tier.items() if size}
        if ran_alone and tiers_read == {Tier.RAM}:
            elapsed_ms = (time.monotonic() - started) * 1e3
            self._costs.observe_ram_restore(bytes_by_tier[Tier.RAM], len(chunks), elapsed_ms)
        return RestoreOutcome(RestoreEnd.DONE, position)

    def _make_deadline(
        self,
        plan: RestorePlan,
        requests: Sequence[Sequence[ObjectRequest]],
        estimate: FetchEstimate,
        queued: QueuedRestore,
        started: float,
    ) -> _Deadline:
        total_bytes = sum(request.size for chunk_requests in requests for request in chunk_requests)
        predicted_ms = 0.0
        if estimate.is_measured:
            # Even the first restore in the queue shares the link with the fetches that others have started.
            # If those are as large as this plan, it takes twice as long as it would alone.
            shared_bytes = total_bytes + self._fetcher.reserved_bytes(estimate.farthest)
            predicted_ms = queued.remaining_ms * shared_bytes / max(1, total_bytes)
        return _Deadline(
            plan,
            budget=RestoreBudget(plan, predicted_ms, self._costs.prefill(), self._settings),
            resumable=resumable_positions(plan, self._layout),
            queue=self._fetcher.queues[estimate.farthest],
            queued=queued,
            total_bytes=total_bytes,
            started=started,
        )

    async def _load(self, plan: RestorePlan, chunk: ChunkLoad, objects: Sequence[FetchedObject]) -> None:
        """Copy a chunk to the device. Objects that came from a peer or S3 are also kept on the SSD."""
        for fetched in objects:
            self._tiers.local.write_behind(fetched.cached)
        await self._engine.load(plan.assignment, chunk, [fetched.cached.view for fetched in objects])

    def _report_loaded(
        self,
        plan: RestorePlan,
        on_loaded: Callable[[LoadedChunk], None],
        chunk: ChunkLoad,
        objects: Sequence[FetchedObject],
    ) -> None:
        self._on_restored(plan, chunk)
        for fetched in objects:
            self._counts.bytes[fetched.kind.value] += fetched.cached.size
        size = sum(fetched.cached.size for fetched in objects)
        on_loaded(LoadedChunk(chunk.entry.chunk.end, _slowest_tier(objects), size))


def _slowest_tier(objects: Sequence[FetchedObject]) -> Tier:
    """Return the slowest tier that any of the objects came from, or UNSPECIFIED if the chunk needed no object."""
    return max((Tier[fetched.kind.name] for fetched in objects), default=Tier.UNSPECIFIED)


def _plan_objects(plan: RestorePlan, layout: Layout) -> _PlannedObjects:
    by_chunk: list[list[ObjectRequest]] = []
    for chunk in plan.chunks:
        try:
            by_chunk.append([_object_request(plan, chunk, layout, part.group) for part in chunk.ranges])
        except IdentityError as error:
            return _PlannedObjects(by_chunk, error)
    return _PlannedObjects(by_chunk, error=None)


def _object_request(plan: RestorePlan, load: ChunkLoad, layout: Layout, group: str) -> ObjectRequest:
    """Describe one object and its remote copies. The offer has a receipt for S3's copy, and a replica for a peer's."""
    chunk = load.entry.chunk
    return ObjectRequest(
        ObjectMetadata(plan.fingerprint, chunk.parent, chunk.hash, plan.owner, group, chunk.start, chunk.end),
        layout.group(group),
        load.tokens,
        s3_content_id=next((receipt.content_id for receipt in chunk.receipts if receipt.group == group), ""),
        holders=tuple(replica.worker for replica in load.entry.replicas if replica.group == group),
    )


class _Deadline:
    """Applies the two limits of a `RestoreBudget` to a running plan, as its progress and the tiers' speeds change.

    Args:
        plan: The running plan.
        budget: The plan's limits.
        resumable: The chunk ends from which prefill could resume.
        queue: The queue in which the plan waits for other restores.
        queued: The plan's entry in that queue, whose `max_remaining_ms` this object keeps up to date.
        total_bytes: The size of all the plan's objects.
        started: The plan's start, in seconds on the monotonic clock.
    """

    def __init__(
        self,
        plan: RestorePlan,
        *,
        budget: RestoreBudget,
        resumable: frozenset[int],
        queue: RestoreQueue,
        queued: QueuedRestore,
        total_bytes: int,
        started: float,
    ) -> None:
        self._budget = budget
        self._resumable = resumable
        self._queue = queue
        self._queued = queued
        self._total_bytes = total_bytes
        self._started = started
        self._spent_s = plan.spent_ms / 1e3  # The time that the request's earlier plans have used without progress.
        self._resume_at = plan.start  # Where prefill would resume if the plan ended now.
        self._max_wait_ms = budget.max_remaining_ms(plan.start, elapsed_ms=0.0)
        queued.max_remaining_ms = self._max_wait_ms

    def note_loaded(self, position: int) -> None:
        """Record that the chunks up to a token position have been handed to the loader."""
        if position in self._resumable:
            self._resume_at = position

    def remaining_s(self, arrived: Arrived) -> float:
        """Return how much longer the plan may wait for its next chunk, given all the bytes that it has received."""
        now = time.monotonic()
        queued = self._queued
        queued.count_wait(now)

        # The first limit: is the rest still worth restoring? The queue's predictions can stay too low, so the actual
        # wait in the queue is limited as well, to the time that the whole plan was allowed at its start.
        elapsed_ms = (now - self._started) * 1e3
        queued.max_remaining_ms = self._budget.max_remaining_ms(self._resume_at, elapsed_ms)
        is_exhausted = self._budget.is_exhausted(elapsed_ms, in_time=self._queue.is_in_time(queued))
        if is_exhausted or queued.waited_s * 1e3 > self._max_wait_ms:
            return 0.0

        # The second limit: has the source stalled? Its clock includes the time that earlier plans have wasted, and
        # excludes the wait in the queue. A plan that started at 10 s, after 1 s was wasted, and has since waited for
        # 3 s is thus timed from 12 s. The end of a wait counts as progress, since no bytes could arrive during it.
        stall_clock_start = self._started - self._spent_s + queued.waited_s
        last_progress = max(arrived.at, queued.waited_until_s)
        limit_ms = self._budget.limit_ms(
            self._resume_at,
            arrived_fraction=arrived.size / max(1, self._total_bytes),
            arrived_ms=(last_progress - stall_clock_start) * 1e3,
        )
        return stall_clock_start + limit_ms / 1e3 - now


class _Loader:
    """Runs up to `limit` copies to the device at once with `load`, and calls `report` for them in prompt order.

    Leaving the context normally waits for the copies, and raises the error of the first that has failed. Leaving it
    with an error cancels them.
    """

    def __init__(
        self,
        load: Callable[[ChunkLoad, Sequence[FetchedObject]], Awaitable[None]],
        report: Callable[[ChunkLoad, Sequence[FetchedObject]], None],
        limit: int,
    ) -> None:
        self._load = load
        self._report = report
        self._limit = limit
        self._tasks: deque[asyncio.Task[None]] = deque()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *exc_info: object) -> None:
        try:
            if kind is None:
                await self._wait_until_at_most(0)
        finally:
            for task in self._tasks:
                task.cancel()
            await run_to_completion(asyncio.gather(*self._tasks, return_exceptions=True))

    async def wait_for_slot(self) -> None:
        """Wait until another copy may start. If an earlier copy has failed, raise its error."""
        await self._wait_until_at_most(self._limit - 1)

    def start(self, chunk: ChunkLoad, objects: Sequence[FetchedObject], release: Callable[[], None]) -> None:
        """Copy a chunk, and call `release` when its objects are no longer read."""
        previous = self._tasks[-1] if self._tasks else None
        task = asyncio.create_task(self._run(chunk, objects, previous), name="load")
        task.add_done_callback(lambda _: release())
        self._tasks.append(task)

    async def _run(
        self, chunk: ChunkLoad, objects: Sequence[FetchedObject], previous: asyncio.Task[None] | None
    ) -> None:
        await self._load(chunk, objects)
        if previous is not None:
            await previous  # Copies may finish in any order, but must be reported in prompt order.
        self._report(chunk, objects)

    async def _wait_until_at_most(self, count: int) -> None:
        while len(self._tasks) > count:
            await self._tasks[0]
            self._tasks.popleft()


class _ReadAhead:
    """Fetches a plan's chunks ahead of their use. Leaving the context releases everything that it still holds.

    A background task acquires the chunks in order. The consumer calls `wait_for_chunk` for the oldest of them, the
    current chunk, and then `take_chunk` to become responsible for its release.

    Args:
        fetcher: The worker's shared fetcher.
        requests: The objects of each chunk, in prompt order.
        farthest: The farthest kind of source that the plan reads from.
        queued: The plan's place in the queue of that kind, which it leaves once its last fetch has started.
        stops: Events that end the restore.
    """

    def __init__(
        self,
        fetcher: ObjectFetcher,
        requests: Sequence[Sequence[ObjectRequest]],
        farthest: TierKind,
        queued: QueuedRestore,
        stops: Sequence[asyncio.Event],
    ) -> None:
        self._fetcher = fetcher
        self._requests = requests
        self._farthest = farthest
        self._queued = queued
        self._queue = fetcher.queues[farthest]
        self._stops = stops
        # The chunks that are acquired and not yet taken. The first is the current chunk.
        self._held: deque[list[_Acquired]] = deque()
        # Signals the consumer once for each chunk that has been added to `_held`, or whose acquisition has raised.
        self._chunk_ready = asyncio.Semaphore(0)
        self._taken = Arrived()  # The bytes of the chunks that have been taken.

    async def __aenter__(self) -> Self:
        self._acquire_task = asyncio.create_task(self._acquire_all(), name="restore read-ahead")
        self._acquire_task.add_done_callback(lambda _: self._queue.discard(self._queued))
        self._stop_tasks = [asyncio.create_task(stop.wait(), name="restore stop") for stop in self._stops]
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        tasks = [self._acquire_task, *self._stop_tasks]
        for task in tasks:
            task.cancel()
        try:
            await asyncio.gather(*tasks, return_exceptions=True)
        finally:
            while self._held:
                self._release(self._held.popleft())

    async def wait_for_chunk(self, deadline: _Deadline) -> list[FetchedObject] | FetchFailure:
        """Wait for the current chunk's objects. A stop event ends the wait with a STOPPED failure.

        Raises:
            TimeoutError: If the objects do not arrive in time. Objects that are already there are always returned.
        """
        collect = asyncio.create_task(self._collect(), name="restore chunk")
        try:
            tasks = [collect, *self._stop_tasks]
            # Summing the progress of all fetches is costly, and most chunks arrive before that is needed.
            left_s = deadline.remaining_s(self._taken)
            while True:
                timeout_s = min(left_s, _RECHECK_INTERVAL_S)
                done, _ = await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    break
                left_s = deadline.remaining_s(self._progress())
                if left_s <= 0:
                    break
            result = collect.result() if collect.done() else None  # None means that the time has run out.
        finally:
            collect.cancel()

        if any(stop.is_set() for stop in self._stops):
            return FetchFailure(RestoreEnd.STOPPED)
        if result is None:
            raise TimeoutError
        return result

    def take_chunk(self) -> Callable[[], None]:
        """Move on to the next chunk, and return the function that frees the current one's objects."""
        chunk = self._held.popleft()
        self._taken = Arrived(self._taken.size + sum(request.size for request, _ in chunk), time.monotonic())
        return partial(self._release, chunk)

    def _progress(self) -> Arrived:
        """Return all bytes that have arrived for the plan, including parts of objects."""
        parts = [self._taken]
        for chunk in self._held:
            for request, fetch in chunk:
                if fetch.read is None:  # The object was in RAM.
                    parts.append(Arrived(request.size))
                else:
                    parts.append(fetch.read.progress)
        return Arrived(size=sum(part.size for part in parts), at=max(part.at for part in parts))

    def _release(self, chunk: Sequence[_Acquired]) -> None:
        for _, fetch in chunk:
            self._fetcher.release(fetch)

    async def _acquire_all(self) -> None:
        for requests in self._requests:
            if any(stop.is_set() for stop in self._stops):
                return
            try:
                fetches = await self._fetcher.acquire(requests, self._farthest, self._queued)
                self._held.append([_Acquired(*pair) for pair in zip(requests, fetches, strict=True)])
                self._queued.note_chunk_started()  # The plan's remaining time shrinks, which can change the order.
                self._queue.reorder()
            finally:
                self._chunk_ready.release()
            await asyncio.sleep(0)  # A long prompt must not stall the event loop.

    async def _collect(self) -> list[FetchedObject] | FetchFailure:
        """Wait until the current chunk has been acquired, and then for each of its objects."""
        await self._chunk_ready.acquire()
        if not self._held:
            await self._acquire_task  # It has failed, so this raises its error.
        objects: list[FetchedObject] = []
        for request, fetch in self._held[0]:
            result = await fetch.result(request)
            if isinstance(result, FetchFailure):
                return result
            objects.append(result)
        return objects
