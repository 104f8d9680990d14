"""Every long-running storage task reports its crash."""

import pytest

from services.worker.kv_transfer.checkpoint.checkpointer import ChunkCheckpointer
from services.worker.kv_transfer.checkpoint.replicas import ReplicaReporter
from services.worker.kv_transfer.peers import PeerBook
from services.worker.kv_transfer.placement.promoter import Promoter
from services.worker.kv_transfer.placement.uses import UseReporter
from tests.services.worker.kv_transfer.rig import worker
from tests.support.crashes import recorded_crashes

LOOPS = [
    *((owner, "run") for owner in (PeerBook, ReplicaReporter, Promoter, UseReporter)),
    *((ChunkCheckpointer, step) for step in ("_ask", "_capture", "_publish", "_expire")),
]


async def test_every_storage_loop_is_supervised(catalog, model, bucket, tmp_path, monkeypatch: pytest.MonkeyPatch):
    async def crash(self: object) -> None:
        raise RuntimeError(type(self).__name__)

    for owner, method in LOOPS:
        monkeypatch.setattr(owner, method, crash)
    with recorded_crashes() as crashes:
        async with worker(model, tmp_path, bucket, catalog.target):
            reported = [str((await crashes.next())[1]) for _ in LOOPS]
    assert sorted(reported) == sorted(owner.__name__ for owner, _ in LOOPS)
