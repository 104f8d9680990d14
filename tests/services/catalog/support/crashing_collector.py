"""Run garbage collection or repair in a real process that kills itself with SIGKILL at a chosen step.

Tests use `crashing_collector`, which runs this module as a helper process. For each JSON line on its standard input,
the helper forks a child and prints the child's exit code. Forking avoids repeating the imports for every crash.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import subprocess
import sys
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from prometheus_client import CollectorRegistry

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.gc.run import Run, Step
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.server import create_clients, create_servicer
from segue_catalog.settings import CatalogSettings
from tests.services.catalog.support.server import TIMEOUT_S, RunningCatalog, job_result
from tests.support.paths import REPO_ROOT


class CrashingCollector:
    """The test's handle on the helper process."""

    def __init__(self, catalog: RunningCatalog, process: asyncio.subprocess.Process) -> None:
        self._catalog = catalog
        self._process = process

    async def crash_at(self, step: Step, occurrence: int = 1, *, repair: bool = False) -> None:
        """Run a job at the catalog's clock time until it dies at `step`, and then expire the lock that it held."""
        job = {"now_ms": self._catalog.clock(), "step": step.name, "occurrence": occurrence, "repair": repair}
        self._process.stdin.write(json.dumps(job).encode() + b"\n")
        async with asyncio.timeout(TIMEOUT_S):
            exit_code = int(await self._process.stdout.readline())
        assert exit_code == -signal.SIGKILL, f"{step} was not reached"
        lock = await self._catalog.etcd.get(self._catalog.keys.collection_lock)
        assert lock is not None, "the killed process did not hold the lock"
        await self._catalog.etcd.revoke_lease(lock.lease)


@asynccontextmanager
async def crashing_collector(catalog: RunningCatalog) -> AsyncIterator[CrashingCollector]:
    """Start the helper process on the same etcd prefix and bucket as `catalog`."""
    fields = catalog.settings.model_dump(mode="json", exclude_unset=True)
    fields["s3_secret_key"] = catalog.settings.s3_secret_key.get_secret_value()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, json.dumps(fields), cwd=REPO_ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        yield CrashingCollector(catalog, process)
    finally:
        process.kill()
        await process.wait()


async def _run_job(settings: CatalogSettings, now_ms: int, step: str, occurrence: int, repair: bool) -> None:
    occurrences = itertools.count(1)

    def kill_at_step(_run: Run, reached: Step) -> None:
        if reached is Step[step] and next(occurrences) == occurrence:
            os.kill(os.getpid(), signal.SIGKILL)

    Run.reached = kill_at_step
    metrics = CatalogMetrics(CollectorRegistry())
    collector = create_servicer(settings, *create_clients(settings, metrics), metrics, lambda: now_ms).collector
    await job_result(
        collector.repair(maintenance_pb2.RepairRequest())
        if repair
        else collector.collect(maintenance_pb2.CollectGarbageRequest())
    )


def _serve() -> None:
    settings = CatalogSettings(**json.loads(sys.argv[1]))
    for line in sys.stdin:
        child = os.fork()  # Forking is safe because this process never uses gRPC itself.
        if child == 0:
            try:
                asyncio.run(_run_job(settings, **json.loads(line)))
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(0)
        _, status = os.waitpid(child, 0)
        print(os.waitstatus_to_exitcode(status), flush=True)


if __name__ == "__main__":
    _serve()
