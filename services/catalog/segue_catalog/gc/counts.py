"""Correct each tenant's count of the bytes in its stored responses and images, from a listing of the bucket.

A collection calls `read_counts` before it lists the objects, and `recount` afterwards.

Suppose that a count's `written` grows from 900 to 950 during a listing that finds 400 bytes. The listing may have
missed those 50 bytes, so `used` is set to 450.
"""

from __future__ import annotations

from segue_catalog.etcd.transaction import Delete, Put, Unchanged
from segue_catalog.facts.schema import last_part
from segue_catalog.facts.tenant_bytes import Count
from segue_catalog.gc.run import Run

_MAX_RECOUNT_ATTEMPTS = 64


async def read_counts(run: Run, prefix: bytes) -> dict[str, Count]:
    """Return the counts whose keys begin with `prefix`, by owner id."""
    return {last_part(stored.key): Count.decode(stored) async for page in run.etcd.scan(prefix) for stored in page}


async def recount(run: Run, key: bytes, listed_bytes: int, before: Count) -> None:
    """Set a count to the listed bytes, plus the bytes written during the listing, which it may have missed.

    An object that was stored or deleted during the listing can leave the count too high until the next run.

    Args:
        run: The collection.
        key: The count's key in etcd.
        listed_bytes: The size of the listed objects that remain.
        before: The count as it was read before the listing.
    """
    was_correct = before.used == listed_bytes
    if run.dry_run or (was_correct and listed_bytes > 0):  # A count of 0 is not kept, but deleted below.
        return

    for _attempt in range(_MAX_RECOUNT_ATTEMPTS):
        stored = await run.etcd.get(key)
        written = Count.decode(stored).written
        written_during_listing = max(0, written - before.written)
        used = listed_bytes + written_during_listing
        write = Put(key, Count(used, written).encode()) if used else Delete(key)
        result = await run.write([Unchanged.since_read(key, stored)], [write])
        if result.succeeded:
            return
