"""Let a request start or grow only if it can then reach its last reserved token without a preemption.

The worker's ledger normally ensures that, but it counts equal pages once, and vLLM may hold them twice. The budget
applies the same rules, those of `host.needs`, to the blocks that requests really have.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from segue.continuation.layout import OpaqueGroup
from segue_worker.engines.vllm.host.internals.names import require
from segue_worker.engines.vllm.host.needs import BlockNeeds, GroupNeeds
from segue_worker.engines.vllm.host.protocol import ModelDescription


class BlockBudget:
    """The blocks that the running requests may still take. Use it under the scheduler's lock.

    Attributes:
        needs: The limits of vLLM's cache groups.
    """

    def __init__(self, engine: Any, model: ModelDescription) -> None:
        self._scheduler = scheduler = engine.scheduler
        self._steps_in_flight: int = engine.batch_queue_size
        self._lookahead: int = self._steps_in_flight * scheduler.num_spec_tokens + scheduler.num_lookahead_tokens
        self._counted = self._owed = self._borrowed = 0  # The first running requests, and their sums.
        self._growing: dict[Any, int] = {}  # The `reserved_tokens` that requests are waiting for.
        # The scheduler looks up a request's prefix right after `fits` has, and gets the same result without the work.
        self._last_lookup: dict[Any, Any] = {}
        self._look_up = scheduler.kv_cache_manager.get_computed_blocks
        scheduler.kv_cache_manager.get_computed_blocks = self._look_up_once
        self._coordinator = scheduler.kv_cache_manager.coordinator
        require(self._coordinator, "remove_skipped_blocks")
        stored = {index: group for group in model.layout.groups for index in model.cache_groups[group.name]}
        self._managers = self._coordinator.single_type_managers
        measured = [self._measure(manager, stored.get(index)) for index, manager in enumerate(self._managers)]
        # Equal cache groups have equal block tables, so the first stands for all.
        self._groups = {measured.index(group): replace(group, count=n) for group, n in Counter(measured).items()}
        self._recurrent = {group.name for group in model.layout.groups if group.recurrent}
        self.needs = BlockNeeds(tuple(self._groups.values()), self._lookahead)

    def invalidate(self) -> None:
        """Record that the scheduler is about to change its running requests."""
        self._counted = self._owed = self._borrowed = 0
        self._last_lookup = {}

    def spare_blocks(self) -> int:
        """Return the free blocks that the running requests will not need for their reserved tokens."""
        return self._spare_after(0, 0)

    def fits(self, request: Any) -> bool:
        """Return whether a waiting request could start now and never cause a preemption."""
        if not self._scheduler.running:
            return True
        self._last_lookup = {request: self._look_up(request)}
        reused = self._last_lookup[request][0].blocks
        start = self._last_lookup[request][1]
        owed, borrowed = self._blocks_to_finish(request, start, request.reserved_tokens, reused)
        for index, group in self._groups.items():
            owed += group.count * self._managers[index]._get_num_evictable_blocks(reused[index])
        return self._spare_after(owed, borrowed) >= 0

    def grow(self, request: Any, tokens: int) -> None:
        """Raise a request's `reserved_tokens` to `tokens`, in the first call to `grant_growth` that has room."""
        self._growing[request] = tokens

    def grant_growth(self) -> None:
        """Extend the reservations that fit. Call this before each step is scheduled."""
        for request, tokens in list(self._growing.items()):
            if request.num_computed_tokens and not request.is_finished():
                owed, borrowed = self._of_running(request, tokens)
                old_owed, old_borrowed = self._of_running(request, request.reserved_tokens)
                more_owed = owed - old_owed
                more_borrowed = borrowed - old_borrowed
                if more_owed or more_borrowed:
                    if self._spare_after(more_owed, more_borrowed) < 0 and not self._is_deadlocked():
                        continue
                    self._owed, self._borrowed = self._owed + more_owed, self._borrowed + more_borrowed
            request.reserved_tokens = self._growing.pop(request)

    def all_held(self) -> bool:
        """Return whether no request can run until the worker grows or cancels one."""
        scheduler = self._scheduler
        running = self._scheduler.running
        if self._growing or not all(request.is_held for request in running):
            return False
        return len(running) in (scheduler.get_num_unfinished_requests(), scheduler.max_num_active_reqs)

    def free_skipped(self, request_ids: Iterable[str]) -> None:
        """Free the windows and states that a finished step has left, as the ledger assumes.

        vLLM does that only when it schedules a request again. That is too late for a request that is held, and for
        borrowed blocks, which a request that comes earlier in the next step may need.
        """
        for request in filter(None, map(self._scheduler.requests.get, request_ids)):
            if request.is_held or request.num_tokens <= request.input_tokens + 1:
                finished = max(0, request.num_computed_tokens - request.num_in_flight_tokens)
                self._coordinator.remove_skipped_blocks(request.request_id, finished, request.num_prompt_tokens)

    def _is_deadlocked(self) -> bool:
        """Return whether every request waits for growth that the worker believes it has. A preemption would be better.

        That takes a request which has missed its prefix, and has grown before the worker knew.
        """
        return all(request.is_held and request in self._growing for request in self._scheduler.running)

    def _look_up_once(self, request: Any, *limit: int | None) -> Any:
        found = self._last_lookup.pop(request, None)
        return found if found and limit in ((), (None,)) else self._look_up(request, *limit)

    def _spare_after(self, more_owed: int, more_borrowed: int) -> int:
        for request in self._scheduler.running[self._counted :]:  # Hundreds can start in one step.
            owed, borrowed = self._of_running(request, request.reserved_tokens)
            self._counted, self._owed, self._borrowed = self._counted + 1, self._owed + owed, self._borrowed + borrowed
        free: int = self._scheduler.kv_cache_manager.block_pool.get_num_free_blocks()
        return free - self._owed - more_owed - self.needs.headroom(self._borrowed + more_borrowed)

    def _of_running(self, request: Any, tokens: int) -> tuple[int, int]:
        tables = [manager.req_to_blocks[request.request_id] for manager in self._managers]
        finished = request.num_computed_tokens - request.num_in_flight_tokens
        return self._blocks_to_finish(request, finished, tokens, tables)

    def _blocks_to_finish(self, request: Any, start: int, tokens: int, tables: Sequence[Any]) -> tuple[int, int]:
        """Return a request's own blocks less those that it has, which can be negative, and its borrowed blocks."""
        end, prefilling = tokens - 1 + self._lookahead, start < request.num_tokens - 1  # The last is never computed.
        all_owed = all_borrowed = 0
        for index, group in self._groups.items():
            table = tables[index]
            own, borrowed = group.peak(start, end, prefilling=prefilling)
            if group.name in self._recurrent:
                first = group.first_block(start)
                held = [block for block in table[first:] if not block.is_null]
                unallocated = math.ceil(end / group.block_size) - first + group.scratch_blocks - len(held)
                # A block that has other users does not return to the pool when this request leaves it.
                owed = min(own - sum(block.ref_cnt <= 1 for block in held), unallocated)
            elif group.kept_tokens is None:
                owed = own - len(table)
            else:
                owed = own - len(table) + bisect.bisect_left(table, True, key=lambda block: not block.is_null)
            all_owed += group.count * max(owed, -borrowed)
            all_borrowed += group.count * borrowed
        return all_owed, all_borrowed

    def _measure(self, manager: Any, group: OpaqueGroup | None) -> GroupNeeds:
        """Find a cache group's limits. `group` is the layer group that stores it, or None for a ring buffer."""
        require(manager, "req_to_blocks", "_get_num_evictable_blocks")
        size: int = manager.block_size
        if group is None:
            return GroupNeeds("", 1, size, 0, 0, scratch_blocks=manager.max_admission_blocks_per_request or 1)
        if group.recurrent:
            drafts = manager.num_speculative_blocks
            return GroupNeeds(group.name, 1, size, 2, 1 + self._steps_in_flight, kept_tokens=1, scratch_blocks=drafts)
        if group.window is None:
            return GroupNeeds(group.name, 1, size)
        context: int = self._scheduler.max_model_len
        kept = context - manager.get_num_skipped_tokens(context)
        decode = math.ceil((kept + 1 + self._steps_in_flight + self._lookahead) / size) + 1
        # A prefill's share of the steps in flight can end within a block, which is the one more that it owns.
        headroom = self._steps_in_flight * self._scheduler.max_num_scheduled_tokens // size
        return GroupNeeds(group.name, 1, size, decode, decode + 1, kept, headroom)
