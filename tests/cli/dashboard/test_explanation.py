"""The explanation of a routing decision names the rule that chose the worker."""

from __future__ import annotations

from typing import Any

import pytest

from segue.contracts.v1 import common_pb2, decisions_pb2
from segue_cli.dashboard.explanation import explain
from tests.cli.decisions.support import shed_record


def decision(ttfts_ms: list[float], choice: int = 0, **fields: Any) -> decisions_pb2.DecisionRecord:
    """Return a plan that ranks w0, w1, ... with these predicted TTFTs, and whose only offer went to index `choice`."""
    ranked = [common_pb2.Candidate(worker=f"w{index}", ttft_ms=ms) for index, ms in enumerate(ttfts_ms)]
    attempt = decisions_pb2.DecisionAttempt(attempt=1, choice=choice, outcome=decisions_pb2.ATTEMPT_OUTCOME_COMPLETED)
    return decisions_pb2.DecisionRecord(prompt_tokens=1_200, ranked=ranked, attempts=[attempt], **fields)


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        (decision([50, 900, 400]), "w0 had the lowest score: 50 ms against 400 ms on w2."),
        (decision([51, 50]), "w0 won a tie"),
        (shed_record(), "The router shed the request: no room."),
        (decision([50]), "w0 was the only worker"),
        (decision([50], pruned=[{"reason": "not-preferred", "count": 1}]), "w0 had just computed this input"),
        (decision([900, 50], avoid=["w1"]), "w0 was chosen because w1 had just failed this request or was held"),
        (decision([50, 0], avoid=["w1"]), "w0 took over the stream from w1 in a handover."),
        (decision([0, 0]), "w0 got the first offer without a predicted TTFT."),
        (decision([50, 900], choice=1), "w1 was chosen because w0 could no longer take the offer"),
        (decision([50, 400, 0]), "w0 had the lowest score: 50 ms against 400 ms on w1."),
    ],
)
def test_reason(record: decisions_pb2.DecisionRecord, reason: str) -> None:
    assert explain(record)[0].startswith(reason)


@pytest.mark.parametrize("term", ["decode", "interference", "copy"])
def test_the_term_that_outweighed_a_lower_ttft_is_named(term: str) -> None:
    record = decision([900, 1_000, 500])
    setattr(record.ranked[2], f"{term}_ms", 800)
    assert explain(record)[0] == (
        "w0 had the lowest score: 900 ms against 1,000 ms on w1. "
        f"w2 had a lower predicted TTFT, but its {term} term was 800 ms higher."
    )


def test_a_negative_copy_term_can_decide() -> None:
    record = decision([900, 500])
    record.ranked[0].copy_ms = -700
    record.ranked[1].decode_ms = 100
    assert explain(record)[0].endswith("its copy term was 700 ms higher.")


def test_no_term_is_named_if_the_winner_also_had_the_lowest_ttft() -> None:
    record = decision([50, 400])
    record.ranked[1].decode_ms = 100
    assert explain(record)[0] == "w0 had the lowest score: 50 ms against 500 ms on w1."


def test_cached_prefix_and_a_decline_are_described() -> None:
    record = decision([50, 900])
    record.ranked[0].MergeFrom(common_pb2.Candidate(tier=common_pb2.TIER_SSD, cached_tokens=1_024))
    record.attempts[0].outcome = decisions_pb2.ATTEMPT_OUTCOME_DECLINED
    record.attempts[0].decline = common_pb2.DECLINE_REASON_QUEUE_FULL
    record.attempts.add(attempt=2, choice=1, outcome=decisions_pb2.ATTEMPT_OUTCOME_COMPLETED)
    assert explain(record)[1:] == [
        "The router found 1,024 of the 1,200 input tokens on its SSD.",
        "Attempt 1 on w0: declined, queue-full.",
        "Attempt 2 on w1: completed.",
    ]
