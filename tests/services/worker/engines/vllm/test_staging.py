"""The worker's side of the staging memory: stored objects have whole pages, and slots have whole sections."""

import asyncio
import mmap
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from segue.continuation.layout import STATE_WINDOW, GroupRange, Layout, OpaqueGroup
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.staging import SLOTS, StagingSlots

FULL, STATE = OpaqueGroup(None, 96, 4), OpaqueGroup(STATE_WINDOW, 96, 3)
MODEL = protocol.ModelDescription(Layout((FULL, STATE)), {}, {}, None, {FULL.name: (1, 3), STATE.name: (3,)})


def staging(*copied: OpaqueGroup) -> tuple[StagingSlots, np.ndarray]:
    memory = mmap.mmap(-1, SLOTS * protocol.slot_bytes(MODEL.layout))
    host = Mock(copy=AsyncMock(return_value=[group.name for group in copied]))
    return StagingSlots(memory, Mock(model=MODEL), host), np.frombuffer(memory, np.uint8).reshape(SLOTS, -1)


def stored(pages: list[list[int]]) -> Mock:
    """Return an object of the second chunk, [288, 576)."""
    return Mock(**{"metadata.end": 576, "array.return_value": np.array(pages, np.uint8)})


async def test_a_capture_joins_the_sections_of_each_page_and_outlives_its_slot() -> None:
    slots, memory = staging(FULL, STATE)
    memory[0] = range(15)
    captured = await asyncio.to_thread(slots.capture, {FULL.name: [b"a", b"b"], STATE.name: [b"b"]})
    memory[:] = 0
    assert {name: list(pages) for name, pages in captured.items()} == {
        FULL.name: [0, 2, 3, 4, 1, 5, 6, 7],
        STATE.name: [12, 13, 14],
    }


async def test_a_load_takes_the_pages_of_its_range_and_the_state_at_the_chunks_end() -> None:
    slots, memory = staging(FULL, STATE)
    attention = GroupRange(FULL.name, 384, 576), stored([[1, 2, 3, 4], [5, 6, 7, 8], [9, 10, 11, 12]])
    state = GroupRange(STATE.name, 480, 576), stored([[20, 21, 22]])
    assert await slots.load(1, {}, [attention, state])
    assert memory[1].tolist() == [5, 9, 6, 7, 8, 10, 11, 12, 0, 0, 0, 0, 20, 21, 22]
    with pytest.raises(ValueError, match="ends at 576 lacks"):
        await slots.load(1, {}, [(replace(state[0], start=384, end=480), state[1])])
