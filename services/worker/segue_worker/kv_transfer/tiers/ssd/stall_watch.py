"""Detects a hung disk for the SSD tier, by noticing system calls that do not return.

A thread in such a call can neither be interrupted nor report it. Each call is therefore wrapped in `StallWatch.call`,
and a separate thread checks how long the oldest one has been running.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from typing import Any

_TICKS = 5
"""A call that has been running for more than this many ticks is a stall."""


class StallWatch:
    """Reports a stall while any watched call has been running for `stall_s` seconds. Thread-safe.

    Time is counted in ticks of the watching thread, so a freeze of the whole process is not a stall.
    """

    def __init__(self, stall_s: float) -> None:
        self.stalled = False
        self._tick_s = stall_s / _TICKS
        self._tick = 0
        self._start_ticks: dict[object, int] = {}  # The tick at which each running call began.
        self._closed = threading.Event()

    def wait_for(self, work: Future[Any], stall_s: float) -> bool:
        """Wait for startup work, and return False if one of its calls hangs for `stall_s`.

        Use this only before `start`. There is no watching thread yet, so the caller's thread counts the ticks.
        """
        while not wait([work], stall_s / _TICKS).done:
            if self._advance():
                return False
        return True

    def start(self, on_change: Callable[[], None]) -> None:
        """Start the watching thread, which calls `on_change` after each change of `stalled`."""
        threading.Thread(target=self._run, args=(on_change,), name="stall-watch", daemon=True).start()

    @contextmanager
    def call(self) -> Iterator[None]:
        """Watch a block that should take a small fraction of `stall_s`."""
        token = object()
        self._start_ticks[token] = self._tick
        try:
            yield
        finally:
            del self._start_ticks[token]

    def _run(self, on_change: Callable[[], None]) -> None:
        while not self._closed.wait(self._tick_s):
            self.tick(on_change)

    def tick(self, on_change: Callable[[], None]) -> None:
        """Advance the time by one tick."""
        stalled = self._advance()
        if stalled != self.stalled:
            self.stalled = stalled
            on_change()

    def _advance(self) -> bool:
        """Count one tick, and return whether any call is stalled."""
        self._tick += 1
        start_ticks = self._start_ticks.copy()  # Other threads change the original without a lock.
        oldest_start = min(start_ticks.values(), default=self._tick)
        return self._tick - oldest_start > _TICKS

    def close(self) -> None:
        self._closed.set()
