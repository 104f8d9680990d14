"""`CostMeter` estimates latency and bandwidth from overlapping, failed and noisy reads."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue_worker.read_cost import CostMeter, ReadCost


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_overlapping_reads_are_one_busy_period() -> None:
    clock = Clock()
    meter = CostMeter(ReadCost(1.0, 1_000.0), clock)
    with meter.reading() as first:
        clock.now = 0.1
        with meter.reading() as second:
            clock.now = 0.5
            second.bytes = 400_000
        clock.now = 1.0
        first.bytes = 600_000
    cost = meter.estimate()
    assert cost.samples == 1 and cost.bytes_per_ms == pytest.approx(1_000, rel=0.05)


def test_failed_read_is_not_a_sample() -> None:
    clock = Clock()
    meter = CostMeter(ReadCost(1.0, 1_000.0), clock)
    with pytest.raises(OSError), meter.reading():
        clock.now = 3.0
        raise OSError
    assert meter.estimate().samples == 0


def test_continuous_load_is_sampled_periodically() -> None:
    clock = Clock()
    meter = CostMeter(ReadCost(1.0, 1_000.0), clock)
    with meter.reading():
        for _ in range(50):
            with meter.reading() as read:
                clock.now += 0.1
                read.bytes = 200_000
        assert meter.estimate().samples > 3
    assert meter.estimate().bytes_per_ms == pytest.approx(2_000, rel=0.1)


@pytest.mark.slow
@given(
    latency=st.floats(0.1, 50),
    rate=st.floats(1e3, 1e6),
    sizes=st.lists(st.integers(1, 10**8), min_size=60, max_size=120),
)
def test_estimate_converges(latency: float, rate: float, sizes: list[int]) -> None:
    meter = CostMeter(ReadCost(5.0, 1e5))
    for index, size in enumerate(sizes):
        read_size = 1 if index % 2 else max(size, int(20 * latency * rate))
        meter.observe(read_size, latency + read_size / rate)
    cost = meter.estimate()
    for size in (1, 10**7):
        assert cost.predict_ms(size) == pytest.approx(latency + size / rate, rel=0.15)


def test_estimate_tracks_the_typical_time_despite_stalls() -> None:
    rng, meter, predictions = random.Random(1), CostMeter(ReadCost(5.0, 1e5)), list[float]()
    for number in range(400):
        duration_ms = (10.0 + 1e6 / 1e5) * rng.lognormvariate(0.0, 0.5)
        meter.observe(1_000_000, duration_ms * (50 if number % 20 == 0 else 1))
        predictions.append(meter.estimate().predict_ms(1_000_000))
    assert sum(predictions[50:]) / 350 == pytest.approx(20.0, rel=0.2)
