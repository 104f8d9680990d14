"""Run garbage collection in a real process that kills itself with SIGKILL in the middle of a batch of deletions."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import Sequence

from prometheus_client import CollectorRegistry

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.server import create_clients, create_servicer
from segue_catalog.settings import CatalogSettings
from tests.services.catalog.support.server import TIMEOUT_S, RunningCatalog, job_result
from tests.support.paths import REPO_ROOT


async def collect_until_killed(catalog: RunningCatalog) -> None:
    """Run this module with the storage and the clock time of `catalog`."""
    fields = catalog.settings.model_dump(mode="json", exclude_unset=True)
    fields["s3_secret_key"] = catalog.settings.s3_secret_key.get_secret_value()
    arguments = "-m", __name__, json.dumps(fields), str(catalog.clock())
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=REPO_ROOT)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            assert await process.wait() == -signal.SIGKILL, "the collection deleted nothing"
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def _collect(settings: CatalogSettings, now_ms: int) -> None:
    metrics = CatalogMetrics(CollectorRegistry())
    etcd, store = create_clients(settings, metrics)

    async def remove_one_and_die(keys: Sequence[str]) -> None:
        await store.remove(keys[0])
        os.kill(os.getpid(), signal.SIGKILL)

    store.remove_many = remove_one_and_die
    collector = create_servicer(settings, etcd, store, metrics, lambda: now_ms).collector
    await job_result(collector.collect(maintenance_pb2.CollectGarbageRequest()))


if __name__ == "__main__":
    asyncio.run(_collect(CatalogSettings(**json.loads(sys.argv[1])), int(sys.argv[2])))
