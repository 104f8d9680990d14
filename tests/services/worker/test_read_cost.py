"""`CostMeter` estimates latency and bandwidth from overlapping, failed and noisy reads."""

from __future__ import annotations

import random
import statistics
from contextlib import ExitStack

import pytest

from segue_worker.read_cost import FIRST_SAMPLE_TTL_S, MEASUREMENT_TTL_S, CostMeter, ReadCost

CHUNK_BYTES = 32 << 20
GB_PER_S = 1e6
"""One gigabyte a second, in the meter's unit of bytes per millisecond."""
PRIOR = ReadCost(latency_ms=10.0, bytes_per_ms=3 * GB_PER_S)


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def read_together(meter: CostMeter, clock: Clock, reads: int, seconds: float) -> None:
    """Read chunks that all start and end at the same time."""
    with ExitStack() as stack:
        for _ in range(reads):
            stack.enter_context(meter.reading()).bytes = CHUNK_BYTES
        clock.now += seconds


def test_a_probe_sets_the_latency_and_keeps_the_prior_bandwidth() -> None:
    meter = CostMeter(PRIOR)
    meter.observe(size=1, ms=30.0)
    cost = meter.estimate()
    assert (cost.latency_ms, cost.bytes_per_ms, cost.samples) == pytest.approx((30.0, 3 * GB_PER_S, 1))


def test_single_reads_do_not_lower_the_bandwidth_of_many() -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)
    for _ in range(100):
        read_together(meter, clock, reads=1, seconds=0.11)  # 0.3 GB/s.
    assert meter.estimate().predict_ms(CHUNK_BYTES) == pytest.approx(110)
    assert meter.estimate().bytes_per_ms == pytest.approx(PRIOR.bytes_per_ms)


def test_one_period_of_many_reads_replaces_the_prior() -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)
    read_together(meter, clock, reads=16, seconds=16 * CHUNK_BYTES / 0.7e9)
    assert meter.estimate().bytes_per_ms == pytest.approx(0.7 * GB_PER_S, rel=0.05)


@pytest.mark.parametrize("reads", [3, 16])
def test_one_stalled_read_is_forgotten_within_seconds(reads: int) -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)
    read_together(meter, clock, reads, seconds=2.2)
    clock.now += FIRST_SAMPLE_TTL_S
    assert meter.estimate().predict_ms(CHUNK_BYTES) == pytest.approx(PRIOR.predict_ms(CHUNK_BYTES))
    healthy_s = reads * CHUNK_BYTES / 2e9
    read_together(meter, clock, reads, healthy_s)
    assert meter.estimate().predict_ms(reads * CHUNK_BYTES) == pytest.approx(healthy_s * 1e3)


def test_reads_that_are_unfinished_or_cancelled_count_with_the_bytes_that_arrived() -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)

    def received() -> int:
        """Return the bytes of one of 16 reads that share 0.1 GB/s."""
        return int(clock.now * 0.1e9 / 16)

    with ExitStack() as stack:
        for _ in range(14):
            stack.enter_context(meter.reading(received))
        with meter.reading(received):
            with meter.reading(received):
                clock.now = 1.0
            clock.now = 2.0
        assert meter.estimate().bytes_per_ms == pytest.approx(0.1 * GB_PER_S, rel=0.1)
        clock.now = 2.2
    assert meter.estimate().bytes_per_ms == pytest.approx(0.1 * GB_PER_S, rel=0.1)


def test_the_slow_start_of_a_long_period_is_left_out() -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)
    with meter.reading():
        for _ in range(10):
            read_together(meter, clock, reads=1, seconds=0.06)
        assert meter.estimate().samples == 0
        for _ in range(40):
            read_together(meter, clock, reads=1, seconds=CHUNK_BYTES / 2e9)
        assert meter.estimate().bytes_per_ms == pytest.approx(2 * GB_PER_S, rel=0.1)


def test_the_cancelled_reads_of_an_abandoned_restore_leave_a_measured_bandwidth_alone() -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)
    with ExitStack() as cancelled:
        for _ in range(16):
            cancelled.enter_context(meter.reading())
        for _ in range(22):
            read_together(meter, clock, reads=1, seconds=CHUNK_BYTES / 0.7e9)
        clock.now += 0.7
        cancelled.enter_context(meter.reading(lambda: 1))
    assert meter.estimate().bytes_per_ms == pytest.approx(0.7 * GB_PER_S)


def test_failed_read_is_not_a_sample() -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)
    with pytest.raises(OSError), meter.reading():
        clock.now = 3.0
        raise OSError
    assert meter.estimate().samples == 0


def test_continuous_load_is_sampled_periodically() -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)
    with meter.reading():
        for _ in range(100):
            read_together(meter, clock, reads=1, seconds=CHUNK_BYTES / 1e9)
        assert meter.estimate().samples > 3  # The reads take 3.4 s, and a sample covers about half a second.
        assert meter.estimate().bytes_per_ms == pytest.approx(1 * GB_PER_S, rel=0.05)


def test_a_slow_measurement_expires_although_single_reads_go_on() -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)
    for _ in range(6):  # Enough samples for the longest time to live.
        read_together(meter, clock, reads=16, seconds=10.0)
    expires_s = clock.now + MEASUREMENT_TTL_S
    while clock.now < expires_s:
        assert meter.estimate().bytes_per_ms < 0.1 * GB_PER_S
        read_together(meter, clock, reads=1, seconds=1.0)
    assert meter.estimate().bytes_per_ms == pytest.approx(PRIOR.bytes_per_ms)
    clock.now += MEASUREMENT_TTL_S
    assert meter.estimate().latency_ms == PRIOR.latency_ms


def test_a_fast_measurement_is_kept() -> None:
    clock = Clock()
    meter = CostMeter(PRIOR, clock)
    read_together(meter, clock, reads=100, seconds=100 * CHUNK_BYTES / 10e9)
    clock.now += 10 * MEASUREMENT_TTL_S
    assert meter.estimate().bytes_per_ms == pytest.approx(10 * GB_PER_S, rel=0.05)


@pytest.mark.parametrize(("reads", "typical_ms"), [(1, 100.0), (32, 500.0)])
def test_estimate_tracks_the_typical_time_despite_stalls(reads: int, typical_ms: float) -> None:
    rng = random.Random(1)
    meter = CostMeter(PRIOR, Clock())
    predictions = []
    for number in range(400):
        duration_ms = typical_ms * rng.lognormvariate(0.0, 0.3)
        # One sample in twenty is a stall that takes 50 times as long.
        meter.observe(reads * CHUNK_BYTES, duration_ms * (50 if number % 20 == 0 else 1), reads)
        predictions.append(meter.estimate().predict_ms(reads * CHUNK_BYTES))
    assert statistics.mean(predictions[50:]) == pytest.approx(typical_ms, rel=0.2)
