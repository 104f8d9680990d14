"""Decides how long to wait for a read before sending a second, hedged read to another source.

The delay is the read's predicted time, scaled by the 95th percentile of actual over predicted time for recent reads
(Dean and Barroso, "The Tail at Scale", 2013). Only successful reads count, so an outage does not lengthen the delay.

>>> delay = HedgeDelay(min_ms=100, max_ms=1_000)
>>> delay.observe(expected_ms=10, actual_ms=30)  # Reads take three times as long as predicted.
>>> delay.delay_ms(expected_ms=50)
150.0
"""

from __future__ import annotations

import threading
from collections import deque

_RECENT_READS = 64
_QUANTILE = 0.95
_MIN_RATIO = 2.0
_INITIAL_RATIO = 4.0


class HedgeDelay:
    """The hedge delay of one tier. Thread-safe.

    Args:
        min_ms: The shortest delay.
        max_ms: The longest delay for an ordinary read. The delay is never below `min_ms`, nor below twice the
            predicted time, even if those exceed `max_ms`. Otherwise every read of a large object would be hedged.
    """

    def __init__(self, min_ms: float = 100.0, max_ms: float = 1_000.0) -> None:
        self._min_ms = min_ms
        self._max_ms = max_ms
        self._ratios: deque[float] = deque(maxlen=_RECENT_READS)
        self._lock = threading.Lock()

    def observe(self, expected_ms: float, actual_ms: float) -> None:
        """Record the predicted and actual duration of a successful read."""
        with self._lock:
            self._ratios.append(actual_ms / max(expected_ms, 1e-3))

    def delay_ms(self, expected_ms: float) -> float:
        """Return how long after its start a read with this predicted duration should be hedged."""
        with self._lock:
            ordered = sorted(self._ratios)
        ratio = _INITIAL_RATIO
        if ordered:
            ratio = max(_MIN_RATIO, ordered[int(_QUANTILE * (len(ordered) - 1))])
        capped_ms = min(self._max_ms, expected_ms * ratio)
        return max(self._min_ms, _MIN_RATIO * expected_ms, capped_ms)
