"""Let a request start or grow only if it can then reach its last reserved token without a preemption.

This runs in the host, the process with vLLM's scheduler, where `core.HostScheduler` calls it for each step. Each
request is a `JobRequest`, which stops at its `reserved_tokens` until the worker lets it grow.

The worker's ledger normally ensures that the reservations fit, but it counts equal pages once, and vLLM may hold them
twice. The budget applies the same rules, those of `host.block_usage`, to the blocks that requests really have:

    unreserved blocks = free blocks - blocks that the running requests have yet to allocate - headroom

The headroom is for transient blocks, which a sliding window takes only during a prefill step. All other
blocks of a request are its own blocks. `GroupUsage.peak` returns the most of each kind in one KV cache group.

A request is `at_reservation_limit` when it has generated all its reserved tokens. To be quick, the budget keeps sums
over the running requests, and it replaces vLLM's `get_computed_blocks` so that a prefix is not looked up twice.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from segue.continuation.layout import OpaqueGroup
from segue_worker.engines.vllm.host.block_usage import BlockUsage, GroupUsage
from segue_worker.engines.vllm.host.internals.names import require
from segue_worker.engines.vllm.host.protocol import ModelDescription


class BlockBudget:
    """The blocks that the running requests may still take. Use it under the scheduler's lock.

    Attributes:
        block_usage: The limits of vLLM's cache groups.
    """

    def __init__(self, engine: Any, model: ModelDescription) -> None:
        self._scheduler = scheduler = engine.scheduler
        self._steps_in_flight: int = engine.batch_queue_size
        # The positions beyond a request's last token that draft tokens can occupy.
        self._lookahead: int = self._steps_in_flight * scheduler.num_spec_tokens + scheduler.num_lookahead_tokens
        self._growing: dict[Any, int] = {}  # By request, the new `reserved_tokens` that it is waiting for.

        # Sums over the first `_counted` running requests. Hundreds can start in one step, so each is added only once.
        self._counted = 0
        self._to_allocate = 0
        self._transient = 0

        # The scheduler looks up a request's prefix right after `fits` has, and gets the same result without the work.
        self._last_lookup: dict[Any, Any] = {}
        self._look_up = scheduler.kv_cache_manager.get_computed_blocks
        scheduler.kv_cache_manager.get_computed_blocks = self._look_up_once

        self._coordinator = scheduler.kv_cache_manager.coordinator
        require(self._coordinator, "remove_skipped_blocks")
        self._managers = self._coordinator.single_type_managers  # One for each cache group.
        stored = {index: group for group in model.layout.groups for index in model.cache_groups[group.name]}
        measured = [self._measure(manager, stored.get(index)) for index, manager in enumerate(self._managers)]
        # Equal cache groups have equal block tables, so the first stands for all. The keys are indices of managers.
        self._groups = {measured.index(group): replace(group, count=n) for group, n in Counter(measured).items()}
        self._recurrent = {group.name for group in model.layout.groups if group.recurrent}
        self.block_usage = BlockUsage(tuple(self._groups.values()), self._lookahead)

    def invalidate(self) -> None:
        """Record that the scheduler is about to change its running requests."""
        self._counted = self._to_allocate = self._transient = 0
        self._last_lookup = {}

    def unreserved_blocks(self) -> int:
        """Return the free blocks that the running requests will not need for their reserved tokens."""
        return self._unreserved_after(more_to_allocate=0, more_transient=0)

    def fits(self, request: Any) -> bool:
        """Return whether a waiting request could start now and never cause a preemption."""
        if not self._scheduler.running:  # Waiting would free no block.
            return True
        hit = self._look_up(request)
        self._last_lookup = {request: hit}
        reused = hit[0].blocks  # By cache group.
        cached_tokens = hit[1]

        to_allocate, transient = self._blocks_to_finish(request, cached_tokens, request.reserved_tokens, reused)
        # Cached blocks that no request uses count as free now, but not once this request has started.
        for index, group in self._groups.items():
            to_allocate += group.count * self._managers[index]._get_num_evictable_blocks(reused[index])
        return self._unreserved_after(to_allocate, transient) >= 0

    def grow(self, request: Any, tokens: int) -> None:
        """Raise a request's `reserved_tokens` to `tokens`, in the first call to `grant_growth` in which that fits."""
        self._growing[request] = tokens

    def grant_growth(self) -> None:
        """Extend the reservations that fit. Call this before each step is scheduled."""
        for request, tokens in list(self._growing.items()):
            # A request that has not started is checked by `fits` later.
            is_running = request.num_computed_tokens and not request.is_finished()
            if not is_running or self._reserve_growth(request, tokens):
                request.reserved_tokens = self._growing.pop(request)

    def all_at_reservation_limit(self) -> bool:
        """Return whether no request can run until the worker grows or cancels one."""
        scheduler = self._scheduler
        running = scheduler.running
        if self._growing or not all(request.at_reservation_limit for request in running):
            return False
        # No other request can start either, if none is waiting or the batch is full.
        return len(running) in (scheduler.get_num_unfinished_requests(), scheduler.max_num_active_reqs)

    def free_skipped(self, request_ids: Iterable[str]) -> None:
        """Free the windows and states that a finished step has left behind, as the worker's ledger assumes.

        vLLM does that only when it schedules a request again. That is too late for a request that waits to grow, and
        for a prefill's transient blocks, which a request that comes earlier in the next step may need.
        """
        for request in filter(None, map(self._scheduler.requests.get, request_ids)):
            was_prefilling = request.num_tokens <= request.input_tokens + 1
            if request.at_reservation_limit or was_prefilling:
                finished = max(0, request.num_computed_tokens - request.num_in_flight_tokens)
                self._coordinator.remove_skipped_blocks(request.request_id, finished, request.num_prompt_tokens)

    def _reserve_growth(self, request: Any, tokens: int) -> bool:
        """Add the blocks for a running request's growth to the sums, or return False if they do not fit yet."""
        to_allocate, transient = self._blocks_of_running(request, tokens)
        old_to_allocate, old_transient = self._blocks_of_running(request, request.reserved_tokens)
        more_to_allocate = to_allocate - old_to_allocate
        more_transient = transient - old_transient
        if not more_to_allocate and not more_transient:
            return True

        if self._unreserved_after(more_to_allocate, more_transient) < 0 and not self._is_deadlocked():
            return False
        self._to_allocate += more_to_allocate
        self._transient += more_transient
        return True

    def _is_deadlocked(self) -> bool:
        """Return whether every request waits for growth that the worker has granted, but that does not fit.

        No block would ever become free, so an engine preemption is better. This can happen if a request has missed its
        cached prefix, and the worker has let it grow before learning of that.
        """
        return all(request.at_reservation_limit and request in self._growing for request in self._scheduler.running)

    def _look_up_once(self, request: Any, *limit: int | None) -> Any:
        """Replace vLLM's `get_computed_blocks`. Reuse the lookup of `fits`, unless the caller sets a limit."""
        found = self._last_lookup.pop(request, None)
        is_unlimited = limit in ((), (None,))
        return found if found and is_unlimited else self._look_up(request, *limit)

    def _unreserved_after(self, more_to_allocate: int, more_transient: int) -> int:
        """Return the unreserved blocks that would remain after a further reservation, which can be negative.

        This first brings the sums up to date, by adding the requests that have started since the last call.
        """
        for request in self._scheduler.running[self._counted :]:
            to_allocate, transient = self._blocks_of_running(request, request.reserved_tokens)
            self._counted += 1
            self._to_allocate += to_allocate
            self._transient += transient

        free: int = self._scheduler.kv_cache_manager.block_pool.get_num_free_blocks()
        headroom = self.block_usage.headroom(self._transient + more_transient)
        return free - self._to_allocate - more_to_allocate - headroom

    def _blocks_of_running(self, request: Any, tokens: int) -> tuple[int, int]:
        """Return `_blocks_to_finish` for a running request, from the end of its last finished step."""
        tables = [manager.req_to_blocks[request.request_id] for manager in self._managers]
        finished = request.num_computed_tokens - request.num_in_flight_tokens
        return self._blocks_to_finish(request, finished, tokens, tables)

    def _blocks_to_finish(self, request: Any, start: int, tokens: int, tables: Sequence[Any]) -> tuple[int, int]:
        """Count the blocks that a request needs to get from position `start` to a length of `tokens`.

        Args:
            request: A waiting or running request.
            start: The tokens whose KV cache is in place.
            tokens: The length that it will reach.
            tables: The blocks that it has or will reuse, by cache group.

        Returns:
            The own blocks that it has yet to allocate, and the most transient blocks that it takes. The first number
            is negative while it holds transient blocks, which would otherwise count twice.
        """
        end = tokens - 1 + self._lookahead  # The last token is sampled, but never computed.
        prefilling = start < request.num_tokens - 1
        total_to_allocate = 0
        total_transient = 0
        for index, group in self._groups.items():
            table = tables[index]
            own, transient = group.peak(start, end, prefilling=prefilling)
            if group.name in self._recurrent:
                # The request needs no more than its peak, and no more than the positions that have no block yet.
                first = group.first_block(start)
                held = [block for block in table[first:] if not block.is_null]
                unallocated = math.ceil(end / group.block_size) - first + group.scratch_blocks - len(held)
                # A block that has other users does not return to the pool when this request leaves it.
                unshared = sum(block.ref_cnt <= 1 for block in held)
                to_allocate = min(own - unshared, unallocated)
            elif group.kept_tokens is None:  # Full attention, or a ring buffer.
                to_allocate = own - len(table)
            else:  # A sliding window, whose table begins with null blocks in place of the freed ones.
                freed = bisect.bisect_left(table, True, key=lambda block: not block.is_null)
                to_allocate = own - (len(table) - freed)
            # The result is negative by at most the transient blocks, which the headroom already counts.
            total_to_allocate += group.count * max(to_allocate, -transient)
            total_transient += group.count * transient
        return total_to_allocate, total_transient

    def _measure(self, manager: Any, group: OpaqueGroup | None) -> GroupUsage:
        """Find a cache group's limits. `group` is the layer group that stores it, or None for a ring buffer."""
        require(manager, "req_to_blocks", "_get_num_evictable_blocks")
        size: int = manager.block_size
        if group is None:
            ring_blocks = manager.max_admission_blocks_per_request or 1
            return GroupUsage(
                name="", count=1, block_size=size, decode_blocks=0, prefill_blocks=0, scratch_blocks=ring_blocks
            )

        usage = GroupUsage(group.name, count=1, block_size=size)
        if group.recurrent:
            # The last finished state, and a new one for each step in flight. Of two decode steps, only one can enter
            # a new block.
            return replace(
                usage,
                decode_blocks=2,
                prefill_blocks=1 + self._steps_in_flight,
                kept_tokens=1,
                scratch_blocks=manager.num_speculative_blocks,
            )
        if group.window is None:
            return usage

        context: int = self._scheduler.max_model_len
        kept_tokens = context - manager.get_num_skipped_tokens(context)
        decode_tokens = kept_tokens + 1 + self._steps_in_flight + self._lookahead
        decode_blocks = math.ceil(decode_tokens / size) + 1  # The window can begin within a block.
        return replace(
            usage,
            decode_blocks=decode_blocks,
            prefill_blocks=decode_blocks + 1,  # A prefill's share of the steps in flight can end within a block.
            kept_tokens=kept_tokens,
            headroom_blocks=self._steps_in_flight * self._scheduler.max_num_scheduled_tokens // size,
        )
