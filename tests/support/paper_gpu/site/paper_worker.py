"""vLLM's GPU worker, with its model on the meta device and its KV cache in host memory."""

from __future__ import annotations

import contextlib
import copy
from typing import Any
from unittest.mock import patch

import paper_device
import torch
from paper_device import Inert, nothing
from paper_runner import PaperRunner
from torch.testing._internal.distributed.fake_pg import FakeStore
from vllm.distributed import parallel_state
from vllm.utils.mem_utils import MemorySnapshot
from vllm.v1.worker import gpu_worker
from vllm.v1.worker.extensible_kv_cache import ExtensibleKVCache, measure_kv_cache_blocks
from vllm.v1.worker.gpu import attn_utils
from vllm.v1.worker.gpu.kv_connector import get_kv_connector
from vllm.v1.worker.utils import request_memory


class CudaIs(torch.overrides.TorchFunctionMode):
    """Sends the tensors that are meant for CUDA to the device `target`, and adds up the sizes of the empty ones."""

    def __init__(self, target: str) -> None:
        super().__init__()
        self.allocated_bytes = 0
        self._target = torch.device(target)

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if function is torch.device:
            return function(*args, **kwargs)
        # Zeroing new memory would change nothing, but make the sparse cache take up all of its size.
        if function is torch.Tensor.pin_memory or function is torch.Tensor.zero_:
            return args[0]
        if function is torch.Tensor.cuda:
            return args[0].to(self._target)
        if kwargs.pop("pin_memory", False) and function is torch.zeros:
            function = torch.empty  # These are gigabytes that nothing reads.
        if "device" in kwargs:
            kwargs["device"] = self._target if isinstance(kwargs["device"], int) else self._moved(kwargs["device"])
        result = function(*map(self._moved, args), **kwargs)
        if function is torch.empty:
            self.allocated_bytes += result.nbytes
        return result

    def _moved(self, value: Any) -> Any:
        return self._target if isinstance(value, str | torch.device) and str(value).startswith("cuda") else value


class PaperWorker(gpu_worker.Worker):
    """Replaces each phase of the start that needs a GPU, and hands the steps to a `PaperRunner`."""

    take_draft_token_ids = extensible_kv_cache_unsupported_reason = nothing

    def init_device(self) -> None:
        torch.Stream = torch.Event = torch.cuda.Stream = torch.cuda.Event = Inert
        torch.cuda.stream = torch.cuda.device = Inert
        self.device = torch.device("cuda:0")
        with CudaIs("meta"):
            self._join_absent_ranks()
            self.init_snapshot = MemorySnapshot(device=self.device)
            self.requested_memory = request_memory(self.init_snapshot, self.cache_config)
            self._init_workspace_and_model_runner()

    def load_model(self, **options: Any) -> None:
        with CudaIs("meta"):
            super().load_model(**options)
        models = self.model_runner.model, getattr(self.model_runner.speculator, "model", None)
        weights = {id(weight): weight for model in models if model is not None for weight in model.parameters()}
        paper_device.allocated["weights"] = sum(weight.nbytes for weight in weights.values())

    def determine_available_memory(self) -> int:
        """Take the assumed memory in place of a profiling run."""
        paper_device.allocated["runtime"] = paper_device.RUNTIME_BYTES
        consumed = self.init_snapshot.free_memory - paper_device.memory_info()[0]
        return int(self.cache_config.kv_cache_memory_bytes or self.requested_memory - consumed)

    def initialize_from_config(self, kv_cache_config: Any) -> None:
        self.model_runner.initialize_kv_cache = self._initialize_kv_cache
        self.model_runner._init_kv_zero_meta = nothing
        with CudaIs("meta"), patch.object(gpu_worker, "_min_across_ranks", int):
            super().initialize_from_config(kv_cache_config)

    def compile_or_warm_up_model(self) -> Any:
        cache = self.model_runner.extensible_kv_cache
        if not cache:
            self._start_paper_runner()
            return gpu_worker.CompilationTimes(0.0, 0.0)
        # Without a peak of activations, vLLM leaves the least margin that it ever does.
        memory = {"init_free_memory": self.init_snapshot.free_memory, "requested_memory": self.requested_memory}
        blocks = measure_kv_cache_blocks(cache, self.vllm_config, self.device, **memory)
        return gpu_worker.CompilationTimes(0.0, 0.0, num_kv_blocks=blocks)

    def extend_kv_cache(self, num_blocks: int) -> None:
        self.model_runner.adaptive_verification = None  # It would time some steps.
        with CudaIs("meta"):
            super().extend_kv_cache(num_blocks)
        self._start_paper_runner()

    def _start_paper_runner(self) -> None:
        runner = PaperRunner(self.model_runner.kv_cache_config, self.model_runner.kv_caches_by_layer)
        self.execute_model = runner.execute_model
        self.sample_tokens = runner.sample_tokens

    def _scoped_allocator_max_split(self, *_: Any, **__: Any) -> Any:
        return contextlib.nullcontext()

    def _join_absent_ranks(self) -> None:
        """Set up process groups of the full size, whose collectives do nothing."""
        distributed = torch.distributed
        new_group = torch.distributed.new_group
        distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=self.parallel_config.world_size)
        distributed.new_group = lambda ranks=None, **_: new_group(ranks, backend="fake")
        parallel_state._node_count = lambda _: 1
        parallel_state.init_model_parallel_group = lambda ranks, rank, backend, group_name=None, **_: (
            parallel_state.GroupCoordinator(ranks, rank, backend, False, group_name=group_name)
        )
        gpu_worker.init_worker_distributed_environment(self.vllm_config, 0, "env://", 0, "fake")

    def _initialize_kv_cache(self, kv_cache_config: Any, extensible: bool = False, **_: Any) -> None:
        """Run the model runner's own grouping, choice of graphs, views and registration, but build no block tables."""
        runner = self.model_runner
        vllm_config = self.vllm_config
        runner.kv_cache_config = config = copy.deepcopy(kv_cache_config)
        drafts = getattr(runner.speculator, "draft_attn_layer_names", None)
        groups, graphs, sizes = attn_utils.init_attn_backend(config, vllm_config, self.device, draft_layer_names=drafts)
        self.compilation_config.resolve_cudagraph_mode_and_sizes(
            graphs.min_cg_support,
            graphs.min_cg_attn_backend,
            runner.decode_query_len,
            kv_cache_config=config,
            max_num_reqs=runner.max_num_reqs,
            is_profiling=False,
            piecewise_capture_available=True,
        )
        runner.attn_groups = groups
        runner.kernel_block_sizes = sizes
        runner.extensible_kv_cache = None
        if extensible:
            layout = self.cache_config.get_resolved_kv_cache_layout()
            runner.extensible_kv_cache = ExtensibleKVCache(config, self.device, layout)
        runner.kv_caches_by_layer = caches = attn_utils.init_kv_cache(
            self.compilation_config.static_forward_context,
            config,
            self.device,
            sizes,
            vllm_config,
            attn_groups=[group for part in groups for group in part],
            allocate=runner.extensible_kv_cache.allocate if extensible else None,
        )
        if not extensible:
            runner.kv_connector = get_kv_connector(vllm_config, config, caches, runner.output_copy_stream)
