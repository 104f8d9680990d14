"""Fetches the chunks of one restore into RAM, ahead of their copies to the device.

A background task acquires the chunks from the `ObjectFetcher` in prompt order, as far ahead as its memory limit allows.
Meanwhile the restorer repeats two calls: `wait_for_chunk` for the oldest chunk that it has not taken, and `take_chunk`,
after which it must release that chunk itself.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Self

from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.kv_transfer.restore.deadline import RestoreDeadline
from segue_worker.kv_transfer.restore.fetcher import ObjectFetcher, SharedFetch
from segue_worker.kv_transfer.restore.queue import QueuedRestore
from segue_worker.kv_transfer.tiers.base import Arrived, TierKind
from segue_worker.kv_transfer.tiers.hedged_read import FetchedObject, FetchFailure
from segue_worker.kv_transfer.tiers.tier_set import ObjectRequest

_RECHECK_INTERVAL_S = 0.25
"""A restore that is waiting compares itself with prefill this often, because the tiers' estimates change."""


class _Acquired(NamedTuple):
    """An object that a plan needs, and the fetch that delivers it."""

    request: ObjectRequest
    fetch: SharedFetch


class ReadAhead:
    """The fetches of one `RestorePlan`. Leaving the context releases all chunks that have not been taken.

    Args:
        requests: The objects of each chunk, in prompt order.
        farthest: The last of SSD, peers and S3 that the plan needs. It selects the queue and the memory limit.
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
        self._untaken: deque[list[_Acquired]] = deque()
        # Signals the consumer once for each chunk that has been added to `_untaken`, or whose acquisition has raised.
        self._chunk_ready = asyncio.Semaphore(0)
        self._taken_progress = Arrived()  # The bytes of the taken chunks, and when the latest was taken.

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
            while self._untaken:
                self._release(self._untaken.popleft())

    async def wait_for_chunk(self, deadline: RestoreDeadline) -> list[FetchedObject] | FetchFailure:
        """Wait for the current chunk's objects. A stop event ends the wait with a STOPPED failure.

        Raises:
            TimeoutError: If the objects do not arrive in time. Objects that are already there are always returned.
        """
        collect = asyncio.create_task(self._collect(), name="restore chunk")
        try:
            tasks = [collect, *self._stop_tasks]
            # Summing the progress of all fetches is costly, so the first wait counts only the chunks already taken.
            left_s = deadline.update(self._taken_progress)
            while True:
                timeout_s = min(left_s, _RECHECK_INTERVAL_S)
                done, _ = await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    break
                responsive_until = min(self._fetcher.responsive_until(self._farthest), time.monotonic())
                progress = self._progress()
                self._queued.count_past_wait(progress.at, until_s=responsive_until)
                left_s = deadline.update(progress)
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
        chunk = self._untaken.popleft()
        chunk_bytes = sum(request.size for request, _ in chunk)
        self._taken_progress = Arrived(size=self._taken_progress.size + chunk_bytes, at=time.monotonic())
        return partial(self._release, chunk)

    def _progress(self) -> Arrived:
        """Return all bytes that have arrived for the plan, including parts of objects."""
        parts = [self._taken_progress]
        for chunk in self._untaken:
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
                self._untaken.append([_Acquired(*pair) for pair in zip(requests, fetches, strict=True)])
                self._queued.note_chunk_started()  # The plan's remaining time shrinks, which can change the order.
                self._queue.reorder()
            finally:
                self._chunk_ready.release()
            await asyncio.sleep(0)  # A long prompt must not stall the event loop.

    async def _collect(self) -> list[FetchedObject] | FetchFailure:
        """Wait until the current chunk has been acquired, and then for each of its objects."""
        await self._chunk_ready.acquire()
        if not self._untaken:
            await self._acquire_task  # It has failed, so this raises its error.
        objects: list[FetchedObject] = []
        for request, fetch in self._untaken[0]:
            result = await fetch.result(request)
            if isinstance(result, FetchFailure):
                return result
            objects.append(result)
        return objects
