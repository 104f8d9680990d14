"""Brings KV cache objects into RAM for all restores, within limits on memory.

A restore calls `ObjectFetcher.acquire` for each chunk, and `release` once the chunk has been copied to the device.
Each object of the chunk is in one of three cases:

- It is in RAM already, and is borrowed at once.
- Another restore is fetching it, or still holds its fetch. This restore joins that fetch.
- It needs a new fetch, a `HedgedRead`. Its bytes count against a memory limit until its last user releases it.

The SSD, peers and S3 each have their own memory limit. With one limit, slow reads from S3 would soon hold all of it,
and restores from the SSD would advance at their pace. Each also has a `RestoreQueue`. A restore uses the limit and the
queue of the farthest source that it needs: SSD < peers < S3. If peers have all its objects, it thus never waits behind
restores that are stuck on S3.

Restores cannot deadlock on a limit. Each reserves all objects of a chunk at once, in prompt order, so the memory it
holds always belongs to chunks that it can load and release without reserving more.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from segue.continuation.errors import TokenMismatchError
from segue.supervision import shield
from segue_worker.byte_gate import ByteGate
from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.kv_transfer.restore.estimate import NEAREST_FIRST
from segue_worker.kv_transfer.restore.queue import QueuedRestore, RestoreQueue
from segue_worker.kv_transfer.tiers.base import TierKind
from segue_worker.kv_transfer.tiers.hedged_read import (
    FetchedObject,
    FetchFailure,
    FetchResult,
    HedgedRead,
)
from segue_worker.kv_transfer.tiers.local.cache import ObjectId
from segue_worker.kv_transfer.tiers.shared_reads import SharedReads
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest, TierSet
from segue_worker.kv_transfer.tiers.verification import check_tokens


@dataclass(eq=False, slots=True)
class SharedFetch:
    """The running or finished fetch of one object.

    An object that was in RAM already is represented by a finished fetch, which has only one user.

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
        self._gates = {kind: ByteGate(shared_reads.settings.fetch_bytes) for kind in NEAREST_FIRST}
        self.queues = {kind: RestoreQueue() for kind in NEAREST_FIRST}
        self._joinable: dict[ObjectId, SharedFetch] = {}  # The fetches that are in use and have not failed.
        self._running: set[SharedFetch] = set()  # The fetches whose reads have not ended, even if they are cancelled.
        self._last_success_at = dict.fromkeys(self._gates.values(), 0.0)  # Of the fetches under each limit.

    def reserved_bytes(self, farthest: TierKind) -> int:
        """Return the size of the fetches that count against one kind's limit. Most of them are still being read."""
        return self._gates[farthest].used

    def responsive_until(self, farthest: TierKind) -> float:
        """Return the monotonic time from which a lack of bytes counts towards a stall, for the restores of one queue.

        That is when bytes last arrived for any of their fetches, or when the last hedge is due, if that is later.
        The fetches of all restores count, because a restore waits for the memory, threads and hedge slots of others.
        """
        gate = self._gates[farthest]
        reads = [fetch.read for fetch in self._running if fetch.read and fetch.gate is gate]
        return max([self._last_success_at[gate], *(max(read.progress.at, read.hedge_due_at) for read in reads)])

    async def acquire(
        self, requests: Sequence[ObjectRequest], farthest: TierKind, queued: QueuedRestore
    ) -> list[SharedFetch]:
        """Start or join the fetches of one chunk's objects.

        A restore that has to start a fetch waits until it is first in its queue, and then for memory.

        Args:
            requests: The chunk's objects.
            farthest: The restore's farthest kind of source, which selects the queue and the memory limit.
            queued: The restore's entry in that queue.

        Returns:
            A fetch for each request, in order. The caller must `release` each exactly once.
        """
        queue = self.queues[farthest]
        gate = self._gates[farthest]
        self._counts.waiting += 1
        try:
            while True:
                fetches = self._acquire_all_without_reading(requests)
                if fetches is not None:
                    return fetches
                if queue.is_first(queued):
                    break
                await queue.wait_for_change(queued)
            # Fetches start and end during the wait, so reserve for all objects and return the surplus afterwards.
            await gate.acquire(sum(request.size for request in requests))
        finally:
            self._counts.waiting -= 1

        acquired = []
        for request in requests:
            fetch = self._acquire_without_reading(request)
            if fetch is None:
                fetch = self._start(request, gate)
            else:
                gate.release(request.size)  # This object needs no new read, so its bytes are surplus.
            acquired.append(fetch)
        self._update_bytes_metric()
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

    def _acquire_all_without_reading(self, requests: Sequence[ObjectRequest]) -> list[SharedFetch] | None:
        """Acquire all the objects if none of them needs a new read. Otherwise acquire nothing and return None."""
        if not all(request.id in self._joinable or self._tiers.local.in_ram(request.id) for request in requests):
            return None
        joined = [self._acquire_without_reading(request) for request in requests]
        fetches = [fetch for fetch in joined if fetch is not None]
        if len(fetches) == len(requests):
            return fetches
        for fetch in fetches:  # Another thread has just evicted an object.
            self.release(fetch)
        return None

    def _acquire_without_reading(self, request: ObjectRequest) -> SharedFetch | None:
        """Acquire an object that is being fetched or is in RAM. Return None if it needs a new read."""
        fetch = self._joinable.get(request.id)
        if fetch is None:
            cached = self._tiers.local.borrow(request.id)
            if cached is None:
                return None
            # This fetch is not joinable, because other restores can borrow the object themselves.
            fetch = SharedFetch(request.id, asyncio.get_running_loop().create_future())
            fetch.future.set_result(FetchedObject(cached, TierKind.RAM))
        fetch.users += 1
        return fetch

    def _start(self, request: ObjectRequest, gate: ByteGate) -> SharedFetch:
        """Start and acquire a new fetch, which takes over the bytes that the caller has reserved for it in `gate`."""
        read = HedgedRead(self._shared_reads, request, self._tiers.read_candidates(request))
        # An error in this task reaches the restores that await it, which fall back to prefill.
        task = asyncio.create_task(read.run(), name=f"fetch {request.metadata.hash[:12]}")
        fetch = SharedFetch(request.id, future=task, read=read, gate=gate, reserved_bytes=request.size, users=1)
        self._joinable[request.id] = fetch
        self._running.add(fetch)
        task.add_done_callback(partial(self._on_done, fetch))
        return fetch

    def _on_done(self, fetch: SharedFetch, task: asyncio.Future[FetchResult]) -> None:
        self._running.remove(fetch)
        if isinstance(_result_or_none(task), FetchedObject):
            assert fetch.gate is not None
            self._last_success_at[fetch.gate] = time.monotonic()
        else:
            self._stop_sharing(fetch)  # The next restore should try again.
        if not fetch.users:
            self._free(fetch)

    def _stop_sharing(self, fetch: SharedFetch) -> None:
        if self._joinable.get(fetch.id) is fetch:
            del self._joinable[fetch.id]

    def _free(self, fetch: SharedFetch) -> None:
        """Give back the object and the reserved bytes of a fetch that has ended and has no users."""
        result = _result_or_none(fetch.future)
        if isinstance(result, FetchedObject):
            result.cached.release()
        if fetch.gate is not None:
            fetch.gate.release(fetch.reserved_bytes)
            self._update_bytes_metric()

    def _update_bytes_metric(self) -> None:
        self._counts.fetch_bytes = sum(gate.used for gate in self._gates.values())


def _result_or_none(task: asyncio.Future[FetchResult]) -> FetchResult | None:
    """Return a finished task's object or storage failure, or None if the task was cancelled or has raised."""
    if task.cancelled() or task.exception() is not None:
        return None
    return task.result()
