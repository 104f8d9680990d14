"""Orders the restores that share a source, so that a short one does not wait for a long one.

Only the first restore in the queue may start fetches. One restore fills the link, so sharing it would only make all of
them finish late. With prefixes of 4, 8 and 13 GB and 2 GB/s, they end after 2, 6 and 12.5 s and not 6, 10 and 12.5 s.

The order is by least remaining time, and prefetches come last. Each second in the queue counts as half a second less to
do, so new short restores cannot starve a long one.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from typing import Protocol

_AGE_WEIGHT = 0.5


class RemainingReads(Protocol):
    """The fetches that one restore has yet to start."""

    def predict_ms(self) -> float:
        """Predict their duration if the restore had its sources to itself."""
        ...

    def skip_chunk(self) -> None:
        """Leave out the next chunk, whose fetches have started."""
        ...


class QueuedRestore:
    """One restore's place in a `RestoreQueue`. Times in seconds are on the queue's clock.

    Args:
        reads: Its remaining fetches.
        chunk_hashes: Its chunks, in prompt order.
        now_s: The time of its start.
        prefetch: Whether its stream is still running elsewhere.

    Attributes:
        remaining_ms: The latest prediction of `reads`.
        max_remaining_ms: The restore gives up if it would need longer than this, including its wait. Its owner sets it.
        waited_s: The total time that it has waited for its turn.
        waited_until_s: The end of the latest such wait.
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
        """The lowest goes first. All restores age equally, so it is enough to compare their starts."""
        return self._prefetch, self.remaining_ms + _AGE_WEIGHT * self._started_s * 1e3

    def skip_chunk(self) -> None:
        """Record that the fetches of the next chunk have started."""
        self._unfetched.pop(next(iter(self._unfetched)))
        self.reads.skip_chunk()
        self.remaining_ms = self.reads.predict_ms()

    def fetches_for(self, other: QueuedRestore) -> bool:
        """Return whether the other restore also needs this one's next chunk, and so will share its fetch."""
        return next(iter(self._unfetched), None) in other._unfetched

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
        """Return whether the restore and those ahead of it are predicted to take at most its `max_remaining_ms`.

        Restores ahead that are about to give up do not count. Otherwise all would give up together when a source turns
        out to be slow, and leave it unused.
        """
        if not restore.remaining_ms or restore not in self._restores:
            return True  # It needs no turn.
        for queued in self._restores:
            queued.remaining_ms = queued.reads.predict_ms()
        self.reorder()
        wait_ms = 0.0
        for ahead in self._restores[: self._restores.index(restore)]:
            if wait_ms + ahead.remaining_ms <= ahead.max_remaining_ms and not ahead.fetches_for(restore):
                wait_ms += ahead.remaining_ms
        return wait_ms + restore.remaining_ms <= restore.max_remaining_ms
