"""When copies begin, on a pool that is as simple as possible. `test_server` uses vLLM's own."""

from collections import Counter
from collections.abc import Iterable, Sequence
from unittest.mock import Mock

from segue_worker.engines.vllm.host.pages import BlockName, Copy, PageCache
from segue_worker.engines.vllm.host.protocol import KEY_BYTES, Capture, Copied, Load, Pin


class Pool:
    """Has one block per page, and evicts nothing by itself."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.references: Counter[int] = Counter()
        self.cached: dict[BlockName, int] = {}

    def unreserved_blocks(self) -> int:
        return self.size - len(+self.references)

    def names(self, cache_groups: Sequence[int], keys: Sequence[bytes]) -> list[BlockName]:
        return [key + bytes([index]) for key in keys for index in cache_groups]

    def in_groups(self, cache_groups: Sequence[int], names: Iterable[BlockName]) -> list[BlockName]:
        return [name for name in names if name[-1] in cache_groups]

    def find(self, names: Iterable[BlockName]) -> list[int | None]:
        return list(map(self.cached.get, names))

    def names_of(self, blocks: Iterable[int]) -> list[BlockName | None]:
        return list(map({block: name for name, block in self.cached.items()}.get, blocks))

    def allocate(self, count: int) -> list[int]:
        blocks = list(range(len(self.references), len(self.references) + count))
        self.pin(blocks)
        return blocks

    def insert(self, name: BlockName, block: int) -> None:
        self.cached[name] = block
        self.on_cached(block, name)

    def pin(self, blocks: Sequence[int]) -> None:
        self.references.update(blocks)

    def unpin(self, blocks: Sequence[int]) -> None:
        self.references.subtract(blocks)

    def evict(self, blocks: Iterable[int]) -> None:
        self.cached = {name: block for name, block in self.cached.items() if block not in blocks}

    def count_unused(self, blocks: Iterable[int]) -> int:
        return sum(not self.references[block] for block in blocks)


def load(page: int) -> Load:
    return Load(id=page, job=1, pages={"full": [bytes([page])]}, offsets={})


def capture(page: int) -> Capture:
    return Capture(id=page, pages={"full": [bytes([page])]}, offsets={})


def begin(cache: PageCache, pool: Pool, *commands: Load | Capture) -> list[type]:
    for command in commands:
        cache.queue_copy(command)
    return [type(begun) for begun in cache.begin_copies(pool.unreserved_blocks)]


def with_loaded_pages(count: int) -> tuple[PageCache, Pool]:
    pool = Pool(size=100)
    cache = PageCache(pool, {"full": (0,)})
    pool.on_cached = cache.on_cached
    for page in range(count):
        begin(cache, pool, load(page))
        cache.finish_copy()
    return cache, pool


def test_a_load_waits_for_the_blocks_that_captures_have_pinned() -> None:
    cache, pool = with_loaded_pages(2)
    cache.release(1)
    pool.size = 2
    assert begin(cache, pool, capture(0), capture(1), load(2), load(3), load(4)) == [Copy, Copy]
    for expected in ([Copy], [Copy], [], [Copied]):  # The last load finds no block even when it is alone.
        assert cache.is_loading(1)
        cache.finish_copy()
        assert begin(cache, pool) == expected
    assert not cache.is_loading(1)


def test_only_one_capture_at_a_time_takes_blocks_that_running_jobs_need() -> None:
    cache, pool = with_loaded_pages(2)
    pool.size = 0
    assert begin(cache, pool, capture(0), capture(1)) == [Copy, Copy], "a job holds these blocks anyway"
    assert [cache.finish_copy().id for _ in range(2)] == [0, 1]
    cache.release(1)
    assert begin(cache, pool, capture(0), capture(1)) == [Copy]
    cache.finish_copy()
    assert begin(cache, pool) == [Copy]


def test_a_capture_of_blocks_in_use_does_not_count_the_running_jobs() -> None:
    cache, _ = with_loaded_pages(2)
    cache.queue_copy(capture(0))
    cache.queue_copy(capture(1))
    count_unreserved_blocks = Mock(return_value=100)
    assert [type(begun) for begun in cache.begin_copies(count_unreserved_blocks)] == [Copy, Copy]
    count_unreserved_blocks.assert_not_called()


def test_pins_are_compared_with_the_reusable_prefix_only_after_a_restore_or_a_gap() -> None:
    cache, pool = with_loaded_pages(3)
    cache.pin(Pin(2, {"full": [b"\0", b"\1", b"\2"]}))
    cache.pin(Pin(3, {"full": [b"\0", b"evicted", b"\2"]}))
    cache.unpin_unreusable(2, Mock(side_effect=AssertionError("a whole prefix was looked up again")))
    cache.release(2)
    for job in (1, 3):
        cache.unpin_unreusable(job, lambda: {0})
    assert +pool.references == {0: 2}


def test_a_failed_load_caches_and_holds_nothing() -> None:
    cache, pool = with_loaded_pages(0)
    assert begin(cache, pool, *map(load, range(20))) == [Copy] * 16  # No more copies are started at a time.
    assert [cache.finish_copy("Xid 79") for _ in range(16)] == [Copied(page, (), "Xid 79") for page in range(16)]
    assert not pool.cached and pool.unreserved_blocks() == 100


def test_a_job_cannot_discard_a_page_that_another_has_pinned_or_kept() -> None:
    pool = Pool(size=100)
    cache = PageCache(pool, {"window": (0,)})
    pool.cached = {key + b"\0": block for block, key in enumerate((b"pinned", b"kept", b"neither"))}
    cache.pin(Pin(1, {"window": [b"pinned"]}))
    cache.release(1)
    cache.keep({"window": [b"kept", b"absent"]})
    cache.discard({"window": [b"pinned", b"kept", b"neither", b"absent"]})
    assert list(pool.cached) == [b"pinned\0", b"kept\0"] and not +pool.references


def test_a_jobs_latest_window_is_evicted_last_until_it_loses_a_block_or_the_job_is_released() -> None:
    pool = Pool(size=100)
    cache = PageCache(pool, {"window": (0,)})
    pool.cached = {bytes([block, 0]): block for block in range(6)}
    for job, blocks in ((1, (0, 1)), (1, (1, 2, 9)), (2, (3, 4))):
        cache.defer_eviction(job, {"window": [bytes([block]) for block in blocks]})
    assert cache.evicted_last == {1: 1, 2: 1, 3: 2, 4: 2} and not +pool.references  # Jobs by block. 9 is not cached.
    cache.on_evicting(3, bytes([3, 0]))
    assert cache.evicted_last == {1: 1, 2: 1}
    cache.pin_blocks(1, [5])
    pool.unpin = Mock(wraps=pool.unpin)
    cache.release(1)
    pool.unpin.assert_called_once_with([1, 2, 5])  # The last block is evicted first.
    assert not cache.evicted_last and not +pool.references


def test_a_page_is_reported_as_cached_only_while_all_its_blocks_are_filled() -> None:
    pool = Pool(size=100)
    cache = PageCache(pool, {"full": (0,), "window": (1, 2)})
    pool.on_cached = cache.on_cached
    keys = [bytes([page]) * KEY_BYTES for page in range(3)]
    names = pool.names((0, 1, 2), keys)
    for block, name in enumerate(names[:-1]):  # The last page lacks a block of its window.
        pool.insert(name, block)
    assert cache.take_changes() == ({}, {})

    cache.on_filled(cache.take_unfilled())
    assert cache.take_changes() == ({"full": keys, "window": keys[:2]}, {"window": keys[2:]})

    cache.on_evicting(4, names[4])
    pool.evict([4])
    assert cache.take_changes() == ({}, {"window": [keys[1]]})


def test_the_lookups_for_a_prompt_and_its_capture_do_not_grow_with_their_pages() -> None:
    def count_pool_calls(pages: int) -> int:
        pool = Pool(size=1_000)
        counted = Mock(wraps=pool)
        cache = PageCache(counted, {"full": (0,)})
        pool.on_cached = cache.on_cached
        keys = [page.to_bytes(KEY_BYTES) for page in range(pages)]
        for block, name in enumerate(pool.names((0,), keys)):
            pool.insert(name, block)
        cache.on_filled(cache.take_unfilled())
        assert cache.take_changes() == ({"full": keys}, {})
        assert begin(cache, pool, Capture(0, {"full": keys}, offsets={})) == [Copy]
        cache.finish_copy()
        return len(counted.mock_calls)

    assert count_pool_calls(500) == count_pool_calls(5)
