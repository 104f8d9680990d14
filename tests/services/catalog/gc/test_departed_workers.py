"""The epochs of workers that have left are deleted, and older processes stay fenced."""

from __future__ import annotations

import pytest

from segue.contracts.v1 import registration_pb2
from segue_catalog.errors import DuplicateWorkerError
from tests.services.catalog.support.factories import DAY_MS, registration
from tests.services.catalog.support.memory_catalog import MemoryCatalog


async def test_epoch_is_deleted_after_a_week_unless_its_worker_is_registered() -> None:
    cluster = MemoryCatalog()
    catalog = cluster.process()
    older = registration("gone")
    newer = registration("gone")
    for request in (older, newer, registration("running")):
        request.epoch = (await catalog.workers.register(request)).epoch
    await catalog.workers.deregister(registration_pb2.DeregisterRequest(worker="gone", epoch=newer.epoch))

    for days, dry_run, is_kept in ((6, False, True), (2, True, True), (0, False, False)):
        cluster.now_ms += days * DAY_MS
        await cluster.collect(dry_run=dry_run)
        assert bool(await catalog.etcd.get(catalog.keys.epoch("gone"))) == is_kept
        assert await catalog.etcd.get(catalog.keys.epoch("running"))

    assert (await catalog.workers.register(newer)).epoch == newer.epoch
    with pytest.raises(DuplicateWorkerError):
        await catalog.workers.register(older)
