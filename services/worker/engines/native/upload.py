"""Copy restored KV cache objects from host memory into device pages, on a thread that does not block decode.

An object is copied in *fragments* of bounded size, so that a cancellation takes effect quickly. On a CPU the fragments
are read in place. On CUDA a second thread stages the next fragments in pinned buffers while the current one uploads.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import product

import numpy as np
import torch
from torch import Tensor

from libs.chunks.cost import CostMeter, ReadCost
from libs.continuation.objects import ObjectView
from libs.paging.tables import GroupPages
from services.worker.engines.native.attention.kv_cache import KVCache

_INITIAL_COST = ReadCost(latency_ms=0.1, bytes_per_ms=4_000_000)
_PROBE_BYTES = 4 << 20
_RING_BUFFERS = 4


@dataclass(frozen=True, slots=True)
class TensorSlice:
    """Consecutive tokens of one layer's keys (`kind` "k") or values ("v"), and their destination.

    Attributes:
        data: A host tensor of shape `[tokens, kv_heads, head_dim]`.
        pages: The destination pages, in token order.
        offset: The slot of the first token in the first page.
    """

    kind: str
    layer: int
    data: Tensor
    pages: tuple[int, ...]
    offset: int


Fragment = list[TensorSlice]


def split_object(view: ObjectView, target: GroupPages, page_size: int, max_bytes: int) -> Iterator[Fragment]:
    """Split the target's part of an object into fragments of at most `max_bytes` (or one token), without copying.

    Raises:
        ValueError: If the target's range starts before the object or does not fit its pages.
    """
    first_row, tokens = target.start - view.metadata.start, target.end - target.start
    if target.start % page_size or first_row < 0 or not 0 < tokens <= len(target.pages) * page_size:
        raise ValueError(
            f"range [{target.start}, {target.end}) does not fit {len(target.pages)} pages of {page_size} tokens "
            f"and an object that starts at {view.metadata.start}"
        )
    slice_tokens = max(1, max_bytes // view.group.tensor_bytes_per_token)
    fragment: Fragment = []
    size = 0
    for layer, kind, start in product(view.group.layers, "kv", range(0, tokens, slice_tokens)):
        end = min(start + slice_tokens, tokens)
        data = _tensor(view, f"{kind}.{layer}")[first_row + start : first_row + end]
        if fragment and size + data.nbytes > max_bytes:
            yield fragment
            fragment, size = [], 0
        pages = target.pages[start // page_size : math.ceil(end / page_size)]
        fragment.append(TensorSlice(kind, layer, data, pages, start % page_size))
        size += data.nbytes
    yield fragment


def _tensor(view: ObjectView, name: str) -> Tensor:
    if view.slot(name).dtype == "bfloat16":  # NumPy has no such type.
        return torch.from_numpy(view.array(name).view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(view.array(name))


class PinnedRing:
    """A ring of `count` page-locked host buffers of `size` bytes. Tests without a GPU pass `pin=False`."""

    def __init__(self, count: int, size: int, pin: bool = True) -> None:
        self._buffers = [torch.empty(size, dtype=torch.uint8, pin_memory=pin) for _ in range(count)]
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="stage")

    def stage(self, fragments: Iterable[Fragment]) -> Iterator[Fragment]:
        """Yield a pinned copy of each fragment, which is valid until the next one is requested."""
        pending: deque[Future[Fragment]] = deque()
        try:
            for number, fragment in enumerate(fragments):
                pending.append(self._executor.submit(self._copy, fragment, number % len(self._buffers)))
                if len(pending) == len(self._buffers):
                    yield pending.popleft().result()
            while pending:
                yield pending.popleft().result()
        finally:
            wait(pending)  # The caller may free the source object next.

    def _copy(self, fragment: Fragment, index: int) -> Fragment:
        sizes, buffer = [part.data.nbytes for part in fragment], self._buffers[index]
        if sum(sizes) > len(buffer):  # A single token can exceed the fragment size.
            buffer = self._buffers[index] = torch.empty(sum(sizes), dtype=torch.uint8, pin_memory=buffer.is_pinned())
        staged = []
        for part, raw in zip(fragment, buffer[: sum(sizes)].split_with_sizes(sizes), strict=True):
            raw.numpy()[:] = part.data.view(torch.uint8).numpy().ravel()  # PyTorch's copy would start more threads.
            staged.append(replace(part, data=raw.view(part.data.dtype).view(part.data.shape)))
        return staged

    def close(self) -> None:
        self._executor.shutdown()


class Uploader:
    """Owns the transfer thread, on which concurrent restores take turns. `meter` measures the cost of an upload."""

    def __init__(self, kv: KVCache, fragment_bytes: int = 4 << 20) -> None:
        self._kv = kv
        self._fragment_bytes = fragment_bytes
        self._ring = None if kv.device.type == "cpu" else PinnedRing(_RING_BUFFERS, fragment_bytes)
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="transfer")
        self.meter = CostMeter(_INITIAL_COST)

    async def upload(self, targets: Sequence[GroupPages], objects: Sequence[ObjectView]) -> None:
        """Copy each object into its pages. If cancelled, abort the copy and wait until it has stopped writing."""
        abort = threading.Event()
        copy = asyncio.get_running_loop().run_in_executor(self._executor, self._copy, targets, objects, abort)
        try:
            await asyncio.shield(copy)
        except asyncio.CancelledError:
            abort.set()
            while not copy.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([copy])
            raise

    def _copy(self, targets: Sequence[GroupPages], objects: Sequence[ObjectView], abort: threading.Event) -> None:
        started, size = time.monotonic(), 0
        for target, view in zip(targets, objects, strict=True):
            fragments = split_object(view, target, self._kv.page_size, self._fragment_bytes)
            for fragment in self._ring.stage(fragments) if self._ring else fragments:
                if abort.is_set():
                    return
                for part in fragment:
                    keys, values = (part.data, None) if part.kind == "k" else (None, part.data)
                    self._kv.write(target.group, part.pages, part.offset, part.layer, keys=keys, values=values)
                    size += part.data.nbytes
        self.meter.observe(size, (time.monotonic() - started) * 1e3)

    async def probe(self) -> None:
        """Measure upload latency and bandwidth. This overwrites page 0, so call it before any page is in use."""
        await asyncio.get_running_loop().run_in_executor(self._executor, self._probe)

    def _probe(self) -> None:
        group = self._kv.layout.groups[0]
        zeros = torch.zeros_like(self._kv.keys[group.layers[0]][0], device="cpu")
        for count in (1, 1, _PROBE_BYTES // zeros.nbytes):
            started = time.monotonic()
            for _ in range(count):
                self._kv.write(group.name, (0,), 0, group.layers[0], keys=zeros)
            self.meter.observe(count * zeros.nbytes, (time.monotonic() - started) * 1e3)

    def close(self) -> None:
        """Wait for the current upload and drop the queued ones. No page is written afterwards."""
        self._executor.shutdown(cancel_futures=True)
        if self._ring:
            self._ring.close()
