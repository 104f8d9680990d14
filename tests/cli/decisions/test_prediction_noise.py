"""What is told beside a prediction's error: how far the measured times of like requests are from each other."""

from __future__ import annotations

import math
import random
import statistics

import pytest

from prove.p5_ttft import LIMIT, Pair, scatter


def load(noise: float, too_high: float = 1.0) -> list[Pair]:
    """Requests whose predictions know all but chance; in the end multiplied."""
    draw, found = random.Random(3), list[Pair]()
    for number in range(2_000):
        tokens = draw.randint(20, 1_400)
        kind, own_ms = ("cold", 9.0 + 0.02 * tokens) if number % 2 else ("resident", 9.0)
        measured = own_ms * math.exp(draw.gauss(0.0, noise))
        found.append(Pair(kind, 1 + number % 3, tokens, own_ms * too_high, measured, {}))
    return found


@pytest.mark.parametrize("noise", [0.02, 0.1, 0.4])
def test_nothing_is_predicted_better_than_like_requests_are_like(noise: float) -> None:
    pairs = load(noise)
    error = statistics.median(pair.error for pair in pairs)
    assert scatter(pairs) == pytest.approx(error, rel=0.12) == pytest.approx(0.6745 * noise, rel=0.12)


def test_planted_predictions_that_are_too_high_are_no_noise() -> None:
    pairs = load(0.1, too_high=1.4)
    assert statistics.median(pair.error for pair in pairs) > 1.5 * max(LIMIT, scatter(pairs))


def test_without_like_requests_there_is_no_noise_known() -> None:
    assert scatter(load(0.1)[:1]) == 0.0
