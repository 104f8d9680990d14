"""Flow control for offers: limits the unanswered offers per worker process.

A worker answers offers one at a time, so an unlimited burst would time out and be offered again, wasting work on both
sides. When a worker's window is full, further requests for it wait in the fair queue. When a slot opens, it is
reserved for the next of them. That request is planned again, because another worker may have become the better
choice in the meantime.
"""

from __future__ import annotations

from collections import Counter

from segue.protocol.messages import Process
from segue_router.controller.fair_queue import FairQueue, Waiter


class OfferWindows:
    """Counts one router's unanswered offers, up to `max_inflight` per process, and wakes requests from `queue`."""

    def __init__(self, max_inflight: int, queue: FairQueue) -> None:
        self._max_inflight = max_inflight
        self._queue = queue
        self._unanswered: Counter[Process] = Counter()
        self._reserved_for: dict[str, Process] = {}  # Slots reserved for requests that are being planned again.
        self._reserved_count: Counter[Process] = Counter()

    def can_offer(self, request_id: str, process: Process) -> bool:
        """Return whether a slot is reserved for the request, or is free with no other request waiting."""
        if self._reserved_for.get(request_id) == process:
            return True
        return process not in self._queue.counts and self._used(process) < self._max_inflight

    def sent(self, process: Process) -> None:
        """Occupy a slot for an offer that was just sent."""
        self._unanswered[process] += 1

    def answered(self, process: Process) -> None:
        """Free the slot of an offer that was answered, timed out or was cancelled."""
        self._unanswered[process] -= 1
        if self._unanswered[process] <= 0:
            del self._unanswered[process]

    def wake_next(self) -> Waiter | None:
        """Check out a request whose worker has a free slot, and reserve that slot. Return None if there is none."""
        for process in self._queue.counts:
            if isinstance(process, tuple) and self._used(process) < self._max_inflight:
                waiter = self._queue.checkout(process)
                assert waiter is not None
                self._reserved_for[waiter.key] = process
                self._reserved_count[process] += 1
                return waiter
        return None

    def release_slot(self, request_id: str) -> None:
        """Release the slot that `wake_next` reserved for the request, if any."""
        process = self._reserved_for.pop(request_id, None)
        if process is not None:
            self._reserved_count[process] -= 1
            if not self._reserved_count[process]:
                del self._reserved_count[process]

    def _used(self, process: Process) -> int:
        return self._unanswered[process] + self._reserved_count[process]
