"""Estimate a storage tier's read latency and bandwidth from recent reads.

A tier wraps each read in `CostMeter.reading`. The estimate decides which tier a restore reads from, and heartbeats
report it to routers, which compare a restore with prefill.

A long restore reads many objects at once, so the bandwidth that matters is their total. The meter therefore times busy
periods rather than single reads. A busy period starts with a read and ends when no read is active:

    reads      ======  =======  ======            ====
                 =======  =======  ======
    period     |-------------------------|        |--|
    intervals  | skipped | sample | sample        one sample

A sample is one measurement of bytes and time, which updates the estimate. A long period gives a sample for each
interval of about half a second. The first interval is skipped, because new connections need that time to reach their
speed. An interval in which many reads failed or were cancelled is skipped too, because the bytes that those reads had
under way never arrive.

A few reads cannot fill a link: one object arrives from S3 at a fraction of the rate of sixteen. So only a period with
many reads measures the bandwidth. The time of any other period, such as a probe, counts as latency.

A tier that looks slow is not used, and so would never be measured again. Three rules prevent that:

1. The initial estimate, the prior, is the best that the tier can be expected to do.
2. A measurement that is worse than the prior expires. A single slow sample may come from one stalled read, so it
   expires after 5 s. Each further sample doubles that time, up to 120 s.
3. A sample that is more than three times as fast as the average replaces all earlier ones.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

MEASUREMENT_TTL_S = 120.0
"""A tier that was measured to be slow is tried again after at most this long."""
FIRST_SAMPLE_TTL_S = 5.0
"""The same after a single slow sample."""

_MIN_READS_FOR_BANDWIDTH = 8
_SAMPLE_INTERVAL_S = 0.5
_MAX_FAILED_SHARE = 0.2  # An interval in which more of the reads failed is skipped.
_DECAY = 0.8  # The share of the history that each sample keeps.
_MAX_SLOWDOWN = 3.0  # A sample counts as at most this many times its prediction, so that one stall changes little.
_RESET_SPEEDUP = 3.0  # A sample that is more than this many times as fast as the average replaces the history.
_MIN_LATENCY_MS = 0.01


@dataclass(frozen=True, slots=True)
class ReadCost:
    """A linear model of read time. If `samples` is 0, no read has succeeded yet."""

    latency_ms: float
    bytes_per_ms: float
    samples: int = 0

    def predict_ms(self, size: float) -> float:
        """Predict the time to read `size` bytes."""
        return self.latency_ms + size / self.bytes_per_ms


@dataclass(eq=False, slots=True)
class TimedRead:
    """A read being timed.

    Attributes:
        received: Returns the bytes that have arrived so far. They count even if the read is cancelled.
        bytes: The size of the read, which the reader sets on success. A read that ends with 0 has failed.
        counted: The bytes that earlier samples have included.
    """

    received: Callable[[], int]
    bytes: int = 0
    counted: int = 0

    def take_new_bytes(self) -> int:
        """Return the bytes that have arrived since the last call."""
        new_bytes = max(0, (self.bytes or self.received()) - self.counted)
        self.counted += new_bytes
        return new_bytes


class _MovingAverage:
    """A moving average of milliseconds per unit, where a unit is one read or one byte.

    Once its last sample has expired, the average is at most `prior_ms`.
    """

    def __init__(self, prior_ms: float) -> None:
        self._prior_ms = prior_ms
        self._total_ms = 0.0
        self._total_units = 0.0
        self._sampled_s = -math.inf
        self._ttl_s = 0.0

    def is_current(self, now_s: float) -> bool:
        return now_s < self._sampled_s + self._ttl_s

    def mean_ms(self, now_s: float) -> float:
        if not self._total_units:
            return self._prior_ms
        measured_ms = self._total_ms / self._total_units
        return measured_ms if self.is_current(now_s) else min(measured_ms, self._prior_ms)

    def add(self, ms: float, units: float, now_s: float) -> None:
        """Add a sample. It replaces the history if that is old, or if the sample is much faster."""
        is_recent = now_s < self._sampled_s + MEASUREMENT_TTL_S
        keeps_history = is_recent and _RESET_SPEEDUP * ms / units >= self._total_ms / self._total_units
        if keeps_history:
            history_weight = _DECAY
            self._ttl_s = min(2 * self._ttl_s, MEASUREMENT_TTL_S)
        else:
            history_weight = 0.0
            self._ttl_s = FIRST_SAMPLE_TTL_S
        self._total_ms = history_weight * self._total_ms + ms
        self._total_units = history_weight * self._total_units + units
        self._sampled_s = now_s


@dataclass(slots=True)
class _Period:
    """A busy period so far: the reads that have started, and the totals of its finished intervals."""

    start_s: float = 0.0
    reads_started: int = 0
    bytes: int = 0
    intervals: int = 0


@dataclass(slots=True)
class _Interval:
    """The current interval of a busy period: the reads that have ended in it, and the bytes that have arrived."""

    start_s: float = 0.0
    reads_ended: int = 0
    failures: int = 0
    bytes: int = 0


class CostMeter:
    """A running estimate of one tier's `ReadCost`, starting from an optimistic `prior`. Thread-safe."""

    def __init__(self, prior: ReadCost, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._latency = _MovingAverage(prior.latency_ms)
        self._per_byte = _MovingAverage(1 / prior.bytes_per_ms)
        self._samples = prior.samples
        self._active: set[TimedRead] = set()
        self._period = _Period()
        self._interval = _Interval()

    def estimate(self) -> ReadCost:
        """Return the current estimate."""
        with self._lock:
            now_s = self._clock()
            return ReadCost(self._latency.mean_ms(now_s), 1 / self._per_byte.mean_ms(now_s), self._samples)

    @contextmanager
    def reading(self, received: Callable[[], int] = lambda: 0) -> Iterator[TimedRead]:
        """Time one read, which may overlap with others. `received` returns the bytes that it has got so far."""
        read = TimedRead(received)
        with self._lock:
            if not self._active:
                now_s = self._clock()
                self._period = _Period(start_s=now_s)
                self._interval = _Interval(start_s=now_s)
            self._active.add(read)
            self._period.reads_started += 1
        try:
            yield read
        finally:
            with self._lock:
                self._end_read(read)

    def observe(self, size: int, ms: float, reads: int = 1) -> None:
        """Record a busy period that the caller timed itself, in which `reads` reads delivered `size` bytes."""
        with self._lock:
            self._add_sample(size, ms, reads, includes_latency=True)

    def _end_read(self, read: TimedRead) -> None:
        self._active.remove(read)
        interval = self._interval
        interval.bytes += read.take_new_bytes()
        interval.reads_ended += 1
        if not read.bytes:
            interval.failures += 1

        now_s = self._clock()
        is_long_enough = now_s - interval.start_s >= _SAMPLE_INTERVAL_S
        measures_bandwidth = self._period.reads_started >= _MIN_READS_FOR_BANDWIDTH
        if (is_long_enough and measures_bandwidth) or not self._active:
            self._end_interval(now_s)

    def _end_interval(self, now_s: float) -> None:
        """Take a sample, unless the interval is one to skip, and start the next interval."""
        period = self._period
        interval = self._interval
        interval.bytes += sum(read.take_new_bytes() for read in self._active)
        period.bytes += interval.bytes
        period.intervals += 1
        self._interval = _Interval(start_s=now_s)

        # A period that ends within two intervals is too short to skip the first, so it is sampled as a whole.
        if not self._active and period.intervals <= 2:
            self._add_sample(period.bytes, (now_s - period.start_s) * 1e3, period.reads_started, includes_latency=True)
            return
        if period.intervals == 1:  # The connections are still speeding up.
            return

        # An interval with many failures is still better than no current measurement at all.
        has_many_failures = interval.failures > _MAX_FAILED_SHARE * interval.reads_ended
        if has_many_failures and self._per_byte.is_current(now_s):
            return
        self._add_sample(interval.bytes, (now_s - interval.start_s) * 1e3, period.reads_started, includes_latency=False)

    def _add_sample(self, size: int, ms: float, reads: int, *, includes_latency: bool) -> None:
        """Update either the bandwidth or the latency, taking the current estimate of the other as given.

        Args:
            size: The bytes that have arrived.
            ms: The time that they took.
            reads: The reads of the busy period so far, which decide which of the two is updated.
            includes_latency: Whether the time runs from the period's start, and so includes the wait for a first byte.
        """
        if size <= 0 or ms <= 0:
            return
        now_s = self._clock()
        self._samples += 1
        latency_ms = self._latency.mean_ms(now_s) if includes_latency else 0.0
        transfer_ms = size * self._per_byte.mean_ms(now_s)

        # An outlier is capped, but only if the prediction rests on a current measurement.
        measures_bandwidth = reads >= _MIN_READS_FOR_BANDWIDTH
        average = self._per_byte if measures_bandwidth else self._latency
        if average.is_current(now_s):
            ms = min(ms, _MAX_SLOWDOWN * (latency_ms + transfer_ms))

        if measures_bandwidth:
            # At most half of the time counts as latency, or too high a latency would imply an endless bandwidth.
            self._per_byte.add(max(ms - latency_ms, ms / 2), size, now_s)
        else:
            self._latency.add(max(ms - transfer_ms, _MIN_LATENCY_MS), 1, now_s)
