"""Runs one restore plan: fetches stored KV cache chunks and loads them into the engine in prompt order.

Fetching runs as far ahead as the memory limit allows, so it overlaps with the copies to the device. The plan ends at
the last loaded chunk if an object cannot be fetched, the caller stops it, or prefill has become the faster choice.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Self

from segue.continuation.errors import IdentityError
from segue.continuation.layout import Layout
from segue.continuation.object_format import ObjectMetadata
from segue.controller.catalog_facts import ReplicaState
from segue.controller.protocol import Tier
from segue.service import telemetry
from segue_worker.engines.base import ChunkLoad, KVConnector
from segue_worker.kv_transfer.base import LoadedChunk, RestoreEnd, RestoreOutcome, RestorePlan
from segue_worker.kv_transfer.catalog.usage import UsageReporter
from segue_worker.kv_transfer.metrics import RestoreCounts
from segue_worker.kv_transfer.restore.budget import RestoreBudget, resumable_positions
from segue_worker.kv_transfer.restore.costs import RestoreCosts
from segue_worker.kv_transfer.restore.fetcher import ObjectFetcher, SharedFetch
from segue_worker.kv_transfer.restore.hedged_read import FetchedObject, FetchFailure
from segue_worker.kv_transfer.settings import RestoreSettings
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet

_SKIPPED = "prefill is predicted to be faster"
_TOO_SLOW = "the restore fell behind prefill"
# The caller treats both as unavailable storage, but an operator must be able to tell them from an outage.
_OUTCOME_LABELS = {_SKIPPED: "skipped", _TOO_SLOW: "too_slow"}


class ChunkRestorer:
    """The `Restorer` for real tiers. It runs any number of plans concurrently."""

    def __init__(
        self,
        engine: KVConnector,
        layout: Layout,
        tiers: TierSet,
        costs: RestoreCosts,
        usage: UsageReporter,
        settings: RestoreSettings,
        counts: RestoreCounts,
    ) -> None:
        self._engine = engine
        self._layout = layout
        self._costs = costs
        self._usage = usage
        self._settings = settings
        self._counts = counts
        self._fetcher = ObjectFetcher(tiers, settings, counts)
        self._closing = asyncio.Event()
        self._active = 0
        self._idle = asyncio.Event()
        self._idle.set()

    async def restore(
        self, plan: RestorePlan, on_loaded: Callable[[LoadedChunk], None], stop: asyncio.Event
    ) -> RestoreOutcome:
        """Run a plan and return how far it got. `base.Restorer` states the guarantees."""
        self._active += 1
        self._idle.clear()
        try:
            with telemetry.span("worker.restore.attempt", {"segue.chunks": len(plan.chunks)}) as span:
                outcome = await self._run(plan, on_loaded, stop)
                span.set_attributes({"segue.restore.end": outcome.end.value, "segue.boundary": outcome.boundary})
        finally:
            self._active -= 1
            if not self._active:
                self._idle.set()
        self._counts.attempts[_OUTCOME_LABELS.get(outcome.detail, outcome.end.name.lower())] += 1
        return outcome

    async def aclose(self) -> None:
        """Stop all plans after their current chunk. Nothing writes to the engine afterwards."""
        self._closing.set()
        await self._idle.wait()
        await self._fetcher.aclose()

    async def _run(
        self, plan: RestorePlan, on_loaded: Callable[[LoadedChunk], None], stop: asyncio.Event
    ) -> RestoreOutcome:
        started = time.monotonic()
        requests, invalid_entry = _plan_requests(plan, self._layout)
        predicted_ms = self._fetcher.predict_ms(request for chunk_requests in requests for request in chunk_requests)
        budget = RestoreBudget(plan, predicted_ms, self._costs.prefill(), self._settings)
        if not budget.allows():
            return RestoreOutcome(RestoreEnd.UNAVAILABLE, plan.start, _SKIPPED)

        position = fallback = plan.start  # Prefill would resume at `fallback`.
        resumable = resumable_positions(plan, self._layout)
        limit_ms = budget.limit_ms(position)
        total_bytes = sum(request.size for chunk_requests in requests for request in chunk_requests)
        bytes_by_tier: Counter[Tier] = Counter()
        async with _Prefetcher(self._fetcher, requests, (stop, self._closing)) as prefetcher:
            for chunk in plan.chunks[: len(requests)]:
                elapsed_ms = plan.spent_ms + (time.monotonic() - started) * 1e3
                try:
                    objects = await prefetcher.wait_for_chunk(
                        None if limit_ms is None else (limit_ms - elapsed_ms) / 1e3
                    )
                except TimeoutError:
                    return RestoreOutcome(RestoreEnd.UNAVAILABLE, position, _TOO_SLOW)
                if isinstance(objects, FetchFailure):
                    return RestoreOutcome(objects.reason, position, objects.detail)
                loaded = await self._load(plan, chunk, objects)
                prefetcher.release_chunk()
                on_loaded(loaded)
                bytes_by_tier[loaded.tier] += loaded.bytes
                position = loaded.end
                if position in resumable:
                    fallback = position
                elif total_bytes:
                    budget.observe_pace((time.monotonic() - started) * 1e3, bytes_by_tier.total() / total_bytes)
                limit_ms = budget.limit_ms(fallback)
        if invalid_entry is not None:
            return RestoreOutcome(RestoreEnd.GONE, position, f"invalid catalog entry: {invalid_entry}")
        self._costs.observe(bytes_by_tier, (time.monotonic() - started) * 1e3)
        return RestoreOutcome(RestoreEnd.DONE, position)

    async def _load(self, plan: RestorePlan, chunk: ChunkLoad, objects: Sequence[FetchedObject]) -> LoadedChunk:
        """Copy a fetched chunk to the device and account for it."""
        views = [fetched.verified.view for fetched in objects]
        await self._engine.load(plan.assignment, chunk, views)
        self._usage.record(plan.fingerprint, chunk.entry.chunk.hash)
        for fetched in objects:
            self._counts.bytes[fetched.kind.value] += fetched.verified.view.data.nbytes
        slowest = max((Tier[fetched.kind.name] for fetched in objects), default=Tier.UNSPECIFIED)
        return LoadedChunk(chunk.entry.chunk.end, slowest, sum(view.data.nbytes for view in views))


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
        replicas=tuple(
            replica for replica in load.entry.replicas if replica.group == group and replica.state is ReplicaState.READY
        ),
    )


class _Prefetcher:
    """Fetches a plan's chunks ahead of their use. Leaving the context releases everything that it still holds.

    Args:
        fetcher: The worker's shared fetcher.
        requests: The objects of each chunk, in prompt order.
        stops: Events that end the restore.
    """

    def __init__(
        self, fetcher: ObjectFetcher, requests: Sequence[Sequence[ObjectRequest]], stops: Sequence[asyncio.Event]
    ) -> None:
        self._fetcher = fetcher
        self._requests = requests
        self._stops = stops
        # The chunks that are acquired and not yet released. The first is the current chunk.
        self._held: deque[list[tuple[ObjectRequest, SharedFetch]]] = deque()
        self._acquired = asyncio.Semaphore(0)

    async def __aenter__(self) -> Self:
        self._acquire_task = asyncio.create_task(self._acquire_all(), name="restore prefetch")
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
                self.release_chunk()

    async def wait_for_chunk(self, timeout_s: float | None) -> list[FetchedObject] | FetchFailure:
        """Wait for the current chunk's objects. A stop event ends the wait with a STOPPED failure.

        Raises:
            TimeoutError: If the objects do not arrive in time. Objects that are already there are always returned.
        """
        collect = asyncio.create_task(self._collect(), name="restore chunk")
        try:
            await asyncio.wait([collect, *self._stop_tasks], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            result = collect.result() if collect.done() else None
        finally:
            collect.cancel()
        if any(stop.is_set() for stop in self._stops):
            return FetchFailure(RestoreEnd.STOPPED)
        if result is None:
            raise TimeoutError
        return result

    def release_chunk(self) -> None:
        """Free the current chunk's objects and move on to the next chunk."""
        for _, fetch in self._held.popleft():
            self._fetcher.release(fetch)

    async def _acquire_all(self) -> None:
        for requests in self._requests:
            if any(stop.is_set() for stop in self._stops):
                return
            try:
                fetches = await self._fetcher.acquire(requests)
                self._held.append(list(zip(requests, fetches, strict=True)))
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
