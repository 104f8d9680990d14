"""Copy KV cache between the device's pages and stored objects in host memory, beside the step loop.

A stored object holds one layer group's tokens contiguously, whereas the KV cache has them scattered over pages. Both
have the same tensors, a key and a value tensor for each layer, so one indexed copy moves them all. With pages 7 and 2:

    page id                                          0   1   2   3   4   5   6   7   8
    KV cache   [tensors, pages, page_size, ...]    | . | . | B | . | . | . | . | A | . |
    object     [tensors, tokens, bytes per token]  | A | B |

The unit of a copy is a segment. It is a page, or an equal part of each page if the range ends inside one.

Copies run on other threads during forward passes. That is safe because a page has one writer at a time and computed
tokens never change. Copying an object takes only a few calls, which release the GIL, however many layers it has.

On a CPU each byte is copied once, by NumPy. PyTorch would start a second OpenMP thread pool, and two pools that spin on
the same cores run ten times slower.

On CUDA the bytes move by DMA between the object, whose memory is pinned (page-locked), and a scratch buffer on the GPU.
A kernel gathers the pages into that buffer or scatters them from it. Each direction has its own buffer and low-priority
stream.
"""

from __future__ import annotations

import asyncio
import math
import mmap
import threading
import weakref
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from segue.continuation.chunking import CHUNK_TOKENS
from segue.continuation.objects import ObjectView
from segue.service import machine
from segue.supervision import run_to_completion
from segue_worker.engines.gpu_warnings import warn_of_unpinned_memory
from segue_worker.engines.native.attention.kv_cache import KVCache
from segue_worker.paging.tables import GroupPages
from segue_worker.read_cost import CostMeter, ReadCost

CUDA_SCRATCH_BYTES = 128 << 20
"""GPU memory outside the KV cache that copies need, half for each direction."""

_INITIAL_COST = ReadCost(latency_ms=0.1, bytes_per_ms=25_000_000)  # PCIe 4.
_PROBE_BYTES = 4 << 20  # The size of the copy that measures bandwidth at startup, unless a chunk is smaller.
_MAX_LOAD_THREADS = 8  # More would only compete with decode for memory bandwidth.

_HostTokens = npt.NDArray[np.uint8]
"""A layer group's contiguous `[tensors, tokens, bytes per token]` in host memory, as in a stored object."""
_Segments = npt.NDArray[np.int64]
"""The indices of the segments to copy, in token order."""


class PageCopier:
    """Copies objects to and from one KV cache. Loads run on its own threads, and captures on the caller's.

    Attributes:
        meter: The measured latency and bandwidth of loads.
    """

    def __init__(self, kv: KVCache) -> None:
        self.meter = CostMeter(_INITIAL_COST)
        self._kv = kv
        self._capture_backend: _CpuBackend | CudaBackend
        self._load_backend: _CpuBackend | CudaBackend
        if kv.device.type == "cuda":
            torch.cuda.synchronize(kv.device)  # Other streams must not overtake the zeroing of the cache.
            self._capture_backend = CudaBackend(kv, CUDA_SCRATCH_BYTES // 2)
            self._load_backend = CudaBackend(kv, CUDA_SCRATCH_BYTES // 2)
        else:
            self._capture_backend = self._load_backend = _CpuBackend(kv)
        self._executor = ThreadPoolExecutor(
            min(_MAX_LOAD_THREADS, machine.usable_cores()), thread_name_prefix="transfer"
        )

    def capture(self, source: GroupPages, target: ObjectView) -> None:
        """Fill an object from the pages that hold all its tokens, on the calling thread.

        Raises:
            ValueError: If the pages do not hold exactly the object's range.
        """
        if (source.start, source.end) != (target.metadata.start, target.metadata.end):
            raise ValueError(f"range [{source.start}, {source.end}) is not that of object {target.metadata.hash}")
        self._capture_backend.gather(source.group, self._segments(source), _host_tokens(target))

    async def load(self, targets: Sequence[GroupPages], objects: Sequence[ObjectView]) -> None:
        """Copy each target's range from its object. If cancelled, wait for the object that is being copied.

        Raises:
            ValueError: If a range does not fit its object or its pages.
        """
        abort = threading.Event()
        copy = asyncio.get_running_loop().run_in_executor(self._executor, self._load, targets, objects, abort)
        await run_to_completion(copy, on_cancel=abort.set)

    def _load(self, targets: Sequence[GroupPages], objects: Sequence[ObjectView], abort: threading.Event) -> None:
        """Copy the objects on a transfer thread. `meter.reading` times the copy, and counts its `sample.bytes`."""
        with self.meter.reading() as sample:
            for target, view in zip(targets, objects, strict=True):
                if abort.is_set():
                    return
                start = view.metadata.start
                end = view.metadata.end
                if not start <= target.start < target.end <= end:
                    raise ValueError(f"range [{target.start}, {target.end}) does not fit an object of [{start}, {end})")
                token_slice = slice(target.start - start, target.end - start)  # The part of the object to load.
                self._load_backend.scatter(target.group, self._segments(target), _host_tokens(view), token_slice)
                sample.bytes += view.group.stored_bytes(target.end - target.start)

    async def probe(self) -> None:
        """Measure the latency and bandwidth of loads. This overwrites page 0, so call it before any page is in use."""
        await asyncio.get_running_loop().run_in_executor(self._executor, self._probe)

    def _probe(self) -> None:
        group = self._kv.layout.groups[0]
        page_size = self._kv.page_size
        max_pages = min(CHUNK_TOKENS // page_size, math.ceil(_PROBE_BYTES / group.stored_bytes(page_size)))
        memory = mmap.mmap(-1, group.stored_bytes(max_pages * page_size), flags=mmap.MAP_PRIVATE)
        if self._kv.device.type == "cuda":
            pin_host_memory(memory, self._kv.device)

        # Two small copies show the latency, and a large copy shows the bandwidth. Every page of a copy goes to page 0.
        num_tensors = 2 * len(group.layers)  # A key and a value tensor for each layer.
        for pages in (1, 1, max_pages):
            shape = (num_tensors, pages * page_size, group.tensor_bytes_per_token)
            zeros = np.frombuffer(memory, np.uint8, math.prod(shape)).reshape(shape)
            zeros.fill(0)
            with self.meter.reading() as sample:
                self._load_backend.scatter(group.name, np.zeros(pages, np.int64), zeros, slice(0, pages * page_size))
                sample.bytes = zeros.nbytes

    def close(self) -> None:
        """Wait for the current loads and drop the queued ones. No page is written afterwards."""
        self._executor.shutdown(cancel_futures=True)

    def _segments(self, group_pages: GroupPages) -> _Segments:
        """Describe a range as segments of equal size, which one indexed copy can move.

        Segments are whole pages, unless the range ends inside a page. For example, 48 tokens on pages 7 and 2, of 32
        tokens each, need segments of 16 tokens. Page p then consists of the segments 2p and 2p + 1, so the result is
        14, 15 and 4.
        """
        page_size = self._kv.page_size
        start = group_pages.start
        end = group_pages.end
        num_tokens = end - start
        if start % page_size:
            raise ValueError(f"range [{start}, {end}) does not fit pages of {page_size} tokens")
        self._kv.check_range(group_pages.group, group_pages.pages, num_tokens)

        segment_tokens = math.gcd(page_size, num_tokens)
        segments_per_page = page_size // segment_tokens
        segments = np.array(group_pages.pages, np.int64)[:, None] * segments_per_page + np.arange(segments_per_page)
        return segments.reshape(-1)[: num_tokens // segment_tokens]


def _host_tokens(view: ObjectView) -> _HostTokens:
    return view.kv_bytes().reshape(2 * len(view.group.layers), view.metadata.tokens, -1)


class _CpuBackend:
    """Copies segments of a KV cache that is itself in host memory. Any number of threads may use it at once."""

    def __init__(self, kv: KVCache) -> None:
        self._arrays = {name: tensors.view(torch.uint8).numpy() for name, tensors in kv.groups.items()}

    def gather(self, group: str, segments: _Segments, host: _HostTokens) -> None:
        """Gather segments from the KV cache into all of `host`."""
        num_tensors = len(host)
        target = host.reshape(num_tensors, len(segments), -1)
        segment_bytes = target.shape[2]
        cache = self._arrays[group].reshape(num_tensors, -1, segment_bytes)
        # The ids are already checked, and the default mode would copy through a temporary array.
        cache.take(segments, axis=1, out=target, mode="clip")

    def scatter(self, group: str, segments: _Segments, host: _HostTokens, token_slice: slice) -> None:
        """Scatter a slice of the tokens in `host` into segments of the KV cache."""
        num_tensors = len(host)
        source = host[:, token_slice].reshape(num_tensors, len(segments), -1)
        segment_bytes = source.shape[2]
        # This equals `cache[:, segments] = source`, but reads the source in order, which is a quarter faster. With 100
        # segments in each tensor, segment 7 is at the rows 7, 107, 207 and so on of `all_segments`.
        all_segments = self._arrays[group].reshape(-1, segment_bytes)
        tensor_starts = np.arange(0, len(all_segments), len(all_segments) // num_tensors)
        all_segments[tensor_starts[:, None] + segments] = source


class _TensorBatch(NamedTuple):
    """Consecutive tensors of a layer group that fit the scratch buffer together, in the three places of a copy.

    Attributes:
        cache: `[tensors, pages, page_size, kv_heads, head_dim]` on the GPU, in the model's dtype.
        scratch: uint8 `[tensors, tokens, bytes per token]` on the GPU.
        pinned: The same shape and dtype in host memory.
    """

    cache: Tensor
    scratch: Tensor
    pinned: Tensor


class CudaBackend:
    """Copies segments by DMA through `scratch_bytes` on the GPU, one object at a time. It allocates nothing later."""

    def __init__(self, kv: KVCache, scratch_bytes: int) -> None:
        self._kv = kv
        self._lock = threading.Lock()
        # Priority 0 is the lowest. The step loop's stream has -1.
        self._stream = torch.cuda.Stream(kv.device, priority=0)  # type: ignore[no-untyped-call]
        self._scratch = torch.empty(scratch_bytes, dtype=torch.uint8, device=kv.device)
        # The segment indices of one object. It has at most a chunk of tokens, and a segment has at least one token.
        self._index = torch.empty(CHUNK_TOKENS, dtype=torch.int64, device=kv.device)

    def gather(self, group: str, segments: _Segments, host: _HostTokens) -> None:
        """Gather segments from the KV cache into the scratch buffer, and download them into all of `host`."""
        with self._on_stream(segments) as index:
            for cache, scratch, pinned in self._tensor_batches(group, host):
                gathered = scratch.view(cache.dtype).view(len(cache), len(segments), -1)
                segment_elements = gathered.shape[2]
                torch.index_select(cache.view(len(cache), -1, segment_elements), 1, index, out=gathered)
                pinned.copy_(scratch, non_blocking=True)

    def scatter(self, group: str, segments: _Segments, host: _HostTokens, token_slice: slice) -> None:
        """Upload `host` into the scratch buffer, and scatter a slice of its tokens into segments of the KV cache."""
        with self._on_stream(segments) as index:
            for cache, scratch, pinned in self._tensor_batches(group, host):
                # All tokens are uploaded, because PyTorch would copy a strided source on the host first.
                scratch.copy_(pinned, non_blocking=True)
                source = scratch.view(cache.dtype)[:, token_slice].view(len(cache), len(segments), -1)
                segment_elements = source.shape[2]
                cache.view(len(cache), -1, segment_elements).index_copy_(1, index, source)

    def _tensor_batches(self, group: str, host: _HostTokens) -> Iterator[_TensorBatch]:
        """Split a copy into batches of as many tensors as fit the scratch buffer."""
        batch_size = len(self._scratch) // host[0].nbytes
        for first in range(0, len(host), batch_size):
            pinned = torch.from_numpy(host[first : first + batch_size])
            scratch = self._scratch[: pinned.nbytes].view(pinned.shape)
            yield _TensorBatch(self._kv.groups[group][first : first + batch_size], scratch, pinned)

    @contextmanager
    def _on_stream(self, segments: _Segments) -> Iterator[Tensor]:
        """Switch to this backend's stream, and yield `segments` as an int64 tensor on the GPU.

        On exit this waits for the stream, even after an error, so that no copy outlives its buffers.
        """
        with self._lock:
            try:
                with torch.cuda.stream(self._stream):
                    yield self._index[: len(segments)].copy_(torch.from_numpy(segments), non_blocking=True)
            finally:
                self._stream.synchronize()


def pin_host_memory(memory: mmap.mmap, device: torch.device) -> None:
    """Commit and page-lock a mapping until it is garbage collected, so that a GPU can reach it by DMA.

    If the driver refuses, this only warns. Copies still work, but CUDA passes them through a buffer of its own.
    """
    address = np.frombuffer(memory, np.uint8).ctypes.data
    runtime = torch.cuda.cudart()  # type: ignore[no-untyped-call]

    def register() -> int:
        with torch.cuda.device(device):
            return int(runtime.cudaHostRegister(address, len(memory), 0))

    # CUDA keeps a thread's last error, and PyTorch would raise it after that thread's next kernel. PyTorch has no call
    # that clears the error, so the registration gets a thread of its own, which then exits.
    with ThreadPoolExecutor(1, thread_name_prefix="pin") as executor:
        error = executor.submit(register).result()
    if error:
        warn_of_unpinned_memory(len(memory), f"CUDA error {error}")
    else:
        weakref.finalize(memory, runtime.cudaHostUnregister, address).atexit = False
