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
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import torch

from segue.chunks.cost import CostMeter, ReadCost
from segue.continuation.layout import LayerGroup
from segue.continuation.objects import ObjectView
from segue.paging.tables import GroupPages
from segue.supervision import run_to_completion
from segue_worker.engines.native.attention.kv_cache import HostTensors, KVCache, tensor_names

_INITIAL_COST = ReadCost(latency_ms=0.1, bytes_per_ms=4_000_000)
_PROBE_BYTES = 4 << 20
_RING_BUFFERS = 4


@dataclass(frozen=True, slots=True)
class Fragment:
    """The same consecutive tokens of some of an object's tensors, and their destination.

    Attributes:
        tensors: The bytes to copy.
        pages: The destination pages, in token order.
        offset: The slot of the first token in the first page.
    """

    tensors: HostTensors
    pages: tuple[int, ...]
    offset: int

    @property
    def nbytes(self) -> int:
        return sum(rows.nbytes for rows in self.tensors.values())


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
    assert isinstance(view.group, LayerGroup)  # The restorer has checked the object against this engine's layout.
    token_bytes = view.group.tensor_bytes_per_token
    tensors = [
        (name, np.frombuffer(view.raw(name), np.uint8).reshape(-1, token_bytes)) for name in tensor_names(view.group)
    ]
    max_tokens = max(1, max_bytes // token_bytes)
    max_tensors = max(1, max_tokens // tokens)
    for start in range(0, tokens, max_tokens):
        end = min(start + max_tokens, tokens)
        pages = target.pages[start // page_size : math.ceil(end / page_size)]
        for first in range(0, len(tensors), max_tensors):
            batch = tensors[first : first + max_tensors]
            yield Fragment(
                {name: rows[first_row + start : first_row + end] for name, rows in batch}, pages, start % page_size
            )


class PinnedRing:
    """A ring of `count` page-locked host buffers of `size` bytes. Tests without a GPU pass `pin=False`."""

    def __init__(self, count: int, size: int, pin: bool = True) -> None:
        self._pin = pin
        self._buffers = [self._allocate(size) for _ in range(count)]
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="stage")

    def stage(self, fragments: Iterable[Fragment]) -> Iterator[Fragment]:
        """Yield a pinned copy of each fragment. Its upload must have finished before the next one is requested."""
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
        if fragment.nbytes > len(self._buffers[index]):  # A single token can exceed the fragment size.
            self._buffers[index] = self._allocate(fragment.nbytes)
        sources = list(fragment.tensors.values())
        staged = self._buffers[index][: fragment.nbytes].reshape(len(sources), *sources[0].shape)
        np.stack(sources, out=staged)  # PyTorch's copy would start more threads.
        return replace(fragment, tensors=dict(zip(fragment.tensors, staged, strict=True)))

    def _allocate(self, size: int) -> npt.NDArray[np.uint8]:
        return torch.empty(size, dtype=torch.uint8, pin_memory=self._pin).numpy()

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
        await run_to_completion(copy, on_cancel=abort.set)

    def _copy(self, targets: Sequence[GroupPages], objects: Sequence[ObjectView], abort: threading.Event) -> None:
        started, size = time.monotonic(), 0
        for target, view in zip(targets, objects, strict=True):
            fragments = split_object(view, target, self._kv.page_size, self._fragment_bytes)
            for fragment in self._ring.stage(fragments) if self._ring else fragments:
                if abort.is_set():
                    return
                self._kv.write(target.group, fragment.pages, fragment.offset, fragment.tensors)
                size += fragment.nbytes
        self.meter.observe(size, (time.monotonic() - started) * 1e3)

    async def probe(self) -> None:
        """Measure upload latency and bandwidth. This overwrites page 0, so call it before any page is in use."""
        await asyncio.get_running_loop().run_in_executor(self._executor, self._probe)

    def _probe(self) -> None:
        group = self._kv.layout.groups[0]
        zeros = np.zeros((self._kv.page_size, group.tensor_bytes_per_token), np.uint8)
        page = Fragment(dict.fromkeys(tensor_names(group), zeros), (0,), 0)
        for count in (1, 1, math.ceil(_PROBE_BYTES / page.nbytes)):
            started = time.monotonic()
            for _ in range(count):
                self._kv.write(group.name, page.pages, page.offset, page.tensors)
            self.meter.observe(count * page.nbytes, (time.monotonic() - started) * 1e3)

    def close(self) -> None:
        """Wait for the current upload and drop the queued ones. No page is written afterwards."""
        self._executor.shutdown(cancel_futures=True)
        if self._ring:
            self._ring.close()
