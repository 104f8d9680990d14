"""The simulator's logical clock and its queue of future actions."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush

Action = Callable[..., None]


class EventQueue:
    """Runs actions in time order, and in scheduling order at equal times. `now` is in milliseconds from 0.

    Actions cannot be cancelled. An action that may become obsolete must check for that when it runs.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._serial = 0
        self._heap: list[tuple[float, int, Action, tuple[object, ...]]] = []

    def at(self, time_ms: float, action: Action, *arguments: object) -> None:
        """Schedule `action(*arguments)` for `time_ms`, or for now if that time has passed."""
        self._serial += 1
        heappush(self._heap, (time_ms if time_ms > self.now else self.now, self._serial, action, arguments))

    def after(self, delay_ms: float, action: Action, *arguments: object) -> None:
        """Schedule `action(*arguments)` for `delay_ms` from now."""
        self.at(self.now + delay_ms, action, *arguments)

    def step(self) -> bool:
        """Advance the clock to the next action and run it. Return False if the queue is empty."""
        if not self._heap:
            return False
        self.now, _, action, arguments = heappop(self._heap)
        action(*arguments)
        return True
