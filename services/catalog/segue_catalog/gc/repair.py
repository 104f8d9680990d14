"""Remove the published chunks whose objects are missing or corrupt, and those that no lookup can reach.

This happens when objects are deleted by hand, or when etcd is restored from a backup that predates an eviction. An
object counts as missing if it is not found or has the wrong size. That includes a corrupt object that a worker has
overwritten with an empty one. Any other failure raises `StoreError` and ends the repair.

The catalog downloads nothing, so the caller, `segue cache verify --repair`, names the corrupt objects. They are deleted
at once, because a worker that computes the same bytes would otherwise find its object in place and publish it again.
"""

from __future__ import annotations

from array import array
from collections.abc import AsyncIterator, Sequence

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.chunks.records import Record
from segue_catalog.gc.ranking import SHORT_HASH_BYTES, short_hash
from segue_catalog.gc.removal import RemovalQueue, Remover
from segue_catalog.gc.run import CONCURRENT_REQUESTS, Run
from segue_catalog.parallel import batched, gather

_RECORDS_PER_STEP = 100


async def repair_tenant(
    run: Run, owner: str, fingerprint: str, corrupt_keys: frozenset[str]
) -> AsyncIterator[tuple[str, list[maintenance_pb2.MissingObject]]]:
    """Repair one tenant's chunks, or only those of one variant if `fingerprint` is not empty.

    Yields:
        The content of each progress message: the name of the phase, and the objects just found to be missing.
    """
    records = run.records

    # 1. Check every recorded object in the bucket. There can be millions of chunks, so each is remembered by its short
    #    hash. That is enough to read its record again.
    possibly_lost = array("Q")
    async for page in records.scan(owner):
        for batch in batched(page, _RECORDS_PER_STEP):
            found = [Record.decode(kv.key, kv) for kv in batch]
            found = [record for record in found if fingerprint in ("", record.chunk.fingerprint.hex())]
            keys = [record.object_key(stored) for record in found for stored in record.chunk.objects]
            run.totals.objects_examined += len(keys)
            await run.delete([key for key in keys if key in corrupt_keys])
            missing = await _find_missing(run, found, corrupt_keys)
            possibly_lost.extend(_short_hashes(missing))
            yield "objects", missing

    # 2. Check these chunks again, because a worker may have uploaded an object anew during the search.
    lost = array("Q")
    for numbers in batched(possibly_lost, _RECORDS_PER_STEP):
        record_keys = [records.keys.chunk(owner) + number.to_bytes(SHORT_HASH_BYTES) for number in numbers]
        missing = await _find_missing(run, await records.read(record_keys), corrupt_keys)
        lost.extend(_short_hashes(missing))
    # A bucket that disappeared during the search would have answered "not found" for every object. This check raises
    # then, because the bucket's ownership record is gone too.
    await run.require_ownership()

    # 3. Remove the lost chunks with their descendants. The scan covers all models, so chunks that merely lack their
    #    parent are removed only if the repair is for all models too.
    remover = Remover(run)
    # A chunk without a parent is removed if it was published by `before_ms`, so 0 spares all such chunks.
    before_ms = 0 if fingerprint else run.now_ms
    revision, unreachable = await remover.scan(owner, lambda forest: forest.unreachable(lost, before_ms))
    queue = RemovalQueue(owner, revision, maintenance_pb2.COLLECT_REASON_OBJECT_MISSING, unreachable)
    async for _ in remover.mark_all(queue):
        yield "chunks", []
    await remover.flush()


async def _find_missing(
    run: Run, records: Sequence[Record], corrupt_keys: frozenset[str]
) -> list[maintenance_pb2.MissingObject]:
    """Return the records' objects that are not in the bucket with their recorded size."""
    objects = [(record, stored, record.object_key(stored)) for record in records for stored in record.chunk.objects]
    stats = await gather((run.store.stat(key) for _, _, key in objects), limit=CONCURRENT_REQUESTS)

    missing = []
    for (record, stored, key), stat in zip(objects, stats, strict=True):
        is_present = stat is not None and stat.size == stored.size
        would_be_deleted = run.dry_run and key in corrupt_keys
        if not is_present or would_be_deleted:
            fingerprint = record.chunk.fingerprint.hex()
            item = maintenance_pb2.MissingObject(fingerprint=fingerprint, hash=record.hash, group=stored.group, key=key)
            missing.append(item)
    return missing


def _short_hashes(missing: Sequence[maintenance_pb2.MissingObject]) -> set[int]:
    return {short_hash(bytes.fromhex(item.hash)) for item in missing}
