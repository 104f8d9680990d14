"""Orders the restores that read from the same kind of source, so that a short one does not wait for a long one.

Only the first restore in the queue may start fetches. One restore fills the link, so sharing the link would only make
all of them finish late. For example, at 2 GB/s:

    prefix               4 GB   8 GB   13 GB
    shortest first       2 s    6 s    12.5 s
    all at once          6 s    10 s   12.5 s

The order is by least remaining time, and the prefetches of handovers come last. Each second in the queue counts as half
a second less of remaining time, so new short restores cannot starve a long one.

`fetcher` owns one queue for each of the SSD, peers and S3, and `restorer` adds each running plan to one of them.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from typing import Protocol

_AGING_FACTOR = 0.5
"""The seconds of remaining time that one second in the queue makes up for."""


class RemainingReads(Protocol):
    """The fetches that one restore has yet to start."""

    def predict_ms(self) -> float:
        """Predict the duration of these fetches if no other restore used their sources."""
        ...

    def skip_chunk(self) -> None:
        """Leave out the next chunk, whose fetches have started."""
        ...


class QueuedRestore:
    """One restore's place in a `RestoreQueue`. Times in seconds are on the queue's clock.

    Args:
        reads: The restore's remaining fetches.
        chunk_hashes: The restore's chunks, in prompt order.
        now_s: The time at which the restore starts.
        prefetch: Whether it prepares a handover, so that its stream is still running on another worker.

    Attributes:
        remaining_ms: The latest prediction of `reads`.
        max_remaining_ms: The restore gives up if it would need longer than this, including its wait in the queue.
            The restorer keeps this up to date.
        is_waiting: Whether it is waiting to become the first in the queue.
        waited_s: The total time for which it has waited so.
        waited_until_s: The end of its latest wait.
    """

    def __init__(self, reads: RemainingReads, chunk_hashes: Sequence[str], now_s: float, *, prefetch: bool) -> None:
        self.reads = reads
        self.remaining_ms = reads.predict_ms()
        self.max_remaining_ms = math.inf
        self.waited_s = 0.0
        self.waited_until_s = -math.inf
        self.is_waiting = False
        self._prefetch = prefetch
        self._started_s = now_s
        self._unfetched = dict.fromkeys(chunk_hashes)  # An ordered set.

    @property
    def rank(self) -> tuple[bool, float]:
        """The sort key, of which the lowest goes first. All restores age equally, so their starts stand in for ages."""
        return self._prefetch, self.remaining_ms + _AGING_FACTOR * self._started_s * 1e3

    def skip_chunk(self) -> None:
        """Record that the fetches of the next chunk have started."""
        self._unfetched.pop(next(iter(self._unfetched)))
        self.reads.skip_chunk()
        self.remaining_ms = self.reads.predict_ms()

    def shares_next_fetch_with(self, other: QueuedRestore) -> bool:
        """Return whether the other restore also needs this restore's next chunk."""
        next_chunk = next(iter(self._unfetched), None)
        return next_chunk in other._unfetched

    def count_wait(self, now_s: float) -> None:
        """Bring `waited_s` and `waited_until_s` up to date."""
        if self.is_waiting:
            self.waited_s += now_s - self.waited_until_s
            self.waited_until_s = now_s


class RestoreQueue:
    """The restores that have fetches left to start. Use it on the event loop only."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._restores: list[QueuedRestore] = []
        self._changed = asyncio.Event()

    def add(self, restore: QueuedRestore) -> None:
        self._restores.append(restore)
        self.reorder()

    def discard(self, restore: QueuedRestore) -> None:
        if restore in self._restores:
            self._restores.remove(restore)
            self.reorder()

    def is_first(self, restore: QueuedRestore) -> bool:
        return self._restores[0] is restore

    def reorder(self) -> None:
        """Sort the restores by their current rank, and wake the waiting ones."""
        self._restores.sort(key=lambda restore: restore.rank)
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_for_change(self, restore: QueuedRestore) -> None:
        """Wait until the order may have changed, or another restore has started a fetch."""
        restore.is_waiting = True
        restore.waited_until_s = self._clock()
        try:
            await self._changed.wait()
        finally:
            restore.count_wait(self._clock())
            restore.is_waiting = False

    def is_in_time(self, restore: QueuedRestore) -> bool:
        """Return whether a restore, after its wait in the queue, is predicted to meet its `max_remaining_ms`."""
        if not restore.remaining_ms or restore not in self._restores:
            return True  # It has no fetches left to start.

        # The tiers' measured speeds may have changed since the last predictions.
        for queued in self._restores:
            queued.remaining_ms = queued.reads.predict_ms()
        self.reorder()

        wait_ms = 0.0
        for ahead in self._restores[: self._restores.index(restore)]:
            # A restore that is about to give up causes no wait. If it were counted, all restores would give up
            # together when a source proves slow, and leave the source unused.
            will_finish = wait_ms + ahead.remaining_ms <= ahead.max_remaining_ms
            if will_finish and not ahead.shares_next_fetch_with(restore):
                wait_ms += ahead.remaining_ms
        return wait_ms + restore.remaining_ms <= restore.max_remaining_ms
