"""vLLM's engine core, and the scheduler and the KV connector that Segue has it load.

This runs in the host. Only the connector and `_reserve_copiers` also run in the ranks.

One step goes through these calls. The server passes the lock and the `on_...` callbacks to `Core.observe_steps`.

    Core.step
      HostScheduler.schedule             grows reservations, lets vLLM schedule, and calls `on_scheduled`
      (the ranks run the model)          the only part that does not hold the lock
      HostScheduler.update_from_output   calls `on_nan`, lets vLLM handle the output, and calls `on_done`

With async scheduling, the output is that of the previous step.

The scheduler adds four rules to vLLM's own:

- A request generates only the tokens that the worker has reserved, and then waits for its reservation to grow. It
  starts or grows only if `BlockBudget` finds that the blocks suffice.
- A prefill stops before an image that is not preprocessed yet.
- In a recurrent model, a prefill step ends at each position whose state the worker will store.
- A request that `overtakes` goes before the running prefills too. vLLM's priorities order only the waiting requests.
"""

from __future__ import annotations

import math
import multiprocessing.connection
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, compress
from typing import Any, NamedTuple, NoReturn

from vllm.config import KVTransferConfig as KVTransferConfig
from vllm.distributed.kv_transfer import get_kv_transfer_group as get_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, SupportsHMA
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor import Executor
from vllm.v1.request import RequestStatus

from segue_worker.engines.vllm.host.device_copy import reserve_copiers
from segue_worker.engines.vllm.host.internals.budget import BlockBudget
from segue_worker.engines.vllm.host.internals.names import overrides, require
from segue_worker.engines.vllm.host.internals.pool import VllmBlockPool
from segue_worker.engines.vllm.host.internals.requests import StepOutputs, read_outputs
from segue_worker.engines.vllm.host.internals.versions import (
    compute_whole_drafter_windows,
    free_encoder_inputs,
    save_states_only_after_steps,
    send_encoder_input,
)
from segue_worker.engines.vllm.host.protocol import (
    HostStartError,
    ModelDescription,
    Ready,
)


@overrides(adds=("_ignore",))
class PassiveConnector(KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    """A KV connector that takes no part in steps, and so works with full CUDA graphs.

    Segue copies KV cache on its own threads. It uses a connector to get at the ranks' KV cache tensors (in the subclass
    `SegueConnector`) and at the scheduler's cache manager, and to see a request's blocks before vLLM frees them.
    """

    # Only the scheduler's instance has these.
    cache_manager: Any
    # Receives a finished job and its block ids by cache group. `Core.observe_steps` forwards this to `on_freeing`.
    on_finished: Callable[[int, Sequence[Sequence[int]]], None]

    def _ignore(self, *args: Any, **kwargs: Any) -> None:
        pass

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = update_state_after_alloc = _ignore

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        return 0, False  # No external hit, and no asynchronous load. Restored pages are ordinary cache hits.

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        return KVConnectorMetadata()

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        self.cache_manager = kv_cache_manager

    def request_finished_all_groups(self, request: Any, block_ids: Sequence[Sequence[int]]) -> tuple[bool, None]:
        # `block_ids` lacks the blocks after the last computed token, which a drafter may have written.
        request.block_tables = self.cache_manager.get_block_ids(request.request_id)
        self.on_finished(int(request.request_id), block_ids)
        return False, None  # vLLM may free the blocks now, and there are no transfer parameters.


def watch_ranks() -> NoReturn:
    """Raise when a rank's process exits. vLLM can miss that during start-up, and later takes seconds to act on it."""
    ranks: set[Any] = set()
    while not multiprocessing.connection.wait([rank.sentinel for rank in ranks], timeout=1.0):
        ranks.update(child for child in multiprocessing.active_children() if child.name.startswith("VllmWorker"))
    raise ChildProcessError("a vLLM rank has exited")


class _StepObserver(NamedTuple):
    """The arguments of `Core.observe_steps`."""

    lock: threading.Lock
    on_scheduled: Callable[[Mapping[str, int], Iterable[int]], None]
    on_nan: Callable[[int], None]
    on_done: Callable[[StepOutputs], None]


@overrides(
    adds=(
        "preemptions",
        "draft_tokens",
        "accepted_tokens",
        "_overtaking",
        "_sitting_out",
        "_prepare_running",
        "_order_prefills",
    )
)
class HostScheduler(Scheduler):  # type: ignore[misc]
    """vLLM's scheduler, which also keeps to the block budget and reports each step. `Core` sets it up."""

    core: Core
    observer: _StepObserver
    preemptions = draft_tokens = accepted_tokens = 0  # Totals since startup.
    _overtaking: Any = None  # The waiting request for which the prefills sit out the latest step.
    _sitting_out: Sequence[Any] = ()  # The running requests that were kept out of the latest step.

    def schedule(self, *args: Any) -> Any:
        with self.observer.lock:
            self.core.budget.invalidate()
            self.core.budget.grant_growth()
            self._prepare_running()
            step = super().schedule(*args)

            # A request is added without pixels. Attach each image only to the step that encodes it.
            for request_id, indices in step.scheduled_encoder_inputs.items():
                request = self.requests[request_id]
                for index in indices:
                    # `inputs` has the futures of the images from index `first` on. A scheduled image's is done.
                    preprocessed = request.images.inputs[index - request.images.first].result()
                    send_encoder_input(step, request, index, preprocessed)

            self.observer.on_scheduled(step.num_scheduled_tokens, [int(new.req_id) for new in step.scheduled_new_reqs])
            return step

    def update_from_output(self, step: Any, result: Any) -> Any:
        with self.observer.lock:
            self.core.budget.invalidate()
            nans = result.num_nans_in_logits or {}
            for request_id in compress(nans, nans.values()):
                self.observer.on_nan(int(request_id))
            free_encoder_inputs(step, self.requests)
            by_client = super().update_from_output(step, result)
            self.observer.on_done(read_outputs(by_client.values(), result))
            self.core.budget.free_skipped(step.num_scheduled_tokens)
            return by_client

    def has_requests(self) -> Any:
        # Hide the requests that wait to grow, or the engine core would go on scheduling empty steps.
        if self.core.budget.all_at_reservation_limit():
            return self.has_finished_requests()
        return super().has_requests()

    def make_spec_decoding_stats(self, _: Any, *, num_draft_tokens: int, num_accepted_tokens: int, **__: Any) -> None:
        self.draft_tokens += num_draft_tokens
        self.accepted_tokens += num_accepted_tokens

    def _prepare_running(self) -> None:
        """Decide which running requests sit out the next step, and how many draft tokens the others may take."""
        for request in self._sitting_out:
            request.next_decode_eligible_step = 0

        # Most requests just decode. For these, the tokens so far and in flight are one more than the computed ones.
        special = [
            request
            for request in self.running
            if request.is_prefill_chunk or request.masks or request.num_computed_tokens + 1 >= request.reserved_tokens
        ]
        overtaken = self._order_prefills([request for request in special if request.is_prefill_chunk])
        self._sitting_out = [request for request in special if request in overtaken or not request.can_join_step()]
        for request in self._sitting_out:
            request.next_decode_eligible_step = math.inf  # vLLM skips a running request until this step.

        if self.num_spec_tokens:
            for request in self.running:
                if request.next_decode_eligible_step != math.inf:
                    request.limit_drafts()

    def _order_prefills(self, prefills: Sequence[Any]) -> set[Any]:
        """Move the running prefills that can be overtaken to the end, and return them if a waiting request does so.

        vLLM spends a step's tokens on the running requests in order, and only then starts others.
        """
        first = self.waiting.peek_request() if self.waiting else None
        # A request that could not start tries only in every other step. It may need something that a prefill holds.
        may_overtake = first is not None and first.overtakes and first is not self._overtaking
        self._overtaking = first if may_overtake else None

        def can_be_overtaken(request: Any) -> bool:
            # A request that has missed its cached prefix has more to compute than the worker expected.
            is_long: bool = request.num_tokens - request.num_computed_tokens > self.max_num_scheduled_tokens
            return is_long or not request.overtakes

        yielding = set(filter(can_be_overtaken, prefills))
        if yielding:
            # A long prefill takes all remaining tokens, so a request that has started after it must not stay behind it.
            self.running.sort(key=yielding.__contains__)
        return yielding if may_overtake else set()

    def _handle_blocked_waiting_request(self, request: Any) -> bool:
        """Return whether a waiting request may start in this step. Despite the name, vLLM asks this for each one."""
        if self._overtaking is not None and not request.overtakes:
            return False
        if request.images and request.images.is_blocked():  # Its next image is not preprocessed yet.
            return False
        # The budget is checked here, because vLLM would ignore a connector's delay of a request with prompt logprobs.
        return super()._handle_blocked_waiting_request(request) and self.core.budget.fits(request)

    def _try_schedule_encoder_inputs(self, request: Any, start: int, count: int, *args: Any, **kwargs: Any) -> Any:
        # vLLM calls this whenever it schedules a request with images, and would fail on an image without pixels.
        # So the step's `count` tokens must end before the first image that is not preprocessed yet.
        request.images.move_to(start)  # This frees the images that the prefill has passed.
        if request.images.is_blocked():  # The very next image is missing.
            count = 0
        else:
            missing = request.images.waits_for()  # The span of a later image that is missing, or None.
            if missing:
                # A draft model reads the inputs of `num_prefill_lookahead` tokens beyond the step.
                tokens_before_image = missing.start - self.num_prefill_lookahead - start
                count = max(0, min(count, tokens_before_image))
        return super()._try_schedule_encoder_inputs(request, start, count, *args, **kwargs)

    def _preempt_request(self, *args: Any, **kwargs: Any) -> None:
        self.preemptions += 1
        super()._preempt_request(*args, **kwargs)

    def _mamba_block_aligned_split(self, request: Any, count: int, cached: int = 0, external: int = 0) -> Any:
        # vLLM calls this to choose the length of a prefill step of a recurrent model. Overriding it is the only way to
        # choose the positions at which states are saved, because a connector has no hook for that.
        count = self.core.limit_step_to_next_state(request, request.num_computed_tokens + cached, count)
        return super()._mamba_block_aligned_split(request, count, cached, external)


class AsyncHostScheduler(HostScheduler, AsyncScheduler):  # type: ignore[misc]
    """The scheduler for async scheduling."""


def start_engine(config: Any, page_locked_bytes: int) -> Any:
    """Load the model, and return vLLM's `EngineCore`. The ranks will later lock about `page_locked_bytes` of RAM."""
    scheduling = config.scheduler_config
    if scheduling.scheduler_cls is not None:
        raise HostStartError(f"this model needs vLLM's scheduler {scheduling.scheduler_cls}: use --engine remote")
    # Only the finished config says whether scheduling is async.
    scheduling.scheduler_cls = AsyncHostScheduler if scheduling.async_scheduling else HostScheduler

    @overrides()
    class ReservingExecutor(Executor.get_class(config)):  # type: ignore[misc]
        def determine_available_memory(self) -> Any:
            # vLLM gives its cache all memory that is free after a profiling run, so allocate the copy buffers first.
            self.collective_rpc(_reserve_copiers, args=(page_locked_bytes,))
            return super().determine_available_memory()

    compute_whole_drafter_windows(ReservingExecutor)
    engine = EngineCore(config, ReservingExecutor, False)  # The versions name `log_stats` differently.
    if not config.cache_config.enable_prefix_caching:
        raise HostStartError("vLLM cannot cache prefixes of this model, which Segue depends on")
    return engine


def _reserve_copiers(rank: Any, page_locked_bytes: int) -> None:
    reserve_copiers(rank.device, page_locked_bytes)


class Core:
    """vLLM's engine core, run in this process. A request's id is its job's id in decimal.

    Attributes:
        engine: vLLM's `EngineCore`.
        page_size: Tokens per page, which is the scheduler's block size. A cache group's own blocks can be smaller.
        pool: vLLM's blocks and prefix cache.
        budget: Decides when a request may start or grow.
    """

    def __init__(self, engine: Any, model: ModelDescription) -> None:
        self.engine = engine
        self._model = model
        self.scheduler: HostScheduler = engine.scheduler
        self.scheduler.core = self
        self.connector: PassiveConnector = self.scheduler.connector
        self.page_size: int = self.scheduler.block_size

        block_sizes = self.connector.cache_manager.coordinator.group_block_sizes
        self._full_blocks_per_page = {  # By the index of each full-attention cache group.
            index: self.page_size // block_sizes[index]
            for group in model.layout.groups
            if not group.window
            for index in model.cache_groups[group.name]
        }
        self.pool = VllmBlockPool(self.connector.cache_manager, self.page_size, model)
        self.budget = BlockBudget(engine, model)

        save_states_only_after_steps(self.scheduler)
        require(self.scheduler, "num_prefill_lookahead")
        if self.scheduler.mamba_partial_cache_hit:
            raise HostStartError(
                f"vLLM caches this model's recurrent state inside its blocks of {self.page_size} tokens"
            )

    def describe(self) -> Ready:
        return Ready(
            model=self._model,
            block_size=self.page_size,
            total_blocks=self.pool.free_blocks,
            block_usage=self.budget.block_usage,
            max_model_len=self.scheduler.max_model_len,
            vocab_size=self.engine.vllm_config.model_config.get_vocab_size(),
            max_num_seqs=self.scheduler.max_num_active_reqs,
            max_num_batched_tokens=self.scheduler.max_num_scheduled_tokens,
        )

    def observe_steps(
        self,
        lock: threading.Lock,
        on_scheduled: Callable[[Mapping[str, int], Iterable[int]], None],
        on_freeing: Callable[[int, Sequence[int]], None],
        on_nan: Callable[[int], None],
        on_done: Callable[[StepOutputs], None],
    ) -> None:
        """Make the scheduler work under `lock` and report each step. The next may be scheduled before one is done.

        `on_scheduled` receives how many tokens a new step computes, by request id, and the jobs that are new to the
        ranks. Each request's `num_computed_tokens` already includes these tokens.
        `on_freeing` receives a finished or aborted job and its full-attention blocks, just before vLLM frees them.
        `on_nan` receives a job that had NaN logits, even in mid-prefill, before vLLM handles that step's output.
        `on_done` receives the step's results.
        """
        self.scheduler.observer = _StepObserver(lock, on_scheduled, on_nan, on_done)
        self.connector.on_finished = lambda job, tables: on_freeing(job, self._full_attention_blocks(tables))

    def add(self, request: Any, shared_tokens: int = 0) -> None:
        """Queue a request. Other workers have computed its first `shared_tokens` too."""
        request.shared_tokens = shared_tokens
        self.engine.add_request(request)

    def abort(self, job: int) -> bool:
        """Abort a job, and return False if it is unknown or already finished."""
        self.budget.invalidate()
        return bool(self.scheduler.finish_requests(str(job), RequestStatus.FINISHED_ABORTED))

    def has_work(self) -> bool:
        return bool(self.scheduler.has_requests() or self.engine.batch_queue)

    def step(self) -> bool:
        """Schedule a step and wait for it, or with async scheduling for the one before. Return whether it had work."""
        _, executed = self.engine.step_fn()
        self.engine.post_step(executed)
        return bool(executed)

    def reusable_blocks(self, request: Any) -> set[int]:
        """Return the cached blocks from which a request would start now."""
        tables = self.scheduler.kv_cache_manager.get_computed_blocks(request)[0].blocks
        return {block.block_id for table in tables for block in table}

    def shared_tokens(self, request: Any) -> int:
        """Return how much of a scheduled request's input earlier requests have computed, or 0 if that is not known.

        This is the larger of two estimates. `request.shared_tokens` comes from the router, and covers all workers.
        vLLM's `shared_prefix_boundary` is the full-attention prefix on this device. It is set only if that prefix is
        longer than the cache hit, for lack of a recurrent state or a window.
        """
        return int(max(request.shared_tokens, request.shared_prefix_boundary))

    def limit_step_to_next_state(self, request: Any, start: int, count: int) -> int:
        """Return how many of the `count` tokens from `start` a prefill step of a recurrent model may compute.

        Only the end of a step leaves a state, so a step must end wherever the worker will store one: at the last chunk
        of the shared prefix, and at the input's last chunk. A third stop, at the input's last page, keeps vLLM from
        saving that state in mid-step, which would take another block.

        With pages of 128 tokens, chunks of 256, an input of 1,000 and a shared prefix of 300, the stops are at 256,
        768 and 896.
        """
        # A stop must lie before the input's last token, and before all the tokens that a draft model reads ahead.
        latest_stop = request.num_tokens - max(1, self.scheduler.num_prefill_lookahead)
        if start >= latest_stop:
            return count

        chunk = self._model.layout.chunking.chunk_tokens
        shared_prefix_end = min(self.shared_tokens(request), latest_stop) // chunk * chunk
        last_chunk_end = latest_stop // chunk * chunk
        last_page_end = latest_stop // self.page_size * self.page_size
        for stop in (shared_prefix_end, last_chunk_end, last_page_end):
            if stop > start:
                count = min(count, stop - start)
        return count

    def _full_attention_blocks(self, tables: Sequence[Sequence[int]]) -> list[int]:
        """Return a request's blocks in token order, so that eviction takes all groups from the end.

        With two pages, the tables [a0, a1] and [b0, b1, b2, b3] give [a0, b0, b1, a1, b2, b3].
        """
        columns = []  # Each has one block of every page. In the example, they are [a0, a1], [b0, b2] and [b1, b3].
        for index, count in self._full_blocks_per_page.items():
            columns += [tables[index][first::count] for first in range(count)]
        return list(chain.from_iterable(zip(*columns, strict=False)))
