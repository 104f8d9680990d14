"""Untimed hit rates on the bundled traces, against independently computed values."""

from __future__ import annotations

import pytest

from segue.simulation.traces.hit_rate import untimed_hit_rate
from segue.simulation.traces.trace_file import BUNDLED_TRACES, read_trace

SYNTHETIC, DYNAMO = "mooncake_synthetic_trace.jsonl", "dynamo_mooncake_trace_1000.jsonl"


@pytest.mark.parametrize(
    ("trace", "policy", "hit_rate", "imbalance"),
    [
        (SYNTHETIC, "unbounded", 0.640, 1.0),
        (SYNTHETIC, "round-robin", 0.194, 1.04),
        (SYNTHETIC, "longest-prefix", 0.640, 1.15),
        (DYNAMO, "round-robin", 0.291, 1.35),
        (DYNAMO, "longest-prefix", 0.351, 7.38),
    ],
)
def test_baselines_reach_their_known_hit_rates(trace: str, policy: str, hit_rate: float, imbalance: float) -> None:
    result = untimed_hit_rate(read_trace(BUNDLED_TRACES / trace), policy)
    assert result.hit_rate == pytest.approx(hit_rate, abs=0.0006)
    assert result.max_over_mean_work == pytest.approx(imbalance, abs=0.006)


def test_segue_matches_the_balanced_baseline() -> None:
    result = untimed_hit_rate(read_trace(BUNDLED_TRACES / DYNAMO), "segue")
    assert result.hit_rate >= 0.378 and result.max_over_mean_work <= 1.11


def test_an_unknown_policy_is_rejected() -> None:
    with pytest.raises(ValueError, match="expected one of"):
        untimed_hit_rate([], "random")
