"""Runs one restore: fetches stored KV cache chunks and loads them into the engine in prompt order.

Fetches run as far ahead as a memory limit allows, so they overlap with the copies to the device, and a few of those
copies overlap each other:

    SSD, peers, S3 ──── ReadAhead ────▶ RAM ──── _Loader ────▶ device
                     chunks 5 to 12           chunks 1 to 4

The main loop is in `ChunkRestorer._run`. A plan ends early, at the last loaded chunk, if an object cannot be fetched,
if the caller stops it, or if its `RestoreDeadline` finds that prefill has become the better choice.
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
from segue.protocol.common import Tier
from segue.supervision import run_to_completion
from segue_worker.engines.base import ChunkLoad, KVConnector
from segue_worker.kv_transfer.base import LoadedChunk, RestoreEnd, RestoreOutcome, RestorePlan
from segue_worker.kv_transfer.restore.budget import RestoreBudget, resumable_positions
from segue_worker.kv_transfer.restore.costs import RestoreCosts
from segue_worker.kv_transfer.restore.deadline import RestoreDeadline
from segue_worker.kv_transfer.restore.estimate import FetchEstimate
from segue_worker.kv_transfer.restore.fetcher import ObjectFetcher
from segue_worker.kv_transfer.restore.queue import QueuedRestore
from segue_worker.kv_transfer.restore.read_ahead import ReadAhead
from segue_worker.kv_transfer.tiers.hedged_read import FetchedObject, FetchFailure
from segue_worker.kv_transfer.tiers.shared_reads import SharedReads
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet

_SKIPPED = "prefill is predicted to be faster"
_TOO_SLOW = "the restore fell behind prefill"
_OUTCOME_LABELS = {_SKIPPED: "skipped", _TOO_SLOW: "too_slow"}
"""The metric labels of two outcomes, by their `detail`. Both end as UNAVAILABLE, but neither is an outage."""


class _PlannedObjects(NamedTuple):
    """The objects that a plan needs.

    Attributes:
        chunks: The plan's chunks before the first one whose catalog entry is malformed.
        requests: The objects of each of these chunks.
        error: The fault in that entry, or None if all are valid.
    """

    chunks: list[ChunkLoad]
    requests: list[list[ObjectRequest]]
    error: IdentityError | None


class ChunkRestorer:
    """Runs any number of plans concurrently on the worker's tiers.

    Args:
        engine: Copies objects from RAM to the device.
        layout: The model's layer groups.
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
        self._plans_started = 0  # Lets a plan tell whether another has started since it did.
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

        # A malformed catalog entry shortens the plan. The chunks before it are still restored.
        chunks, requests, invalid_entry = _plan_objects(plan, self._layout)

        # Take a place in the queue, unless prefill is predicted to be faster.
        estimate = FetchEstimate(self._tiers, requests)
        queued = QueuedRestore(estimate, [chunk.entry.chunk.hash for chunk in chunks], started, prefetch=plan.prefetch)
        queue = self._fetcher.queues[estimate.farthest]
        deadline = self._make_deadline(plan, requests, estimate, queued, started)
        queued.max_remaining_ms = deadline.initial_limit_ms
        queue.add(queued)
        if not queue.is_in_time(queued):
            queue.discard(queued)
            return RestoreOutcome(RestoreEnd.UNAVAILABLE, plan.start, _SKIPPED)

        # Hand each chunk to the loader as it arrives. Leaving the block waits for the copies that have started.
        position = plan.start
        bytes_by_tier: Counter[Tier] = Counter()
        report = partial(self._report_loaded, plan, on_loaded)
        async with (
            ReadAhead(self._fetcher, requests, estimate.farthest, queued, stops=(stop, self._closing)) as read_ahead,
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
                release_chunk = read_ahead.take_chunk()
                loader.start(chunk, objects, release=release_chunk)
                bytes_by_tier[_slowest_tier(objects)] += sum(fetched.cached.size for fetched in objects)
                position = chunk.entry.chunk.end
                deadline.note_progress(position)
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
    ) -> RestoreDeadline:
        total_bytes = sum(request.size for chunk_requests in requests for request in chunk_requests)
        predicted_ms = 0.0  # A tier that has never been read has only an assumed speed, which is not relied on.
        if estimate.is_measured:
            # Even the first restore in the queue shares the link with the fetches that others have started.
            # If those are as large as this plan, it takes twice as long as it would alone.
            shared_bytes = total_bytes + self._fetcher.reserved_bytes(estimate.farthest)
            predicted_ms = queued.remaining_ms * shared_bytes / max(1, total_bytes)
        return RestoreDeadline(
            plan,
            budget=RestoreBudget(plan, predicted_ms, self._costs.prefill(), self._settings),
            resumable=resumable_positions(plan, self._layout),
            queue=self._fetcher.queues[estimate.farthest],
            queued=queued,
            total_bytes=total_bytes,
            started=started,
        )

    async def _load(self, plan: RestorePlan, chunk: ChunkLoad, objects: Sequence[FetchedObject]) -> None:
        """Copy a chunk to the device. Objects that came from a peer or S3 are also kept on the SSD, if allowed."""
        if not plan.memory_only:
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
    chunks: list[ChunkLoad] = []
    requests: list[list[ObjectRequest]] = []
    for chunk in plan.chunks:
        try:
            chunk_requests = [_object_request(plan, chunk, layout, part.group) for part in chunk.ranges]
        except IdentityError as error:
            return _PlannedObjects(chunks, requests, error)
        chunks.append(chunk)
        requests.append(chunk_requests)
    return _PlannedObjects(chunks, requests, error=None)


def _object_request(plan: RestorePlan, load: ChunkLoad, layout: Layout, group: str) -> ObjectRequest:
    """Describe one object and its remote copies.

    In the chunk's catalog entry, a receipt records an upload to S3, and a replica names a worker that has a copy.
    """
    chunk = load.entry.chunk
    return ObjectRequest(
        ObjectMetadata(plan.fingerprint, chunk.parent, chunk.hash, plan.owner, group, chunk.start, chunk.end),
        layout.group(group),
        load.tokens,
        s3_content_id=next((receipt.content_id for receipt in chunk.receipts if receipt.group == group), ""),
        holders=tuple(replica.worker for replica in load.entry.replicas if replica.group == group),
    )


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

    async def __aexit__(self, error_type: type[BaseException] | None, *exc_info: object) -> None:
        try:
            if error_type is None:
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
