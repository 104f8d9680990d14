"""Tells a running restore how much longer it may wait for its next chunk before the worker prefills instead.

`budget` defines two time limits. This module supplies them with the clock, the plan's progress, and its wait in the
`RestoreQueue`. The restore gives up in these cases:

- Its predictions have exceeded `max_remaining_ms` for as long as the slack.
- It has waited in the queue for longer than the `max_remaining_ms` of the whole plan.
- Its time so far, without its wait in the queue, exceeds `limit_ms`.

The wait in the queue includes the time in which bytes arrived only for other restores of that queue, and the time
without bytes before a hedged read is due.
"""

from __future__ import annotations

import time

from segue_worker.kv_transfer.base import RestorePlan
from segue_worker.kv_transfer.restore.budget import RestoreBudget
from segue_worker.kv_transfer.restore.queue import QueuedRestore, RestoreQueue
from segue_worker.kv_transfer.tiers.base import Arrived


class RestoreDeadline:
    """The time limits of one running plan, which move with its progress and the tiers' speeds.

    Args:
        budget: The plan's limits.
        resumable: The chunk ends from which prefill could resume.
        queue: The queue in which the plan waits for other restores.
        queued: The plan's entry in that queue.
        total_bytes: The size of all the plan's objects.
        started: The plan's start, in seconds on the monotonic clock.

    Attributes:
        initial_limit_ms: The longest predicted time for which the whole plan is preferred to prefill.
    """

    def __init__(
        self,
        plan: RestorePlan,
        *,
        budget: RestoreBudget,
        resumable: frozenset[int],
        queue: RestoreQueue,
        queued: QueuedRestore,
        total_bytes: int,
        started: float,
    ) -> None:
        self._budget = budget
        self._resumable = resumable
        self._queue = queue
        self._queued = queued
        self._total_bytes = total_bytes
        self._started = started
        self._spent_s = plan.spent_ms / 1e3  # The time that the request's earlier plans have used without progress.
        self._resume_at = plan.start  # Where prefill would resume if the plan ended now.
        self.initial_limit_ms = budget.max_remaining_ms(plan.start, elapsed_ms=0.0)

    def note_progress(self, position: int) -> None:
        """Record that the chunks up to a token position have arrived, and are being copied to the device."""
        if position in self._resumable:
            self._resume_at = position

    def update(self, arrived: Arrived) -> float:
        """Bring the plan's queue entry up to date, and return how many more seconds it may wait for its next chunk.

        Args:
            arrived: All the bytes that the plan has received, and the time at which the latest came.
        """
        now = time.monotonic()
        elapsed_ms = (now - self._started) * 1e3
        self._queued.count_wait(now)  # This adds a wait that is still going on to `waited_s`.
        self._queued.max_remaining_ms = self._budget.max_remaining_ms(self._resume_at, elapsed_ms)

        # Case 1. `is_in_time` predicts the rest anew, and compares that with `max_remaining_ms`. `is_exhausted` records
        # the result, and is true once the predictions have been late without a break for as long as the slack.
        in_time = self._queue.is_in_time(self._queued)
        is_predicted_late = self._budget.is_exhausted(elapsed_ms, in_time=in_time)
        # Predictions can stay too low, so the actual wait in the queue is limited as well.
        has_waited_too_long = self._queued.waited_s * 1e3 > self.initial_limit_ms
        if is_predicted_late or has_waited_too_long:
            return 0.0
        return self._stalled_at(arrived) - now  # Case 2.

    def _stalled_at(self, arrived: Arrived) -> float:
        """Return the monotonic time at which the source counts as stalled, unless more bytes arrive.

        The limit's clock includes the time that the request's earlier plans have wasted, and excludes the wait in the
        queue. A plan that started at 10 s, after 1 s was wasted, and has since waited for 3 s is timed from
        10 - 1 + 3 = 12 s.
        """
        clock_start = self._started - self._spent_s + self._queued.waited_s
        # The end of the latest wait in the queue counts as progress, since no bytes were to be expected during it.
        wait_ended_at = self._queued.waited_until_s  # A time on the clock, whereas `waited_s` is a duration.
        last_progress_at = max(arrived.at, wait_ended_at)
        limit_ms = self._budget.limit_ms(
            self._resume_at,
            arrived_fraction=arrived.size / max(1, self._total_bytes),
            arrived_ms=(last_progress_at - clock_start) * 1e3,
        )
        return clock_start + limit_ms / 1e3
