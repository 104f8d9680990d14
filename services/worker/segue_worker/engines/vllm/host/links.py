"""Move rows of a KV cache tensor between the device and host memory. Each copy thread of a rank has its own *link*.

A rank's share of a stored object is a range of columns in every page. On a GPU, one kernel gathers those rows into a
buffer, and one two-dimensional DMA moves the buffer to its place in the object. A load does the reverse. A copy
allocates nothing on the device, where vLLM has given nearly all memory to its cache.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import mmap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from segue_worker.engines.vllm.host.protocol import HostStartError

Bytes = npt.NDArray[np.uint8]
Index = npt.NDArray[np.int64]

COPY_THREADS = 2  # One thread's DMA overlaps with the other's kernel and Python code.
_DEVICE_BYTES_PER_BUFFER_BYTE = 1024
_MIN_BUFFER_BYTES = 16 << 20  # A buffer must hold one layer's block, and a recurrent state has several MiB.
_MAX_BUFFER_BYTES = 64 << 20
_BUFFER_ROWS = 1 << 16
_BYTES_PER_PAGE_TABLE_BYTE = 512  # A GPU maps each 4 KiB of pinned memory with an entry of 8 bytes.
_PINNED_PIECE_BYTES = 1 << 30  # Some drivers refuse much larger registrations.
_PAGE_FAULT_THREADS = 8
_TO_DEVICE, _TO_HOST = 1, 2  # Values of `cudaMemcpyKind`.


class Link(Protocol):
    """Copies between `rows[index]` and `host`, where `index` is `[pages, runs]` and `host` is `[pages, bytes]`.

    Each page of `host` is contiguous, and may have any alignment.
    """

    def bind_thread(self) -> None:
        """Prepare the calling thread for this link's copies. The other methods must be called from that thread."""

    def pin(self, memory: Bytes) -> str:
        """Pin page-aligned host memory for all links of this device. Return why that was refused, or an empty string.

        Copies of unpinned memory are slower, but have the same results and the same order.
        """

    def gather(self, rows: Tensor, index: Index, host: Bytes) -> None:
        """Start a copy to the host."""

    def scatter(self, rows: Tensor, index: Index, host: Bytes) -> None:
        """Start a copy to the device."""

    def wait(self) -> None:
        """Return when every copy that this link has started is over."""


# A connector is created only after the cache has been sized, so it finds these here.
_reserved_links: list[Link] = []
_spare_room: list[Tensor] = []  # For the self-test, and then for the page tables of the pinned memory.


def reserve_links(device: torch.device, pinned_bytes: int) -> None:
    """Allocate all the device memory that copies need. Call this before vLLM measures what is left for its cache.

    `pinned_bytes` is the size of the host memory that will be pinned after that.
    """
    if device.type == "cuda":
        buffer_bytes = _choose_buffer_bytes(torch.cuda.get_device_properties(device).total_memory)
        _reserved_links[:] = [CudaLink(device, buffer_bytes) for _ in range(COPY_THREADS)]
        # The self-test needs room for two blocks of one layer, which is less than a buffer.
        size = max(buffer_bytes, pinned_bytes // _BYTES_PER_PAGE_TABLE_BYTE)
        _spare_room[:] = [torch.empty(size, dtype=torch.uint8, device=device)]
    else:
        _reserved_links[:] = [DirectLink() for _ in range(COPY_THREADS)]


def _choose_buffer_bytes(device_bytes: int) -> int:
    """Return the size of each link's buffer. Larger copies pass through it in pieces.

    Each piece costs a few calls that compete with the steps for the GIL, which favours a large buffer. But on a small
    GPU the weights can leave only a few GiB, and the buffers come out of the KV cache.
    """
    share = device_bytes // _DEVICE_BYTES_PER_BUFFER_BYTE
    return min(max(share, _MIN_BUFFER_BYTES), _MAX_BUFFER_BYTES)


def take_links() -> list[Link]:
    """Return the reserved links, and free the memory that was kept for the self-test and the page tables.

    Raises:
        HostStartError: If `reserve_links` was not called in this process.
    """
    if not _reserved_links:
        raise HostStartError("vLLM sized its KV cache without room for Segue's copies: install an unmodified vLLM")
    _spare_room.clear()
    return _reserved_links


class DirectLink:
    """Copies in one pass, because a CPU's KV cache is in host memory."""

    def bind_thread(self) -> None:
        # A second team of OpenMP threads would compete with the model's, which keeps its size. On a CPU, vLLM
        # replaces `torch.set_num_threads` with a warning.
        torch._C.set_num_threads(1)

    def pin(self, memory: Bytes) -> str:
        """Do nothing, so that the memory takes up room only as it fills."""
        return ""

    def gather(self, rows: Tensor, index: Index, host: Bytes) -> None:
        rows = rows.view(torch.uint8)
        for ids, target in [(index.ravel(), host)] if host.flags.c_contiguous else zip(index, host, strict=True):
            torch.index_select(rows, 0, torch.from_numpy(ids), out=torch.from_numpy(target.reshape(len(ids), -1)))

    def scatter(self, rows: Tensor, index: Index, host: Bytes) -> None:
        # Unlike `index_copy_`, numpy moves each row with one memcpy.
        rows.view(torch.uint8).numpy()[index] = host.reshape(*index.shape, -1)

    def wait(self) -> None:
        pass


class CudaLink:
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

    def pin(self, memory: Bytes) -> str:
        torch.cuda.empty_cache()  # The driver cannot put page tables into memory that PyTorch has kept.
        # Most of the time goes to page faults, which the driver would take one after another.
        executor = ThreadPoolExecutor(_PAGE_FAULT_THREADS)
        pinned: list[Bytes] = []
        try:
            for piece in executor.map(_fault_in, _pinned_pieces(memory)):
                error = _runtime().cudaHostRegister(piece.ctypes.data, piece.nbytes, 0)
                if error:
                    # vLLM pins memory of its own during steps, which would fail if these pieces used up the limit.
                    for earlier in pinned:
                        _runtime().cudaHostUnregister(earlier.ctypes.data)
                    return f"CUDA refused after {sum(map(len, pinned)) >> 20} MiB ({_describe(error)})"
                pinned.append(piece)
        finally:
            executor.shutdown(cancel_futures=True)
        return ""

    def gather(self, rows: Tensor, index: Index, host: Bytes) -> None:
        for ids, buffer, piece in self._pieces(rows, index, host):
            torch.index_select(rows, 0, ids, out=buffer)
            self._transfer(piece, _TO_HOST)

    def scatter(self, rows: Tensor, index: Index, host: Bytes) -> None:
        for ids, buffer, piece in self._pieces(rows, index, host):
            self._transfer(piece, _TO_DEVICE)
            rows.index_copy_(0, ids, buffer)

    def wait(self) -> None:
        self._stream.synchronize()

    def _pieces(self, rows: Tensor, index: Index, host: Bytes) -> Iterator[tuple[Tensor, Tensor, Bytes]]:
        """Yield as many whole pages at a time as the buffer holds, or else parts of one page."""
        (pages, runs), run_bytes = index.shape, host.shape[1] // index.shape[1]
        capacity = min(len(self._buffer) // run_bytes, len(self._index))
        if not capacity:  # The self-test finds this.
            raise HostStartError(f"a layer's block of {run_bytes} bytes exceeds the copy buffer: lower --page-size")
        page_step = max(1, capacity // runs)
        run_step = min(runs, capacity)
        for page, run in itertools.product(range(0, pages, page_step), range(0, runs, run_step)):
            ids = torch.from_numpy(index[page : page + page_step, run : run + run_step].ravel())
            piece = host[page : page + page_step, run * run_bytes : (run + run_step) * run_bytes]
            buffer = self._buffer[: piece.nbytes].view(rows.dtype).view(len(ids), -1)
            yield self._index[: len(ids)].copy_(ids, non_blocking=True), buffer, piece

    def _transfer(self, host: Bytes, kind: int) -> None:
        """Queue the DMA between `host` and the start of the buffer. PyTorch would copy a strided `host` first."""
        address = self._buffer.data_ptr()
        for part in _rectangles(host):
            height, width = part.shape
            on_host = (part.ctypes.data, part.strides[0] if height > 1 else width)
            on_device = (address, width)
            target, source = (on_device, on_host) if kind == _TO_DEVICE else (on_host, on_device)
            error = _runtime().cudaMemcpy2DAsync(*target, *source, width, height, kind, self._stream.cuda_stream)
            if error:
                raise RuntimeError(f"CUDA cannot copy {height} x {width} bytes: {_describe(error)}")
            address += part.nbytes


def _pinned_pieces(memory: Bytes) -> list[Bytes]:
    """Cut contiguous memory at each address that is a multiple of the size of a pinned piece."""
    first = _PINNED_PIECE_BYTES - memory.ctypes.data % _PINNED_PIECE_BYTES
    return np.split(memory, range(first, len(memory), _PINNED_PIECE_BYTES))


def _rectangles(host: Bytes) -> list[Bytes]:
    """Cut `[pages, bytes]` into parts for one DMA each, which must not span two pinned pieces."""
    if host.flags.c_contiguous:
        host = host.reshape(1, -1)
    first = host.ctypes.data
    last = first + (len(host) - 1) * host.strides[0] + host.shape[1] - 1
    if first // _PINNED_PIECE_BYTES == last // _PINNED_PIECE_BYTES:
        return [host]
    return [piece[np.newaxis] for page in host for piece in _pinned_pieces(page)]


def _fault_in(piece: Bytes) -> Bytes:
    piece[:: mmap.PAGESIZE].max()
    return piece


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


def _describe(error: int) -> str:
    _runtime().cudaGetLastError()  # Otherwise PyTorch would report the error again after this thread's next kernel.
    return f"error {error}, {_runtime().cudaGetErrorString(error).decode()}"
