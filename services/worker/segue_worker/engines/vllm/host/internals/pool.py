"""vLLM's block pool and prefix cache, with Segue's page keys in place of vLLM's block hashes."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any

from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id, make_block_hash_with_group_id

from segue.token_ids import TokenIds
from segue_worker.engines.vllm.host.internals.names import patch, require
from segue_worker.engines.vllm.host.protocol import KEY_BYTES, ModelDescription, PageKeys, page_keys, stored_blocks

_OFFSET_BYTES = 4


class VllmBlockPool:
    """Implements `pages.BlockPool`.

    Cache groups may have blocks smaller than a page. A block's hash is therefore its page's key followed by the
    offset of the block's last token in the page.
    """

    def __init__(self, cache_manager: Any, page_size: int, model: ModelDescription) -> None:
        self._pool = cache_manager.block_pool
        require(
            self._pool, "hash_block_size", "get_cached_block", "get_new_blocks", "touch", "free_blocks", "evict_blocks"
        )
        require(self._pool.cached_block_hash_to_block, "get_one_block")
        self._page_size = page_size
        self._block_sizes: Sequence[int] = cache_manager.coordinator.group_block_sizes
        self._stored_offsets: dict[int, list[bytes]] = {}
        for group in model.layout.groups:
            for index in model.cache_groups[group.name]:
                stored = stored_blocks(group.window, self._page_size, self._block_sizes[index])
                self._stored_offsets[index] = self._offsets(self._block_sizes[index])[-stored:]
        self.size = len(self._pool.blocks)

    @property
    def free_blocks(self) -> int:
        return int(self._pool.get_num_free_blocks())

    def use_page_keys(
        self, request: Any, root: bytes, first_keys: Sequence[bytes] = (), tokens: Sequence[int] = ()
    ) -> None:
        """Make vLLM name a new request's blocks by Segue's page keys (`protocol.page_keys`), as the worker does.

        Args:
            request: vLLM's request, before it is scheduled.
            root: The parent of the first page's key.
            first_keys: The keys of the first pages, which need not be computed again.
            tokens: The ids to hash in place of the request's first ones. They tell images apart, whereas the request
                has the same placeholder for every image.
        """
        unit = self._pool.hash_block_size
        named = TokenIds(tokens)

        def new_hashes(request: Any) -> list[bytes]:
            known = request.block_hashes
            if request.num_tokens - len(known) * unit < self._page_size:  # vLLM asks after every token.
                return []
            parent = known[-1][:KEY_BYTES] if known else root
            start = len(known) * unit
            keys = page_keys(parent, named[start:] + request.all_token_ids[max(start, len(named)) :], self._page_size)
            return self._hashes(keys, unit)

        request.block_hashes[:] = self._hashes(first_keys, unit)
        patch(request, "_block_hasher", new_hashes)
        request.update_block_hashes()

    def keys_of(self, request: Any, pages: Mapping[str, Iterable[int]]) -> PageKeys:
        """Return the keys of a request's pages, which are given as indices by layer group name."""
        hashes = request.block_hashes
        step = self._page_size // self._pool.hash_block_size
        return {group: [hashes[index * step][:KEY_BYTES] for index in indices] for group, indices in pages.items()}

    def observe(self, on_cached: Callable[[int], None], on_evicting: Callable[[int], None]) -> None:
        """Report each block after it has entered the prefix cache, and just before it leaves.

        vLLM's KV events cannot do this. They name no block, arrive only after the next step, and copy every token.
        """
        insert = self._pool._insert_block_hash
        remove = self._pool._remove_cached_block_hashes

        def observed_insert(name: bytes, block: Any, num_tokens: int | None) -> None:
            insert(name, block, num_tokens)
            on_cached(block.block_id)

        def observed_remove(block: Any) -> Any:
            on_evicting(block.block_id)
            return remove(block)

        self._pool._insert_block_hash = observed_insert
        self._pool._remove_cached_block_hashes = observed_remove

    def evict_last(self, spared: Container[int]) -> None:
        """Make vLLM reuse a free block that is in `spared` at that moment only if it has no other."""
        queue = self._pool.free_block_queue
        require(queue, "popleft_n", "append_n", "num_free_blocks")
        pop = queue.popleft_n

        def pop_others_first(count: int) -> list[Any]:
            taken: list[Any] = []
            passed: list[Any] = []
            while (missing := count - len(taken)) and queue.num_free_blocks:
                for block in pop(min(missing, queue.num_free_blocks)):
                    (passed if block.block_id in spared else taken).append(block)
            queue.append_n(passed[missing:])
            return taken + passed[:missing]

        queue.popleft_n = pop_others_first

    def names(self, cache_group: int, key: bytes) -> list[tuple[int, bytes]]:
        return [(cache_group, key + offset) for offset in self._stored_offsets[cache_group]]

    def find(self, name: tuple[int, bytes]) -> int | None:
        cache_group, digest = name
        found = self._pool.get_cached_block(digest, [cache_group])
        return found[0].block_id if found else None

    def find_pages(self, cache_groups: Sequence[int], keys: Sequence[bytes]) -> list[int | None]:
        # vLLM appends the cache group to a hash, so all pages share the ends of their blocks' names.
        ends = [
            make_block_hash_with_group_id(end, index) for index in cache_groups for end in self._stored_offsets[index]
        ]
        found = map(self._pool.cached_block_hash_to_block.get_one_block, [key + end for key in keys for end in ends])
        return [block and block.block_id for block in found]

    def name_of(self, block: int) -> tuple[int, bytes] | None:
        packed = self._pool.blocks[block].block_hash
        return None if packed is None else (get_group_id(packed), get_block_hash(packed))

    def allocate(self, count: int) -> list[int]:
        return [block.block_id for block in self._pool.get_new_blocks(count)]

    def insert(self, name: tuple[int, bytes], block: int) -> None:
        cache_group, digest = name
        packed = make_block_hash_with_group_id(digest, cache_group)
        self._pool._insert_block_hash(packed, self._pool.blocks[block], num_tokens=None)

    def pin(self, blocks: Sequence[int]) -> None:
        self._pool.touch(list(map(self._pool.blocks.__getitem__, blocks)))

    def unpin(self, blocks: Sequence[int]) -> None:
        self._pool.free_blocks(map(self._pool.blocks.__getitem__, reversed(blocks)))

    def count_unused(self, blocks: Iterable[int]) -> int:
        return sum(not self._pool.blocks[block].ref_cnt for block in blocks)

    def evict(self, blocks: Iterable[int]) -> None:
        self._pool.evict_blocks(set(blocks))

    def evict_unused(self, blocks: Iterable[int]) -> None:
        self._pool.evict_blocks({block for block in blocks if not self._pool.blocks[block].ref_cnt})

    def _hashes(self, keys: Sequence[bytes], block_size: int) -> list[bytes]:
        offsets = self._offsets(block_size)
        return [key + offset for key in keys for offset in offsets]

    def _offsets(self, block_size: int) -> list[bytes]:
        return [last.to_bytes(_OFFSET_BYTES, "little") for last in range(block_size - 1, self._page_size, block_size)]
