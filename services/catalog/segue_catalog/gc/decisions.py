"""Delete old batches of routing decisions. Each batch is an object in the bucket with an index entry in etcd."""

from __future__ import annotations

from collections.abc import Sequence

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.etcd.transaction import Delete, Get
from segue_catalog.facts.decisions import (
    DECISIONS_PREFIX,
    DECISIONS_SUFFIX,
    batch_index_key,
    batch_object_key,
    sortable_day,
)
from segue_catalog.gc.run import Phase, Run
from segue_catalog.parallel import batched

_BATCHES_PER_TRANSACTION = 50


async def remove_expired_decisions(run: Run) -> Phase:
    """Delete the batches older than `decision_days`, each index entry before its object."""
    first_kept_key = run.keys.decision(sortable_day(max(0, run.today - run.policy.decision_days)), "")
    async for page in run.etcd.scan(run.keys.decisions):
        expired = [kv.key for kv in page if kv.key < first_kept_key]
        for index_keys in batched(expired, _BATCHES_PER_TRANSACTION):
            if not run.dry_run:
                await run.write([], [Delete(key) for key in index_keys])
            await _delete_objects(run, [batch_object_key(run.keys, key) for key in index_keys])
            yield
        if len(expired) < len(page):  # Keys sort by day, so all remaining batches are newer.
            break


async def remove_unindexed_decisions(run: Run) -> Phase:
    """Delete objects without an index entry, which a crash during an append or a deletion leaves behind."""
    async for page in run.store.list(DECISIONS_PREFIX):
        candidates = [
            listed.key
            for listed in page
            if listed.key.endswith(DECISIONS_SUFFIX) and run.grace_ended(listed.modified_ms)
        ]
        index = await run.etcd.read([Get(batch_index_key(run.keys, key)) for key in candidates])
        await _delete_objects(run, [key for key, kvs in zip(candidates, index.reads, strict=True) if not kvs])
        yield


async def _delete_objects(run: Run, object_keys: Sequence[str]) -> None:
    await run.delete(object_keys)
    run.totals.decisions_removed += len(object_keys)
    for key in object_keys:
        run.report(maintenance_pb2.Collected(reason=maintenance_pb2.COLLECT_REASON_OLD_DECISIONS, key=key))
