"""Prefixes shared between requests that meet on one worker: at once, at any boundary, and when the first gives up."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libs.continuation.chain import chunks_after
from libs.controller.catalog_facts import Chunk, Node
from libs.controller.protocol import AssignmentId
from libs.paging.admission import Wanted, _common
from libs.paging.eviction import EvictionReason
from libs.paging.pool import PagePool
from libs.paging.route import Continuation
from libs.paging.sizing import GroupSpec, PageSizes
from tests.libs.paging.pool_device import key

DOCUMENT = tuple(range(1_000))


def computed(pool: PagePool, number: int, tokens: tuple[int, ...], root: str = "11" * 32, budget: int = 1) -> int:
    """Runs an assignment to its end; returns how many tokens it began with."""
    made = pool.reserve(key(number), Wanted(Continuation("ff", root, ""), tokens, budget), float(number))
    pages = pool.job_pages(key(number))
    pages.begin()
    pages.prepare(len(tokens))
    pages.computed(len(tokens))
    for what in (*pool.progress(key(number)), *pool.release(key(number), float(number))):
        pool.settled(what, durable=True)
    return made.resident


def pool_of(*windows: int, pages: int = 400) -> PagePool:
    return PagePool([GroupSpec(f"w{window}", window, pages) for window in windows], PageSizes(16, 256, 2_048))


@pytest.mark.parametrize("windows", [(0,), (0, 512), (0, 100)])
@pytest.mark.parametrize("length", [255, 256, 257, 300, 512, 700, 1_024, 1_279])
def test_every_boundary_that_is_held_is_found(windows: tuple[int, ...], length: int) -> None:
    pool = pool_of(*windows)
    computed(pool, 1, DOCUMENT[:length] if length < 1_000 else tuple(range(length)))
    tokens = tuple(range(length))
    # The exact end, and a tail's length below it.
    assert pool.lookup(Continuation("ff", "11" * 32, ""), (*tokens, 1), length) == length
    last_tail = length // 16 * 16
    assert pool.lookup(Continuation("ff", "11" * 32, ""), (*tokens[:last_tail], 9, 9), length) == last_tail
    # The last chunk boundary always; earlier ones where the windows still reach.
    chunk = length // 256 * 256
    if chunk and chunk != last_tail:
        assert pool.lookup(Continuation("ff", "11" * 32, ""), (*tokens[: chunk + 3], 9), length) == chunk
    # Another tenant's root, another text: nothing.
    assert pool.lookup(Continuation("ff", "22" * 32, ""), tokens, length) == 0
    assert pool.lookup(Continuation("ff", "11" * 32, ""), tuple(reversed(tokens)), length) == 0


def test_a_hash_alone_proves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """With every chunk hashed alike, tokens still decide."""
    monkeypatch.setattr("libs.paging.pool.chunk_hashes", lambda root, tokens: ["ab" * 32] * (len(tokens) // 256))
    monkeypatch.setattr("libs.paging.residency.node_hash", lambda parent, tokens: "ab" * 32)
    pool = pool_of(0)
    computed(pool, 1, DOCUMENT[:512])
    assert computed(pool, 2, tuple(reversed(DOCUMENT))[:513]) == 0


def test_a_full_pool_evicts_the_longest_idle_first_and_says_why() -> None:
    pool = pool_of(0, pages=64)
    for number in range(1, 5):
        computed(pool, number, tuple(range(number * 1_000, number * 1_000 + 250)))
    assert pool.pages()["w0"].free == 0
    computed(pool, 9, (*range(1_000, 1_250), *range(12)))  # goes on with the oldest
    (evicted,) = [record for record in pool.evictions.recent if record.reason.value == "capacity"]
    assert (evicted.end, evicted.durable, evicted.pages) == (250, 240, 16)
    assert pool.lookup(Continuation("ff", "11" * 32, ""), tuple(range(2_000, 2_250)), 249) == 0
    assert pool.lookup(Continuation("ff", "11" * 32, ""), tuple(range(1_000, 1_250)), 249) > 0


def test_pending_checkpoints_block_eviction_only_while_their_pages_are_copied() -> None:
    pool = pool_of(0, pages=32)
    wanted = Wanted(Continuation("ff", "11" * 32, ""), DOCUMENT[:400], 1)
    pool.reserve(AssignmentId("dirty", 1), wanted, 1.0)
    pages = pool.job_pages(AssignmentId("dirty", 1))
    pages.begin()
    pages.prepare(400)
    pages.computed(400)
    ranges = (*pool.progress(AssignmentId("dirty", 1)), *pool.release(AssignmentId("dirty", 1), 2.0))
    assert [(what.start, what.end, what.tail) for what in ranges] == [(0, 256, False), (256, 400, True)]
    other = Wanted(Continuation("ff", "22" * 32, ""), DOCUMENT[:400], 1)
    lease = pool.lease(ranges[0])
    with pytest.raises(Exception, match="25 needed, 7 free, 0 evictable"):
        pool.reserve(AssignmentId("other", 1), other, 3.0)
    lease.release()
    assert pool.pages()["w0"].evictable == 25
    assert pool.reserve(AssignmentId("other", 1), other, 4.0).resident == 0
    assert pool.evictions.pages == {EvictionReason.PRESSURE: 25}
    assert pool.take_evicted() == list(ranges)
    assert pool.lease(ranges[1]) is None


def test_pages_behind_the_window_are_free_for_others_before_a_long_generation_ends() -> None:
    """Once the spares suffice for all that is left, what falls behind the window is not kept until the end."""
    pool = PagePool([GroupSpec("full", 0, 400), GroupSpec("w32", 32, 100)], PageSizes(16, 256, 64))
    tokens = DOCUMENT[:100]
    pool.reserve(key(1), Wanted(Continuation("ff", "11" * 32, ""), tokens, 4_000), 1.0)
    pages = pool.job_pages(key(1))
    pages.begin()
    end = known = len(tokens)
    seen = []
    while end < 4_099:
        end = min(end + 64, 4_099)
        pages.prepare(end)
        pages.computed(end)
        for what in pool.progress(key(1), (7,) * (end + 1 - known)):
            pool.settled(what, durable=True)
        known = end + 1
        pool.check_integrity()
        seen.append(pool.pages()["w32"].free)
    assert max(seen[:-16]) == seen[0], "spares are kept while there is more to come than spares"
    assert seen[-1] > seen[0] + 10, "most of the spares are free before the release"
    assert pool.evictions.pages[EvictionReason.WINDOW] > 0
    pool.release(key(1), 2.0)


def test_what_a_restore_brought_is_not_written_again_by_who_then_adopts_more() -> None:
    pool, of = PagePool([GroupSpec("full", 0, 400)], PageSizes(16, 256, 2_048)), Continuation("ff", "11" * 32, "")
    nodes = tuple(
        Node(Chunk(node.hash, node.parent, node.start, node.end)) for node in chunks_after(of.root, DOCUMENT[:512])
    )
    pool.reserve(key(1), Wanted(of, DOCUMENT, 1), 1.0)
    pages = pool.job_pages(key(1))
    pages.begin()
    assert pool.reserve(key(2), Wanted(of, DOCUMENT, 1, chain=nodes), 2.0).restore == nodes
    for fill in pool.plan_restore(key(2), nodes):
        assert pool.landed(key(2), fill)
    assert pool.restored(key(2), 512) == 512
    # The device is one iteration ahead of the news: nothing of this is offered yet.
    pages.prepare(800)
    pages.computed(800)
    assert pool.begin(key(2)).start == 800
    assert [(found.start, found.end) for found in pool.progress(key(2))] == [(512, 768)]
    pool.check_integrity()


def test_of_several_on_the_way_to_a_boundary_the_nearest_tells_when_it_is_there() -> None:
    pool = PagePool([GroupSpec("full", 0, 400)], PageSizes(16, 256, 2_048))
    of = Continuation("ff", "11" * 32, "")
    for number in (1, 2):
        pool.reserve(key(number), Wanted(of, (*DOCUMENT, number), 1), 1.0)
    pages = pool.job_pages(key(1))
    pages.begin()
    pages.prepare(600)
    pages.computed(600)
    found = {(one.end, one.remaining) for one in pool.inflight()}
    assert found == {(768, 168)}, "one entry a boundary, and none that is there"
    assert pool.awaits(key(2)) is not None and pool.awaits(key(1)) is None
    assert pool.awaits(key(2), without={key(1)}) is None


@given(st.lists(st.sampled_from("ab"), max_size=12), st.lists(st.sampled_from("ab"), max_size=12), st.integers(0, 12))
def test_the_common_part_of_two_chains(one: list[str], other: list[str], shared: int) -> None:
    """As hashes of a chain are: equal only where all before is."""

    def hashed(words: list[str]) -> list[str]:
        return ["".join(words[: index + 1]) for index in range(len(words))]

    mine, theirs = hashed(one), hashed(one[:shared] + other)
    expected = sum(1 for here, there in zip(mine, theirs, strict=False) if here == there)
    assert _common(mine, theirs) == _common(theirs, mine) == expected
