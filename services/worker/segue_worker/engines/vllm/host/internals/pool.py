"""vLLM's block pool and prefix cache, with Segue's page keys in place of vLLM's block hashes.

The worker names each page by a key (`protocol.page_keys`). vLLM hashes blocks, and a cache group's blocks can be
smaller than a page. So a block's hash is its page's key, followed by the offset of the block's last token in the page.
For a page of 64 tokens with the key K:

    blocks of 64 tokens   |              K + 63               |
    blocks of 16 tokens   | K + 15 | K + 31 | K + 47 | K + 63 |

Use the pool under the scheduler's lock. `observe` and `evict_last` patch it, once at startup.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from vllm.v1.core.kv_cache_utils import make_block_hash_with_group_id

from segue.token_ids import TokenIds
from segue_worker.engines.vllm.host.internals.names import patch, require
from segue_worker.engines.vllm.host.protocol import KEY_BYTES, ModelDescription, PageKeys, page_keys, stored_blocks

_OFFSET_BYTES = 4


class VllmBlockPool:
    """Implements `pages.BlockPool`, which documents the methods from `names` on. `size` counts all blocks."""

    def __init__(self, cache_manager: Any, page_size: int, model: ModelDescription) -> None:
        self._pool = cache_manager.block_pool
        require(self._pool, "hash_block_size", "get_new_blocks", "touch", "free_blocks", "evict_blocks")
        require(self._pool.cached_block_hash_to_block, "get_one_block")
        self._page_size = page_size
        self._block_sizes: Sequence[int] = cache_manager.coordinator.group_block_sizes
        # By cache group, what follows a page's key in the names of its stored blocks. With a sliding window that is
        # shorter than a page, only the last blocks of a page are stored.
        self._name_ends: dict[int, list[bytes]] = {}
        for group in model.layout.groups:
            for index in model.cache_groups[group.name]:
                stored = stored_blocks(group.window, self._page_size, self._block_sizes[index])
                offsets = self._offsets(self._block_sizes[index])[-stored:]
                self._name_ends[index] = [make_block_hash_with_group_id(offset, index) for offset in offsets]
        self._group_suffixes = {index: make_block_hash_with_group_id(b"", index) for index in self._name_ends}
        self._hash_offsets = self._offsets(self._pool.hash_block_size)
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
        tokens_per_hash = self._pool.hash_block_size
        input_ids = TokenIds(tokens)
        input_length = len(input_ids)
        # vLLM changes both lists only in place. A reference to the request would make a cycle.
        hashes = request.block_hashes
        all_tokens = request._all_token_ids

        def hash_new_pages() -> None:
            """Add the hashes of the pages that the request has completed. vLLM calls this after every token."""
            start = len(hashes) * tokens_per_hash
            if len(all_tokens) - start < self._page_size:
                return
            parent = hashes[-1][:KEY_BYTES] if hashes else root
            unhashed = all_tokens[max(start, input_length) :]
            if start < input_length:
                unhashed = input_ids[start:] + unhashed
            hashes.extend(self._hashes(page_keys(parent, unhashed, self._page_size)))

        hashes[:] = self._hashes(first_keys)
        patch(request, "update_block_hashes", hash_new_pages)
        request.update_block_hashes()

    def keys_of(self, request: Any, pages: Mapping[str, Iterable[int]]) -> PageKeys:
        """Return the keys of a request's pages, which are given as indices by layer group name."""
        hashes = request.block_hashes
        step = self._page_size // self._pool.hash_block_size  # Hashes per page, which all begin with the page's key.
        return {group: [hashes[index * step][:KEY_BYTES] for index in indices] for group, indices in pages.items()}

    def observe(
        self, on_cached: Callable[[int, bytes], None], on_evicting: Callable[[int, bytes | None], None]
    ) -> None:
        """Report each block and its name after it has entered the prefix cache, and just before it leaves.

        vLLM's KV events cannot do this. They name no block, arrive only after the next step, and copy every token.
        """
        insert = self._pool._insert_block_hash
        remove = self._pool._remove_cached_block_hashes

        def observed_insert(name: bytes, block: Any, num_tokens: int | None) -> None:
            insert(name, block, num_tokens)
            on_cached(block.block_id, block.block_hash)

        def observed_remove(block: Any) -> Any:
            on_evicting(block.block_id, block.block_hash)
            return remove(block)

        self._pool._insert_block_hash = observed_insert
        self._pool._remove_cached_block_hashes = observed_remove

    def evict_last(self, protected: Collection[int]) -> None:
        """Make vLLM reuse a free block that is in `protected` only if it has no other. The container may change."""
        queue = self._pool.free_block_queue
        require(queue, "popleft_n", "append_n", "num_free_blocks")
        pop: Callable[[int], list[Any]] = queue.popleft_n

        def pop_others_first(count: int) -> list[Any]:
            if not protected:
                return pop(count)
            taken: list[Any] = []
            skipped: list[Any] = []
            while (missing := count - len(taken)) and queue.num_free_blocks:
                for block in pop(min(missing, queue.num_free_blocks)):
                    if block.block_id in protected:
                        skipped.append(block)
                    else:
                        taken.append(block)
            # Protected blocks make up for any that are still missing. The rest go to the end of the queue.
            queue.append_n(skipped[missing:])
            return taken + skipped[:missing]

        queue.popleft_n = pop_others_first

    def names(self, cache_groups: Sequence[int], keys: Sequence[bytes]) -> list[bytes]:
        ends = [end for index in cache_groups for end in self._name_ends[index]]
        return [key + end for key in keys for end in ends]

    def in_groups(self, cache_groups: Sequence[int], names: Iterable[bytes]) -> list[bytes]:
        suffixes = tuple(map(self._group_suffixes.__getitem__, cache_groups))
        return [name for name in names if name.endswith(suffixes)]

    def find(self, names: Iterable[bytes]) -> list[int | None]:
        get_block = self._pool.cached_block_hash_to_block.get_one_block
        return [block and block.block_id for block in map(get_block, names)]  # A block that is not cached stays None.

    def names_of(self, blocks: Iterable[int]) -> list[bytes | None]:
        return [block.block_hash for block in map(self._pool.blocks.__getitem__, blocks)]

    def allocate(self, count: int) -> list[int]:
        return [block.block_id for block in self._pool.get_new_blocks(count)]

    def insert(self, name: bytes, block: int) -> None:
        self._pool._insert_block_hash(name, self._pool.blocks[block], num_tokens=None)

    def pin(self, blocks: Sequence[int]) -> None:
        self._pool.touch(list(map(self._pool.blocks.__getitem__, blocks)))

    def unpin(self, blocks: Sequence[int]) -> None:
        # vLLM evicts blocks in the order in which they were freed, and the last of `blocks` must be evicted first.
        self._pool.free_blocks(map(self._pool.blocks.__getitem__, reversed(blocks)))

    def count_unused(self, blocks: Iterable[int]) -> int:
        return sum(not self._pool.blocks[block].ref_cnt for block in blocks)

    def evict(self, blocks: Iterable[int]) -> None:
        self._pool.evict_blocks(set(blocks))

    def evict_unused(self, blocks: Iterable[int]) -> None:
        self._pool.evict_blocks({block for block in blocks if not self._pool.blocks[block].ref_cnt})

    def _hashes(self, keys: Sequence[bytes]) -> list[bytes]:
        return [key + offset for key in keys for offset in self._hash_offsets]

    def _offsets(self, block_size: int) -> list[bytes]:
        """Return the encoded offset of each block's last token in a page: 15, 31, 47 and 63 in the module's example."""
        return [last.to_bytes(_OFFSET_BYTES, "little") for last in range(block_size - 1, self._page_size, block_size)]
