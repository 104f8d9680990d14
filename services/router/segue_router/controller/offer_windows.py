"""Flow control for offers: limit the unanswered offers per worker process. `RouterMachine` checks it before each.

A worker answers offers one at a time, so an unlimited burst would time out and be offered again, wasting work on both
sides. Each worker therefore has a window of a few slots, and an unanswered offer occupies one. When the window is full,
further requests for that worker wait in the fair queue. When a slot opens, it is reserved for the next of them. That
request is planned again, because another worker may have become the better choice in the meantime.

Such a request waits in the queue under its worker's `Process`, the pair of worker id and epoch. Other requests wait
under a `WaitReason`. `FairQueue.counts` has a key for each process or reason under which any request waits.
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
        self._reserved_for: dict[str, Process] = {}  # By the id of a request that is being planned again.
        self._reserved_count: Counter[Process] = Counter()  # The number of entries in `_reserved_for`.

    def can_offer(self, request_id: str, process: Process) -> bool:
        """Return whether a slot is reserved for the request, or is free with no other request waiting."""
        if self._reserved_for.get(request_id) == process:
            return True
        others_are_waiting = process in self._queue.counts
        return not others_are_waiting and self._has_free_slot(process)

    def sent(self, process: Process) -> None:
        """Occupy a slot for an offer that was just sent."""
        self._unanswered[process] += 1

    def answered(self, process: Process) -> None:
        """Free the slot of an offer that was answered, timed out or was cancelled."""
        self._unanswered[process] -= 1
        if self._unanswered[process] <= 0:
            del self._unanswered[process]

    def wake_next(self) -> Waiter | None:
        """Dequeue a request whose worker has a free slot, and reserve that slot. Return None if there is none."""
        for condition in self._queue.counts:
            if isinstance(condition, tuple) and self._has_free_slot(condition):  # A tuple is a `Process`.
                waiter = self._queue.checkout(condition)
                assert waiter is not None
                self._reserved_for[waiter.request_id] = condition
                self._reserved_count[condition] += 1
                return waiter
        return None

    def release_slot(self, request_id: str) -> None:
        """Release the slot that `wake_next` reserved for the request, if any."""
        process = self._reserved_for.pop(request_id, None)
        if process is not None:
            self._reserved_count[process] -= 1
            if not self._reserved_count[process]:
                del self._reserved_count[process]

    def _has_free_slot(self, process: Process) -> bool:
        return self._unanswered[process] + self._reserved_count[process] < self._max_inflight
