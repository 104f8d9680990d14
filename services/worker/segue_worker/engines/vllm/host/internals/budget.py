"""Let a request start or grow only if it can then reach its last reserved token without a preemption.

The worker's ledger normally ensures that the reservations fit, but it counts equal pages once, and vLLM may hold them
twice. The budget applies the same rules, those of `host.block_usage`, to the blocks that requests really have:

    unreserved blocks = free blocks - blocks that the running requests have yet to allocate - headroom

Counting that visits every running request. So the budget also keeps an upper bound of the last two terms, which stays
valid while requests advance and end. It counts again only when a request does not fit under that bound.

The host makes these calls:

    request_growth   when the worker has raised a reservation
    invalidate       before requests advance or end, which makes the budget's cached sums stale
    grant_growth     before each step is scheduled
    fits             for each waiting request that vLLM is about to start
    free_skipped     after each step

vLLM's `num_computed_tokens` already includes the tokens of the steps in flight.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from segue.continuation.layout import OpaqueGroup
from segue_worker.engines.vllm.host.block_usage import BlockUsage, GroupUsage
from segue_worker.engines.vllm.host.internals.names import require
from segue_worker.engines.vllm.host.protocol import ModelDescription


class _Need(NamedTuple):
    """The blocks that some requests need to reach their last reserved tokens.

    Attributes:
        to_allocate: The own blocks that they have yet to allocate. This is negative while they hold transient blocks.
            Take a request with 5 own and 7 transient blocks, which holds 9 during a step. It has -4 to allocate: the
            headroom counts all 7, but 4 of them have already left the free blocks, and must not be subtracted twice.
        transient: The sum of their peaks of transient blocks.
        bound: The most that the other two can add up to, now or after any later step.
    """

    to_allocate: int = 0
    transient: int = 0
    bound: int = 0

    def plus(self, other: _Need) -> _Need:
        return _Need(self.to_allocate + other.to_allocate, self.transient + other.transient, self.bound + other.bound)


class BlockBudget:
    """The blocks that the running requests may still take. Use it under the scheduler's lock.

    Attributes:
        block_usage: The limits of vLLM's cache groups.
    """

    def __init__(self, engine: Any, model: ModelDescription) -> None:
        scheduler = engine.scheduler
        self._scheduler = scheduler
        self._steps_in_flight: int = engine.batch_queue_size
        # The positions beyond a request's last token that draft tokens can occupy.
        self._lookahead_tokens: int = self._steps_in_flight * scheduler.num_spec_tokens + scheduler.num_lookahead_tokens
        self._pending_growth: dict[Any, int] = {}  # By request, the new `reserved_tokens` that it is waiting for.

        # The sum of `_blocks_to_finish` over the first `_summed_requests` of the running requests. Hundreds can start
        # in one step, and vLLM appends each to its list, so only the new ones have to be added.
        self._summed_requests = 0
        self._sum = _Need()
        # The `bound` of the latest count, plus that of each start and growth since. It is infinite if it is not known.
        self._bound = math.inf

        # The scheduler looks up a request's cached prefix right after `fits` has done so. To save that second lookup,
        # vLLM's method is replaced by one that returns the result of the first.
        self._last_lookup: dict[Any, Any] = {}  # By request. It has at most one entry.
        self._vllm_get_computed_blocks = scheduler.kv_cache_manager.get_computed_blocks
        scheduler.kv_cache_manager.get_computed_blocks = self._get_computed_blocks

        self._coordinator = scheduler.kv_cache_manager.coordinator
        require(self._coordinator, "remove_skipped_blocks")
        self._managers = self._coordinator.single_type_managers  # One for each cache group.
        layer_groups = {index: group for group in model.layout.groups for index in model.cache_groups[group.name]}
        usages = [self._usage_of(manager, layer_groups.get(index)) for index, manager in enumerate(self._managers)]
        # Equal cache groups have equal block tables, so the first stands for all. For example, the usages
        # [full, window, window] become {0: full with a count of 1, 1: window with a count of 2}.
        self._usage_by_group = {
            usages.index(usage): replace(usage, count=count) for usage, count in Counter(usages).items()
        }
        self._recurrent_names = {group.name for group in model.layout.groups if group.recurrent}
        self._frees_behind = any(usage.kept_tokens is not None for usage in usages)
        self.block_usage = BlockUsage(tuple(self._usage_by_group.values()), self._lookahead_tokens)

    def invalidate(self) -> None:
        """Record that the scheduler is about to change its running requests."""
        self._summed_requests = 0
        self._sum = _Need()
        self._last_lookup = {}

    def unreserved_blocks(self) -> int:
        """Return the free blocks that the running requests will not need for their reserved tokens."""
        return self._unreserved_after(_Need())

    def fits(self, request: Any) -> bool:
        """Return whether a waiting request could start now and never cause a preemption."""
        if not self._scheduler.running:  # Waiting would free no block.
            self._bound = math.inf
            return True
        lookup = self._vllm_get_computed_blocks(request)
        self._last_lookup = {request: lookup}
        cached_blocks, cached_tokens = lookup[:2]
        reused = cached_blocks.blocks  # By cache group.

        need = self._blocks_to_finish(request, cached_tokens, request.reserved_tokens, reused)
        # Cached blocks that no request uses count as free now, but not once this request has started.
        evictable = 0
        for index, usage in self._usage_by_group.items():
            evictable += usage.count * self._managers[index]._get_num_evictable_blocks(reused[index])
        if not self._has_room(need.plus(_Need(to_allocate=evictable))):
            return False
        self._bound += need.bound
        return True

    def request_growth(self, request: Any, length: int) -> None:
        """Ask for a request's `reserved_tokens` to become `length`. `grant_growth` sets it as soon as that fits."""
        self._pending_growth[request] = length

    def grant_growth(self) -> None:
        """Extend the reservations that fit. Call this before each step is scheduled."""
        for request, length in list(self._pending_growth.items()):
            # A request that has not started is checked by `fits` later.
            is_running = request.num_computed_tokens > 0 and not request.is_finished()
            if not is_running or self._reserve_growth(request, length):
                request.reserved_tokens = self._pending_growth.pop(request)

    def all_at_reservation_limit(self) -> bool:
        """Return whether no request can run until the worker grows or cancels one."""
        scheduler = self._scheduler
        running = scheduler.running
        if self._pending_growth or not all(request.at_reservation_limit for request in running):
            return False
        none_is_waiting: bool = len(running) == scheduler.get_num_unfinished_requests()
        batch_is_full: bool = len(running) == scheduler.max_num_active_reqs
        return none_is_waiting or batch_is_full

    def free_skipped(self, request_ids: Iterable[str]) -> None:
        """Free the windows and states that a finished step has left behind, as the worker's ledger assumes.

        vLLM does that only when it schedules a request again. That is too late for a request that waits to grow, and
        for a prefill's transient blocks, which a request that comes earlier in the next step may need.
        """
        if not self._frees_behind:
            return
        for request in filter(None, map(self._scheduler.requests.get, request_ids)):  # vLLM has dropped finished ones.
            # The last step of a prefill adds the first output token.
            is_decoding_freely = request.input_tokens + 1 < request.num_tokens < request.reserved_tokens
            if not is_decoding_freely:
                finished = max(0, request.num_computed_tokens - request.num_in_flight_tokens)
                self._coordinator.remove_skipped_blocks(request.request_id, finished, request.num_prompt_tokens)

    def _reserve_growth(self, request: Any, length: int) -> bool:
        """Add the blocks for a running request's growth to the sums, or return False if they do not fit yet."""
        new = self._blocks_of_running(request, length)
        old = self._blocks_of_running(request, request.reserved_tokens)
        more = _Need(new.to_allocate - old.to_allocate, new.transient - old.transient, new.bound - old.bound)
        needs_blocks = more.to_allocate or more.transient
        if needs_blocks and not self._has_room(more) and not self._is_deadlocked():
            return False
        self._bound += more.bound
        if self._summed_requests:  # No request starts before the growth, so the sum has either all or none.
            self._sum = self._sum.plus(more)
        return True

    def _is_deadlocked(self) -> bool:
        """Return whether every request waits for growth that the worker has granted, but that does not fit.

        No block would ever become free, so an engine preemption is better. This can happen if a request has missed its
        cached prefix, and the worker has let it grow before learning of that.
        """
        return all(
            request.at_reservation_limit and request in self._pending_growth for request in self._scheduler.running
        )

    def _get_computed_blocks(self, request: Any, *limit: int | None) -> Any:
        """Stand in for vLLM's `get_computed_blocks`, and reuse the lookup of `fits` if possible.

        That lookup had no limit, so it does not serve a caller that passes one as a further argument.
        """
        found = self._last_lookup.pop(request, None)
        is_unlimited = not limit or limit == (None,)
        return found if found and is_unlimited else self._vllm_get_computed_blocks(request, *limit)

    def _has_room(self, more: _Need) -> bool:
        """Return whether a further reservation fits."""
        if self._bound + more.to_allocate + more.transient <= self._free_blocks():
            return True
        return self._unreserved_after(more) >= 0

    def _unreserved_after(self, more: _Need) -> int:
        """Return the unreserved blocks that would remain after a further reservation, which can be negative.

        This first brings the sum up to date, by adding the requests that have started since the last call.
        """
        for request in self._scheduler.running[self._summed_requests :]:
            self._sum = self._sum.plus(self._blocks_of_running(request, request.reserved_tokens))
            self._summed_requests += 1
        self._bound = self._sum.bound

        total = self._sum.plus(more)
        return self._free_blocks() - total.to_allocate - self.block_usage.headroom(total.transient)

    def _free_blocks(self) -> int:
        return int(self._scheduler.kv_cache_manager.block_pool.get_num_free_blocks())

    def _blocks_of_running(self, request: Any, length: int) -> _Need:
        """Return `_blocks_to_finish` for a running request, from the end of its last finished step."""
        tables = [manager.req_to_blocks[request.request_id] for manager in self._managers]
        finished = request.num_computed_tokens - request.num_in_flight_tokens
        return self._blocks_to_finish(request, finished, length, tables)

    def _blocks_to_finish(self, request: Any, start: int, length: int, tables: Sequence[Any]) -> _Need:
        """Count the blocks that a request needs to get from position `start` to `length` tokens.

        Args:
            request: A waiting or running request.
            start: The tokens whose KV cache is in place.
            length: The length that it will reach, input plus output.
            tables: The blocks that it has or will reuse, by cache group.
        """
        end = length - 1 + self._lookahead_tokens  # The last token is sampled, but never computed.
        prefilling = start < request.num_tokens - 1
        total_to_allocate = 0
        total_transient = 0
        total_bound = 0
        for index, usage in self._usage_by_group.items():
            table = tables[index]
            own, transient = usage.peak(start, end, prefilling=prefilling)
            if usage.name in self._recurrent_names:
                to_allocate = _states_to_allocate(usage, table, start, end, own)
            elif usage.kept_tokens is None:  # Full attention, or a ring buffer.
                to_allocate = own - len(table)
            else:  # A sliding window, whose table begins with null blocks in place of the freed ones.
                freed = bisect.bisect_left(table, True, key=lambda block: not block.is_null)
                to_allocate = own - (len(table) - freed)
            # Only blocks that the headroom counts can be given back, so the lower limit is `-transient`.
            total_to_allocate += usage.count * max(to_allocate, -transient)
            total_transient += usage.count * transient
            # A window or a state gives blocks back, and may then need all of its own blocks anew.
            total_bound += usage.count * (max(to_allocate, 0) if usage.kept_tokens is None else own + transient)
        return _Need(total_to_allocate, total_transient, total_bound)

    def _usage_of(self, manager: Any, layer_group: OpaqueGroup | None) -> GroupUsage:
        """Derive a cache group's limits from its manager. `layer_group` stores it, and is None for a ring buffer."""
        require(manager, "req_to_blocks", "_get_num_evictable_blocks")
        size: int = manager.block_size
        if layer_group is None:
            ring_blocks = manager.max_admission_blocks_per_request or 1
            return GroupUsage(
                name="", count=1, block_size=size, decode_blocks=0, prefill_blocks=0, scratch_blocks=ring_blocks
            )

        usage = GroupUsage(layer_group.name, count=1, block_size=size)
        if layer_group.recurrent:
            # The last finished state, and a new one for each step in flight. Of two decode steps, only one can enter
            # a new block.
            return replace(
                usage,
                decode_blocks=2,
                prefill_blocks=1 + self._steps_in_flight,
                kept_tokens=1,
                scratch_blocks=manager.num_speculative_blocks,
            )
        if layer_group.window is None:  # Full attention.
            return usage

        # A sliding window. vLLM tells how many tokens lie behind the window of the longest sequence.
        context: int = self._scheduler.max_model_len
        kept_tokens = context - manager.get_num_skipped_tokens(context)
        # A decoding request has its window, its latest token, one token for each step in flight, and its draft tokens.
        decode_tokens = kept_tokens + 1 + self._steps_in_flight + self._lookahead_tokens
        decode_blocks = math.ceil(decode_tokens / size) + 1  # The window can begin within a block.
        return replace(
            usage,
            decode_blocks=decode_blocks,
            prefill_blocks=decode_blocks + 1,  # A prefill's share of the steps in flight can end within a block.
            kept_tokens=kept_tokens,
            headroom_blocks=self._steps_in_flight * self._scheduler.max_num_scheduled_tokens // size,
        )


def _states_to_allocate(usage: GroupUsage, table: Sequence[Any], start: int, end: int, own: int) -> int:
    """Return the blocks that a request has yet to allocate in a recurrent cache group, where its peak is `own`.

    `table` has a null block for each position without a state. The result is the lower of two bounds.
    """
    first = usage.first_block(start)
    occupied = [block for block in table[first:] if not block.is_null]
    # The request needs no more than its peak. It gives back each old state as it moves on, but a block that has other
    # users does not return to the pool, and so does not make up for a new one.
    unshared = sum(block.ref_cnt <= 1 for block in occupied)
    # It also needs no more than one block for each remaining place in its table that has none.
    unallocated = math.ceil(end / usage.block_size) - first + usage.scratch_blocks - len(occupied)
    return min(own - unshared, unallocated)
