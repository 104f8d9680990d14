"""Flow control for offers: limits the unanswered offers per worker process.

A worker answers offers one at a time, so an unlimited burst would time out and be offered again, wasting work on both
sides. When a worker's window is full, further requests for it are held here in fair order. When a slot opens, it is
reserved for the next held request. That request is planned again, because another worker may have become the better
choice in the meantime.
"""

from __future__ import annotations

from collections import Counter

from segue.controller.protocol import Process
from segue.controller.router.fair_queue import FairQueue, Waiter


class OfferWindows:
    """Tracks one router's unanswered offers and the requests that wait to send one.

    Args:
        max_inflight: Maximum unanswered offers per worker process.
        max_held: The size limit of each worker process's fair queue.
        weights: Fair-queue weights by tenant.
    """

    def __init__(self, max_inflight: int, max_held: int, weights: dict[str, float]) -> None:
        self._max_inflight, self._max_held, self._weights = max_inflight, max_held, weights
        self._unanswered: Counter[Process] = Counter()
        self._queues: dict[Process, FairQueue] = {}
        self._held_for: dict[str, Process] = {}  # By request id.
        self._reserved_for: dict[str, Process] = {}  # Slots reserved for requests that are being planned again.
        self._reserved_count: Counter[Process] = Counter()

    def __len__(self) -> int:
        """Return the number of held requests."""
        return len(self._held_for)

    def can_offer(self, request_id: str, process: Process) -> bool:
        """Return whether a slot is reserved for the request, or is free with no other request waiting."""
        if self._reserved_for.get(request_id) == process:
            return True
        return process not in self._queues and self._used(process) < self._max_inflight

    def sent(self, process: Process) -> None:
        """Occupy a slot for an offer that was just sent."""
        self._unanswered[process] += 1

    def answered(self, process: Process) -> None:
        """Free the slot of an offer that was answered, timed out or was cancelled."""
        self._unanswered[process] -= 1
        if self._unanswered[process] <= 0:
            del self._unanswered[process]

    def hold(self, waiter: Waiter, process: Process) -> bool:
        """Queue a request until a slot opens, or return False if too many would be ahead of it."""
        queue = self._queues.get(process)
        if queue is None:
            queue = FairQueue(self._max_held, self._weights)
        if not queue.add(waiter):
            return False
        self._queues[process] = queue
        self._held_for[waiter.key] = process
        return True

    def wake_next(self) -> str | None:
        """Reserve a free slot for the next held request and return its id, or None if no request can proceed."""
        for process, queue in self._queues.items():
            if self._used(process) < self._max_inflight:
                waiter = queue.take()
                assert waiter is not None  # Empty queues are deleted.
                self._unhold(waiter.key, process)
                self._reserved_for[waiter.key] = process
                self._reserved_count[process] += 1
                return waiter.key
        return None

    def release_slot(self, request_id: str) -> None:
        """Release the slot that `wake_next` reserved for the request, if any."""
        process = self._reserved_for.pop(request_id, None)
        if process is not None:
            self._reserved_count[process] -= 1
            if not self._reserved_count[process]:
                del self._reserved_count[process]

    def discard(self, request_id: str) -> None:
        """Forget a request that has ended."""
        self.release_slot(request_id)
        process = self._held_for.get(request_id)
        if process is not None:
            self._queues[process].discard(request_id)
            self._unhold(request_id, process)

    def _used(self, process: Process) -> int:
        return self._unanswered[process] + self._reserved_count[process]

    def _unhold(self, request_id: str, process: Process) -> None:
        del self._held_for[request_id]
        if not len(self._queues[process]):
            del self._queues[process]
