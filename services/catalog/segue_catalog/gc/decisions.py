"""Delete old batches of routing decisions. Each batch is an object in the bucket with an index entry in etcd."""

from __future__ import annotations

from contextlib import aclosing

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.facts.decision_index import DecisionIndex
from segue_catalog.facts.decisions import DECISIONS_PREFIX, batch_object_key, sortable_day
from segue_catalog.facts.schema import day_of
from segue_catalog.gc.run import Phase, Run


async def remove_expired_decisions(run: Run) -> Phase:
    """Delete the batches older than `decision_days`.

    Objects expire by the day in their key, whether or not etcd knows them. Keys sort by day, so the listing ends at the
    first batch that stays.
    """
    first_kept_day = max(0, day_of(run.now_ms) - run.policy.decision_days)
    # With an empty batch name, this etcd key sorts before all batches of that day.
    first_kept = run.keys.decision(sortable_day(first_kept_day), batch="")

    # The index entries go first, so that no query is sent to a deleted object.
    if not run.dry_run:
        index = DecisionIndex(run.etcd, run.keys)
        while entries := await index.oldest(end=first_kept):
            await index.remove(entries)
            yield

    first_kept_object = batch_object_key(run.keys, first_kept)
    async with aclosing(run.store.list(DECISIONS_PREFIX)) as pages:
        async for page in pages:
            expired = [listed.key for listed in page if listed.key < first_kept_object]
            refused = await run.delete(expired)
            deleted = [key for key in expired if key not in refused]
            run.totals.decisions_removed += len(deleted)
            for key in deleted:
                run.report(maintenance_pb2.Collected(reason=maintenance_pb2.COLLECT_REASON_OLD_DECISIONS, key=key))
            yield
            if len(expired) < len(page):
                return
