"""Delete the etcd records of workers and SSD volumes that have been gone for a week.

A Deployment gives every pod a new worker id, so epochs and confirmations of purges would otherwise pile up.
"""

from __future__ import annotations

from segue.contracts.v1 import cleanup_pb2
from segue_catalog.etcd.transaction import Delete, Unchanged
from segue_catalog.facts.schema import MS_PER_DAY
from segue_catalog.gc.run import Phase, Run

# An epoch is the Unix time of a registration. After this long, the clock alone gives a new process a larger one, and
# an older process has exited unless it was cut off from the catalog throughout.
EPOCH_MS = 7 * MS_PER_DAY
# A running worker confirms every hour. A volume that returns later still applies the purges that it missed.
CONFIRMATION_MS = 7 * MS_PER_DAY


async def remove_old_epochs(run: Run) -> Phase:
    """Delete the epochs older than `EPOCH_MS` of unregistered workers. Registering again restores an epoch."""
    async for page in run.etcd.scan(run.keys.workers):
        for kv in page:
            worker, kind = run.keys.split(kv.key)[-2:]
            is_old_epoch = kind == "epoch" and int(kv.value) + EPOCH_MS <= run.now_ms
            if is_old_epoch and not run.dry_run:
                unregistered = Unchanged.absent(run.keys.endpoint(worker))
                await run.write([Unchanged.since_read(kv.key, kv), unregistered], [Delete(kv.key)])
        yield


async def remove_old_confirmations(run: Run) -> Phase:
    """Delete the confirmations that no worker has renewed for `CONFIRMATION_MS`, so that purges stop listing them."""
    async for page in run.etcd.scan(run.keys.confirmations):
        for kv in page:
            confirmed_ms = cleanup_pb2.StoredConfirmation.FromString(kv.value).confirmed_ms
            if confirmed_ms + CONFIRMATION_MS <= run.now_ms and not run.dry_run:
                await run.write([Unchanged.since_read(kv.key, kv)], [Delete(kv.key)])
        yield
