"""Page tables form ascending runs, which the KV store copies in one transfer each."""

from __future__ import annotations

import random

import pytest

from libs.continuation.chain import plan
from libs.controller.catalog_facts import Chunk, Node
from libs.paging.admission import Wanted
from libs.paging.frames import Frames
from libs.paging.pool import PagePool
from libs.paging.route import Continuation
from libs.paging.sizing import GroupSpec, PageSizes
from tests.libs.paging.pool_device import key

OF = Continuation("ff", "11" * 32, "")


def test_pages_freed_in_any_order_are_taken_in_ascending_order() -> None:
    frames = Frames("full", 64)
    for page in random.Random(0).sample(frames.take(64), 64):
        frames.give_back(page)
    assert frames.take(16) + frames.take(48) == list(range(64))


@pytest.mark.parametrize("window", [0, 512])
@pytest.mark.parametrize("restore", [False, True])
def test_a_chunk_is_one_run_on_fresh_and_recycled_pages(window: int, restore: bool) -> None:
    pool = PagePool([GroupSpec("g", window, 17)], PageSizes())
    for number in range(3):
        tokens = (number,) * 257
        (link,) = plan(OF.root, tokens[:-1]).chunks
        chain = (Node(Chunk(link.hash, link.parent, link.start, link.end)),) if restore else ()
        pool.reserve(key(number), Wanted(OF, tokens, 1, chain=chain), 0.0)
        if restore:
            (fill,) = pool.plan_restore(key(number), chain)
            assert pool.landed(key(number), fill) and pool.restored(key(number), 256) == 256
        pool.prepare(key(number), 257)
        pool.computed(key(number), 257)
        assert list(pool.job_pages(key(number)).tables["g"]) == list(range(17))
        pool.discard(key(number), 0.0)
