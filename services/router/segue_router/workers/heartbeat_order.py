"""Delay a request's result until the heartbeat that the worker sent before it has arrived.

That heartbeat reports the prefix that the request left in the worker's KV cache. The client may send its next turn as
soon as it has the result, and the router needs the prefix to send that turn to the same worker. The two messages can
travel on different tunnels, so each result carries the sequence number of its heartbeat.

`assignments` registers each result with `call_after`, and `monitor` calls `release` after each heartbeat.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

from segue_router.routing.discovery import WorkerTracker

_TIMEOUT_S = 0.05


@dataclass(slots=True, eq=False)
class _Waiter:
    """A callback that waits for heartbeat number `sequence` of the worker process `epoch`, or for `timer`."""

    epoch: int
    sequence: int
    callback: Callable[[], None]
    timer: asyncio.TimerHandle


class HeartbeatOrder:
    """Run callbacks once a given heartbeat has arrived, its worker is lost, or `timeout_s` has passed."""

    def __init__(self, tracker: WorkerTracker) -> None:
        self.timeout_s = _TIMEOUT_S
        self._tracker = tracker
        self._waiters: dict[str, list[_Waiter]] = {}

    def call_after(self, worker: str, epoch: int, sequence: int, callback: Callable[[], None]) -> None:
        """Call `callback` after heartbeat `sequence` of a worker process, or now if that has already arrived."""
        if not self._is_outstanding(worker, epoch, sequence):
            callback()
            return
        timer = asyncio.get_running_loop().call_later(self.timeout_s, self.release, worker, sequence)
        self._waiters.setdefault(worker, []).append(_Waiter(epoch, sequence, callback, timer))

    def release(self, worker: str, give_up_through: float = 0) -> None:
        """Run the worker's callbacks whose heartbeat has arrived.

        Callbacks that wait for a sequence number up to `give_up_through` run too, even without their heartbeat. A
        waiter's timeout passes its own number, and the default of 0 gives up on none.
        """
        ready = []
        for waiter in self._waiters.pop(worker, ()):
            if waiter.sequence > give_up_through and self._is_outstanding(worker, waiter.epoch, waiter.sequence):
                self._waiters.setdefault(worker, []).append(waiter)
            else:
                ready.append(waiter)

        for waiter in ready:
            waiter.timer.cancel()
            waiter.callback()

    def release_all(self, worker: str) -> None:
        """Run all callbacks of a lost worker, whose heartbeats will never arrive."""
        self.release(worker, give_up_through=math.inf)

    def _is_outstanding(self, worker: str, epoch: int, sequence: int) -> bool:
        record = self._tracker.record(worker)
        return record is not None and record.epoch == epoch and record.sequence < sequence
