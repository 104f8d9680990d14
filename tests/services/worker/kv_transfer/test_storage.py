"""Storage as a whole: round trips between workers, startup errors and supervision."""

from dataclasses import replace

import pytest
from segue_worker.kv_transfer.catalog.replicas import ReplicaReporter

from segue.controller.protocol import Tier
from segue_worker.kv_transfer.base import DiskUsage
from segue_worker.kv_transfer.catalog.usage import UsageReporter
from segue_worker.kv_transfer.checkpoint.capture import max_encoded_bytes
from segue_worker.kv_transfer.checkpoint.checkpointer import ChunkCheckpointer
from segue_worker.kv_transfer.settings import CheckpointSettings
from segue_worker.kv_transfer.storage import StorageError
from segue_worker.kv_transfer.tiers.peers import PeerDirectory
from tests.services.worker.kv_transfer.support.fake_engine import FULL, WINDOWED, random_tokens
from tests.support.crashes import recorded_crashes


@pytest.mark.parametrize("length", [256, 257, 3 * 256, 3 * 256 + 16, 5 * 256 + 255])
async def test_another_worker_restores_from_s3_and_after_a_restart_from_its_ssd(start_worker, length):
    tokens = random_tokens(length)
    origin, worker = await start_worker("origin"), await start_worker()
    entries = await origin.save(tokens)
    assert all({receipt.group for receipt in entry.chunk.receipts} == {FULL, WINDOWED} for entry in entries)
    assert set(await worker.restore(entries, tokens=tokens)) == {Tier.OBJECT}
    await worker.aclose()

    restarted = await start_worker()
    assert set(await restarted.restore(entries, tokens=tokens)) == {Tier.SSD}
    assert restarted.store.counts.transfers["read"] == 0
    assert restarted.storage.disk_usage().used == sum(path.stat().st_size for path in restarted.files())


async def test_chunks_before_the_sliding_window_need_only_full_attention_layers(start_worker, model):
    worker = await start_worker("origin")
    tokens = random_tokens(6 * 256)
    ranges = model.ranges(tokens)
    worker.engine.compute(ranges[:2], without={WINDOWED})
    worker.engine.compute(ranges[2:])
    worker.enqueue(ranges)
    assert await worker.drain() == 0
    entries = await worker.lookup(tokens)
    assert [len(entry.chunk.receipts) for entry in entries] == [1, 1, 2, 2, 2, 2]
    assert set(await worker.restore(entries, tokens=tokens)) == {Tier.SSD}
    assert len(worker.engine.loaded) == 6 + 2


async def test_storage_works_without_local_tiers(start_worker):
    worker = await start_worker("origin", ssd_bytes=0)
    assert set(await worker.restore(await worker.save())) == {Tier.OBJECT}
    assert (worker.storage.volume_id, worker.storage.disk_usage()) == ("", DiskUsage(0, 0))


async def test_startup_fails_if_staging_cannot_hold_a_chunk_twice(start_worker, model):
    needed = 2 * max_encoded_bytes(model.layout, 256)
    with pytest.raises(StorageError, match=f"staging_bytes is {needed - 1}.*at least {needed}"):
        await start_worker(checkpoint=CheckpointSettings(staging_bytes=needed - 1))


async def test_startup_fails_if_the_bucket_is_unusable(start_worker, s3):
    with pytest.raises(StorageError, match="secret key"):
        await start_worker(s3=replace(s3, secret_key="wrong" * 8), startup_wait_s=5)
    with pytest.raises(StorageError, match="has no bucket"):
        await start_worker(s3=replace(s3, bucket="missing-bucket"), startup_wait_s=5)


async def test_every_background_loop_reports_its_crash(start_worker, monkeypatch):
    async def crash(self, *args):
        raise RuntimeError(type(self).__name__)

    loops = [(owner, "run") for owner in (PeerDirectory, ReplicaReporter, UsageReporter)]
    loops += [(ChunkCheckpointer, f"_{step}_loop") for step in ("lookup", "capture", "upload", "publish", "expiry")]
    for owner, method in loops:
        monkeypatch.setattr(owner, method, crash)
    with recorded_crashes() as crashes:
        await start_worker()
        reported = [str((await crashes.next())[1]) for _ in loops]
    assert sorted(reported) == sorted(owner.__name__ for owner, _ in loops)
