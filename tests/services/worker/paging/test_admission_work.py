"""Admitting a conversation's next turn hashes only its end, and compares the rest with the cached tokens."""

from __future__ import annotations

import sys
from types import FrameType

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from segue.continuation.chain import chunk_hashes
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
def test_admission_does_not_hash_the_old_prefix_again(dropped_tokens: int) -> None:
    assert 0 < admission_calls(40_960, dropped_tokens) == admission_calls(4_096, dropped_tokens)


@given(st.lists(st.lists(st.integers(0, 1), min_size=1, max_size=6), min_size=2, max_size=6))
@settings(max_examples=25, deadline=None)
def test_hashes_taken_from_cached_sequences_are_those_of_the_prompt(prompts: list[list[int]]) -> None:
    engine = FakeEngine(pages=1_000, page_size=PAGE_TOKENS, step_tokens=4_096)
    for pieces in prompts:  # Pieces of 200 tokens make the prompts part inside chunks.
        engine.generate([token for piece in pieces for token in ids(200, first=1_000 * piece)])
        for sequence in engine.pool._accounting.sequences.values():
            assert sequence.chunk_hashes == chunk_hashes(sequence.namespace.root, sequence.tokens)
