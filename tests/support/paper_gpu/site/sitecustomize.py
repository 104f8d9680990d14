"""A *paper GPU*: makes the makers' CUDA wheel of vLLM believe that it has eight GPUs, such as H100s.

vLLM builds rank 0 of a full-size model on PyTorch's meta device, and chooses the backends, the blocks and the layout
itself. Its scheduler and KV cache manager run unchanged, and so does Segue's host, with its self-test and `CudaCopier`.
vLLM also sizes and extends its KV cache itself, which is a sparse mapping in host memory. No kernel, stream, CUDA graph
or second rank runs, no weight is loaded, and the memory for activations is assumed.
**Nothing here is a measurement of a GPU.**

    paper_device   the GPU's properties and memory
    paper_worker   vLLM's GPU worker, on the meta device
    paper_runner   a model runner that computes nothing, but checks which KV cache each request finds
    paper_races    a detector of races between copies and steps
    paper_copies   copies that the detector watches, or that move no bytes
    paper_stock    vLLM's engine core without Segue
    paper_forks    a process that imports vLLM once for many hosts

The interpreter `../python` loads this file. It serves as `--vllm-python` for any worker.
"""

from __future__ import annotations

import ctypes
import functools
import os
import sys
from types import SimpleNamespace
from typing import Any

import paper_copies
import paper_device
from paper_device import Inert, cache_memory, nothing, properties
from shim_hooks import after_import


@after_import("vllm.platforms")
def _have_gpus(module: Any) -> None:
    import torch
    import torch._dynamo  # It indexes the original functions.

    torch.compile = lambda function=None, **_: function or (lambda function: function)
    torch._dynamo.trace_rules.get_torch_obj_rule_map = functools.cache(dict)
    module.builtin_platform_plugins["cuda"] = lambda: "vllm.platforms.cuda.CudaPlatform"
    for api in (torch.cuda, torch.accelerator):
        api.device_count = lambda: paper_device.COUNT
        api.current_device = api.current_device_index = lambda: 0
        api.set_device = api.set_device_index = api.set_stream = nothing
        api.synchronize = api.empty_cache = api.reset_peak_memory_stats = nothing
        api.max_memory_allocated = api.memory_allocated = api.memory_reserved = lambda *_: 0
        api.memory_stats = lambda *_: {}
        api.mem_get_info = api.get_memory_info = paper_device.memory_info
        api.current_stream = api.default_stream = Inert
    torch.cuda.get_device_properties = properties
    torch.cuda.get_device_capability = lambda *_, **__: (properties().major, properties().minor)
    torch.cuda.get_device_name = lambda *_: properties().name
    torch.cuda.is_current_stream_capturing = lambda: False
    torch.cuda.set_per_process_memory_fraction = nothing
    torch.cuda.graph_pool_handle = lambda: (0, 0)


@after_import("vllm.platforms.cuda")
def _count_gpus(module: Any) -> None:
    module._cuda_device_count_stateless = lambda *_: paper_device.COUNT
    module.CudaPlatformBase.get_accelerator_view_from_cpu_tensor = staticmethod(lambda tensor: tensor.to("meta"))


@after_import("vllm.triton_utils.importing")
def _have_triton(module: Any) -> None:
    module.HAS_TRITON = True


@after_import("vllm.utils.flashinfer")
def _have_cubins(module: Any) -> None:
    module.has_flashinfer_cubin = lambda: True  # As in the makers' image.


@after_import("vllm.utils.platform_utils")
def _ask_for_properties_in_this_process(module: Any) -> None:
    module.cuda_is_initialized = lambda: True


@after_import("vllm.model_executor.models.registry")
def _inspect_models_in_this_process(module: Any) -> None:
    module._run_in_subprocess = lambda function: function()


@after_import("vllm.v1.executor")
def _run_only_rank_zero(module: Any) -> None:
    module.Executor.get_class = staticmethod(lambda _: module.UniProcExecutor)


@after_import("vllm.utils.vmm_driver")
def _map_an_extensible_cache(module: Any) -> None:
    module.get_vmm_driver = lambda: cache_memory
    module.vmm_unavailable_reason = nothing


@after_import("vllm.v1.worker.utils")
def _map_a_fixed_cache(module: Any) -> None:
    def allocate(size: int, _device: Any) -> Any:
        cache_memory.map(address := cache_memory.reserve(size), size)
        return cache_memory.uint8_tensor(address, size).view(module.torch.int8)

    module._allocate_kv_cache_buffer = allocate


@after_import("vllm.model_executor.model_loader.default_loader")
def _load_no_weights(module: Any) -> None:
    module.DefaultModelLoader.load_weights = nothing
    sys.modules["vllm.model_executor.model_loader.base_loader"].process_weights_after_loading = nothing


@after_import("vllm.v1.worker.gpu_worker")
def _build_on_the_meta_device(module: Any) -> None:
    original = module.Worker.__init__

    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        from paper_worker import PaperWorker  # It imports modules that import this one.

        self.__class__ = PaperWorker
        original(self, *args, **kwargs)

    module.Worker.__init__ = init


@after_import("segue_worker.engines.vllm.host.device_copy")
def _copy_within_host_memory(module: Any) -> None:
    def copy_2d(target: int, target_pitch: int, source: int, source_pitch: int, width: int, rows: int, *_: int) -> None:
        for row in range(rows):
            ctypes.memmove(target + row * target_pitch, source + row * source_pitch, width)

    def reserve_copiers(*args: Any, original: Any = module.reserve_copiers) -> None:
        from paper_worker import CudaIs

        with CudaIs("cpu") as mode:
            original(*args)
        paper_device.allocated["copy_buffers"] = mode.allocated_bytes

    module._runtime = lambda: SimpleNamespace(cudaHostRegister=nothing, cudaMemcpy2DAsync=copy_2d)
    module.populate = lambda piece: piece  # The RAM tier then takes up memory only as it fills.
    module.reserve_copiers = reserve_copiers


@after_import("segue_worker.engines.vllm.host.connector")
def _expect_only_rank_zero(module: Any) -> None:
    attach = module.Ranks.attach
    module.Ranks.attach = lambda self, _count, *args: attach(self, 1, *args)


@after_import("segue_worker.engines.vllm.host.rank")
def _let_the_driver_change_copies(module: Any) -> None:
    paper_copies.patch(module.RankCache)


@after_import("segue_worker.engines.vllm.host.server")
def _apply_a_tests_patch(_module: Any) -> None:
    exec(os.environ.get("PAPER_GPU_HOST_PATCH", ""), {})
