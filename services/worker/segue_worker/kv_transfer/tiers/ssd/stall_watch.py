"""Notices system calls that do not return. A thread in such a call cannot be interrupted, so another one must tell."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from typing import Any

_TICKS = 5


class StallWatch:
    """Reports a stall while any watched call has been running for `stall_s` seconds. Thread-safe.

    Time is counted in ticks of the watching thread, so a pause of the whole process is not a stall.
    """

    def __init__(self, stall_s: float) -> None:
        self.stalled = False
        self._tick_s = stall_s / _TICKS
        self._tick = 0
        self._start_ticks: dict[object, int] = {}
        self._closed = threading.Event()

    def wait_for(self, work: Future[Any], stall_s: float) -> bool:
        """Watch from this thread, before `start`. Return True when `work` is done, or False at a stall this long."""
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
        self._tick += 1
        return self._tick - min(self._start_ticks.copy().values(), default=self._tick) > _TICKS

    def close(self) -> None:
        self._closed.set()
