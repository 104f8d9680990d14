"""Measure a peer's silence in *listening time*, which leaves out the delays of the process that measures it.

A timeout on the wall clock expires just as well when this process is paused, or so busy that the peer's answer is still
unread. Listening time therefore passes in steps. A step takes one timer and thus at least one turn of the event loop,
and it counts for its nominal length however late that timer fires. This has three consequences:

- While turns are shorter than a step, listening time is wall-clock time.
- A pause of any length costs the peer at most two steps.
- A slower loop gets `STEPS` turns in which to read its input, and detects a dead peer after that many.

Use it wherever silence leads to a verdict on a peer. A request's deadline and the expiry of an etcd lease are facts of
the wall clock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

STEPS = 50
"""Steps per timeout. A round trip through gRPC takes about ten turns, and a tunnel's full send window up to 30 more."""


class ListeningClock:
    """A clock for a task that checks for silence periodically. It stands still while that task's `step` is overdue.

    Args:
        step_s: The interval between checks.
        clock: Returns monotonic seconds.
    """

    __slots__ = ("_clock", "_listened_s", "_step_s", "_stepped_at")

    def __init__(self, step_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._step_s = step_s
        self._clock = clock
        # Clocks with equal steps share their wake-ups, which cuts the cost of 400 idle tunnels to a quarter.
        self._listened_s = self._stepped_at = clock() // step_s * step_s

    def now(self) -> float:
        """Return the listening time in seconds. It is comparable only with other readings of this clock."""
        return self._listened_s + min(max(0.0, self._clock() - self._stepped_at), self._step_s)

    async def step(self) -> None:
        """Sleep until the next check is due."""
        due = self._stepped_at + self._step_s
        await asyncio.sleep(due - self._clock())
        self._listened_s += self._step_s
        self._stepped_at = max(due, self._clock() - self._step_s)


class SilenceTimer:
    """Call `callback` after `timeout_s` seconds of listening time, unless the timer is cancelled first."""

    __slots__ = ("_callback", "_due", "_handle", "_step_s", "_steps_left")

    def __init__(self, timeout_s: float, callback: Callable[[], object]) -> None:
        self._callback = callback
        self._step_s = timeout_s / STEPS
        self._steps_left = STEPS
        self._due = asyncio.get_running_loop().time()
        self._schedule()

    def cancel(self) -> None:
        """Stop the timer. It is safe to call this again, or after the timer has fired."""
        self._handle.cancel()

    def _schedule(self) -> None:
        loop = asyncio.get_running_loop()
        self._due = max(self._due + self._step_s, loop.time())
        self._handle = loop.call_at(self._due, self._step)

    def _step(self) -> None:
        self._steps_left -= 1
        if self._steps_left:
            self._schedule()
        else:
            self._callback()


@asynccontextmanager
async def silence_timeout(timeout_s: float) -> AsyncIterator[SilenceTimer]:
    """Like `asyncio.timeout`, in listening time. Cancelling the timer lifts the limit for the rest of the block.

    Raises:
        TimeoutError: If the block is still running after `timeout_s`.
    """
    async with asyncio.timeout(None) as timeout:
        timer = SilenceTimer(timeout_s, lambda: timeout.reschedule(0))
        try:
            yield timer
        finally:
            timer.cancel()
