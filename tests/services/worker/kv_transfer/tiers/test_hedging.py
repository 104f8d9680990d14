"""The hedge delay follows recent read times and stays within its bounds."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue_worker.kv_transfer.tiers.hedging import HedgeDelay


def test_initial_delay_is_four_times_the_prediction() -> None:
    assert HedgeDelay(min_ms=1.0).delay_ms(expected_ms=50.0) == 200.0


def test_delay_follows_the_95th_percentile() -> None:
    hedge = HedgeDelay(min_ms=1.0)
    for index in range(64):
        hedge.observe(expected_ms=10.0, actual_ms=60.0 if index % 32 == 31 else 10.0)
    # Two outliers in 64 reads do not raise the delay above its minimum of twice the prediction.
    assert hedge.delay_ms(expected_ms=10.0) == pytest.approx(20.0)
    for _ in range(64):
        hedge.observe(expected_ms=10.0, actual_ms=70.0)
    assert hedge.delay_ms(expected_ms=10.0) == pytest.approx(70.0)


@given(
    ratios=st.lists(st.tuples(st.floats(0, 1e4), st.floats(0, 1e6)), max_size=200),
    expected=st.floats(0, 1e5),
    floor=st.floats(1, 100),
)
def test_delay_is_bounded_and_at_least_twice_the_prediction(ratios, expected, floor) -> None:
    hedge = HedgeDelay(min_ms=floor, max_ms=1_000.0)
    for predicted_ms, actual_ms in ratios:
        hedge.observe(predicted_ms, actual_ms)
    delay = hedge.delay_ms(expected)
    assert max(floor, 2 * expected) <= delay <= max(floor, 2 * expected, 1_000.0)
