"""Captured chunks wait for others while a crash costs little, and a tail that the next turn replaces stays local."""

import asyncio
from unittest.mock import patch

import pytest

from segue.protocol.worker_messages import PrefillCost
from segue_worker.kv_transfer.catalog.client import CatalogClient
from segue_worker.kv_transfer.checkpoint import checkpointer, linger
from segue_worker.kv_transfer.checkpoint.queue import Checkpoint, Stage
from segue_worker.kv_transfer.settings import CheckpointSettings
from tests.services.worker.kv_transfer.support.fake_engine import Model, random_tokens
from tests.services.worker.kv_transfer.support.harness import RAM_BYTES
from tests.support.polling import until

CHAT = random_tokens(8_192)
NEVER_S = 3_600.0
FAST_MS_PER_TOKEN = 0.04  # Five chunks take 51 ms.
SLOW_MS_PER_TOKEN = 5.0


@pytest.fixture
async def start(start_worker, monkeypatch):
    """Start a worker that has stored the first 2,048 tokens of `CHAT`. No wait for other chunks ends by its time."""

    async def start(ms_per_token: float):
        settings = CheckpointSettings(min_tail_prefill_ms=50)
        worker = await start_worker(checkpoint=settings, prefill_ms_per_token=ms_per_token, ram_bytes=RAM_BYTES)
        worker.prefill(CHAT[:2_048])
        await worker.wait_idle()
        monkeypatch.setattr(linger, "LINGER_S", NEVER_S)
        monkeypatch.setattr(checkpointer, "_PUBLISH_LINGER_S", NEVER_S)
        return worker

    return start


async def compute(worker, start: int, end: int, tokens=CHAT) -> None:
    """Enqueue the ranges that end after `start`, and wait for their captures."""
    ranges = [token_range for token_range in worker.model.ranges(tokens[:end]) if token_range.end > start]
    worker.engine.compute(ranges)
    worker.enqueue(ranges)
    await until(lambda: not {Stage.AWAITING_CAPTURE, Stage.CAPTURING}.intersection(stages(worker)))
    await asyncio.sleep(0)


def stages(worker) -> list[Stage]:
    return [checkpoint.stage for checkpoint in worker.checkpointer._queue.pending()]


def spy_on(name: str):
    return patch.object(CatalogClient, name, autospec=True, side_effect=getattr(CatalogClient, name))


async def test_cheap_chunks_of_several_turns_share_one_lookup_and_one_publication(start):
    worker = await start(FAST_MS_PER_TOKEN)
    with spy_on("stored_groups") as lookups, spy_on("publish") as publications:
        for end in range(2_304, 3_328, 256):
            await compute(worker, end - 256, end)
        assert stages(worker) == [Stage.AWAITING_LOOKUP] * 4
        await compute(worker, 3_072, 3_328)
        await worker.wait_idle()
    assert (lookups.call_count, publications.call_count) == (1, 1)
    assert len(await worker.lookup(CHAT)) == 13


async def test_a_chunk_that_is_slow_to_compute_does_not_wait(start):
    worker = await start(SLOW_MS_PER_TOKEN)
    await compute(worker, 2_048, 2_304)
    await worker.wait_idle()
    assert len(await worker.lookup(CHAT)) == 9


async def test_a_drain_ends_the_wait(start):
    worker = await start(FAST_MS_PER_TOKEN)
    await compute(worker, 2_048, 2_400)
    assert await worker.drain() == 0
    assert (await worker.lookup(CHAT))[-1].chunk.end == 2_400


@pytest.mark.parametrize(
    ("next_prompt", "is_replaced"),
    [
        pytest.param(CHAT[:2_200], True, id="longer tail"),
        pytest.param(CHAT[:3_000], True, id="full chunk"),
        pytest.param(CHAT[:2_127], False, id="no longer range"),
        pytest.param(CHAT[:2_048], False, id="shorter"),
        pytest.param(CHAT[:2_100] + random_tokens(200, seed=1), False, id="rewritten answer"),
        pytest.param(random_tokens(2_048, seed=1) + CHAT[2_048:2_200], False, id="other prefix"),
    ],
)
async def test_a_tail_is_uploaded_unless_the_next_turn_extends_it(start, next_prompt, is_replaced):
    worker = await start(SLOW_MS_PER_TOKEN)
    await compute(worker, 2_048, 2_112)
    worker.note_prompt(next_prompt)
    assert await worker.drain() == 0
    assert (await worker.lookup(CHAT))[-1].chunk.end == (2_048 if is_replaced else 2_112)
    assert worker.counts.checkpoint.local_only == is_replaced
    assert len({key.hash for key in worker.ram.objects()}) == 9


def test_the_wait_is_counted_from_the_oldest_chunk_and_a_window_or_unknown_costs_end_it():
    first, second = Model().ranges(CHAT[:512])
    costs = [PrefillCost(1 << 20, FAST_MS_PER_TOKEN)]
    waiting = [Checkpoint([second], waiting_since=11.0), Checkpoint([first], waiting_since=10.0)]
    window = Checkpoint([second], waiting_since=11.0, is_window=True)
    assert linger.lookups_due_at(waiting, costs, min_prefill_ms=50) == 10.0 + linger.LINGER_S
    assert linger.lookups_due_at([*waiting, window], costs, min_prefill_ms=50) == 10.0
    assert linger.lookups_due_at(waiting, [], min_prefill_ms=50) == 10.0
