"""Ask vLLM to load KV cache from stored objects, and to capture it into them.

The objects lie in the RAM tier, which the worker shares with the ranks, so the worker touches no byte of KV cache here.
It only sends the host the keys of the pages, and their offsets in that memory.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Collection, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from segue.continuation.layout import GroupRange
from segue.continuation.object_format import PAGES_TENSOR
from segue.continuation.objects import ObjectView
from segue_worker.engines.vllm.connection import CopyError, HostConnection
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.process import HostProcess
from segue_worker.read_cost import CostMeter, ReadCost

_INITIAL_COST = ReadCost(latency_ms=1.0, bytes_per_ms=25_000_000)  # PCIe 4.

_Pages = npt.NDArray[np.generic]


class Copier:
    """Starts loads and captures, any number at a time. `meter` has the measured cost of loads."""

    def __init__(self, process: HostProcess, host: HostConnection) -> None:
        self.meter = CostMeter(_INITIAL_COST)
        self._process = process
        self._host = host
        self._event_loop = asyncio.get_running_loop()
        self._copy_ids = itertools.count()

    async def load(self, job_id: int, keys: protocol.PageKeys, parts: Sequence[tuple[GroupRange, ObjectView]]) -> None:
        """Copy ranges of stored objects into vLLM's prefix cache, where they stay pinned until the job is released.

        Do not cancel this, because the ranks would go on reading the objects.

        Raises:
            ValueError: If an object lacks its range or is not in the shared memory.
            CopyError: If the pages were not loaded. None of them has then entered the cache.
        """
        pages = {part.group: self._pages_of(part, stored) for part, stored in parts}
        offsets = self._offsets(keys, pages)
        with self.meter.reading() as sample:
            if not await self._host.copy(protocol.Load(next(self._copy_ids), job_id, keys, offsets)):
                raise CopyError("vLLM has no free blocks for a restored chunk")
            sample.bytes = sum(array.nbytes for array in pages.values())

    def capture(self, keys: protocol.PageKeys, targets: Mapping[str, ObjectView]) -> Collection[str]:
        """Fill and return the layer groups that still have all their pages. Call this off the event loop.

        Raises:
            ValueError: If a target has the wrong size or is not in the shared memory.
            CopyError: If the copy has failed.
        """
        offsets = self._offsets(keys, {group: target.array(PAGES_TENSOR) for group, target in targets.items()})
        copy = self._host.copy(protocol.Capture(next(self._copy_ids), keys, offsets))
        return asyncio.run_coroutine_threadsafe(copy, self._event_loop).result()  # The watchdog bounds this wait.

    def _pages_of(self, part: GroupRange, stored: ObjectView) -> _Pages:
        """Return the pages of a stored object that hold `part`, as `[pages, page bytes]`."""
        page_tokens = self._process.ready.block_size
        pages = stored.array(PAGES_TENSOR)
        # An object of a sliding window may lack the first pages of its chunk, so count back from its end.
        # With pages of 16 tokens, an object of 4 pages that ends at 256 has pages 12 to 15, and `first` is 12.
        first = stored.metadata.end // page_tokens - len(pages)
        start = part.start // page_tokens - first
        end = part.end // page_tokens - first
        if not 0 <= start < end <= len(pages):
            raise ValueError(f"the object that ends at {stored.metadata.end} lacks {part}")
        return pages[start:end]

    def _offsets(self, keys: protocol.PageKeys, pages: Mapping[str, _Pages]) -> dict[str, int]:
        """Check each layer group's array of pages, and return its offset in the shared memory, in bytes."""
        memory = np.frombuffer(self._process.memory, np.uint8)
        offsets = {}
        for group, array in pages.items():
            # The ranks know only where an object begins, so a smaller one would let them reach into its neighbour.
            shape = len(keys[group]), self._process.ready.model.layout.group(group).page_bytes
            if array.shape != shape:
                raise ValueError(f"a copy of {group} needs pages of shape {shape}, not {array.shape}")
            offsets[group] = array.ctypes.data - memory.ctypes.data
            if not 0 <= offsets[group] <= memory.nbytes - array.nbytes:
                raise ValueError(f"an object of {group} is not in the memory from allocate_host_memory")
        return offsets
