"""Admitting a conversation's next turn handles its old prefix in chunks, and only its end in pages."""

from __future__ import annotations

import sys
from types import FrameType

import pytest

from tests.services.worker.paging.fake_engine import FakeEngine, ids

PAGE_TOKENS = 16


def admission_calls(history_tokens: int, dropped_tokens: int) -> int:
    """Return how many calls the library makes to admit a second turn that drops the end of the first."""
    engine = FakeEngine(pages=history_tokens // PAGE_TOKENS + 100, page_size=PAGE_TOKENS, step_tokens=4_096)
    engine.generate(ids(history_tokens))
    kept_tokens = history_tokens - dropped_tokens
    prompt = ids(kept_tokens) + ids(700, first=100_000)
    calls = 0

    def count(frame: FrameType, event: str, _arg: object) -> None:
        nonlocal calls
        if event in ("call", "c_call") and frame.f_globals.get("__name__", "").startswith("segue."):
            calls += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        job = engine.reserve(prompt)
    finally:
        sys.setprofile(previous)
    assert job.end == kept_tokens
    return calls


@pytest.mark.parametrize("dropped_tokens", [0, 320], ids=["continued", "rewritten"])
def test_admission_makes_no_call_for_each_page_of_the_old_prefix(dropped_tokens: int) -> None:
    short = 4_096
    long = 12_288
    extra_calls = admission_calls(long, dropped_tokens) - admission_calls(short, dropped_tokens)
    assert 0 < extra_calls < (long - short) // PAGE_TOKENS
