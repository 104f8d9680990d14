"""A worker uploads only what is worth storing and can be published, and leaves no orphans."""

import asyncio
from collections import Counter
from unittest.mock import Mock, patch

import pytest

from segue_worker.kv_transfer import retry
from segue_worker.kv_transfer.catalog.client import CatalogUnavailableError
from segue_worker.kv_transfer.checkpoint import checkpointer
from segue_worker.kv_transfer.checkpoint.queue import CheckpointQueue, Stage
from segue_worker.kv_transfer.settings import CheckpointSettings
from segue_worker.kv_transfer.tiers.errors import UnreachableError
from tests.services.worker.kv_transfer.support.fake_engine import (
    PROMPT,
    PROMPT_CHUNKS,
    PROMPT_OBJECTS,
    random_tokens,
)
from tests.services.worker.kv_transfer.support.faults import stalled
from tests.services.worker.kv_transfer.support.harness import RAM_BYTES, chunk_objects, expire_all
from tests.support.polling import until

ONE_UPLOAD = CheckpointSettings(upload_concurrency=1, capture_threads=1)


def stages(worker) -> list[Stage]:
    return [checkpoint.stage for checkpoint in worker.checkpointer._queue.pending()]


async def assert_abandoned(worker, catalog, objects: int) -> None:
    assert len(await chunk_objects(catalog)) == objects
    await worker.checkpointer.report_abandoned()
    await catalog.servicer.upkeep.discard_abandoned()
    assert not await chunk_objects(catalog)


@pytest.mark.parametrize("cause", ["full", "outage"])
async def test_no_upload_starts_while_publications_fail(start_worker, catalog, caplog, cause):
    worker = await start_worker(checkpoint=ONE_UPLOAD)
    errors = worker.counts.checkpoint.errors
    failure = {
        "full": patch.object(catalog.servicer.records.budget, "etcd_ratio", 1.0),
        "outage": patch.object(worker.checkpointer._catalog, "publish", side_effect=CatalogUnavailableError("down")),
    }[cause]
    with stalled(worker.store, "put", when=lambda *_: worker.store.counts.transfers["write"] >= 2):
        with stalled(worker.store, "put"):
            ranges = worker.prefill()
            await until(lambda: Counter(stages(worker)) == {Stage.UPLOADING: 1, Stage.AWAITING_UPLOAD: 4})
            failure.start()
        await until(lambda: errors["catalog"] >= (1 if cause == "full" else 2))
    await until(lambda: errors["catalog"] >= 3 and not worker.counts.checkpoint.uploading)
    assert stages(worker).count(Stage.AWAITING_UPLOAD) >= 3
    await until(lambda: len(worker.files()) == PROMPT_OBJECTS)
    assert caplog.text.count("takes no checkpoints") == 1
    failure.stop()
    await worker.wait_idle()
    assert all(worker.engine.outcomes(ranges))


async def test_a_drain_gives_up_on_a_catalog_that_stays_full(start_worker, catalog, monkeypatch):
    monkeypatch.setattr(checkpointer, "_CACHE_FULL_WAIT_S", 0)
    catalog.servicer.records.budget.owns_bucket = False
    worker = await start_worker()
    worker.prefill()
    assert await worker.checkpointer.drain(timeout_s=3_600) == PROMPT_CHUNKS
    assert not await chunk_objects(catalog)


@pytest.mark.parametrize("end", ["timeout", "close"])
async def test_uploads_that_are_never_published_are_deleted(start_worker, catalog, end):
    worker = await start_worker()
    with patch.object(CheckpointQueue, "start_publish", return_value=[]):
        worker.prefill()
        await until(lambda: stages(worker) == [Stage.AWAITING_PUBLISH] * PROMPT_CHUNKS)
        await worker.checkpointer.report_abandoned()
        assert not catalog.servicer.publisher.abandoned
        await (expire_all(worker) if end == "timeout" else worker.aclose())
    await until(lambda: len(catalog.servicer.publisher.abandoned) == PROMPT_OBJECTS)
    await assert_abandoned(worker, catalog, objects=PROMPT_OBJECTS)


async def test_the_first_object_is_deleted_if_the_second_cannot_be_uploaded(start_worker, catalog):
    worker = await start_worker()
    put = worker.store.put

    def put_once(*arguments, **options):
        if worker.store.counts.transfers["write"]:
            raise UnreachableError("connection refused")
        put(*arguments, **options)

    with patch.object(worker.store, "put", put_once):
        worker.prefill(PROMPT[:256])
        await until(lambda: worker.counts.checkpoint.errors["store"])
        await expire_all(worker)
    await assert_abandoned(worker, catalog, objects=1)


async def test_a_chunk_that_is_dropped_during_its_upload_is_deleted_afterwards(start_worker, catalog):
    worker = await start_worker()
    with stalled(worker.store, "put") as uploading:
        worker.prefill(PROMPT[:256])
        await until(uploading.is_set)
        (checkpoint,) = worker.checkpointer._queue.pending()
        worker.checkpointer._settle(checkpoint, checkpointer.Outcome.PARENT_DROPPED)
        await worker.checkpointer.report_abandoned()
        assert not catalog.servicer.publisher.abandoned
    await until(lambda: not worker.counts.checkpoint.uploading)
    await assert_abandoned(worker, catalog, objects=2)


async def test_a_chunk_whose_objects_are_collected_before_its_publication_is_uploaded_again(start_worker, catalog):
    worker = await start_worker()
    with patch.object(CheckpointQueue, "start_publish", return_value=[]):
        ranges = worker.prefill(PROMPT[:512])
        await until(lambda: stages(worker) == [Stage.AWAITING_PUBLISH] * 2)
        await catalog.store.remove(next(key for key in await chunk_objects(catalog) if ranges[0].hash in key))
    ranges += worker.prefill(PROMPT[:256])
    await worker.wait_idle()
    assert all(worker.engine.outcomes(ranges)) and worker.counts.checkpoint.errors["catalog"] == 1
    await catalog.assert_consistent()


async def test_the_backoff_does_not_grow_with_each_chunk_of_a_prefix_that_lost_its_objects(start_worker, catalog):
    worker = await start_worker()
    with patch.object(CheckpointQueue, "start_publish", return_value=[]):
        ranges = worker.prefill()
        await until(lambda: stages(worker) == [Stage.AWAITING_PUBLISH] * PROMPT_CHUNKS)
        # Another worker has uploaded the same bytes and given up on them.
        await worker.checkpointer._catalog.abandon(worker.model.fingerprint, list(await chunk_objects(catalog)))
        await catalog.servicer.upkeep.discard_abandoned()
        assert not await chunk_objects(catalog)
    with patch.object(retry, "BACKOFF", Mock(max_s=0.0, **{"delay_s.return_value": 0.0})) as backoff:
        ranges += worker.prefill(PROMPT[:256])
        await worker.wait_idle()
    assert all(worker.engine.outcomes(ranges))
    assert [call.args[0] for call in backoff.delay_s.call_args_list] == [1] * PROMPT_CHUNKS
    await catalog.assert_consistent()


async def test_uploads_continue_while_a_publication_waits_for_its_first_retry(start_worker):
    worker = await start_worker()
    never = asyncio.Event()
    with (
        patch.object(worker.checkpointer._catalog, "publish", side_effect=CatalogUnavailableError("down")),
        patch.object(retry.RetryDelay, "wait", lambda *_: never.wait()),
    ):
        worker.prefill(PROMPT[:256])
        await until(lambda: worker.counts.checkpoint.errors["catalog"])
        worker.prefill(random_tokens(4_096))
        await until(lambda: stages(worker) == [Stage.AWAITING_PUBLISH] * (1 + 4_096 // 256))


# The fifth chunk is a tail of 64 tokens, whose prefill takes 64 ms or 6.4 ms.
@pytest.mark.parametrize(("ms_per_token", "in_drain", "stored"), [(1.0, False, 5), (0.1, False, 4), (0.1, True, 5)])
async def test_a_tail_that_is_cheap_to_compute_stays_local(start_worker, ms_per_token, in_drain, stored):
    settings = CheckpointSettings(min_tail_prefill_ms=50)
    worker = await start_worker(checkpoint=settings, prefill_ms_per_token=ms_per_token, ram_bytes=RAM_BYTES)
    if in_drain:
        worker.checkpointer.begin_drain()
    worker.prefill()
    await worker.wait_idle()
    assert await worker.drain() == 0
    assert len(await worker.lookup()) == stored
    assert len(worker.files()) == len(worker.ram.objects()) == PROMPT_OBJECTS
    assert worker.counts.checkpoint.local_only == PROMPT_CHUNKS - stored and not any(
        worker.counts.checkpoint.dropped.values()
    )
