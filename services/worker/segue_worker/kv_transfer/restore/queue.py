"""Orders the restores that read from the same kind of source, so that a short one does not wait for a long one.

Only the first restore in the queue may start fetches. One restore fills the link, so sharing the link would only make
all of them finish late. For example, at 2 GB/s:

    prefix               4 GB   8 GB   13 GB
    shortest first       2 s    6 s    12.5 s
    all at once          6 s    10 s   12.5 s

The order is by least remaining time, and the prefetches of handovers come last. Each second in the queue counts as half
a second less of remaining time, so new short restores cannot starve a long one.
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

    def note_chunk_started(self) -> None:
        """Remove the next chunk from the prediction, because its fetches have started."""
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
        waited_s: The total time for which it has waited to become the first, behind other reads, or for a hedge.
        waited_until_s: The time up to which `waited_s` has been counted. Between waits, that is the end of the latest
            wait, or minus infinity if there has been none.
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
        """The sort key, of which the lowest goes first.

        The time to compare is `remaining - _AGING_FACTOR * (now - start)`. All restores share `now`, so it is left out.
        A restore with 8 s left that started at 0 s thus ties with one that has 3 s left and started at 10 s.
        """
        return self._prefetch, self.remaining_ms + _AGING_FACTOR * self._started_s * 1e3

    def note_chunk_started(self) -> None:
        """Record that the fetches of the next chunk have started."""
        self._unfetched.pop(next(iter(self._unfetched)))
        self.reads.note_chunk_started()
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

    def count_past_wait(self, last_bytes_s: float, until_s: float) -> None:
        """Count the time from this restore's latest bytes to `until_s` as waiting, unless it is counted already."""
        uncounted_since = max(self._started_s, self.waited_until_s, last_bytes_s)
        if not self.is_waiting and until_s > uncounted_since:
            self.waited_s += until_s - uncounted_since
            self.waited_until_s = until_s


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
        """Return whether a restore, after its wait in the queue, is predicted to meet its `max_remaining_ms`.

        As a side effect, this refreshes the predictions of all restores, and reorders the queue.
        """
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
            # Nor does one that is fetching the same chunks, because this restore joins those fetches.
            if will_finish and not ahead.shares_next_fetch_with(restore):
                wait_ms += ahead.remaining_ms
        return wait_ms + restore.remaining_ms <= restore.max_remaining_ms
