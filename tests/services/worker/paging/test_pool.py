"""Examples of the page pool's eviction, sliding windows, restores and handling of concurrent requests."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from segue.token_ids import TokenIds
from segue_worker.paging.admission import AllocationRequest
from segue_worker.paging.errors import (
    InsufficientPagesError,
    PageStateError,
    PrefixGoneError,
    UnknownReservationError,
)
from segue_worker.paging.eviction import default_reload_cost
from tests.services.worker.paging.fake_engine import OTHER_TENANT, TENANT, FakeEngine, ids, stored_chain
from tests.simulator.checks.pool_integrity import IntegrityError, check_integrity

# --- Eviction ---


def test_a_full_pool_evicts_the_sequence_that_was_idle_longest() -> None:
    reload_cost = Mock(wraps=default_reload_cost)
    engine = FakeEngine(pages=64, reload_cost=reload_cost)
    for first in (1_000, 2_000, 3_000, 4_000):
        engine.generate(ids(250, first))  # Each takes 16 pages.
    assert engine.pool.pages()["w0"].free == 0
    assert engine.generate(ids(262, first=1_000)) == 250  # Extending the oldest sequence protects it.
    reload_cost.assert_called_with(250, 240)  # A sequence's length, and the multiple of 16 that is stored.
    assert engine.pool.evicted_pages() == {"capacity": 16}
    with pytest.raises(PrefixGoneError):
        engine.reserve(ids(250, first=2_000), min_cached_tokens=1)


def test_pending_checkpoints_protect_only_the_pages_that_are_being_copied() -> None:
    engine = FakeEngine(pages=32)
    engine.generate(ids(400), settle=False)  # 16 pages for the chunk and 9 for the tail, which leaves 7.
    pool = engine.pool
    ranges = engine.checkpoints
    assert [(part.start, part.end, part.tail) for part in ranges] == [(0, 256, False), (256, 400, True)]
    chunk, tail = map(pool.begin_capture, ranges)
    with pytest.raises(InsufficientPagesError, match="16 needed, 7 free"):
        engine.reserve(ids(256), namespace=OTHER_TENANT)
    pool.end_capture(tail)
    assert engine.reserve(ids(256), namespace=OTHER_TENANT).end == 0
    # The whole sequence is evicted, but the pages of its chunk become free only when their capture ends.
    assert pool.evicted_pages() == {"pressure": 25}
    assert (pool.pages()["w0"].evicting, pool.pages()["w0"].free) == (16, 0)
    check_integrity(pool)
    pool.end_capture(chunk)
    assert pool.pages()["w0"].free == 16
    assert pool.begin_capture(ranges[1]) is None


@pytest.mark.parametrize("shared", [32, 40], ids=["whole pages", "partial page"])
def test_a_short_match_does_not_protect_a_long_sequence_from_eviction(shared: int) -> None:
    engine = FakeEngine(pages=40)
    engine.generate(ids(40))
    engine.generate(ids(600))
    # Only the two whole pages are reused. Copying a partial page would keep its sequence, whose pages are needed.
    assert engine.generate(ids(shared) + ids(600, first=5_000)) == 32


def test_surplus_window_pages_are_freed_before_a_long_request_ends() -> None:
    engine = FakeEngine(windows=(0, 32), window_pages=100)
    job = engine.reserve(ids(4_099))
    free_pages = []
    while job.end < job.max_end:
        engine.step(job, max_tokens=64)
        engine.settle_all()
        check_integrity(engine.pool)
        free_pages.append(engine.pool.pages()["w32"].free)
    assert max(free_pages[:-16]) == free_pages[0], "pages are kept while the request can still need them"
    assert free_pages[-1] > free_pages[0] + 10
    assert engine.pool.evicted_pages()["window"] > 0


# --- Restore ---


@pytest.mark.parametrize("windows", [(0,), (0, 32)])
def test_an_incomplete_restore_falls_back_to_the_cached_prefix(windows: tuple[int, ...]) -> None:
    engine = FakeEngine(windows)
    engine.generate(ids(256))
    job = engine.reserve(ids(1_100), chain=stored_chain(ids(1_024)))
    for chunk in engine.pool.plan_restore(job.assignment, job.chunks_to_restore)[1:]:  # The first is left out.
        engine.load(job, chunk)
    assert engine.pool.finish_restore(job.assignment, 1_024) == 256
    check_integrity(engine.pool)
    engine.run_until(job, job.max_end)


def test_a_chain_with_gaps_or_other_tokens_is_not_restored() -> None:
    chain = stored_chain(ids(768))
    for invalid in (chain[1:], chain[::2], stored_chain(ids(768, first=1))):
        assert FakeEngine().reserve(ids(800), chain=invalid).chunks_to_restore == ()


def test_restored_chunks_are_not_checkpointed_after_a_switch_to_a_longer_prefix() -> None:
    engine = FakeEngine()
    leader = engine.reserve(ids(1_000))
    follower = engine.reserve(ids(1_000), chain=stored_chain(ids(512)))
    engine.begin(leader)
    engine.restore(follower, follower.chunks_to_restore)
    leader.pages.prepare(800)
    leader.pages.computed(800)  # Without `append_tokens`, the leader has not announced any chunk yet.
    assert follower.pages.begin().start == 800
    assert [(part.start, part.end) for part in engine.pool.append_tokens(follower.assignment)] == [(512, 768)]
    check_integrity(engine.pool)


# --- Concurrent requests ---


def test_a_shared_prefix_is_reported_once_and_only_later_requests_wait_for_it() -> None:
    engine = FakeEngine()
    pool = engine.pool
    leader = engine.reserve((*ids(1_000), 1))
    follower = engine.reserve((*ids(1_000), 2))
    engine.run_until(leader, 600)
    # The last chunk that the two prompts share ends at 768.
    assert [(prefix.end, prefix.remaining) for prefix in pool.inflight_prefixes()] == [(768, 768 - 600)]
    assert pool.follow_leader(follower.assignment).leader == leader.assignment
    assert pool.follow_leader(leader.assignment) is None
    assert pool.follow_leader(follower.assignment, ignore={leader.assignment}) is None


# --- Misuse ---


def test_calls_out_of_order_are_rejected() -> None:
    engine = FakeEngine(windows=(0, 300))
    pool = engine.pool
    job = engine.reserve(ids(600))
    engine.run_until(job, 600)
    with pytest.raises(PageStateError, match="already has a reservation"):
        pool.reserve(job.assignment, AllocationRequest(TENANT, TokenIds([0]), max_new_tokens=1), now_s=0.0)
    with pytest.raises(PageStateError, match="reserved 600"):
        job.pages.prepare(601)
    with pytest.raises(PageStateError, match="inside a page"):
        pool.plan_restore(job.assignment, stored_chain(ids(256)))
    pool.begin_capture(engine.checkpoints[0])
    with pytest.raises(PageStateError, match="already being captured"):
        pool.begin_capture(engine.checkpoints[1])
    engine.release(job)
    with pytest.raises(UnknownReservationError):
        pool.release(job.assignment, now_s=0.0)
    check_integrity(pool)


def test_the_integrity_check_reports_a_corrupt_page_table() -> None:
    engine = FakeEngine()
    job = engine.reserve(ids(40))
    engine.run_until(job, 40)
    job.pages.tables["w0"][0] = 9
    with pytest.raises(IntegrityError, match=r"page 0 of w0 is RESIDENT.*page 9 of w0 is FREE.*not resident"):
        check_integrity(engine.pool)
