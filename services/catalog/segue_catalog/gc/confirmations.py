"""Forget the workers and volumes that are gone for good, so that purges stop reporting them as pending."""

from __future__ import annotations

from segue.contracts.v1 import cleanup_pb2
from segue_catalog.etcd.transaction import Delete, Unchanged
from segue_catalog.facts.schema import MS_PER_DAY
from segue_catalog.gc.run import Phase, Run

# A running worker confirms every hour. A volume that returns later still applies the purges that it missed.
CONFIRMATION_MS = 7 * MS_PER_DAY


async def remove_old_confirmations(run: Run) -> Phase:
    """Delete the confirmations that no worker has renewed for `CONFIRMATION_MS`."""
    async for page in run.etcd.scan(run.keys.confirmations):
        for kv in page:
            confirmed_ms = cleanup_pb2.StoredConfirmation.FromString(kv.value).confirmed_ms
            if confirmed_ms + CONFIRMATION_MS <= run.now_ms and not run.dry_run:
                await run.write([Unchanged.since_read(kv.key, kv)], [Delete(kv.key)])
        yield
