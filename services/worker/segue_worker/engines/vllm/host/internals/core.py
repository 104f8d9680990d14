"""vLLM's engine core and its scheduler."""

from __future__ import annotations

import multiprocessing.connection
import threading
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from typing import Any, NoReturn

from vllm.config import KVTransferConfig as KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, SupportsHMA
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor import Executor
from vllm.v1.request import RequestStatus

from segue_worker.engines.vllm.host.internals.budget import BlockBudget
from segue_worker.engines.vllm.host.internals.names import overrides, require
from segue_worker.engines.vllm.host.internals.pool import VllmBlockPool
from segue_worker.engines.vllm.host.internals.requests import StepOutput, read_outputs
from segue_worker.engines.vllm.host.links import reserve_links
from segue_worker.engines.vllm.host.protocol import (
    HostStartError,
    ModelDescription,
    Ready,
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


Rows = tuple[int, int, int]
"""A job, and the token positions [start, end) that a step computes for it."""


def start_engine(config: Any) -> Any:
    """Load the model, and return vLLM's `EngineCore`."""

    @overrides()
    class ReservingExecutor(Executor.get_class(config)):  # type: ignore[misc]
        def determine_available_memory(self) -> Any:
            # vLLM leaves to its cache what is still free after a profiling run, with either model runner.
            self.collective_rpc(_reserve_links)
            return super().determine_available_memory()

    engine = EngineCore(config, ReservingExecutor, False)  # The versions name `log_stats` differently.
    if not config.cache_config.enable_prefix_caching:
        raise HostStartError("vLLM cannot cache prefixes of this model, which Segue depends on")
    return engine


def _reserve_links(rank: Any) -> None:
    reserve_links(rank.device)


class Core:
    """vLLM's engine core, run in this process. A request's id is its job's id in decimal."""

    def __init__(self, engine: Any, model: ModelDescription) -> None:
        self.engine = engine
        self._model = model
        self._scheduler = scheduler = engine.scheduler
        managers = scheduler.kv_cache_manager.coordinator.single_type_managers  # One per cache group.
        full = (group for group in model.layout.groups if not group.window)
        self._full_managers = [managers[index] for group in full for index in model.cache_groups[group.name]]
        self.connector = scheduler.connector
        self.page_size: int = scheduler.block_size
        self.pool = VllmBlockPool(scheduler, model)
        self.budget = BlockBudget(engine, model)
        self.preemptions = 0
        # A connector can also delay a request, but vLLM ignores that if the request asks for prompt logprobs.
        is_ready = scheduler._handle_blocked_waiting_request
        scheduler._handle_blocked_waiting_request = lambda request: is_ready(request) and self.budget.fits(request)
        # Otherwise the engine core would go on scheduling empty steps.
        has_requests = scheduler.has_requests
        scheduler.has_requests = lambda: scheduler.has_finished_requests() if self.budget.all_held() else has_requests()
        if any(group.recurrent for group in model.layout.groups):
            self._stop_at_states()

    def describe(self) -> Ready:
        return Ready(
            model=self._model,
            block_size=self.page_size,
            total_blocks=self.pool.free_blocks,
            needs=self.budget.needs,
            max_model_len=self._scheduler.max_model_len,
            vocab_size=self.engine.vllm_config.model_config.get_vocab_size(),
            max_num_seqs=self._scheduler.max_num_active_reqs,
            max_num_batched_tokens=self._scheduler.max_num_scheduled_tokens,
        )

    def observe_steps(
        self,
        lock: threading.Lock,
        on_scheduled: Callable[[Sequence[Rows]], None],
        on_freeing: Callable[[int, Sequence[int]], None],
        on_done: Callable[[Mapping[int, StepOutput], Sequence[int]], None],
    ) -> None:
        """Make the scheduler work under `lock` and report each step. The next may be scheduled before one is done.

        `on_freeing` receives a finished or aborted job and its full-attention blocks, just before vLLM frees them.
        `on_done` receives the output of each job that has new tokens, and the jobs that have finished.
        """
        scheduler = self._scheduler
        schedule, preempt, update = scheduler.schedule, scheduler._preempt_request, scheduler.update_from_output
        free = scheduler._free_request

        def observed_schedule(*args: Any) -> Any:
            with lock:
                self.budget.invalidate()
                self.budget.grant_growth()
                step = schedule(*args)
                on_scheduled([self._rows(*scheduled) for scheduled in step.num_scheduled_tokens.items()])
                return step

        def observed_preempt(request: Any, *args: Any, **kwargs: Any) -> None:
            self.preemptions += 1
            preempt(request, *args, **kwargs)

        def observed_free(request: Any, *args: Any, **kwargs: Any) -> Any:
            on_freeing(int(request.request_id), self._full_attention_blocks(request))
            return free(request, *args, **kwargs)

        def observed_update(step: Any, *args: Any) -> Any:
            with lock:
                self.budget.invalidate()
                by_client = update(step, *args)
                outputs = [output for batch in by_client.values() for output in batch.outputs]
                sampled = {job: output for batch in by_client.values() for job, output in read_outputs(batch).items()}
                on_done(sampled, [int(output.request_id) for output in outputs if output.finished])
                self.budget.free_skipped(step.num_scheduled_tokens)
                return by_client

        scheduler.schedule = observed_schedule
        scheduler._preempt_request = observed_preempt
        scheduler._free_request = observed_free
        scheduler.update_from_output = observed_update

    def add(self, request: Any, shared_tokens: int = 0) -> None:
        """Queue a request. `shared_tokens` is that of `Submit`."""
        request.shared_tokens = shared_tokens
        self.engine.add_request(request)

    def abort(self, job: int) -> bool:
        """Abort a job, and return False if it is unknown or already finished."""
        self.budget.invalidate()
        return bool(self._scheduler.finish_requests(str(job), RequestStatus.FINISHED_ABORTED))

    def has_work(self) -> bool:
        return bool(self._scheduler.has_requests() or self.engine.batch_queue)

    def step(self) -> bool:
        """Schedule a step and wait for it, or with async scheduling for the one before. Return whether it had rows."""
        _, executed = self.engine.step_fn()
        self.engine.post_step(executed)
        return bool(executed)

    def reusable_blocks(self, request: Any) -> set[int]:
        """Return the cached blocks from which a request would start now."""
        tables = self._scheduler.kv_cache_manager.get_computed_blocks(request)[0].blocks
        return {block.block_id for table in tables for block in table}

    def shared_tokens(self, request: Any) -> int:
        """Return how much of a scheduled request's input earlier requests have computed, or 0 if that is not known.

        The router's figure covers all workers. vLLM's is the full-attention prefix on this device, and is set only if
        that prefix is longer than the cache hit, for lack of a recurrent state or a window.
        """
        return int(max(request.shared_tokens, request.shared_prefix_boundary))

    def _stop_at_states(self) -> None:
        """End a prefill step wherever the worker will store a recurrent state, which only the end of a step leaves.

        The stop at the last page also keeps vLLM from saving that state in mid-step, which would take another block.
        """
        scheduler, chunk, page = self._scheduler, self._model.layout.chunking.chunk_tokens, self.page_size
        if scheduler.mamba_partial_cache_hit:
            raise HostStartError(f"vLLM caches this model's recurrent state inside its blocks of {page} tokens")
        require(scheduler, "num_prefill_lookahead")
        split = scheduler._mamba_block_aligned_split

        def split_at_states(request: Any, count: int, cached: int = 0, external: int = 0) -> Any:
            start = request.num_computed_tokens + cached
            # A drafter that reads ahead cannot stop any closer to the end of the input.
            last = request.num_tokens - max(1, scheduler.num_prefill_lookahead)
            if start < last:
                shared = min(self.shared_tokens(request), last)
                stops = (shared // chunk * chunk, last // chunk * chunk, last // page * page)
                count = min([count, *(stop - start for stop in stops if stop > start)])
            return split(request, count, cached, external)

        scheduler._mamba_block_aligned_split = split_at_states

    def _full_attention_blocks(self, request: Any) -> list[int]:
        """Return a request's blocks in token order, so that eviction takes all groups from the end."""
        columns = []  # Each has one block of every page.
        for manager in self._full_managers:
            table, count = manager.req_to_blocks.get(request.request_id, ()), self.page_size // manager.block_size
            columns += [table[first::count] for first in range(count)]
        return [block.block_id for block in chain.from_iterable(zip(*columns, strict=False))]

    def _rows(self, request_id: str, count: int) -> Rows:
        end = self._scheduler.requests[request_id].num_computed_tokens
        return int(request_id), end - count, end
