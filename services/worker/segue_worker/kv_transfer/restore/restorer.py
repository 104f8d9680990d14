"""Runs one restore plan: fetches stored KV cache chunks and loads them into the engine in prompt order.

Fetching runs as far ahead as the memory limit allows, so it overlaps with the copies to the device, and a few of those
copies overlap each other. The plan ends at the last loaded chunk if an object cannot be fetched, the caller stops it,
or prefill has become the better choice.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Self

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
from segue_worker.kv_transfer.restore.queue import QueuedRestore
from segue_worker.kv_transfer.tiers.base import Arrived, TierKind
from segue_worker.kv_transfer.tiers.hedged_read import FetchedObject, FetchFailure, SharedReads
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet

_RECHECK_INTERVAL_S = 0.25
"""A restore that is waiting compares itself with prefill this often, because the tiers' estimates change."""
_SKIPPED = "prefill is predicted to be faster"
_TOO_SLOW = "the restore fell behind prefill"
# The caller treats both as unavailable storage, but an operator must be able to tell them from an outage.
_OUTCOME_LABELS = {_SKIPPED: "skipped", _TOO_SLOW: "too_slow"}


class ChunkRestorer:
    """The `Restorer` for real tiers. It runs any number of plans concurrently, and tells `on_restored` each chunk."""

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
        self._active = 0
        self._plans_started = 0
        self._idle = asyncio.Event()
        self._idle.set()

    async def restore(
        self, plan: RestorePlan, on_loaded: Callable[[LoadedChunk], None], stop: asyncio.Event
    ) -> RestoreOutcome:
        """Run a plan and return how far it got. `base.Restorer` states the guarantees."""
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
        self._counts.attempts[_OUTCOME_LABELS.get(outcome.detail, outcome.end.name.lower())] += 1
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
        requests, invalid_entry = _plan_requests(plan, self._layout)
        estimate = FetchEstimate(self._tiers, requests)
        chunk_hashes = [chunk.entry.chunk.hash for chunk in plan.chunks[: len(requests)]]
        queued = QueuedRestore(estimate, chunk_hashes, started, prefetch=plan.prefetch)
        total_bytes = sum(request.size for chunk_requests in requests for request in chunk_requests)
        predicted_ms = 0.0
        if estimate.is_measured:
            # Even the first restore in the queue shares the link with the fetches that others have started.
            shared_bytes = total_bytes + self._fetcher.reserved_bytes(estimate.farthest)
            predicted_ms = queued.remaining_ms * shared_bytes / max(1, total_bytes)
        budget = RestoreBudget(plan, predicted_ms, self._costs.prefill(), self._settings)
        max_wait_ms = budget.max_remaining_ms(plan.start, elapsed_ms=0.0)
        queued.max_remaining_ms = max_wait_ms
        queue = self._fetcher.queues[estimate.farthest]

        position = fallback = plan.start  # Prefill would resume at `fallback`.
        resumable = resumable_positions(plan, self._layout)
        bytes_by_tier: Counter[Tier] = Counter()

        def report(chunk: ChunkLoad, objects: Sequence[FetchedObject]) -> None:
            on_loaded(self._account(plan, chunk, objects))

        def remaining_s(arrived: Arrived) -> float:
            now = time.monotonic()
            queued.count_wait(now)
            elapsed_ms = (now - started) * 1e3
            queued.max_remaining_ms = budget.max_remaining_ms(fallback, elapsed_ms)
            if budget.is_exhausted(elapsed_ms, in_time=queue.is_in_time(queued)) or queued.waited_s * 1e3 > max_wait_ms:
                return 0.0
            # The wait for other restores is no stall, so it moves the origin and counts as progress.
            origin = started - plan.spent_ms / 1e3 + queued.waited_s
            arrived_ms = (max(arrived.at, queued.waited_until_s) - origin) * 1e3
            return origin + budget.limit_ms(fallback, arrived.size / max(1, total_bytes), arrived_ms) / 1e3 - now

        queue.add(queued)
        if not queue.is_in_time(queued):
            queue.discard(queued)
            return RestoreOutcome(RestoreEnd.UNAVAILABLE, plan.start, _SKIPPED)
        async with (
            _ReadAhead(self._fetcher, requests, estimate.farthest, queued, (stop, self._closing)) as read_ahead,
            _Loader(partial(self._load, plan), report, self._settings.concurrent_loads) as loader,
        ):
            for chunk in plan.chunks[: len(requests)]:
                await loader.wait_for_turn()
                try:
                    objects = await read_ahead.wait_for_chunk(remaining_s)
                except TimeoutError:
                    return RestoreOutcome(RestoreEnd.UNAVAILABLE, position, _TOO_SLOW)
                if isinstance(objects, FetchFailure):
                    return RestoreOutcome(objects.reason, position, objects.detail)
                loader.start(chunk, objects, read_ahead.take_chunk())
                bytes_by_tier[_slowest_tier(objects)] += sum(fetched.cached.size for fetched in objects)
                position = chunk.entry.chunk.end
                if position in resumable:
                    fallback = position
        if invalid_entry is not None:
            return RestoreOutcome(RestoreEnd.GONE, position, f"invalid catalog entry: {invalid_entry}")
        ran_alone = started_alone and plan_number == self._plans_started
        if ran_alone and set(+bytes_by_tier) == {Tier.RAM}:
            self._costs.observe_ram_restore(bytes_by_tier[Tier.RAM], len(requests), (time.monotonic() - started) * 1e3)
        return RestoreOutcome(RestoreEnd.DONE, position)

    async def _load(self, plan: RestorePlan, chunk: ChunkLoad, objects: Sequence[FetchedObject]) -> None:
        for fetched in objects:
            self._tiers.local.write_behind(fetched.cached)
        await self._engine.load(plan.assignment, chunk, [fetched.cached.view for fetched in objects])

    def _account(self, plan: RestorePlan, chunk: ChunkLoad, objects: Sequence[FetchedObject]) -> LoadedChunk:
        self._on_restored(plan, chunk)
        for fetched in objects:
            self._counts.bytes[fetched.kind.value] += fetched.cached.size
        size = sum(fetched.cached.size for fetched in objects)
        return LoadedChunk(chunk.entry.chunk.end, _slowest_tier(objects), size)


def _slowest_tier(objects: Sequence[FetchedObject]) -> Tier:
    return max((Tier[fetched.kind.name] for fetched in objects), default=Tier.UNSPECIFIED)


def _plan_requests(plan: RestorePlan, layout: Layout) -> tuple[list[list[ObjectRequest]], IdentityError | None]:
    """List the objects of each chunk, up to the first malformed catalog entry, whose error is returned too."""
    requests: list[list[ObjectRequest]] = []
    for chunk in plan.chunks:
        try:
            requests.append([_object_request(plan, chunk, layout, part.group) for part in chunk.ranges])
        except IdentityError as error:
            return requests, error
    return requests, None


def _object_request(plan: RestorePlan, load: ChunkLoad, layout: Layout, group: str) -> ObjectRequest:
    chunk = load.entry.chunk
    return ObjectRequest(
        ObjectMetadata(plan.fingerprint, chunk.parent, chunk.hash, plan.owner, group, chunk.start, chunk.end),
        layout.group(group),
        load.tokens,
        s3_content_id=next((receipt.content_id for receipt in chunk.receipts if receipt.group == group), ""),
        holders=tuple(replica.worker for replica in load.entry.replicas if replica.group == group),
    )


class _Loader:
    """Overlaps up to `limit` copies to the device, and reports them in order.

    Leaving the context waits for the copies, and raises the first one's error. Leaving it with an error aborts them.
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

    async def wait_for_turn(self) -> None:
        """Wait until another copy may start. Raises the error of one that failed."""
        await self._wait_until_at_most(self._limit - 1)

    def start(self, chunk: ChunkLoad, objects: Sequence[FetchedObject], release: Callable[[], None]) -> None:
        """Copy a chunk, and call `release` when its objects are no longer read."""
        task = asyncio.create_task(self._run(chunk, objects, self._tasks[-1] if self._tasks else None), name="load")
        task.add_done_callback(lambda _: release())
        self._tasks.append(task)

    async def _run(
        self, chunk: ChunkLoad, objects: Sequence[FetchedObject], previous: asyncio.Task[None] | None
    ) -> None:
        await self._load(chunk, objects)
        if previous is not None:
            await previous
        self._report(chunk, objects)

    async def _wait_until_at_most(self, count: int) -> None:
        while len(self._tasks) > count:
            await self._tasks[0]
            self._tasks.popleft()


class _ReadAhead:
    """Fetches a plan's chunks ahead of their use. Leaving the context releases everything that it still holds.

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
        self._held: deque[list[tuple[ObjectRequest, SharedFetch]]] = deque()
        self._acquired = asyncio.Semaphore(0)
        self._taken = Arrived()

    async def __aenter__(self) -> Self:
        self._acquire_task = asyncio.create_task(self._acquire_all(), name="restore prefetch")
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

    async def wait_for_chunk(self, remaining_s: Callable[[Arrived], float]) -> list[FetchedObject] | FetchFailure:
        """Wait for the current chunk's objects. A stop event ends the wait with a STOPPED failure.

        Args:
            remaining_s: Returns the time that is left after some progress of the whole plan.

        Raises:
            TimeoutError: If the objects do not arrive in time. Objects that are already there are always returned.
        """
        collect = asyncio.create_task(self._collect(), name="restore chunk")
        try:
            tasks = [collect, *self._stop_tasks]
            left_s = remaining_s(self._taken)
            while True:
                timeout_s = min(left_s, _RECHECK_INTERVAL_S)
                done, _ = await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    break
                left_s = remaining_s(self._progress())
                if left_s <= 0:
                    break
            result = collect.result() if collect.done() else None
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
        parts = [self._taken]
        for chunk in self._held:
            parts += (fetch.read.progress if fetch.read else Arrived(request.size) for request, fetch in chunk)
        return Arrived(sum(part.size for part in parts), max(part.at for part in parts))

    def _release(self, chunk: Sequence[tuple[ObjectRequest, SharedFetch]]) -> None:
        for _, fetch in chunk:
            self._fetcher.release(fetch)

    async def _acquire_all(self) -> None:
        for requests in self._requests:
            if any(stop.is_set() for stop in self._stops):
                return
            try:
                fetches = await self._fetcher.acquire(requests, self._farthest, self._queued)
                self._held.append(list(zip(requests, fetches, strict=True)))
                self._queued.skip_chunk()
                self._queue.reorder()
            finally:
                self._acquired.release()
            await asyncio.sleep(0)  # A long prompt must not stall the event loop.

    async def _collect(self) -> list[FetchedObject] | FetchFailure:
        await self._acquired.acquire()
        if not self._held:
            await self._acquire_task  # It has failed, so this raises its error.
        objects: list[FetchedObject] = []
        for request, fetch in self._held[0]:
            result = await fetch.result(request)
            if isinstance(result, FetchFailure):
                return result
            objects.append(result)
        return objects
