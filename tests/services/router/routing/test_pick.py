"""The order of scored candidates: near ties, avoided workers, and rotation for bursts."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.protocol.messages import Candidate, Tier
from segue_router.routing.pick import favor_least_used, rank, tie_limit_ms
from segue_router.routing.plan import TieBreak


def scored(*ttfts_ms: float) -> list[Candidate]:
    return [
        Candidate(f"w{index}", epoch=1, fingerprint="f", tier=Tier.NONE, ttft_ms=ttft)
        for index, ttft in enumerate(ttfts_ms)
    ]


def test_candidates_within_two_ms_share_the_requests() -> None:
    rankings = [rank(f"r{index}", scored(100.0, 100.5, 101.9, 102.1, 500.0)) for index in range(400)]
    wins = Counter(ranked[0].worker for ranked in rankings)
    assert set(wins) == {"w0", "w1", "w2"} and min(wins.values()) > 90
    assert {(ranked[3].worker, ranked[4].worker) for ranked in rankings} == {("w3", "w4")}


def test_long_predictions_tie_within_one_percent() -> None:
    assert {rank(f"r{index}", scored(1_000, 1_009, 1_011))[0].worker for index in range(30)} == {"w0", "w1"}


def test_avoided_workers_rank_last() -> None:
    assert [candidate.worker for candidate in rank("r", scored(1.0, 1.5, 900.0), ["w0", "w1"])] == ["w2", "w0", "w1"]


WORKERS = st.sampled_from("abcde")
CANDIDATES = st.builds(
    Candidate, WORKERS, st.just(1), st.just("f"), st.sampled_from(Tier), st.sampled_from([0, 256, 512])
)


@pytest.mark.slow
@given(
    scores=st.dictionaries(CANDIDATES, st.sampled_from([10.0, 10.1, 50.0, 90.0, 500.0]), min_size=1, max_size=16),
    counts=st.dictionaries(WORKERS, st.integers(0, 5)),
    avoid=st.sets(WORKERS),
    window_ms=st.sampled_from([0.0, 60.0, 1_000.0]),
    min_tokens=st.sampled_from([0, 256]),
)
def test_the_least_used_tied_worker_ranks_first(
    scores: dict[Candidate, float], counts: dict[str, int], avoid: set[str], window_ms: float, min_tokens: int
) -> None:
    candidates = [
        Candidate(key.worker, epoch=1, fingerprint="f", tier=key.tier, cached_tokens=key.cached_tokens, ttft_ms=ttft)
        for key, ttft in scores.items()
    ]
    tiebreak = favor_least_used(
        candidates, avoid, TieBreak("prefix", offset=0, window_ms=window_ms, min_cached_tokens=min_tokens), counts
    )
    ranked = rank("r", candidates, avoid, tiebreak)
    assert Counter(ranked) == Counter(candidates)
    assert ranked == rank("r", candidates[::-1], avoid, tiebreak)

    preferred = [candidate for candidate in candidates if candidate.worker not in avoid] or candidates
    best_ms = min(candidate.ttft_ms for candidate in preferred)
    limit_ms = max(tie_limit_ms(best_ms), best_ms + window_ms)
    tied = [
        candidate for candidate in preferred if candidate.ttft_ms <= limit_ms and candidate.cached_tokens >= min_tokens
    ]
    if tied:
        assert ranked[0] in tied
        assert counts.get(ranked[0].worker, 0) == min(counts.get(candidate.worker, 0) for candidate in tied)
