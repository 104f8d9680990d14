"""Checkpoints recover from eviction, object loss and capture errors. The echo engine supplies a real page pool."""

import math
import secrets
from contextlib import AsyncExitStack
from unittest.mock import AsyncMock, patch

import numpy as np
import pytest

from segue.contracts.v1 import maintenance_pb2
from segue.controller.protocol import AssignmentId, GenerationRequest
from segue_catalog.gc.ownership import BucketOwnership
from segue_worker.engines.base import GroupKV, JobEnded, RangeCompleted
from segue_worker.engines.echo.engine import EchoEngine
from segue_worker.engines.echo.model import LAYOUT
from segue_worker.kv_transfer.base import RestoreEnd
from segue_worker.kv_transfer.checkpoint import capture
from segue_worker.kv_transfer.checkpoint.queue import CheckpointQueue
from segue_worker.kv_transfer.settings import CheckpointSettings
from segue_worker.settings import WorkerSettings
from tests.services.catalog.support.server import until
from tests.services.worker.kv_transfer.support.fake_engine import Model, random_tokens
from tests.services.worker.kv_transfer.support.faults import stalled

PAGES = 256
CHAT = random_tokens(1_600, seed=1)


class PrefillEngine(EchoEngine):
    """An echo engine for 4,096 tokens whose KV cache consists of `fill_value`."""

    def __init__(self, fill_value: int) -> None:
        super().__init__(WorkerSettings(max_num_batched_tokens=2_048, echo_prefill_ms=0), PAGES)
        self.fill_value = fill_value
        self.events = []
        self.start(self.events.extend)

    def _read_pages(self, source) -> GroupKV:
        zeros = super()._read_pages(source).keys
        layers = {layer: np.full_like(data, self.fill_value).data for layer, data in zeros.items()}
        return GroupKV(layers, layers)


@pytest.fixture
async def start(start_worker):
    """Start workers that run a `PrefillEngine`, serve the same tenant and have no local tiers."""
    salt = secrets.token_hex(32)
    async with AsyncExitStack() as stack:

        async def start(fill_value: int = 0, **settings):
            engine = PrefillEngine(fill_value)
            stack.push_async_callback(engine.aclose)
            model = Model(LAYOUT, engine.describe().model.fingerprint, salt)
            worker = await start_worker(
                model=model, engine=engine, ssd_bytes=0, checkpoint=CheckpointSettings(**settings)
            )
            await worker.register()
            return worker

        yield start


async def serve(worker, tokens) -> int:
    """Prefill a prompt, enqueue its chunks, and return the number of tokens that were already cached."""
    engine, assignment = worker.engine, AssignmentId(secrets.token_hex(4), 1)
    request = GenerationRequest(assignment.request_id, "echo", tokens, len(tokens), 1, tenant_salt=worker.model.salt)
    reservation = engine.reserve(assignment, request)
    worker.note_prompt(tokens)
    engine.events.clear()
    engine.submit(assignment)
    await until(lambda: any(isinstance(event, JobEnded) for event in engine.events))
    worker.enqueue([event.range for event in engine.events if isinstance(event, RangeCompleted)])
    worker.enqueue(engine.release(assignment))
    engine.pool.check_integrity()
    return reservation.cached_tokens


async def wait_idle(worker) -> None:
    """Wait for all checkpoints to end. Unlike a drain, this retries nothing."""
    counts = worker.counts.checkpoint
    await until(lambda: counts.pending == counts.staged_bytes == 0)
    assert counts.enqueued == sum(counts.durable.values()) + sum(counts.dropped.values())


async def assert_durable(worker, bucket, tokens) -> None:
    """Check that every recorded object exists and that the whole prompt can be restored from S3."""
    await wait_idle(worker)
    entries = await worker.lookup(tokens)
    assert [entry.chunk.end for entry in entries] == [token_range.end for token_range in worker.model.ranges(tokens)]
    assert all(bucket.read(receipt.key) for entry in entries for receipt in entry.chunk.receipts)
    with patch.object(worker.engine, "load", AsyncMock()):
        outcome, _ = await worker.run(worker.plan(entries, tokens))
    assert outcome.end is RestoreEnd.DONE


def lose_objects(bucket, entries) -> None:
    assert entries
    for entry in entries:
        for receipt in entry.chunk.receipts:
            bucket.delete(receipt.key)


@pytest.mark.slow
async def test_three_times_the_kv_cache_is_served_while_s3_is_stalled(start, bucket):
    prompts = [random_tokens(1_024, seed) for seed in range(12)]
    worker = await start(staging_bytes=2 * capture.max_encoded_bytes(LAYOUT, 256), timeout_s=3_600)
    counts = worker.counts.checkpoint
    with stalled(worker.store, "put") as uploading:
        for prompt in prompts:
            await serve(worker, prompt)
            await until(uploading.is_set)
            pages = worker.engine.stats().largest_group
            assert pages.free + pages.evictable == PAGES
        # Eight prompts of four chunks were evicted, and one chunk had reached staging.
        await until(lambda: counts.dropped["evicted"] == 31)
        assert (sum(counts.durable.values()), sum(counts.dropped.values())) == (0, 31)
    await wait_idle(worker)
    assert [len(await worker.lookup(prompt)) for prompt in prompts] == [1] + [0] * 7 + [4] * 4
    await serve(worker, prompts[1])
    await assert_durable(worker, bucket, prompts[1])


async def test_a_branch_checkpoints_the_prefix_of_an_evicted_sequence(start, bucket):
    branch = CHAT[:512] + random_tokens(256, seed=2)
    worker = await start()
    with patch.object(CheckpointQueue, "start_lookup", return_value=[]):
        await serve(worker, CHAT[:1_536])
        assert await serve(worker, branch) == 512
        await serve(worker, random_tokens(1_536, seed=3))
        await serve(worker, random_tokens(1_536, seed=4))
    await assert_durable(worker, bucket, branch)
    assert (worker.counts.checkpoint.dropped["evicted"], worker.counts.checkpoint.retries["backfill"]) == (6, 3)


async def test_chunks_that_timed_out_are_checkpointed_with_the_next_turn(start, bucket):
    worker = await start()
    counts = worker.counts.checkpoint
    with stalled(worker.store, "put") as uploading:
        await serve(worker, CHAT[:600])
        await until(uploading.is_set)
        worker.checkpointer.expire(math.inf)
    assert (sum(counts.dropped.values()), counts.dropped["timed_out"], counts.retries["backfill"]) == (3, 1, 0)
    assert await serve(worker, CHAT) == 600
    await assert_durable(worker, bucket, CHAT)


async def test_a_dropped_prompt_is_stored_when_it_is_repeated_without_computing_a_new_chunk(start, bucket):
    worker = await start()
    with stalled(worker.store, "put") as uploading:
        await serve(worker, CHAT[:520])
        await until(lambda: uploading.is_set() and worker.counts.checkpoint.uploading == 2)
        worker.checkpointer.expire(math.inf)
    assert await serve(worker, CHAT[:520]) >= 512
    await assert_durable(worker, bucket, CHAT[:520])
    assert worker.counts.checkpoint.retries["reuse"] == 2


@pytest.mark.parametrize("repair", [False, True])
async def test_a_resident_conversation_is_durable_again_after_bucket_loss(start, bucket, repair, monkeypatch):
    worker = await start()
    counts = worker.counts.checkpoint
    await serve(worker, CHAT[:1_000])
    await wait_idle(worker)
    lose_objects(bucket, await worker.lookup(CHAT[:1_000]))
    if repair:
        # The bucket is shared with other tests, so this catalog cannot claim it.
        monkeypatch.setattr(BucketOwnership, "is_verified", AsyncMock(return_value=True))
        async for _ in worker.catalog.Repair(maintenance_pb2.RepairRequest(fingerprint=worker.model.fingerprint)):
            pass
        assert not await worker.lookup(CHAT)
    assert await serve(worker, CHAT) == 1_000
    assert await worker.drain() == 0
    assert (counts.dropped["missing_parent"], counts.retries["backfill"], counts.retries["drain"]) == (1, 7, 0)
    await assert_durable(worker, bucket, CHAT)


@pytest.mark.parametrize("fill_value", [0, 1], ids=["same bytes", "different bytes"])
async def test_recomputing_replaces_only_the_lost_objects(start, bucket, fill_value):
    tokens = CHAT[:768]
    first, second = await start(), await start(fill_value)
    await serve(first, tokens)
    await wait_idle(first)
    before = await first.lookup(tokens)
    lose_objects(bucket, before[1:2])

    await serve(second, tokens)
    await assert_durable(second, bucket, tokens)
    assert second.store.counts.transfers["write"] == len(LAYOUT.groups)
    after = await second.lookup(tokens)
    assert [old == new for old, new in zip(before, after, strict=True)] == [True, fill_value == 0, True]


@pytest.mark.parametrize("step", ["capture", "cache", "upload"])
async def test_checkpointing_continues_after_an_unexpected_error(start, bucket, step):
    worker = await start()
    targets = {
        "capture": (worker.engine, "_read_pages"),
        "cache": (worker.storage.tiers.local, "store"),
        "upload": (worker.store, "put"),
    }
    with patch.object(*targets[step], side_effect=RuntimeError("out of memory")):
        await serve(worker, CHAT[:256])
        await wait_idle(worker)
    assert worker.counts.checkpoint.dropped["failed"] == 2, "one attempt and one retry"
    assert await serve(worker, CHAT[:600]) == 256
    await assert_durable(worker, bucket, CHAT[:600])


async def test_a_chunk_orphaned_during_its_capture_is_not_uploaded(start):
    worker = await start()
    counts = worker.counts.checkpoint
    with stalled(worker.store, "put"), stalled(capture, "_encode", when=lambda chunk, *_: chunk.start > 0) as capturing:
        await serve(worker, CHAT[:512])
        await until(capturing.is_set)
        captured_bytes = counts.captured_bytes
        worker.checkpointer.expire(math.inf)
        assert counts.dropped["orphan"] == 1
    await wait_idle(worker)
    assert counts.captured_bytes == captured_bytes
