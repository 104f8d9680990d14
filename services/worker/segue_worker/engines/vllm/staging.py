"""Copy KV cache between the worker and vLLM through slots of shared memory, one chunk per slot."""

from __future__ import annotations

import asyncio
import mmap
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from segue.chunks.cost import CostMeter, ReadCost
from segue.continuation.layout import GroupRange
from segue.continuation.objects import ObjectView
from segue.supervision import run_to_completion
from segue_worker.engines.base import GroupKV
from segue_worker.engines.vllm.connection import HostConnection
from segue_worker.engines.vllm.host import protocol

SLOTS = 4
_CAPTURE_SLOT = 0  # Captures come one at a time. Concurrent restores share the other slots.
_INITIAL_COST = ReadCost(latency_ms=1.0, bytes_per_ms=2_000_000)


class StagingSlots:
    """The worker's side of the staging memory. `meter` has the measured cost of loads."""

    def __init__(self, memory: mmap.mmap, ready: protocol.Ready, host: HostConnection) -> None:
        self.meter = CostMeter(_INITIAL_COST)
        self._memory = memory
        self._layout = ready.model.layout
        self._page_size = ready.block_size
        self._host = host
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

    def capture(self, pages: protocol.PageKeys) -> dict[str, GroupKV]:
        """Return the layer groups that still have all their `pages`. This blocks, so call it off the event loop."""
        copy = self._host.copy(protocol.Capture(_CAPTURE_SLOT, pages))
        groups = asyncio.run_coroutine_threadsafe(copy, self._event_loop).result()  # The watchdog bounds this wait.
        return {group: self._read(group, len(pages[group]) * self._page_size) for group in groups}

    def _write(self, slot: int, parts: Sequence[tuple[GroupRange, ObjectView]]) -> int:
        size = 0
        for part, stored in parts:
            target = self._array(slot, part.group)[:, :, : part.end - part.start]
            rows = slice(part.start - stored.metadata.start, part.end - stored.metadata.start)
            for layer, (keys, values) in zip(stored.group.layers, target, strict=True):
                keys[:] = stored.array(f"k.{layer}")[rows].view(target.dtype)
                values[:] = stored.array(f"v.{layer}")[rows].view(target.dtype)
            size += target.nbytes
        return size

    def _read(self, group: str, tokens: int) -> GroupKV:
        kv = self._array(_CAPTURE_SLOT, group)[:, :, :tokens].copy()
        layers = self._layout.group(group).layers
        return GroupKV(
            keys={layer: kv[index, 0].data for index, layer in enumerate(layers)},
            values={layer: kv[index, 1].data for index, layer in enumerate(layers)},
        )

    def _array(self, slot: int, name: str) -> npt.NDArray[np.generic]:
        """Return one layer group of a slot as `[layers, 2, tokens, kv_heads, head_dim]`."""
        group = self._layout.group(name)
        shape = (len(group.layers), 2, protocol.SLOT_TOKENS, group.kv_heads, group.head_dim)
        dtype = np.dtype("uint16" if group.dtype == "bfloat16" else group.dtype)
        return np.ndarray(shape, dtype, self._memory, protocol.staging_offset(self._layout, slot, name))
