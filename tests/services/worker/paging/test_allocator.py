"""The page allocator hands out ascending runs of pages and rejects invalid operations."""

from __future__ import annotations

import random

import pytest

from segue_worker.paging.allocator import PageAllocator, PageState
from segue_worker.paging.errors import PageStateError
from tests.services.worker.paging.fake_engine import FakeEngine, stored_chain
from tests.simulator.checks.pool_integrity import find_allocator_problems


def test_pages_freed_in_any_order_are_allocated_in_ascending_order() -> None:
    allocator = PageAllocator("full", 64)
    for page in random.Random(0).sample(allocator.allocate(64), 64):
        allocator.free(page)
    assert allocator.allocate(16) + allocator.allocate(48) == list(range(64))


@pytest.mark.parametrize("window", [0, 512])
@pytest.mark.parametrize("restore", [False, True])
def test_a_chunk_is_one_run_on_fresh_and_recycled_pages(window: int, restore: bool) -> None:
    engine = FakeEngine([window], pages=17)  # Exactly the pages for 257 tokens, so later requests get recycled ones.
    for token in range(3):
        job = engine.reserve([token] * 257)
        if restore:
            engine.restore(job, stored_chain(job.tokens))
        engine.run_until(job, 257)
        assert job.pages.tables[f"w{window}"] == list(range(17))
        engine.pool.discard(job.assignment, now_s=0.0)


def test_invalid_operations_raise_and_change_nothing() -> None:
    allocator = PageAllocator("full", 2)
    (page,) = allocator.allocate(1)
    with pytest.raises(PageStateError, match="1 are free"):
        allocator.allocate(2)
    with pytest.raises(PageStateError, match="RESERVED to EVICTING"):
        allocator.set_state(page, PageState.EVICTING)
    with pytest.raises(PageStateError, match="unmapped more often"):
        allocator.adjust_refs(page, refs=-1)
    with pytest.raises(PageStateError, match="unpinned more often"):
        allocator.unpin(page)
    allocator.pin(page)
    with pytest.raises(PageStateError, match="1 pins"):
        allocator.free(page)
    assert not find_allocator_problems(allocator)
