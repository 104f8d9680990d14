"""Delete stored responses that have expired or whose tenant is purged."""

from __future__ import annotations

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.gc.run import Phase, Run
from segue_catalog.parallel import batched, gather
from segue_catalog.responses import RESPONSE_KEY, RESPONSES_PREFIX

# Requests wait for the same S3 threads to store their responses, so deletions must not fill the queue.
_CONCURRENT_DELETES = 8


async def remove_responses(run: Run, purged_owner: str = "") -> Phase:
    """Delete the expired responses or, if `purged_owner` is given, all responses of that owner."""
    reason = maintenance_pb2.COLLECT_REASON_PURGED if purged_owner else maintenance_pb2.COLLECT_REASON_OLD_RESPONSE
    async for page in run.store.list(f"{RESPONSES_PREFIX}{purged_owner}/" if purged_owner else RESPONSES_PREFIX):
        due = [
            maintenance_pb2.Collected(reason=reason, owner=match["owner"], key=listed.key, bytes=listed.size)
            for listed in page
            if (match := RESPONSE_KEY.fullmatch(listed.key))
            and (purged_owner or listed.modified_ms + run.policy.response_ms <= run.now_ms)
        ]
        for items in batched(due, _CONCURRENT_DELETES):
            run.check_lock()
            await gather(_delete(run, item) for item in items)
        yield


async def _delete(run: Run, item: maintenance_pb2.Collected) -> None:
    if not run.dry_run:
        await run.store.remove(item.key)
    run.totals.responses_removed += 1
    run.report(item)
