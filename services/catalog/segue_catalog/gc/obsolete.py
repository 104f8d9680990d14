"""Delete the records that catalogs of protocol version 2 kept about workers' SSDs. Nothing reads them."""

from __future__ import annotations

from segue_catalog.etcd.transaction import MAX_OPERATIONS, Delete
from segue_catalog.gc.run import Phase, Run
from segue_catalog.parallel import batched


async def remove_obsolete_records(run: Run) -> Phase:
    """Delete the records in small transactions, because there may be millions."""
    for prefix in () if run.dry_run else run.keys.obsolete:
        async for page in run.etcd.scan(prefix):
            for batch in batched(page, MAX_OPERATIONS):
                await run.write([], [Delete(kv.key) for kv in batch])
            yield
