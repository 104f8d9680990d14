"""The ledger covers every block that a model of vLLM's allocator uses."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from segue.continuation.layout import STATE_WINDOW
from segue_worker.engines.base import AdmissionError
from segue_worker.engines.vllm.ledger import BlockLedger
from tests.services.worker.engines.vllm.scripted_host import (
    PAGE,
    STEP_TOKENS,
    STEPS_IN_FLIGHT,
    WINDOW_CACHE_GROUPS,
    make_ready,
)

WINDOWS = st.sampled_from([(None,), (None, 100), (64,), (None, 33, 200), (None, STATE_WINDOW)])


def keys(document: int, pages: int) -> list[bytes]:
    """Return the keys of a document's first pages. Requests for the same document share a prefix."""
    return [b"%d/%d" % (document, index) for index in range(pages)]


@dataclass
class Request:
    id: int
    document: int
    prompt: int
    total: int
    blocks: list[object]
    """Its full-attention pages. Two requests use the same memory only if they have the same object."""
    computed: int = 0
    started: bool = False
    window_pages: set[tuple[int, int]] = field(default_factory=set)


class Allocator:
    """Allocates as vLLM does, including second copies of a page, and keeps a ledger informed as the engine does."""

    def __init__(self, windows, blocks: int) -> None:
        self.ledger = BlockLedger.for_host(make_ready(windows, blocks))
        self.requests: list[Request] = []
        self.in_flight: list[tuple[Request, int]] = []
        self._windows = windows
        self._cache: dict[bytes, object] = {}

    def used_blocks(self) -> int:
        full = {block for request in self.requests for block in request.blocks} if None in self._windows else ()
        return len(full) + WINDOW_CACHE_GROUPS * sum(len(request.window_pages) for request in self.requests)

    def admit(self, job: int, document: int, prompt: int, output: int) -> None:
        hit = self._lookup(document, prompt)
        before = self.ledger.available
        try:
            self.ledger.reserve(job, prompt + output, hit)
        except AdmissionError:
            assert self.ledger.available == before
            return
        request = Request(job, document, prompt, prompt + output, [self._cache[key] for key in hit])
        request.window_pages = self._window_pages(len(hit) * PAGE, len(hit) * PAGE)
        self.requests.append(request)

    def step(self, request: Request) -> None:
        held = request.window_pages
        if not request.started:
            hit = self._lookup(request.document, request.prompt)
            request.started = True
            request.computed = len(hit) * PAGE
            request.blocks = [self._cache[key] for key in hit]
            self.ledger.start(request.id, hit)
            held = set()
        start = request.computed
        end = request.computed = min(request.total, max(start + 1, min(request.prompt, start + STEP_TOKENS)))
        request.blocks += [object() for _ in range(len(request.blocks), -(-end // PAGE))]
        request.window_pages = held | self._window_pages(start, end)
        self.in_flight.append((request, end))
        for key, block in zip(keys(request.document, end // PAGE), request.blocks, strict=False):
            if key not in self._cache and end > start:
                self._cache[key] = block
                self.ledger.mark_cached(request.id, [key] if end <= request.prompt else [])

    def finish_step(self) -> None:
        request, end = self.in_flight.pop(0)
        if request in self.requests:
            request.window_pages = self._window_pages(end, request.computed)
            self.ledger.advance(request.id, end, prefilling=end < request.prompt)

    def grow(self, request: Request, tokens: int) -> None:
        before = self.ledger.available
        try:
            self.ledger.grow(request.id, request.total + tokens)
            request.total += tokens
        except AdmissionError:
            assert self.ledger.available == before

    def release(self, request: Request) -> None:
        self.requests.remove(request)
        self.ledger.release(request.id)

    def evict(self) -> None:
        used = {block for request in self.requests for block in request.blocks}
        self._cache = {key: block for key, block in self._cache.items() if block in used}

    def _lookup(self, document: int, prompt: int) -> list[bytes]:
        return list(itertools.takewhile(self._cache.__contains__, keys(document=document, pages=(prompt - 1) // PAGE)))

    def _window_pages(self, start: int, end: int) -> set[tuple[int, int]]:
        return {
            (window, page)
            for window in filter(None, self._windows)
            for page in range(max(0, start - max(1, window - 1)) // PAGE, -(-end // PAGE))
            if window != STATE_WINDOW or page in ((start - 1) // PAGE, (end - 1) // PAGE)
        }


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(WINDOWS, st.integers(20, 200), st.randoms(use_true_random=True))
def test_the_ledger_never_counts_fewer_blocks_than_are_used(windows, blocks: int, rng) -> None:
    pool = Allocator(windows, blocks)
    for job in range(200):
        action = rng.random()
        if action < 0.2 or not pool.requests:
            pool.admit(job, document=rng.randrange(2), prompt=rng.randint(1, 800), output=rng.randint(1, 8))
        elif action < 0.7:
            if len(pool.in_flight) == STEPS_IN_FLIGHT:
                pool.finish_step()
            pool.step(rng.choice(pool.requests))
        elif action < 0.85:
            pool.grow(rng.choice(pool.requests), rng.randint(1, 40))
        elif action < 0.95:
            pool.release(rng.choice(pool.requests))
        else:
            pool.evict()
        assert pool.used_blocks() <= blocks - pool.ledger.available <= blocks
        pages = pool.ledger.pages(rng.randrange(blocks))
        assert pages.free + pages.reserved + pages.resident == pages.total and min(pages.free, pages.reserved) >= 0
    while pool.requests:
        pool.release(pool.requests[0])
    assert pool.ledger.available == blocks


@given(WINDOWS, st.integers(10, 300), st.floats(0, 1), st.sampled_from([0, 2]))
def test_the_longest_sequence_fits_whatever_part_is_cached(
    windows, blocks: int, cached_fraction: float, drafts: int
) -> None:
    ledger = BlockLedger.for_host(make_ready(windows, blocks, drafts=drafts))
    tokens = ledger.max_sequence_tokens()
    ledger.reserve(job=1, tokens=tokens, cached=keys(document=0, pages=int(tokens * cached_fraction) // PAGE))
    assert tokens > 0
    if windows == (None,):  # With windows, the limit allows for the worst case, which this sequence need not be.
        assert ledger.available == 0


def test_a_shared_prefix_counts_once_until_its_last_user_is_released() -> None:
    ledger = BlockLedger.for_host(make_ready(blocks=100))
    for job in range(10):
        ledger.reserve(job=job, tokens=91 * PAGE, cached=keys(document=0, pages=90))
    for job in range(9):
        ledger.release(job)
    assert ledger.available == 100 - 91


def test_a_job_that_misses_its_prefix_is_charged_for_its_own_copy() -> None:
    ledger = BlockLedger.for_host(make_ready(blocks=100))
    for job in range(2):
        ledger.reserve(job=job, tokens=60 * PAGE, cached=keys(document=0, pages=59))
    ledger.start(1, cached=[])  # The two jobs now take 120 blocks.
    with pytest.raises(AdmissionError, match="0 are available"):
        ledger.reserve(job=2, tokens=1, cached=[])


def test_growth_takes_only_the_further_pages_and_fails_without_them() -> None:
    ledger = BlockLedger.for_host(make_ready(blocks=10))
    ledger.reserve(job=1, tokens=8 * PAGE + 1, cached=[])
    with pytest.raises(AdmissionError, match="needs 2 KV cache blocks, and 1 are"):
        ledger.grow(job=1, tokens=10 * PAGE + 1)
    for tokens, available in ((9 * PAGE, 1), (9 * PAGE + 1, 0), (10 * PAGE, 0)):
        ledger.grow(job=1, tokens=tokens)
        assert ledger.available == available


def test_prefills_share_one_headroom_for_their_windows_until_the_last_has_ended() -> None:
    ledger = BlockLedger.for_host(make_ready(windows=(512,), blocks=1_000))
    decode_blocks = 512 // PAGE + 2  # The steps in flight reach into one more block, and the window can begin in one.
    prefill_blocks = decode_blocks + 1
    headroom = STEPS_IN_FLIGHT * STEP_TOKENS // PAGE
    for job in range(10):
        ledger.reserve(job, tokens=3_000, cached=[])
    assert ledger.available == 1_000 - WINDOW_CACHE_GROUPS * (10 * prefill_blocks + headroom)

    for job in range(10):
        ledger.start(job, cached=[])
        ledger.advance(job, computed=2_900, prefilling=False)
    assert ledger.available == 1_000 - WINDOW_CACHE_GROUPS * 10 * decode_blocks


def test_a_short_turn_after_a_long_prefix_needs_no_blocks_for_whole_prefill_steps() -> None:
    ledger = BlockLedger.for_host(make_ready(windows=(512,), blocks=100))
    ledger.reserve(job=1, tokens=91 * PAGE, cached=keys(document=0, pages=90))
    assert ledger.available == 100 - WINDOW_CACHE_GROUPS * (512 // PAGE + 1)  # The cached window and the new page.


def test_recurrent_state_takes_a_few_blocks_whatever_the_length_and_more_with_draft_tokens() -> None:
    for drafts, full_pages in ((0, 50), (3, 51)):  # Draft tokens reach into one more page.
        ledger = BlockLedger.for_host(make_ready(windows=(None, STATE_WINDOW), blocks=100, drafts=drafts))
        ledger.reserve(job=1, tokens=50 * PAGE, cached=keys(document=0, pages=10))
        # The pinned state, the state after the last finished step, one for each step in flight, and one for each draft.
        waiting_states = 1 + 1 + STEPS_IN_FLIGHT + drafts
        assert ledger.available == 100 - full_pages - WINDOW_CACHE_GROUPS * waiting_states

        ledger.advance(job=1, computed=40 * PAGE, prefilling=False)
        decoding_states = 2 + drafts  # For the current page and the next.
        assert ledger.available == 100 - full_pages - WINDOW_CACHE_GROUPS * decoding_states


def test_a_second_state_is_reserved_only_until_a_job_has_entered_its_last_page() -> None:
    def available_with(*, full_pages: int, states: int) -> int:
        return 100 - full_pages - WINDOW_CACHE_GROUPS * states

    ledger = BlockLedger.for_host(make_ready(windows=(None, STATE_WINDOW), blocks=100))
    ledger.reserve(job=1, tokens=10 * PAGE, cached=[])
    ledger.advance(job=1, computed=9 * PAGE + 5, prefilling=False)
    assert ledger.available == available_with(full_pages=10, states=1)
    ledger.grow(job=1, tokens=10 * PAGE + 8)
    assert ledger.available == available_with(full_pages=11, states=2)
    ledger.advance(job=1, computed=10 * PAGE + 1, prefilling=False)
    assert ledger.available == available_with(full_pages=11, states=1)
