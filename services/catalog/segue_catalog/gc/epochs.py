"""Delete the epochs of workers that have left. The id of a Deployment's pod never returns."""

from __future__ import annotations

from segue_catalog.etcd.transaction import Delete, Unchanged
from segue_catalog.facts.schema import MS_PER_DAY
from segue_catalog.gc.run import Phase, Run

# An epoch is the Unix time of a registration. After this long, the clock alone gives a new process a larger one, and
# an older process has exited unless it was cut off from the catalog throughout.
EPOCH_MS = 7 * MS_PER_DAY


async def remove_old_epochs(run: Run) -> Phase:
    """Delete the epochs older than `EPOCH_MS` of unregistered workers. Registering again restores an epoch."""
    async for page in run.etcd.scan(run.keys.workers):
        for kv in page:
            _, worker, kind = run.keys.split(kv.key)
            if kind == "epoch" and int(kv.value) + EPOCH_MS <= run.now_ms and not run.dry_run:
                unregistered = Unchanged(run.keys.endpoint(worker), 0)
                await run.write([Unchanged.since_read(kv.key, kv), unregistered], [Delete(kv.key)])
        yield
