"""vLLM's engine core, its scheduler and its block pool."""

from __future__ import annotations

import bisect
import math
import multiprocessing.connection
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, NoReturn

from vllm.config import KVTransferConfig as KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, SupportsHMA
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id, make_block_hash_with_group_id
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor import Executor
from vllm.v1.request import RequestStatus

from segue_worker.engines.vllm.host.internals.names import overrides
from segue_worker.engines.vllm.host.internals.requests import has_tokens
from segue_worker.engines.vllm.host.protocol import (
    KEY_BYTES,
    MIN_WINDOW_TOKENS,
    HostStartError,
    ModelDescription,
    Ready,
    page_keys,
)


@overrides()
class PassiveConnector(KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    """A KV connector that takes no part in steps, and so works with full CUDA graphs."""

    def _ignore(self, *args: Any, **kwargs: Any) -> None:
        pass

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = update_state_after_alloc = _ignore

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        return KVConnectorMetadata()

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return False, None


def watch_ranks() -> NoReturn:
    """Raise when a rank's process exits. vLLM can miss that during start-up, and later takes seconds to act on it."""
    ranks: set[Any] = set()
    while not multiprocessing.connection.wait([rank.sentinel for rank in ranks], timeout=1.0):
        ranks.update(child for child in multiprocessing.active_children() if child.name.startswith("VllmWorker"))
    raise ChildProcessError("a vLLM rank has exited")


class Rows(NamedTuple):
    """The token positions [start, end) that a step computes for a job."""

    job: int
    start: int
    end: int


class StepOutput(NamedTuple):
    """What a step did for a job. `raw` is vLLM's `EngineCoreOutput`."""

    job: int
    has_tokens: bool
    finished: bool
    raw: Any


class Core:
    """vLLM's engine core, run in this process. A request's id is its job's id in decimal."""

    def __init__(self, config: Any) -> None:
        self.config = config
        self.engine = EngineCore(config, Executor.get_class(config), log_stats=False)
        if not config.cache_config.enable_prefix_caching:
            raise HostStartError(
                "vLLM cannot cache prefixes of this model, which Segue depends on: choose another model"
            )
        self._scheduler = self.engine.scheduler
        self._managers = self._scheduler.kv_cache_manager.coordinator.single_type_managers  # One per cache group.
        self.connector = self._scheduler.connector
        self.page_size: int = self._scheduler.block_size
        self.rank_count: int = config.parallel_config.world_size
        self.pool = VllmBlockPool(self._scheduler)
        self.preemptions = 0
        # The blocks that each running request may still take. Cleared whenever the scheduler changes those requests.
        self._owed: list[int] = []
        # A connector can also delay a request, but vLLM ignores that if the request asks for prompt logprobs.
        is_ready = self._scheduler._handle_blocked_waiting_request
        self._scheduler._handle_blocked_waiting_request = lambda request: is_ready(request) and self._fits(request)
        for manager in self._managers:
            if (extra := MIN_WINDOW_TOKENS - getattr(manager, "sliding_window", MIN_WINDOW_TOKENS)) > 0:
                manager.extra_retained_tokens += extra
                manager.max_admission_blocks_per_request += math.ceil(extra / manager.block_size)

    def describe(self, model: ModelDescription) -> Ready:
        blocks_per_page, max_job_pages = {}, {}
        for group, indices in model.cache_groups.items():
            managers = [self._managers[index] for index in indices]
            blocks_per_page[group] = sum(self.page_size // manager.block_size for manager in managers)
            max_job_pages[group] = math.ceil(sum(map(self._max_blocks, managers)) / blocks_per_page[group])
        return Ready(
            model=model,
            block_size=self.page_size,
            total_blocks=self.pool.free_blocks,
            blocks_per_page=blocks_per_page,
            max_job_pages=max_job_pages,
            max_model_len=self._scheduler.max_model_len,
            vocab_size=self.config.model_config.get_vocab_size(),
            max_num_seqs=self._scheduler.max_num_active_reqs,
            max_num_batched_tokens=self._scheduler.max_num_scheduled_tokens,
        )

    def observe_steps(
        self,
        lock: threading.Lock,
        on_scheduled: Callable[[Sequence[Rows]], None],
        on_preempted: Callable[[int], None],
        on_done: Callable[[Sequence[StepOutput]], None],
    ) -> None:
        """Make the scheduler work under `lock` and report each step. The next may be scheduled before one is done."""
        scheduler = self._scheduler
        schedule, preempt, update = scheduler.schedule, scheduler._preempt_request, scheduler.update_from_output

        def observed_schedule(*args: Any) -> Any:
            with lock:
                self._owed.clear()
                step = schedule(*args)
                on_scheduled([self._rows(*scheduled) for scheduled in step.num_scheduled_tokens.items()])
                return step

        def observed_preempt(request: Any, *args: Any, **kwargs: Any) -> None:
            self.preemptions += 1
            on_preempted(int(request.request_id))
            preempt(request, *args, **kwargs)

        def observed_update(*args: Any) -> Any:
            with lock:
                self._owed.clear()
                by_client = update(*args)
                outputs = (output for batch in by_client.values() for output in batch.outputs)
                on_done([StepOutput(int(raw.request_id), has_tokens(raw), raw.finished, raw) for raw in outputs])
                return by_client

        scheduler.schedule = observed_schedule
        scheduler._preempt_request = observed_preempt
        scheduler.update_from_output = observed_update

    def add(self, request: Any) -> None:
        self.engine.add_request(request)

    def abort(self, job: int) -> bool:
        """Abort a job, and return False if it is unknown or already finished."""
        self._owed.clear()
        return bool(self._scheduler.finish_requests(str(job), RequestStatus.FINISHED_ABORTED))

    def has_work(self) -> bool:
        return bool(self._scheduler.has_requests() or self.engine.batch_queue)

    def step(self) -> bool:
        """Schedule a step and wait for it, or with async scheduling for the one before. Return whether it had rows."""
        _, executed = self.engine.step_fn()
        self.engine.post_step(executed)
        return bool(executed)

    def blocks(self, job: int, pages: range, *, windowed: bool) -> list[int]:
        """Return a running job's full-attention blocks for these pages, and with `windowed` also all the others."""
        tables = [
            (manager.req_to_blocks[str(job)], self.page_size // manager.block_size)
            for manager in self._managers
            if windowed or manager.max_admission_blocks_per_request is None
        ]
        blocks = (
            block for page in pages for table, count in tables for block in table[page * count : (page + 1) * count]
        )
        return [block.block_id for block in blocks if not block.is_null]

    def spare_blocks(self) -> int:
        """Return the free blocks that the running requests will not need, however long their answers get."""
        for request in self._scheduler.running[len(self._owed) :]:  # Hundreds can start in one step.
            tables = ((manager, manager.req_to_blocks[request.request_id]) for manager in self._managers)
            self._owed.append(sum(self._blocks_to_finish(request, manager, table) for manager, table in tables))
        return self.pool.free_blocks - sum(self._owed)

    def _fits(self, request: Any) -> bool:
        """Return whether a waiting request could start now and never cause a preemption.

        The worker's ledger normally ensures this, but it counts equal pages once, and vLLM may hold them twice.
        """
        if not self._scheduler.running:
            return True
        reused = self._scheduler.kv_cache_manager.get_computed_blocks(request)[0].blocks
        needed: int = sum(
            self._blocks_to_finish(request, manager, table) + manager._get_num_evictable_blocks(table)
            for manager, table in zip(self._managers, reused, strict=True)
        )
        return needed <= self.spare_blocks()

    def _blocks_to_finish(self, request: Any, manager: Any, table: Sequence[Any]) -> int:
        tokens = request.num_prompt_tokens + request.max_tokens - 1  # The last token is never computed.
        left_window = bisect.bisect_left(table, True, key=lambda block: not block.is_null)
        at_once = self._max_blocks(manager)
        decoding = request.num_computed_tokens - request.num_in_flight_tokens >= request.num_tokens - 1
        if decoding and hasattr(manager, "sliding_window"):  # As in the ledger, it needs no room for prefill steps.
            kept = manager.sliding_window + manager.extra_retained_tokens + self.engine.batch_queue_size
            at_once = min(at_once, math.ceil(kept / manager.block_size) + 1)
        peak: int = min(math.ceil(tokens / manager.block_size), left_window + at_once)
        return max(0, peak - len(table))

    def _max_blocks(self, manager: Any) -> int:
        whole_context: int = math.ceil(self._scheduler.max_model_len / manager.block_size)
        return manager.max_admission_blocks_per_request or whole_context

    def _rows(self, request_id: str, count: int) -> Rows:
        end = self._scheduler.requests[request_id].num_computed_tokens
        return Rows(int(request_id), end - count, end)


class VllmBlockPool:
    """Implements `pages.BlockPool`.

    Cache groups may have blocks smaller than a page. A block's hash is therefore its page's key followed by one byte:
    the offset of the block's last token in the page.
    """

    def __init__(self, scheduler: Any) -> None:
        self._pool = scheduler.kv_cache_manager.block_pool
        self._page_size: int = scheduler.block_size
        self._block_sizes: Sequence[int] = scheduler.kv_cache_manager.coordinator.group_block_sizes
        self.size = len(self._pool.blocks)

    @property
    def free_blocks(self) -> int:
        return int(self._pool.get_num_free_blocks())

    def use_page_keys(self, request: Any, root: bytes) -> None:
        """Make vLLM derive a new request's block hashes from `page_keys`."""
        unit = self._pool.hash_block_size

        def new_hashes(request: Any) -> list[bytes]:
            known = request.block_hashes
            parent = known[-1][:KEY_BYTES] if known else root
            keys = page_keys(parent, request.all_token_ids[len(known) * unit :], self._page_size)
            return [digest for key in keys for digest in self._hashes(key, unit)]

        request.block_hashes.clear()
        request._block_hasher = new_hashes
        request.update_block_hashes()

    def observe_evictions(self, on_evicting: Callable[[int], None]) -> None:
        """Report each block just before it is evicted or allocated."""
        evict = self._pool._maybe_evict_cached_block

        def observed_evict(block: Any) -> Any:
            on_evicting(block.block_id)
            return evict(block)

        self._pool._maybe_evict_cached_block = observed_evict

    def names(self, cache_group: int, key: bytes) -> list[tuple[int, bytes]]:
        return [(cache_group, digest) for digest in self._hashes(key, self._block_sizes[cache_group])]

    def find(self, name: tuple[int, bytes]) -> int | None:
        cache_group, digest = name
        found = self._pool.get_cached_block(digest, [cache_group])
        return found[0].block_id if found else None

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
        self._pool.touch([self._pool.blocks[block] for block in blocks])

    def unpin(self, blocks: Sequence[int]) -> None:
        self._pool.free_blocks(self._pool.blocks[block] for block in reversed(blocks))

    def evict_unused(self, blocks: Iterable[int]) -> None:
        self._pool.evict_blocks({block for block in blocks if not self._pool.blocks[block].ref_cnt})

    def _hashes(self, key: bytes, block_size: int) -> list[bytes]:
        return [key + bytes([last]) for last in range(block_size - 1, self._page_size, block_size)]
