"""Untimed hit rates: the baselines against values worked out by hand, and Segue against the baselines."""

from __future__ import annotations

from statistics import fmean

import pytest

from benchmarks.support.traces.generator import CHAT, generate_trace
from benchmarks.support.traces.hit_rate import untimed_hit_rate
from benchmarks.support.traces.trace_file import BLOCK_TOKENS, TraceRequest

# Two conversations of two turns each, with a shared first block: 14 blocks, of which 7 are distinct.
PROMPTS = [(0, 1, 2), (0, 1, 2, 3), (0, 4, 5), (0, 4, 5, 6)]


@pytest.mark.parametrize(
    ("policy", "computed_blocks"),
    [("unbounded", [7]), ("round-robin", [5, 7]), ("longest-prefix", [7, 0]), ("balanced", [6, 4])],
)
def test_baselines_reach_their_known_hit_rates(policy: str, computed_blocks: list[int]) -> None:
    requests = [TraceRequest(0.0, len(blocks) * BLOCK_TOKENS, 1, blocks) for blocks in PROMPTS]
    result = untimed_hit_rate(requests, policy, workers=2)
    assert result.hit_rate == pytest.approx(1 - sum(computed_blocks) / 14)
    assert result.max_over_mean_work == pytest.approx(max(computed_blocks) / fmean(computed_blocks))


@pytest.mark.slow
def test_segue_matches_the_balanced_baseline() -> None:
    requests = generate_trace(CHAT)
    segue = untimed_hit_rate(requests, "segue")
    balanced = untimed_hit_rate(requests, "balanced")
    assert segue.hit_rate >= balanced.hit_rate - 0.002 and segue.max_over_mean_work <= 1.11


def test_an_unknown_policy_is_rejected() -> None:
    with pytest.raises(ValueError, match="expected one of"):
        untimed_hit_rate([], "random")
