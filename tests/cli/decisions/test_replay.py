"""Replay reproduces recorded decisions and reports changes to the ranking or the formula."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf.json_format import MessageToJson, Parse

from segue.contracts.v1 import decisions_pb2
from segue.controller.protocol import Candidate, Tier
from segue.controller.routing.pick import rank
from segue.controller.routing.plan import TieBreak
from segue_cli.decisions.replay import DifferenceKind, NotReplayableError, replay
from tests.cli.decisions.support import make_record, random_record


def scored(*ttfts_ms: float) -> list[Candidate]:
    return [
        Candidate(f"w{index}", 1, "f", Tier.NONE, first_token_ms=ttft, ttft_ms=ttft)
        for index, ttft in enumerate(ttfts_ms)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("avoid", [(), tuple(f"w{index}" for index in range(15))])
def test_a_stored_decision_replays_identically(avoid: tuple[str, ...], soak: bool) -> None:
    for seed in range(2_000 if soak else 50):
        stored = Parse(MessageToJson(random_record(seed, avoid=avoid)), decisions_pb2.DecisionRecord())
        assert replay(stored).differences == (), seed


def test_a_burst_tiebreak_is_replayed() -> None:
    for offset in range(3):
        tiebreak = TieBreak("prefix", offset, window_ms=50.0)
        assert not replay(make_record("r", rank("r", scored(10, 20, 30, 90), (), tiebreak), (), tiebreak)).differences


def test_scores_closer_than_float32_can_resolve_are_replayed() -> None:
    candidates = scored(300.0, 303.0, 303.0 * (1 + 1e-12))  # The last two lie on either side of the tie's edge.
    for request_id in map(str, range(32)):
        assert not replay(make_record(request_id, rank(request_id, candidates))).differences


def test_a_different_choice_names_both_candidates() -> None:
    (difference,) = replay(make_record("r", scored(20.0, 10.0))).differences
    assert difference.kind is DifferenceKind.CHOICE
    assert difference.detail == "chose w0 (tier none, 20.000 ms), would choose w1 (tier none, 10.000 ms)"


def test_different_fallbacks_and_scores_are_reported() -> None:
    record = make_record("r", scored(10.0, 20.0, 30.0))
    record.terms[1].queue_ms = 50.0
    order, score = replay(record).differences
    assert (order.kind, score.kind) == (DifferenceKind.ORDER, DifferenceKind.SCORE)
    assert "20.000 ms then, 70.000 ms now" in score.detail


@pytest.mark.parametrize("field", ["terms", "ranked", "attempts"])
def test_an_incomplete_record_is_not_replayable(field: Any) -> None:
    record = make_record("r", scored(10.0, 20.0))
    record.ClearField(field)
    with pytest.raises(NotReplayableError):
        replay(record)
