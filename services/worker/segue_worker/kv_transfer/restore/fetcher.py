"""Fetches KV cache objects into host memory for all restores, within one byte limit.

Concurrent restores of the same prefix share each fetch. An object counts against the limit from the start of its fetch
until its last user releases it. Fetched objects are also queued for the RAM and SSD tiers.

Restores cannot deadlock on the limit. Each reserves all objects of a chunk at once, in prompt order, so the memory it
holds always belongs to chunks that it can load and release without reserving more.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from segue.chunks.cost import ReadCost
from segue.chunks.gate import ByteGate
from segue.chunks.tiers.base import TierKind
from segue.chunks.verification import check_tokens
from segue.continuation.errors import TokenMismatchError
from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.kv_transfer.metrics import RestoreCounts
from segue_worker.kv_transfer.restore.hedged_read import (
    FetchedObject,
    FetchFailure,
    FetchResult,
    HedgedRead,
    ReadPool,
)
from segue_worker.kv_transfer.settings import RestoreSettings
from segue_worker.kv_transfer.tiers.tier_set import ObjectId, ObjectRequest, TierSet, is_remote


@dataclass(eq=False, slots=True)
class SharedFetch:
    """A running or finished fetch, with a count of the restores that hold it."""

    request: ObjectRequest
    read: HedgedRead
    task: asyncio.Task[FetchResult]
    users: int = 0

    async def result(self, request: ObjectRequest) -> FetchResult:
        """Wait for the object on behalf of `request`. Cancelling the wait does not cancel the fetch."""
        result = await asyncio.shield(self.task)
        # The read verified only the token ids of the request that started it.
        if isinstance(result, FetchedObject) and request is not self.request:
            try:
                check_tokens(result.verified.view, request.tokens)
            except TokenMismatchError as error:
                return FetchFailure(RestoreEnd.CORRUPT, str(error))
        return result


class ObjectFetcher:
    """Starts, shares and frees fetches. Use it on the event loop only."""

    def __init__(self, tiers: TierSet, settings: RestoreSettings, counts: RestoreCounts) -> None:
        self._tiers = tiers
        self._counts = counts
        self._pool = ReadPool(settings, counts)
        self._gate = ByteGate(settings.fetch_bytes)
        self._joinable: dict[ObjectId, SharedFetch] = {}
        self._running: set[SharedFetch] = set()

    def predict_ms(self, requests: Iterable[ObjectRequest]) -> float:
        """Predict the time to fetch objects from their best sources, or return 0 if one of those is unmeasured."""
        sizes: Counter[TierKind] = Counter()
        costs: dict[TierKind, ReadCost] = {}
        for request in requests:
            if candidates := self._tiers.candidates(request):
                source = candidates[0].source
                sizes[source.kind] += request.size
                costs[source.kind] = source.meter.estimate()
        if not all(cost.samples for cost in costs.values()):
            return 0.0
        # Tiers are read in parallel, so the slowest one decides.
        return max((costs[kind].predict_ms(size) for kind, size in sizes.items()), default=0.0)

    async def acquire(self, requests: Sequence[ObjectRequest]) -> list[SharedFetch]:
        """Wait for memory for one chunk's objects, then start or join their fetches. `release` each exactly once."""
        if any(request.id not in self._joinable for request in requests):
            # Fetches start and end during the wait, so reserve for all objects and return the surplus afterwards.
            self._counts.waiting += 1
            try:
                await self._gate.acquire(sum(request.size for request in requests))
            finally:
                self._counts.waiting -= 1
            for request in requests:
                if request.id in self._joinable:
                    self._gate.release(request.size)
                else:
                    self._start(request)
            self._counts.fetch_bytes = self._gate.used
        fetches = [self._joinable[request.id] for request in requests]
        for fetch in fetches:
            fetch.users += 1
        return fetches

    def release(self, fetch: SharedFetch) -> None:
        """Give up one hold on a fetch. The last release cancels it or frees its object."""
        fetch.users -= 1
        if fetch.users:
            return
        self._stop_sharing(fetch)
        if fetch in self._running:
            fetch.read.cancel()
        else:
            self._free(fetch)

    async def aclose(self) -> None:
        """Wait for cancelled fetches to end and stop the threads. All fetches must have been released."""
        if self._running:
            await asyncio.wait([fetch.task for fetch in self._running])
        await self._pool.aclose()

    def _start(self, request: ObjectRequest) -> None:
        read = HedgedRead(self._pool, request, self._tiers.candidates(request))
        # An error in this task reaches the restores that await it, which fall back to prefill.
        task = asyncio.create_task(self._read_and_cache(read), name=f"fetch {request.metadata.hash[:12]}")
        fetch = self._joinable[request.id] = SharedFetch(request, read, task)
        self._running.add(fetch)
        task.add_done_callback(partial(self._on_done, fetch))

    async def _read_and_cache(self, read: HedgedRead) -> FetchResult:
        result = await read.run()
        if isinstance(result, FetchedObject):
            data = result.verified.buffer.data
            if is_remote(result.kind):
                self._tiers.local.fill(result.key, data)
            elif result.kind is TierKind.SSD:
                self._tiers.local.fill_ram_from_ssd(result.key, data.nbytes)
        return result

    def _on_done(self, fetch: SharedFetch, task: asyncio.Task[FetchResult]) -> None:
        self._running.remove(fetch)
        if not isinstance(_result_or_none(task), FetchedObject):
            self._stop_sharing(fetch)  # The next restore should try again.
        if not fetch.users:
            self._free(fetch)

    def _stop_sharing(self, fetch: SharedFetch) -> None:
        if self._joinable.get(fetch.request.id) is fetch:
            del self._joinable[fetch.request.id]

    def _free(self, fetch: SharedFetch) -> None:
        result = _result_or_none(fetch.task)
        if isinstance(result, FetchedObject):
            result.verified.release()
        self._gate.release(fetch.request.size)
        self._counts.fetch_bytes = self._gate.used


def _result_or_none(task: asyncio.Task[FetchResult]) -> FetchResult | None:
    return None if task.cancelled() or task.exception() is not None else task.result()
