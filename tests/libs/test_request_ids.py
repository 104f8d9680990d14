"""Every id of a request leads back to its `x-request-id`."""

from __future__ import annotations

import pytest

from segue import request_ids

DIGITS = "0123456789abcdef" * 2
REQUEST = f"req-{DIGITS}"


@pytest.mark.parametrize("seen", [REQUEST, f"chatcmpl-{REQUEST}", f"cmpl-{REQUEST}", f"msg_{DIGITS}"])
def test_a_responses_id_gives_its_request(seen: str) -> None:
    assert request_ids.to_request_id(seen) == REQUEST


@pytest.mark.parametrize("seen", [f"resp_{DIGITS}", f"msg_{DIGITS}{0:016x}", f"fc_{DIGITS}{1:016x}"])
def test_a_stored_response_and_its_items_give_a_request_id_that_does_not_reveal_them(seen: str) -> None:
    """Ingresses and commands of different releases must agree on this hash."""
    assert request_ids.to_request_id(seen) == "req-9b32fd91701407f6be226a186e341c8f"


def test_a_submission_is_found_by_its_answer_and_its_request() -> None:
    submission = request_ids.new_submission_id(f"{REQUEST}-2") + "-r1"
    assert request_ids.answer_id_of(submission) == f"{REQUEST}-2"
    assert request_ids.ids_that_find(submission) == {submission, f"{REQUEST}-2", REQUEST}


@pytest.mark.parametrize("other", ["mine-r1", f"{REQUEST}.prefetch-1"])
def test_an_id_that_no_ingress_has_made_stands_alone(other: str) -> None:
    assert request_ids.to_request_id(other) == request_ids.answer_id_of(other) == other
    assert request_ids.ids_that_find(other) == {other}
