"""Brings KV cache objects into RAM for all restores, within byte limits.

An object that is in RAM already is borrowed at once. Any other needs a fetch, which concurrent restores of the same
prefix share, and which counts against a limit until its last user releases it.

Each kind of source has its own limit, and a whole restore counts against that of its farthest source. With a single
limit, slow reads from S3 would soon hold all of it, and restores from the SSD would advance at their pace.

Restores cannot deadlock on a limit. Each reserves all objects of a chunk at once, in prompt order, so the memory it
holds always belongs to chunks that it can load and release without reserving more.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from segue.continuation.errors import TokenMismatchError
from segue.supervision import shield
from segue_worker.byte_gate import ByteGate
from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.kv_transfer.tiers.base import TierKind
from segue_worker.kv_transfer.tiers.hedged_read import (
    FetchedObject,
    FetchFailure,
    FetchResult,
    HedgedRead,
    SharedReads,
)
from segue_worker.kv_transfer.tiers.local.cache import ObjectId
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet
from segue_worker.kv_transfer.tiers.verification import check_tokens
from segue_worker.read_cost import ReadCost

_NEAREST_FIRST = (TierKind.SSD, TierKind.PEER, TierKind.OBJECT)


class FetchEstimate(NamedTuple):
    """The time to fetch objects from their best sources, or 0 if one is unmeasured, and the farthest of those."""

    predicted_ms: float
    farthest: TierKind


@dataclass(eq=False, slots=True)
class SharedFetch:
    """A running or finished fetch, with its share of a byte limit and a count of the restores that use it.

    `read` is None for an object that was in RAM.
    """

    id: ObjectId
    future: asyncio.Future[FetchResult]
    read: HedgedRead | None = None
    gate: ByteGate | None = None
    reserved_bytes: int = 0
    users: int = 0

    async def result(self, request: ObjectRequest) -> FetchResult:
        """Wait for the object on behalf of `request`. Cancelling the wait does not cancel the fetch."""
        result = await shield(self.future)
        if isinstance(result, FetchedObject):
            try:
                check_tokens(result.cached.view, request.tokens)  # Another prompt may have brought it into RAM.
            except TokenMismatchError as error:
                return FetchFailure(RestoreEnd.CORRUPT, str(error))
        return result


class ObjectFetcher:
    """Starts, shares and frees fetches. Use it on the event loop only."""

    def __init__(self, tiers: TierSet, shared_reads: SharedReads) -> None:
        self._tiers = tiers
        self._counts = shared_reads.counts
        self._shared_reads = shared_reads
        self._gates = {kind: ByteGate(shared_reads.settings.fetch_bytes) for kind in _NEAREST_FIRST}
        self._joinable: dict[ObjectId, SharedFetch] = {}
        self._running: set[SharedFetch] = set()

    def estimate(self, requests: Iterable[ObjectRequest]) -> FetchEstimate:
        """Predict how the objects of one restore will be fetched."""
        sizes: Counter[TierKind] = Counter()
        costs: dict[TierKind, ReadCost] = {}
        for request in requests:
            if not self._tiers.local.in_ram(request.id) and (candidates := self._tiers.candidates(request)):
                source = candidates[0].source
                sizes[source.kind] += request.size
                costs[source.kind] = source.meter.estimate()
        farthest = max(sizes, key=_NEAREST_FIRST.index, default=TierKind.SSD)
        if not all(cost.samples for cost in costs.values()):
            return FetchEstimate(0.0, farthest)
        # Tiers are read in parallel, so the slowest one decides.
        predicted_ms = max((costs[kind].predict_ms(size) for kind, size in sizes.items()), default=0.0)
        return FetchEstimate(predicted_ms, farthest)

    async def acquire(self, requests: Sequence[ObjectRequest], farthest: TierKind) -> list[SharedFetch]:
        """Wait for memory for one chunk's objects, then start or join their fetches. `release` each exactly once."""
        local, gate = self._tiers.local, self._gates[farthest]
        if all(request.id in self._joinable or local.in_ram(request.id) for request in requests):
            fetches = list(filter(None, map(self._join, requests)))
            if len(fetches) == len(requests):
                return fetches
            for fetch in fetches:  # Another thread has just evicted an object.
                self.release(fetch)
        # Fetches start and end during the wait, so reserve for all objects and return the surplus afterwards.
        self._counts.waiting += 1
        try:
            await gate.acquire(sum(request.size for request in requests))
        finally:
            self._counts.waiting -= 1
        acquired = []
        for request in requests:
            if (joined := self._join(request)) is not None:
                gate.release(request.size)
            acquired.append(joined or self._start(request, gate))
        self._count_bytes()
        return acquired

    def release(self, fetch: SharedFetch) -> None:
        """Give up one hold on a fetch. The last release cancels it or frees its object."""
        fetch.users -= 1
        if fetch.users:
            return
        self._stop_sharing(fetch)
        if fetch in self._running:
            fetch.future.cancel()
        else:
            self._free(fetch)

    async def aclose(self) -> None:
        """Wait for cancelled fetches to end. All fetches must have been released."""
        if self._running:
            await asyncio.wait([fetch.future for fetch in self._running])

    def _join(self, request: ObjectRequest) -> SharedFetch | None:
        """Take a hold on an object that needs no new read, or return None."""
        fetch = self._joinable.get(request.id)
        if fetch is None and (cached := self._tiers.local.borrow(request.id)) is not None:
            fetch = SharedFetch(request.id, asyncio.get_running_loop().create_future())
            fetch.future.set_result(FetchedObject(cached, TierKind.RAM))
        if fetch is not None:
            fetch.users += 1
        return fetch

    def _start(self, request: ObjectRequest, gate: ByteGate) -> SharedFetch:
        read = HedgedRead(self._shared_reads, request, self._tiers.candidates(request))
        # An error in this task reaches the restores that await it, which fall back to prefill.
        task = asyncio.create_task(read.run(), name=f"fetch {request.metadata.hash[:12]}")
        fetch = self._joinable[request.id] = SharedFetch(request.id, task, read, gate, request.size, users=1)
        self._running.add(fetch)
        task.add_done_callback(partial(self._on_done, fetch))
        return fetch

    def _on_done(self, fetch: SharedFetch, task: asyncio.Future[FetchResult]) -> None:
        self._running.remove(fetch)
        if not isinstance(_result_or_none(task), FetchedObject):
            self._stop_sharing(fetch)  # The next restore should try again.
        if not fetch.users:
            self._free(fetch)

    def _stop_sharing(self, fetch: SharedFetch) -> None:
        if self._joinable.get(fetch.id) is fetch:
            del self._joinable[fetch.id]

    def _free(self, fetch: SharedFetch) -> None:
        result = _result_or_none(fetch.future)
        if isinstance(result, FetchedObject):
            result.cached.release()
        if fetch.gate is not None:
            fetch.gate.release(fetch.reserved_bytes)
            self._count_bytes()

    def _count_bytes(self) -> None:
        self._counts.fetch_bytes = sum(gate.used for gate in self._gates.values())


def _result_or_none(task: asyncio.Future[FetchResult]) -> FetchResult | None:
    return None if task.cancelled() or task.exception() is not None else task.result()
