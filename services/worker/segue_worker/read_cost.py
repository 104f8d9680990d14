"""Estimate a tier's read latency and bandwidth from recent reads.

A restore reads many objects concurrently, so aggregate throughput matters more than the time of one read. The meter
therefore samples busy periods: a period starts with the first read, and ends when no read is active or after a second.

It fits `time = latency + bytes / bandwidth` by least squares on the relative error, so that short and long periods
count equally. Older samples decay exponentially. The prior enters the fit as two samples of low weight.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

_DECAY = 0.85
_PRIOR_WEIGHT = 0.01
_PRIOR_SIZES = (1, 8 << 20)
_MAX_SCALE_RATIO = 2.0
_MIN_LATENCY_MS = 0.01
_MAX_BYTES_PER_MS = 1e9
_MAX_PERIOD_S = 1.0


@dataclass(frozen=True, slots=True)
class ReadCost:
    """A linear model of read time. If `samples` is 0, the values are a prior and not a measurement."""

    latency_ms: float
    bytes_per_ms: float
    samples: int = 0

    def predict_ms(self, size: int) -> float:
        """Predict the time to read `size` bytes."""
        return self.latency_ms + size / self.bytes_per_ms


class ReadSample:
    """A read being timed. The reader sets `bytes` on success; a failed read leaves it at 0."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = 0


class CostMeter:
    """A running estimate of one tier's `ReadCost`, starting from `prior`. Thread-safe."""

    def __init__(self, prior: ReadCost, clock: Callable[[], float] = time.monotonic) -> None:
        self._estimate = prior
        self._clock = clock
        self._lock = threading.Lock()
        self._active_reads = 0
        self._period_start = 0.0
        self._period_bytes = 0
        # Least-squares sums of w, w·n, w·t, w·n² and w·n·t, for weight w, size n and time t.
        self._sums = (0.0, 0.0, 0.0, 0.0, 0.0)
        for size in _PRIOR_SIZES:
            self._accumulate(size, prior.predict_ms(size), _PRIOR_WEIGHT, prior.predict_ms(size))

    def estimate(self) -> ReadCost:
        """Return the current estimate."""
        with self._lock:
            return self._estimate

    @contextmanager
    def reading(self) -> Iterator[ReadSample]:
        """Time one read, which may overlap with others."""
        read = ReadSample()
        with self._lock:
            if self._active_reads == 0:
                self._period_start, self._period_bytes = self._clock(), 0
            self._active_reads += 1
        try:
            yield read
        finally:
            with self._lock:
                now = self._clock()
                self._active_reads -= 1
                self._period_bytes += read.bytes
                elapsed = now - self._period_start
                if self._period_bytes and (self._active_reads == 0 or elapsed >= _MAX_PERIOD_S):
                    self._observe(self._period_bytes, elapsed * 1e3)
                    self._period_start, self._period_bytes = now, 0

    def observe(self, size: int, ms: float) -> None:
        """Record a read of `size` bytes that the caller timed itself."""
        with self._lock:
            self._observe(size, ms)

    def _observe(self, size: int, ms: float) -> None:
        if size <= 0 or ms <= 0:
            return
        # Errors are relative to the predicted time. Scaling by the measured time would overweight fast reads and make
        # the fit optimistic. The clamp keeps one stall or a bad prior from dominating.
        expected_ms = self._estimate.predict_ms(size)
        self._accumulate(size, ms, 1.0, min(max(expected_ms, ms / _MAX_SCALE_RATIO), ms * _MAX_SCALE_RATIO))
        w, n, t, nn, nt = self._sums
        determinant = w * nn - n * n
        slope = (w * nt - n * t) / determinant if determinant > 0 else 0.0
        latency = (t - slope * n) / w
        if slope <= 0:  # Size has no measurable effect, so all the time is latency.
            slope, latency = 1 / _MAX_BYTES_PER_MS, t / w
        elif latency < _MIN_LATENCY_MS:
            slope, latency = nt / nn, _MIN_LATENCY_MS
        self._estimate = ReadCost(latency, 1 / slope, self._estimate.samples + 1)

    def _accumulate(self, size: int, ms: float, weight: float, scale_ms: float) -> None:
        weight /= scale_ms * scale_ms
        terms = (1.0, size, ms, size * size, size * ms)
        w, n, t, nn, nt = (_DECAY * old + weight * term for old, term in zip(self._sums, terms, strict=True))
        self._sums = (w, n, t, nn, nt)
