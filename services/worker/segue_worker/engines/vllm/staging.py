"""Copy KV cache between the worker and vLLM through slots of shared memory, one chunk per slot."""

from __future__ import annotations

import asyncio
import mmap
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from segue.chunks.cost import CostMeter, ReadCost
from segue.continuation.layout import GroupRange
from segue.continuation.object_format import PAGES_TENSOR
from segue.continuation.objects import ObjectView
from segue.supervision import run_to_completion
from segue_worker.engines.vllm.connection import HostConnection
from segue_worker.engines.vllm.host import protocol

SLOTS = 4
_CAPTURE_SLOT = 0  # Captures come one at a time. Concurrent restores share the other slots.
_INITIAL_COST = ReadCost(latency_ms=1.0, bytes_per_ms=2_000_000)

_Bytes = npt.NDArray[np.generic]


class StagingSlots:
    """The worker's side of the staging memory. `meter` has the measured cost of loads."""

    def __init__(self, memory: mmap.mmap, ready: protocol.Ready, host: HostConnection) -> None:
        self.meter = CostMeter(_INITIAL_COST)
        self._memory = memory
        self._model = ready.model
        self._host = host
        self._capture_lock = threading.Lock()
        self._event_loop = asyncio.get_running_loop()
        self._load_slots: asyncio.Queue[int] = asyncio.Queue(SLOTS)
        for slot in range(_CAPTURE_SLOT + 1, SLOTS):
            self._load_slots.put_nowait(slot)

    async def load(self, job_id: int, pages: protocol.PageKeys, parts: Sequence[tuple[GroupRange, ObjectView]]) -> bool:
        """Copy ranges of stored objects into vLLM's prefix cache as `pages`, and return whether that succeeded.

        The loaded pages stay pinned in vLLM until the job `job_id` is released.
        """
        slot = await self._load_slots.get()
        try:
            with self.meter.reading() as sample:
                size = await run_to_completion(asyncio.to_thread(self._write, slot, parts))
                copied = await run_to_completion(self._host.copy(protocol.Load(job_id, slot, pages)))
                sample.bytes = size if copied else 0
        finally:
            self._load_slots.put_nowait(slot)
        return bool(copied)

    def capture(self, pages: protocol.PageKeys, targets: Mapping[str, ObjectView]) -> Collection[str]:
        """Fill and return the layer groups that still have all their `pages`. Call this off the event loop."""
        with self._capture_lock:
            copy = self._host.copy(protocol.Capture(_CAPTURE_SLOT, pages))
            groups = asyncio.run_coroutine_threadsafe(copy, self._event_loop).result()  # The watchdog bounds this wait.
            for group in groups:
                for staged, section in self._sections(_CAPTURE_SLOT, group, targets[group].array(PAGES_TENSOR)):
                    section[:] = staged
        return groups

    def _write(self, slot: int, parts: Sequence[tuple[GroupRange, ObjectView]]) -> int:
        size = 0
        for part, stored in parts:
            group, pages = self._model.layout.group(part.group), stored.array(PAGES_TENSOR)
            first = stored.metadata.end // group.page_tokens - len(pages)  # Recurrent state has only the last page.
            start, end = part.start // group.page_tokens - first, part.end // group.page_tokens - first
            if not 0 <= start < end <= len(pages):
                raise ValueError(f"the object that ends at {stored.metadata.end} lacks {part}")
            for staged, section in self._sections(slot, part.group, pages[start:end]):
                staged[:] = section
                size += staged.nbytes
        return size

    def _sections(self, slot: int, group: str, pages: _Bytes) -> Iterator[tuple[_Bytes, _Bytes]]:
        """Yield each section as `[pages, bytes]`, both in the slot and in `pages`."""
        memory, column = np.frombuffer(self._memory, np.uint8), 0
        for place in protocol.staged_sections(self._model, slot, group, len(pages)):
            staged = memory[place].reshape(len(pages), -1)
            yield staged, pages[:, column : column + staged.shape[1]]
            column += staged.shape[1]
