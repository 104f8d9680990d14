"""A device runtime for vLLM's KV offloading that copies at once with `memmove`, where CUDA would use a stream."""

import ctypes

import numpy as np
from vllm.v1.kv_offload.cpu.engines.base import CopyBatch, CopyEngine, CopyStream
from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime, RuntimeCapabilities


class _Stream(CopyStream):
    def submit(self, batch, count):
        for index in range(count):
            ctypes.memmove(int(batch.dst_ptrs[index]), int(batch.src_ptrs[index]), int(batch.sizes[index]))

    def done(self):
        return True

    def _do_nothing(self, *_):
        """No copy is ever pending."""

    wait_for_compute = make_compute_wait = wait_for = abort = synchronize = elapsed_seconds = _do_nothing


class _Engine(CopyEngine):
    def __init__(self, device_to_cpu):
        self.device_to_cpu = device_to_cpu

    def new_stream(self):
        return _Stream()

    def new_batch(self, count):
        return CopyBatch(np.empty(count, np.uint64), np.empty(count, np.uint64), np.empty(count, np.int64))


class CpuRuntime(DeviceRuntime):
    capabilities = RuntimeCapabilities(cpu_offload=True, shared_region=True)

    def create_copy_engine(self, *, device_to_cpu, **_):
        return _Engine(device_to_cpu)
