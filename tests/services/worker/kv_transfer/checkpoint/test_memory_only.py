"""No retry and no drain brings a memory-only chunk further than RAM."""

from dataclasses import replace

import pytest

from segue_worker.kv_transfer.checkpoint.queue import Stage
from segue_worker.kv_transfer.settings import CheckpointSettings
from tests.services.worker.kv_transfer.support.fake_engine import PROMPT_OBJECTS


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(CheckpointSettings(), id="default"),
        pytest.param(CheckpointSettings(upload_only_in_drain=True), id="upload in a drain"),
    ],
)
@pytest.mark.parametrize("is_draining", [False, True])
async def test_a_drain_saves_nothing_and_misses_nothing(start_worker, model, settings, is_draining):
    worker = await start_worker(model=replace(model, memory_only=True), checkpoint=settings)
    if is_draining:
        worker.checkpointer.begin_drain()
    worker.prefill()
    assert await worker.drain() == 0
    assert len(worker.ram.objects()) == PROMPT_OBJECTS
    assert worker.files() == await worker.lookup() == []


@pytest.mark.parametrize("memory_only", [False, True])
async def test_a_dropped_chunk_that_a_prompt_reuses_is_stored_only_for_an_ordinary_tenant(
    start_worker, model, memory_only
):
    """The retry has lost the engine's ranges, and rebuilds them from the prompt."""
    worker = await start_worker(model=replace(model, memory_only=memory_only, cache_salt="01" * 32))
    checkpointer = worker.checkpointer
    ranges = worker.prefill()
    await worker.wait_idle()
    stored_before = bool(worker.files())

    worker.enqueue(ranges)
    assert checkpointer._queue.has_waiting(Stage.AWAITING_CAPTURE)
    checkpointer.forget_all_durable()
    checkpointer.expire(now=float("inf"))
    checkpointer._retrier.take_all_dropped()
    worker.note_prompt()
    assert worker.counts.checkpoint.retries["reuse"] == len(ranges)
    assert await worker.drain() == 0
    assert stored_before == bool(worker.files()) == bool(await worker.lookup()) == (not memory_only)
