"""Resuming a request on another router."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.contracts.v1.common_pb2 import GenerationRequest, Sampling, TokenRun, Usage
from segue.contracts.v1.router_pb2 import AttemptReport, TokensDelivery
from segue.token_ids import TokenIds
from segue_ingress.upstream.progress import DeliveryGapError, Progress

REQUEST = GenerationRequest(
    request_id="r", output_start=3, max_new_tokens=10, stop_token_ids=[1], sampling=Sampling(seed=4)
)
PROMPT = TokenIds([9, 8, 7])
OUTPUT = [20, 21, 22, 23, 24, 25, 26, 27, 28, 29]


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(1, 6), st.booleans()), max_size=30))
def test_each_token_is_accepted_once_and_in_order(arrivals: list[tuple[int, int, bool]]) -> None:
    progress = Progress(REQUEST, PROMPT)
    received = []
    for index, count, lost in arrivals:
        if lost:
            progress.router_lost()
            sent = progress.submission().submit
            assert list(sent.request.tokens) == [9, 8, 7, *received]
            assert (sent.delivered, sent.request.output_start) == (len(received), 3)
            assert sent.request.max_new_tokens + sent.delivered == 10
            assert sent.request.sampling.seed == 4
        try:
            received += progress.add(TokensDelivery(index=index, tokens=OUTPUT[index : index + count]))[0]
        except DeliveryGapError:
            assert index > len(received)
        assert received == progress.delivered == OUTPUT[: len(received)]
    assert not REQUEST.tokens, "the first submission is never changed"


def test_the_end_follows_from_the_tokens() -> None:
    progress = Progress(REQUEST, PROMPT)
    assert not progress.finished
    progress.add(TokensDelivery(index=0, tokens=OUTPUT))
    assert progress.finished
    stopped = Progress(REQUEST, PROMPT)
    stopped.add(TokensDelivery(index=0, tokens=[20, 1]))
    assert stopped.finished


def test_a_run_must_follow_a_delivery_without_a_gap() -> None:
    progress = Progress(REQUEST, PROMPT)
    with pytest.raises(DeliveryGapError):
        progress.add(TokenRun(index=0, tokens=[20]))
    progress.add(TokensDelivery(index=0, tokens=[20]))
    with pytest.raises(DeliveryGapError):
        progress.add(TokenRun(index=2, tokens=[22]))
    assert progress.add(TokenRun(index=0, tokens=[20, 21])) == ([21], [])


def test_usage_comes_from_the_first_router_that_delivered() -> None:
    progress = Progress(REQUEST, PROMPT)
    progress.update_usage(Usage(cached_tokens=1))
    progress.router_lost()  # No token has arrived, so the next router's usage counts.
    progress.add(TokensDelivery(index=0, tokens=[20], usage=Usage(cached_tokens=2)))
    progress.add(TokensDelivery(index=1, tokens=[21], usage=Usage(cached_tokens=3)))
    progress.router_lost()
    progress.add(TokensDelivery(index=2, tokens=[22], usage=Usage(cached_tokens=4)))
    progress.update_usage(Usage(cached_tokens=5))
    assert progress.usage.cached_tokens == 3


def test_resubmission_pins_the_model_variant() -> None:
    progress = Progress(REQUEST, PROMPT)
    assert progress.submission().submit.fingerprint == ""
    progress.add(TokensDelivery(index=0, tokens=[20], fingerprint="f1"))
    progress.router_lost()
    assert progress.submission().submit.fingerprint == "f1"
    progress.add(TokensDelivery(index=0, tokens=[20], fingerprint="f2"))  # A duplicate is ignored.
    assert progress.submission().submit.fingerprint == "f1"


def test_resubmission_names_the_weights_hash_and_the_latest_variant() -> None:
    progress = Progress(REQUEST, PROMPT)
    progress.add(TokensDelivery(index=0, tokens=[20], fingerprint="old", weights_hash="w"))
    progress.add(TokensDelivery(index=1, tokens=[21], fingerprint="new", weights_hash="w"))
    submit = progress.submission().submit
    assert (submit.fingerprint, submit.request.weights_hash) == ("new", "w")


def test_a_submission_carries_the_time_since_the_request_was_received() -> None:
    progress = Progress(REQUEST, PROMPT)
    progress.received_at -= 600
    assert progress.submission().submit.request.age_ms >= 600_000


def test_declined_offers_count_as_attempts_across_routers() -> None:
    progress = Progress(REQUEST, PROMPT)
    after_two_declines = AttemptReport(attempt=3, worker="a")
    progress.add(TokensDelivery(index=0, tokens=[20], started=[after_two_declines]))
    progress.router_lost()
    after_one_decline = AttemptReport(attempt=2, worker="b", resumed_at=1)
    progress.add(TokensDelivery(index=1, tokens=[21], started=[after_one_decline]))
    assert [report.attempt for report in progress.attempts] == [3, 3 + 2]
