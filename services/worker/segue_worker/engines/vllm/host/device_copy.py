"""Move bytes of KV cache between the device and RAM. Each copy thread of a rank has its own `DeviceCopier`.

The copier sees the KV cache as a tensor with one row for each extent (see `rank`). In RAM, a stored object is an array
`[pages, bytes]`, and each rank has a range of its columns. This is a capture on a GPU, of two pages with the extents
a, b and c, d:

    KV cache                                device buffer              stored object in RAM
    | a | . | c | b | . | d |  ─ kernel ─▶  | a b c d |  ─ 2-D DMA ─▶  page 0: | other ranks | a b | other ranks |
                                                                       page 1: | other ranks | c d | other ranks |

A load does the reverse. A copy allocates nothing on the device, where vLLM has given nearly all memory to its cache.

A large copy is cut twice. It passes through the device buffer in pieces that fit (`CudaCopier._pieces`). And RAM is
page-locked in regions of 1 GiB, so a piece takes several DMAs if it crosses a region's border (`_split_for_dma`).
"""

from __future__ import annotations

import ctypes
import functools
import itertools
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from segue_worker.engines.vllm.host.protocol import HostStartError
from segue_worker.engines.vllm.host.ram_tier import PAGE_FAULT_THREADS, Bytes, populate

Index = npt.NDArray[np.int64]

COPY_THREADS = 2  # One thread's DMA overlaps with the other's kernel and Python code.

# Each copier's buffer takes 1/1024 of the device's memory, within these limits. A GPU of 24 GiB gets 24 MiB.
_DEVICE_BYTES_PER_BUFFER_BYTE = 1024
_MIN_BUFFER_BYTES = 16 << 20  # A buffer must hold one layer's block, and a recurrent state has several MiB.
_MAX_BUFFER_BYTES = 64 << 20
_BUFFER_ROWS = 1 << 16  # The most extents in one piece, however short they are. This sizes the tensor of their indices.

# The GPU's page tables take an entry of 8 bytes, in device memory, for each 4 KiB of RAM that are page-locked.
_LOCKED_BYTES_PER_PAGE_TABLE_BYTE = 4096 // 8
_LOCKED_REGION_BYTES = 1 << 30  # The size of one `cudaHostRegister`. Some drivers refuse much larger ones.

_TO_DEVICE = 1  # cudaMemcpyHostToDevice
_TO_HOST = 2  # cudaMemcpyDeviceToHost


class DeviceCopier(Protocol):
    """Copies between `rows[index]` on the device and `ram`.

    rows    `[extents in the cache, elements per extent]`
    index   int64 `[pages, extents per page]`, the rows of each page to copy
    ram     uint8 `[pages, bytes per page]`, in which each page is contiguous and may have any alignment
    """

    def bind_thread(self) -> None:
        """Prepare the calling thread for this copier's copies. The other methods must be called from that thread."""

    def page_lock(self, memory: Bytes) -> str:
        """Page-lock aligned RAM for all copiers of this device. Return why that was refused, or an empty string.

        Copies of pageable memory are slower, but have the same results and the same order.
        """

    def gather(self, rows: Tensor, index: Index, ram: Bytes) -> None:
        """Start a copy to RAM."""

    def scatter(self, rows: Tensor, index: Index, ram: Bytes) -> None:
        """Start a copy to the device."""

    def wait(self) -> None:
        """Return when every copy that this copier has started is over."""


# These are allocated before vLLM sizes its cache, when the KV connector that will own them does not exist yet.
_reserved_copiers: list[DeviceCopier] = []
# At most one tensor, whose only purpose is to keep vLLM from taking its memory. `take_copiers` frees it for two later
# uses: the self-test, which verifies copies at startup, and the GPU's page tables for the page-locked RAM.
_placeholder: list[Tensor] = []


def reserve_copiers(device: torch.device, page_locked_bytes: int) -> None:
    """Allocate all the device memory that copies need. Call this before vLLM measures what is left for its cache.

    `page_locked_bytes` is the size of the RAM that will be page-locked after that.
    """
    if device.type == "cuda":
        buffer_bytes = _choose_buffer_bytes(torch.cuda.get_device_properties(device).total_memory)
        _reserved_copiers[:] = [CudaCopier(device, buffer_bytes) for _ in range(COPY_THREADS)]
        # The self-test needs space for two blocks of one layer, which is less than a buffer.
        size = max(buffer_bytes, page_locked_bytes // _LOCKED_BYTES_PER_PAGE_TABLE_BYTE)
        _placeholder[:] = [torch.empty(size, dtype=torch.uint8, device=device)]
    else:
        _reserved_copiers[:] = [CpuCopier() for _ in range(COPY_THREADS)]


def _choose_buffer_bytes(device_bytes: int) -> int:
    """Return the size of each copier's buffer. Larger copies pass through it in pieces.

    Each piece costs a few calls that compete with the steps for the GIL, which favours a large buffer. But on a small
    GPU the weights can leave only a few GiB, and the buffers come out of the KV cache.
    """
    share = device_bytes // _DEVICE_BYTES_PER_BUFFER_BYTE
    return min(max(share, _MIN_BUFFER_BYTES), _MAX_BUFFER_BYTES)


def take_copiers() -> list[DeviceCopier]:
    """Return the reserved copiers, and free the memory that was kept for the self-test and the page tables.

    Raises:
        HostStartError: If `reserve_copiers` was not called in this process.
    """
    if not _reserved_copiers:
        raise HostStartError("vLLM sized its KV cache without space for Segue's copies: install an unmodified vLLM")
    _placeholder.clear()
    return _reserved_copiers


class CpuCopier:
    """Copies in one pass, because a CPU's KV cache is in host memory."""

    def bind_thread(self) -> None:
        # A second team of OpenMP threads would compete with the model's, which keeps its size. On a CPU, vLLM
        # replaces `torch.set_num_threads` with a warning.
        torch._C.set_num_threads(1)

    def page_lock(self, memory: Bytes) -> str:
        """Do nothing, so that the memory takes up space only as it fills."""
        return ""

    def gather(self, rows: Tensor, index: Index, ram: Bytes) -> None:
        rows = rows.view(torch.uint8)
        # `index_select` needs a contiguous output. With several ranks, only each page of `ram` is.
        parts = [(index.ravel(), ram)] if ram.flags.c_contiguous else zip(index, ram, strict=True)
        for ids, target in parts:
            torch.index_select(rows, 0, torch.from_numpy(ids), out=torch.from_numpy(target.reshape(len(ids), -1)))

    def scatter(self, rows: Tensor, index: Index, ram: Bytes) -> None:
        # Unlike `index_copy_`, numpy moves each row with one memcpy.
        rows.view(torch.uint8).numpy()[index] = ram.reshape(*index.shape, -1)

    def wait(self) -> None:
        pass


class CudaCopier:
    """Copies through a buffer on the device, on a stream of its own. The stream orders the buffer's uses."""

    def __init__(self, device: torch.device, buffer_bytes: int) -> None:
        self._device = device
        # Without priority, the kernel of a copy would wait until a prefill has left some multiprocessors idle.
        self._stream = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
        self._buffer = torch.empty(buffer_bytes, dtype=torch.uint8, device=device)
        self._index = torch.empty(_BUFFER_ROWS, dtype=torch.int64, device=device)

    def bind_thread(self) -> None:
        torch.cuda.set_device(self._device)
        torch.cuda.synchronize(self._device)  # vLLM's warm-up may still be writing to blocks.
        torch.cuda.set_stream(self._stream)

    def page_lock(self, memory: Bytes) -> str:
        torch.cuda.empty_cache()  # The driver cannot put page tables into memory that PyTorch has kept.
        # Most of the time goes to page faults, which the driver would take one after another. So threads take them
        # first, while this thread locks each region that they have finished.
        executor = ThreadPoolExecutor(PAGE_FAULT_THREADS)
        locked: list[Bytes] = []
        try:
            for region in executor.map(populate, _split_into_regions(memory)):
                error = _runtime().cudaHostRegister(region.ctypes.data, region.nbytes, 0)
                if error:
                    # vLLM locks memory of its own during steps, which would fail if these regions used up the limit.
                    for earlier in locked:
                        _runtime().cudaHostUnregister(earlier.ctypes.data)
                    return f"CUDA refused after {sum(map(len, locked)) >> 20} MiB ({_clear_and_describe(error)})"
                locked.append(region)
        finally:
            executor.shutdown(cancel_futures=True)
        return ""

    def gather(self, rows: Tensor, index: Index, ram: Bytes) -> None:
        for ids, buffer, piece in self._pieces(rows, index, ram):
            torch.index_select(rows, 0, ids, out=buffer)
            self._transfer(piece, _TO_HOST)

    def scatter(self, rows: Tensor, index: Index, ram: Bytes) -> None:
        for ids, buffer, piece in self._pieces(rows, index, ram):
            self._transfer(piece, _TO_DEVICE)
            rows.index_copy_(0, ids, buffer)

    def wait(self) -> None:
        self._stream.synchronize()

    def _pieces(self, rows: Tensor, index: Index, ram: Bytes) -> Iterator[tuple[Tensor, Tensor, Bytes]]:
        """Split a copy into pieces of as many whole pages as the buffer holds, or else into parts of one page.

        Yields:
            For each piece, its row indices on the device, its part of the buffer, and its part of `ram`.
        """
        pages, extents = index.shape
        extent_bytes = ram.shape[1] // extents
        capacity = min(len(self._buffer) // extent_bytes, len(self._index))  # In extents.
        if not capacity:  # The self-test finds this at startup.
            raise HostStartError(f"a layer's block of {extent_bytes} bytes exceeds the copy buffer: lower --page-size")

        # With a capacity of 100, pages of 40 extents go two at a time, and a page of 250 goes as 100, 100 and 50.
        pages_per_piece = max(1, capacity // extents)
        extents_per_piece = min(extents, capacity)
        first_pages = range(0, pages, pages_per_piece)
        first_extents = range(0, extents, extents_per_piece)
        for page, extent in itertools.product(first_pages, first_extents):
            end_page = page + pages_per_piece
            end_extent = extent + extents_per_piece
            ids = torch.from_numpy(index[page:end_page, extent:end_extent].ravel())
            piece = ram[page:end_page, extent * extent_bytes : end_extent * extent_bytes]
            buffer = self._buffer[: piece.nbytes].view(rows.dtype).view(len(ids), -1)
            yield self._index[: len(ids)].copy_(ids, non_blocking=True), buffer, piece

    def _transfer(self, ram: Bytes, kind: int) -> None:
        """Queue the DMA between `ram` and the start of the buffer. PyTorch would copy a strided `ram` first."""
        address = self._buffer.data_ptr()
        for part in _split_for_dma(ram):
            height, width = part.shape
            # Each side is an address and a pitch, which is the distance in bytes from one line of `width` to the next.
            on_host = (part.ctypes.data, part.strides[0] if height > 1 else width)
            on_device = (address, width)
            target, source = (on_device, on_host) if kind == _TO_DEVICE else (on_host, on_device)
            error = _runtime().cudaMemcpy2DAsync(*target, *source, width, height, kind, self._stream.cuda_stream)
            if error:
                raise RuntimeError(f"CUDA cannot copy {height} x {width} bytes: {_clear_and_describe(error)}")
            address += part.nbytes


def _split_into_regions(memory: Bytes) -> list[Bytes]:
    """Cut contiguous memory at every address that is a multiple of `_LOCKED_REGION_BYTES`."""
    first_border = _LOCKED_REGION_BYTES - memory.ctypes.data % _LOCKED_REGION_BYTES
    return np.split(memory, range(first_border, len(memory), _LOCKED_REGION_BYTES))


def _split_for_dma(ram: Bytes) -> list[Bytes]:
    """Cut `[pages, bytes]` into 2-D arrays for one DMA each, because a DMA must not span two page-locked regions.

    Nearly always, `ram` lies in one region and stays whole. Otherwise each page is cut at the borders of regions.
    """
    if ram.flags.c_contiguous:
        ram = ram.reshape(1, -1)  # Contiguous pages are copied as one long line.
    first_address = ram.ctypes.data
    last_address = first_address + (len(ram) - 1) * ram.strides[0] + ram.shape[1] - 1
    if first_address // _LOCKED_REGION_BYTES == last_address // _LOCKED_REGION_BYTES:
        return [ram]
    return [part[np.newaxis] for page in ram for part in _split_into_regions(page)]


@functools.cache
def _runtime() -> ctypes.CDLL:
    """Return the CUDA runtime that PyTorch has loaded."""
    runtime = ctypes.CDLL(f"libcudart.so.{str(torch.version.cuda).partition('.')[0]}")
    pointer = ctypes.c_void_p
    size = ctypes.c_size_t
    runtime.cudaHostRegister.argtypes = (pointer, size, ctypes.c_uint)
    runtime.cudaHostUnregister.argtypes = (pointer,)
    runtime.cudaMemcpy2DAsync.argtypes = (pointer, size, pointer, size, size, size, ctypes.c_int, pointer)
    runtime.cudaGetErrorString.restype = ctypes.c_char_p
    return runtime


def _clear_and_describe(error: int) -> str:
    _runtime().cudaGetLastError()  # Otherwise PyTorch would report the error again after this thread's next kernel.
    return f"error {error}, {_runtime().cudaGetErrorString(error).decode()}"
