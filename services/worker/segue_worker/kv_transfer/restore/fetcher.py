"""Brings KV cache objects into RAM for all restores, within limits on memory.

The restorer calls `ObjectFetcher.acquire` for each chunk, and `release` once it has copied the chunk to the device.
Each object of the chunk is in one of three cases:

- It is in RAM already. It is borrowed at once, which protects it from eviction until its release.
- Another restore is fetching it, or still holds its fetch. This restore joins that fetch.
- It needs a new fetch, which is a `HedgedRead` from the best of its sources. The fetch's bytes count against a memory
  limit until its last user releases it.

The SSD, peers and S3 each have their own memory limit (a `ByteGate`, which is a semaphore of bytes). With one limit,
slow reads from S3 would soon hold all of it, and restores from the SSD would advance at their pace. Each also has a
`RestoreQueue`, in which the restore with the least remaining time is first, and only the first may start fetches. A
restore that reads from several of the three uses the limit and the queue of the farthest: SSD < peers < S3.

`FetchEstimate` predicts a restore's remaining time for that queue.

Restores cannot deadlock on a limit. Each reserves all objects of a chunk at once, in prompt order, so the memory it
holds always belongs to chunks that it can load and release without reserving more.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from segue.continuation.errors import TokenMismatchError
from segue.protocol.messages import Tier
from segue.protocol.restore_costs import remote_read_ms
from segue.supervision import shield
from segue_worker.byte_gate import ByteGate
from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.kv_transfer.restore.queue import QueuedRestore, RestoreQueue
from segue_worker.kv_transfer.tiers.base import TierKind
from segue_worker.kv_transfer.tiers.hedged_read import (
    FetchedObject,
    FetchFailure,
    FetchResult,
    HedgedRead,
    SharedReads,
)
from segue_worker.kv_transfer.tiers.local.cache import ObjectId
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet, is_remote
from segue_worker.kv_transfer.tiers.verification import check_tokens

_NEAREST_FIRST = (TierKind.SSD, TierKind.PEER, TierKind.OBJECT)
_FROM_SSD = frozenset({TierKind.SSD})
_FROM_PEER = frozenset({TierKind.PEER})
_FROM_STORE = frozenset({TierKind.OBJECT})


class FetchEstimate:
    """Predicts the time of the fetches that one restore has yet to start. It is the queue's `RemainingReads`.

    Args:
        tiers: The worker's tiers.
        chunks: The objects of each chunk, in prompt order.

    Attributes:
        farthest: The farthest kind of tier that the restore reads from, or the SSD if all objects are in RAM.
        is_measured: Whether all tiers that it reads from have answered a read before.
    """

    def __init__(self, tiers: TierSet, chunks: Iterable[Sequence[ObjectRequest]]) -> None:
        self._meters = tiers.meters()
        # Bytes by the set of tiers that can deliver them: for each remaining chunk, and in total.
        self._chunks = deque(_sizes_by_sources(tiers, requests) for requests in chunks)
        self._sizes: Counter[frozenset[TierKind]] = Counter()
        for sizes in self._chunks:
            self._sizes.update(sizes)

        kinds = {kind for sources in self._sizes for kind in sources}
        self.farthest = max(kinds, key=_NEAREST_FIRST.index, default=TierKind.SSD)
        self.is_measured = all(self._meters[Tier[kind.name]].estimate().samples for kind in kinds)

    def predict_ms(self) -> float:
        """Predict the time of the remaining fetches at the tiers' current speeds."""
        sizes = self._sizes
        ssd_ms = self._meters[Tier.SSD].estimate().predict_ms(sizes[_FROM_SSD]) if sizes[_FROM_SSD] else 0.0
        remote_ms = remote_read_ms(
            self._meters[Tier.PEER].estimate(),
            self._meters[Tier.OBJECT].estimate(),
            peer_bytes=sizes[_FROM_PEER],
            store_bytes=sizes[_FROM_STORE],
            both_bytes=sizes[_FROM_PEER | _FROM_STORE],
        )
        return max(ssd_ms, remote_ms)  # Tiers are read in parallel, so the slowest one decides.

    def note_chunk_started(self) -> None:
        """Remove the next chunk from the prediction, because its fetches have started."""
        self._sizes.subtract(self._chunks.popleft())


def _sizes_by_sources(tiers: TierSet, requests: Sequence[ObjectRequest]) -> Counter[frozenset[TierKind]]:
    """Sum the sizes of the objects that are not in RAM, by the set of tiers from which each will be read.

    There are four such sets: {SSD}, {PEER}, {OBJECT} and {PEER, OBJECT}. An object without any source is left out.
    """
    sizes: Counter[frozenset[TierKind]] = Counter()
    for request in requests:
        if tiers.local.in_ram(request.id):
            continue
        best_first = [candidate.source.kind for candidate in tiers.candidates(request)]
        if not best_first:
            continue
        # Peers and S3 are read together, so an object that both have may come from either.
        sources = frozenset(filter(is_remote, best_first)) if is_remote(best_first[0]) else _FROM_SSD
        sizes[sources] += request.size
    return sizes


@dataclass(eq=False, slots=True)
class SharedFetch:
    """The running or finished fetch of one object.

    Attributes:
        id: The object.
        future: The result.
        read: The read behind the future, or None if the object was in RAM.
        gate: The memory limit against which the fetch counts, or None if the object was in RAM.
        reserved_bytes: The fetch's share of that limit.
        users: The number of restores that have acquired the fetch and not released it.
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
    """Starts, shares and frees fetches. Use it on the event loop only.

    Attributes:
        queues: The restores that have fetches left to start, by their farthest kind of source.
    """

    def __init__(self, tiers: TierSet, shared_reads: SharedReads) -> None:
        self._tiers = tiers
        self._counts = shared_reads.counts
        self._shared_reads = shared_reads
        self._gates = {kind: ByteGate(shared_reads.settings.fetch_bytes) for kind in _NEAREST_FIRST}
        self.queues = {kind: RestoreQueue() for kind in _NEAREST_FIRST}
        self._joinable: dict[ObjectId, SharedFetch] = {}  # The fetches that are in use and have not failed.
        self._running: set[SharedFetch] = set()  # The fetches whose reads have not ended, even if they are cancelled.

    def reserved_bytes(self, farthest: TierKind) -> int:
        """Return the size of the fetches that count against one kind's limit. Most of them are still being read."""
        return self._gates[farthest].used

    async def acquire(
        self, requests: Sequence[ObjectRequest], farthest: TierKind, restore: QueuedRestore
    ) -> list[SharedFetch]:
        """Start or join the fetches of one chunk's objects.

        A restore that has to start a fetch waits until it is first in its queue, and then for memory.

        Args:
            requests: The chunk's objects.
            farthest: The restore's farthest kind of source, which selects the queue and the memory limit.
            restore: The restore's entry in that queue.

        Returns:
            A fetch for each request, in order. The caller must `release` each exactly once.
        """
        queue = self.queues[farthest]
        gate = self._gates[farthest]
        self._counts.waiting += 1
        try:
            while True:
                fetches = self._join_all(requests)
                if fetches is not None:
                    return fetches
                if queue.is_first(restore):
                    break
                await queue.wait_for_change(restore)
            # Fetches start and end during the wait, so reserve for all objects and return the surplus afterwards.
            await gate.acquire(sum(request.size for request in requests))
        finally:
            self._counts.waiting -= 1

        acquired = []
        for request in requests:
            fetch = self._join(request)
            if fetch is None:
                fetch = self._start(request, gate)
            else:
                gate.release(request.size)
            acquired.append(fetch)
        self._count_bytes()
        return acquired

    def release(self, fetch: SharedFetch) -> None:
        """End one restore's use of a fetch. The last release cancels the fetch or frees its object."""
        fetch.users -= 1
        if fetch.users:
            return
        self._stop_sharing(fetch)
        if fetch in self._running:
            fetch.future.cancel()  # `_on_done` frees the fetch once its task has ended.
        else:
            self._free(fetch)

    async def aclose(self) -> None:
        """Wait for cancelled fetches to end. All fetches must have been released."""
        if self._running:
            await asyncio.wait([fetch.future for fetch in self._running])

    def _join_all(self, requests: Sequence[ObjectRequest]) -> list[SharedFetch] | None:
        """Acquire all the objects if none of them needs a new read. Otherwise acquire nothing and return None."""
        if not all(request.id in self._joinable or self._tiers.local.in_ram(request.id) for request in requests):
            return None
        joined = [self._join(request) for request in requests]
        fetches = [fetch for fetch in joined if fetch is not None]
        if len(fetches) == len(requests):
            return fetches
        for fetch in fetches:  # Another thread has just evicted an object.
            self.release(fetch)
        return None

    def _join(self, request: ObjectRequest) -> SharedFetch | None:
        """Acquire an object that is being fetched or is in RAM. Return None if it needs a new read."""
        fetch = self._joinable.get(request.id)
        if fetch is None:
            cached = self._tiers.local.borrow(request.id)
            if cached is None:
                return None
            fetch = SharedFetch(request.id, asyncio.get_running_loop().create_future())
            fetch.future.set_result(FetchedObject(cached, TierKind.RAM))
        fetch.users += 1
        return fetch

    def _start(self, request: ObjectRequest, gate: ByteGate) -> SharedFetch:
        read = HedgedRead(self._shared_reads, request, self._tiers.candidates(request))
        # An error in this task reaches the restores that await it, which fall back to prefill.
        task = asyncio.create_task(read.run(), name=f"fetch {request.metadata.hash[:12]}")
        fetch = SharedFetch(request.id, future=task, read=read, gate=gate, reserved_bytes=request.size, users=1)
        self._joinable[request.id] = fetch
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
    """Return a finished task's object or storage failure, or None if the task was cancelled or has raised."""
    if task.cancelled() or task.exception() is not None:
        return None
    return task.result()
