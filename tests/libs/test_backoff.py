"""The backoff schedule."""

import pytest

from segue.backoff import Backoff


def test_delay_doubles_up_to_the_maximum() -> None:
    backoff = Backoff(initial_s=1, max_s=5)
    assert [backoff.delay_s(failures) for failures in (0, 1, 2, 3, 4, 10**9)] == [1, 1, 2, 4, 5, 5]


@pytest.mark.parametrize(("jitter", "delays"), [(0, [4, 4, 4]), (0.5, [2, 3, 4]), (1, [0, 2, 4])])
def test_jitter_is_the_random_fraction_of_the_delay(jitter: float, delays: list[float]) -> None:
    backoff = Backoff(initial_s=4, max_s=60, jitter=jitter)
    assert [backoff.delay_s(1, sample) for sample in (0, 0.5, 1)] == delays
