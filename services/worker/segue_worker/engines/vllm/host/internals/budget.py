"""How many blocks a request can take from vLLM's pool, so that the scheduler starts only requests that can finish.

Full attention keeps every block. A sliding window frees the blocks that it has left. Recurrent state needs one block
for the last finished step and one for each step in flight, because a step that enters a new block copies the state
there. Speculation adds room for draft tokens to the first two, and a state for each draft token to the third.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from segue.continuation.layout import OpaqueGroup
from segue_worker.engines.vllm.host.internals.names import require
from segue_worker.engines.vllm.host.protocol import BlockNeeds, GroupNeeds, ModelDescription

# A job keeps this much of a shorter sliding window, so that a chunk is still whole for a while after its last token.
_MIN_WINDOW_CHUNKS = 2


@dataclass(frozen=True, slots=True)
class _CacheGroup:
    """One of vLLM's cache groups, and the most blocks that it holds for a request.

    Attributes:
        manager: Its `SingleTypeKVCacheManager`.
        prefill: The limit while a prefill step may be in flight.
        decode: The limit after that.
        scratch: Blocks that hold no position of the sequence, in addition to either limit.
        sparse: Whether its block table has gaps, and reuses positions.
    """

    manager: Any
    prefill: int
    decode: int
    scratch: int = 0
    sparse: bool = False


class BlockBudget:
    """The blocks that the running requests may still take. Use it under the scheduler's lock."""

    def __init__(self, engine: Any, model: ModelDescription) -> None:
        self._scheduler = scheduler = engine.scheduler
        self._model = model
        self._steps_in_flight: int = engine.batch_queue_size
        self._lookahead: int = self._steps_in_flight * scheduler.num_spec_tokens + scheduler.num_lookahead_tokens
        self._owed: list[int] = []  # By running request.
        # The scheduler looks up a request's prefix right after `fits` has, and gets the same result without the work.
        self._last_lookup: dict[Any, Any] = {}
        self._look_up = scheduler.kv_cache_manager.get_computed_blocks
        scheduler.kv_cache_manager.get_computed_blocks = self._look_up_once
        stored = {index: group for group in model.layout.groups for index in model.cache_groups[group.name]}
        managers = scheduler.kv_cache_manager.coordinator.single_type_managers
        self._groups = [self._measure(manager, stored.get(index)) for index, manager in enumerate(managers)]

    def needs(self) -> BlockNeeds:
        """Express the limits in pages, for the worker's ledger."""
        groups = {}
        for name, indices in self._model.cache_groups.items():
            members = [self._groups[index] for index in indices]
            blocks = sum(self._scheduler.block_size // group.manager.block_size for group in members)
            prefill, decode = sum(group.prefill for group in members), sum(group.decode for group in members)
            groups[name] = GroupNeeds(blocks, math.ceil(prefill / blocks), math.ceil(decode / blocks))
        return BlockNeeds(groups, sum(group.scratch for group in self._groups), self._lookahead)

    def invalidate(self) -> None:
        """Record that the scheduler is about to change its running requests."""
        self._owed.clear()
        self._last_lookup = {}

    def spare_blocks(self) -> int:
        """Return the free blocks that the running requests will not need, however long their answers get."""
        for request in self._scheduler.running[len(self._owed) :]:  # Hundreds can start in one step.
            tables = ((group, group.manager.req_to_blocks[request.request_id]) for group in self._groups)
            self._owed.append(sum(self._blocks_to_finish(request, group, table) for group, table in tables))
        return int(self._scheduler.kv_cache_manager.block_pool.get_num_free_blocks()) - sum(self._owed)

    def fits(self, request: Any) -> bool:
        """Return whether a waiting request could start now and never cause a preemption.

        The worker's ledger normally ensures this, but it counts equal pages once, and vLLM may hold them twice.
        """
        if not self._scheduler.running:
            return True
        self._last_lookup = {request: self._look_up(request)}
        reused = self._last_lookup[request][0].blocks
        needed: int = sum(
            self._blocks_to_finish(request, group, table) + group.manager._get_num_evictable_blocks(table)
            for group, table in zip(self._groups, reused, strict=True)
        )
        return needed <= self.spare_blocks()

    def _look_up_once(self, request: Any, *limit: int | None) -> Any:
        found = self._last_lookup.pop(request, None)
        return found if found and limit in ((), (None,)) else self._look_up(request, *limit)

    def _blocks_to_finish(self, request: Any, group: _CacheGroup, table: Sequence[Any]) -> int:
        size: int = group.manager.block_size
        tokens = request.num_prompt_tokens + request.max_tokens - 1 + self._lookahead  # The last is never computed.
        blocks: int = math.ceil(tokens / size)
        finished = request.num_computed_tokens - request.num_in_flight_tokens
        at_once = group.decode if finished >= request.num_tokens - 1 else group.prefill
        if not group.sparse:
            left_window = bisect.bisect_left(table, True, key=lambda block: not block.is_null)
            return max(0, min(blocks, left_window + at_once) - len(table))
        # The state that the next step starts from is in the first block that matters.
        start: int = finished if request.num_computed_tokens else len(table) * size
        first = max(0, start - 1) // size
        peak = min(blocks - first, at_once) + group.scratch
        held = [block for block in table[first:] if not block.is_null]
        # A block that has other users does not return to the pool when this request leaves it.
        returning: int = sum(block.ref_cnt <= 1 for block in held)
        return max(0, min(peak - returning, blocks - first + group.scratch - len(held)))

    def _measure(self, manager: Any, group: OpaqueGroup | None) -> _CacheGroup:
        """Find a cache group's limits. `group` is the layer group that stores it, or None for a ring buffer."""
        require(manager, "req_to_blocks", "_get_num_evictable_blocks")
        size: int = manager.block_size
        if group is None:
            return _CacheGroup(manager, 0, 0, scratch=manager.max_admission_blocks_per_request or 1, sparse=True)
        if group.recurrent:
            return _CacheGroup(manager, 1 + self._steps_in_flight, 2, manager.num_speculative_blocks, sparse=True)
        context: int = self._scheduler.max_model_len
        if group.window is None:
            return _CacheGroup(manager, math.ceil(context / size), math.ceil(context / size))
        extra = 0
        if group.window > self._scheduler.block_size:  # Otherwise only the end of each page is stored.
            extra = max(0, _MIN_WINDOW_CHUNKS * group.chunking.chunk_tokens - group.window)
        skipped = manager.get_num_skipped_tokens
        manager.get_num_skipped_tokens = lambda computed: max(0, skipped(computed) - extra)
        manager.max_admission_blocks_per_request += math.ceil(extra / size)
        prefill = manager.max_admission_blocks_per_request + math.ceil(self._lookahead / size)
        kept = context - manager.get_num_skipped_tokens(context) + 1 + self._steps_in_flight + self._lookahead
        return _CacheGroup(manager, prefill, min(prefill, math.ceil(kept / size) + 1))
