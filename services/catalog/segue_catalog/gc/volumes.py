"""Remove the replica records of SSD volumes that were wiped or retired.

Replica records have no lease, so that a restarted worker's SSD cache stays usable. Instead, etcd stores the last day
on which a registered worker claimed each volume. Registration and every garbage collection update that day.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.etcd.transaction import MAX_OPERATIONS, Delete, KeyValue, Put, Unchanged
from segue_catalog.facts.schema import encode_json, last_part
from segue_catalog.gc.run import Phase, Run, Step
from segue_catalog.parallel import batched

# A worker that returns later loses nothing, because it reports the contents of its volume when it starts.
UNCLAIMED_DAYS = 7


async def remove_unclaimed_volumes(run: Run, claimed: Collection[str]) -> Phase:
    """Renew the claims of the volumes in `claimed`, and remove the records of volumes whose claim has expired."""
    keys = run.keys
    claims = {last_part(kv.key): kv async for page in run.etcd.scan(keys.volumes) for kv in page}
    expired_replicas: dict[str, list[bytes]] = {
        volume_id: []
        for volume_id, claim in claims.items()
        if volume_id not in claimed and run.today - int(claim.value) >= UNCLAIMED_DAYS
    }
    renewed_today = {volume_id for volume_id, claim in claims.items() if int(claim.value) >= run.today}
    to_renew = set(claimed) - renewed_today

    async for page in run.etcd.scan(keys.records("replicas")):
        run.check_lock()
        for kv in page:
            _, fingerprint, chunk_hash, volume_id = keys.split(kv.key)
            if volume_id not in claims:
                to_renew.add(volume_id)  # A volume that was never claimed starts to age today.
            elif volume_id in expired_replicas and (fingerprint, chunk_hash) not in run.dry_run_removed:
                expired_replicas[volume_id].append(kv.key)
        yield

    if to_renew and not run.dry_run:
        for batch in batched(sorted(to_renew), MAX_OPERATIONS):
            await run.write([], [Put(keys.volume(volume_id), encode_json(run.today)) for volume_id in batch])
        run.reached(Step.CLAIMS_RECORDED)
    for volume_id, replica_keys in expired_replicas.items():
        if run.dry_run:
            _report_replicas(run, replica_keys)
        else:
            await _remove_volume(run, claims[volume_id], replica_keys)
        yield


async def _remove_volume(run: Run, claim: KeyValue, replica_keys: Sequence[bytes]) -> None:
    """Delete a volume's replicas and claim. Stop if a worker claims the volume meanwhile."""
    still_unclaimed = [Unchanged.since_read(claim.key, claim)]

    async def delete(keys: Sequence[bytes]) -> bool:
        result = await run.write(still_unclaimed, [Delete(key) for key in keys])
        if not result.succeeded:
            run.totals.raced += 1
        return result.succeeded

    for batch in batched(replica_keys, MAX_OPERATIONS):
        if not await delete(batch):
            return
        _report_replicas(run, batch)
        run.reached(Step.REPLICAS_REMOVED)
    # The claim is deleted last, so that the next run finds the volume again after a crash.
    if await delete([claim.key]):
        run.reached(Step.VOLUME_REMOVED)


def _report_replicas(run: Run, replica_keys: Sequence[bytes]) -> None:
    run.totals.replicas_removed += len(replica_keys)
    reason = maintenance_pb2.COLLECT_REASON_UNCLAIMED
    for key in replica_keys:
        _, fingerprint, chunk_hash, volume_id = run.keys.split(key)
        run.report(
            maintenance_pb2.Collected(reason=reason, fingerprint=fingerprint, hash=chunk_hash, volume_id=volume_id)
        )
