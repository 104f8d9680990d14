"""Checkpoints and restores fill the RAM and SSD tiers, and keep working when those are full, corrupt or gone."""

import errno
import os
import shutil
from unittest.mock import Mock

import pytest

from segue.chunks.errors import TierFullError
from segue.chunks.tiers import ssd_files
from segue.controller.protocol import Tier
from segue_worker.kv_transfer.base import RamChunk
from tests.services.catalog.support.server import until
from tests.services.worker.kv_transfer.support.fake_engine import FULL, RESTORED_OBJECTS, random_tokens
from tests.services.worker.kv_transfer.support.faults import corrupt
from tests.services.worker.kv_transfer.support.harness import RAM_BYTES, until_equal


async def test_checkpointed_chunks_are_advertised_and_restored_from_ram(start_worker, model):
    worker = await start_worker("origin", ram_bytes=RAM_BYTES)
    entries = await worker.save()
    assert worker.ram.used == sum(receipt.size for entry in entries for receipt in entry.chunk.receipts)
    advertised = worker.storage.ram_journal.since(None).added
    assert advertised == {entry.chunk.hash: RamChunk(entry.chunk.end, model.fingerprint, ()) for entry in entries}
    _, loaded = await worker.run(worker.plan(entries))
    assert worker.counts.restore.bytes["ram"] == sum(chunk.bytes for chunk in loaded) > 0
    assert set(await worker.restore(entries)) == {Tier.RAM}
    assert (
        worker.store.counts.transfers["read"]
        == worker.ssd.counts.transferred_bytes["read"]
        == worker.counts.restore.bytes["ssd"]
        == 0
    )


async def test_objects_restored_from_s3_or_ssd_come_from_ram_the_next_time(start_worker, stored):
    async def restore_twice_and_stop(first_tier):
        worker = await start_worker(ram_bytes=RAM_BYTES)
        assert set(await worker.restore(stored)) == {first_tier}
        await until(lambda: worker.ram.counts.transfers["write"] == RESTORED_OBJECTS)
        assert set(await worker.restore(stored)) == {Tier.RAM}
        advertised = worker.storage.ram_journal.since(None).added
        assert [advertised[entry.chunk.hash].groups for entry in stored] == [(FULL,), (FULL,), (), (), ()]
        await worker.aclose()

    await restore_twice_and_stop(Tier.OBJECT)
    await restore_twice_and_stop(Tier.SSD)


async def test_corruption_in_ram_falls_back_to_ssd(start_worker, model):
    worker = await start_worker("origin", ram_bytes=RAM_BYTES)
    entries = await worker.save()
    (key,) = worker.ram.find(model.fingerprint, model.owner, entries[1].chunk.hash, FULL)
    data = worker.ram.peek(key)
    data[:] = corrupt(bytes(data))
    version = worker.storage.ram_journal.since(None).version
    assert await worker.restore(entries) == [Tier.RAM, Tier.SSD, Tier.RAM, Tier.RAM, Tier.RAM]
    assert worker.ram.counts.errors["corrupt"] == worker.counts.restore.corrupt == 1
    assert key.hash in worker.storage.ram_journal.since(version).added


async def test_a_small_ram_tier_evicts_and_advertises_only_what_it_holds(start_worker):
    worker = await start_worker("origin", ram_bytes=200_000)
    entries = await worker.save()
    assert 0 < worker.ram.used <= 200_000 and worker.ram.occupancy().evicted_objects > 0
    assert set(worker.storage.ram_journal.since(None).added) == {key.hash for key in worker.ram.objects()}
    assert Tier.SSD in await worker.restore(entries)


async def test_fills_are_dropped_when_their_queue_is_full(start_worker, stored):
    worker = await start_worker(fill_queue_bytes=1)
    await worker.restore(stored)
    assert worker.counts.local_cache.fills_dropped == RESTORED_OBJECTS


@pytest.mark.parametrize("error", [TierFullError("full", remedy=""), MemoryError()])
async def test_a_failed_fill_does_not_affect_the_restore(start_worker, error):
    worker = await start_worker("origin", ram_bytes=RAM_BYTES)
    worker.ram.adopt = Mock(side_effect=TierFullError("full", remedy=""))
    worker.ram.put = Mock(side_effect=error)
    assert set(await worker.restore(await worker.save())) == {Tier.SSD}
    await until(lambda: worker.counts.local_cache.fills_dropped == RESTORED_OBJECTS)


async def test_objects_that_do_not_fit_on_ssd_still_reach_s3(start_worker):
    # Only the tail's smaller object fits.
    worker = await start_worker(ssd_bytes=20_000)
    await worker.register()
    await worker.save()
    assert worker.ssd.counts.errors["full"] == 9
    await until_equal(worker.replica_counts, [0, 0, 0, 0, 1])


async def test_a_full_disk_costs_only_the_local_copies(start_worker, monkeypatch):
    def write_to_full_disk(descriptor, parts):
        os.write(descriptor, b"partial")
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    worker = await start_worker("origin")
    monkeypatch.setattr(ssd_files, "write_all", write_to_full_disk)
    entries = await worker.save()
    errors = worker.ssd.counts.errors
    assert errors["disk_full"] + errors["full"] == 10 and errors["disk_full"] >= 1
    assert set(await worker.restore(entries)) == {Tier.OBJECT}
    await until(lambda: errors["disk_full"] + errors["full"] == 10 + RESTORED_OBJECTS)
    assert worker.ssd.used == 0 and not list((worker.folder / "tmp").iterdir())


@pytest.mark.parametrize("recoverable", [True, False])
async def test_deleting_the_ssd_directory_withdraws_its_replicas_and_checkpoints_continue(start_worker, recoverable):
    worker = await start_worker()
    await worker.register()
    assert all(entry.replicas for entry in await worker.save())
    shutil.rmtree(worker.folder)
    if not recoverable:
        worker.folder.touch()
    await worker.save(random_tokens(256))
    assert worker.folder.is_dir() == recoverable
    await until_equal(worker.replica_counts, [0] * 5)
    (entry,) = await worker.lookup(random_tokens(256))
    assert entry.chunk.receipts and bool(entry.replicas) == recoverable
