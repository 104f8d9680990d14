"""The garbage collection phases that free space in the bucket.

An object is deleted only through a garbage record in etcd, which keeps a concurrent Publish from referring to it (see
`facts/garbage.py`). Removing a chunk writes such a record, `record_orphans` writes one for objects that were never
published, and `delete_due_objects` acts on both. Each phase yields after every page of its listing.

A `since_ms` of 0 skips the grace period. `run.reached` only marks a point at which crash tests kill the process.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from segue.continuation.errors import IdentityError
from segue.continuation.keys import KEY_VERSION, ObjectKey, parse_key
from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.s3.client import ListedObject, Upload
from segue.s3.errors import StoreDeniedError
from segue.service.logs import get_logger
from segue_catalog.etcd.transaction import Get, KeyValue, Unchanged
from segue_catalog.facts.garbage import GarbageObject, decode_garbage, garbage_write
from segue_catalog.gc.run import Phase, Run, Step
from segue_catalog.parallel import gather

log = get_logger(__name__)

CHUNK_OBJECTS_PREFIX = f"{KEY_VERSION}/"


async def record_orphans(run: Run, prefix: str = CHUNK_OBJECTS_PREFIX, *, purge: bool = False) -> Phase:
    """Write garbage records for the unreferenced objects under `prefix`.

    A worker leaves such orphans when it crashes after an upload, or when another worker publishes the chunk first.
    Objects younger than the grace period may be about to be published, so they are skipped unless `purge` is set.
    """
    async for page in run.store.list(prefix):
        run.check_lock()
        run.totals.objects_examined += len(page)
        by_chunk: dict[tuple[str, str], list[ListedObject]] = {}
        for listed in page:
            if key := _parse_chunk_key(run, listed.key):
                by_chunk.setdefault((key.fingerprint, key.hash), []).append(listed)
        reads = [Get(run.keys.chunk(*chunk_id)) for chunk_id in by_chunk]
        reads += [Get(run.keys.garbage(*chunk_id)) for chunk_id in by_chunk]
        stored = (await run.etcd.read(reads)).by_key()
        for chunk_id, objects in by_chunk.items():
            await _record_orphans_of_chunk(run, chunk_id, objects, stored, purge)
        yield


async def _record_orphans_of_chunk(
    run: Run, chunk_id: tuple[str, str], objects: Sequence[ListedObject], stored: Mapping[bytes, KeyValue], purge: bool
) -> None:
    chunk_key, garbage_key = run.keys.chunk(*chunk_id), run.keys.garbage(*chunk_id)
    referenced = _referenced_objects(stored.get(chunk_key))
    garbage = decode_garbage(stored.get(garbage_key))
    orphans = {
        listed.key: GarbageObject(0 if purge else listed.modified_ms, listed.size)
        for listed in objects
        if listed.key not in referenced
        and _needs_new_entry(garbage.get(listed.key), purge)
        and (purge or run.grace_ended(listed.modified_ms))
    }
    if not orphans:
        return
    if run.dry_run:
        for key, entry in orphans.items():
            run.report_object(
                key,
                entry.size,
                maintenance_pb2.COLLECT_REASON_PURGED if purge else maintenance_pb2.COLLECT_REASON_ORPHANED,
            )
        return
    compare = [Unchanged.since_read(key, stored.get(key)) for key in (garbage_key, chunk_key)]
    result = await run.write(compare, [garbage_write(garbage_key, garbage | orphans)])
    if result.succeeded:
        run.reached(Step.ORPHANS_RECORDED)
    else:
        run.totals.raced += 1


def _needs_new_entry(entry: GarbageObject | None, purge: bool) -> bool:
    if entry is None or entry.deleted_ms:  # An object that exists despite its tombstone was uploaded again.
        return True
    # A purge cuts a running grace period short.
    return purge and not entry.deleting and entry.since_ms > 0


async def delete_due_objects(run: Run, purged_owner: str = "") -> Phase:
    """Delete garbage objects whose grace period has ended, limited to those of `purged_owner` if it is given."""
    async for page in run.etcd.scan(run.keys.records("garbage")):
        for record in page:
            run.check_lock()
            await _sweep_record(run, record, purged_owner)
        yield


async def _sweep_record(run: Run, record: KeyValue, purged_owner: str) -> None:
    """Drop a record's expired tombstones. Flag its due objects as deleting, delete them and leave new tombstones."""
    reason = maintenance_pb2.COLLECT_REASON_PURGED if purged_owner else maintenance_pb2.COLLECT_REASON_ORPHANED
    garbage = decode_garbage(record)
    expired = {key for key, entry in garbage.items() if entry.tombstone_expired(run.now_ms)}
    due: list[str] = []
    for key, entry in garbage.items():
        if entry.deleted_ms or (purged_owner and parse_key(key).owner != purged_owner):
            continue
        if entry.deleting or entry.since_ms == 0 or run.grace_ended(entry.since_ms):
            due.append(key)
        else:
            run.totals.objects_waiting += 1
    if not expired and not due:
        return

    # As a last safeguard, an object that its chunk refers to is kept regardless of the garbage record.
    _, fingerprint, chunk_hash = run.keys.split(record.key)
    chunk_key = run.keys.chunk(fingerprint, chunk_hash)
    stored_chunk = await run.etcd.get(chunk_key)
    for key in expired | _referenced_objects(stored_chunk):
        garbage.pop(key, None)
    due = [key for key in due if key in garbage]
    if run.dry_run:
        for key in due:
            run.report_object(key, garbage[key].size, reason)
        return

    garbage |= {key: replace(garbage[key], deleting=True) for key in due}
    compare = [Unchanged.since_read(record.key, record), Unchanged.since_read(chunk_key, stored_chunk)]
    announced = await run.write(compare, [garbage_write(record.key, garbage)])
    if not announced.succeeded:
        run.totals.raced += 1
        return
    if expired:
        run.reached(Step.TOMBSTONE_DROPPED)
    if not due:
        return
    run.reached(Step.DELETION_ANNOUNCED)

    await gather(_delete_object(run, key, garbage[key].size, reason) for key in due)
    garbage |= {key: replace(garbage[key], deleted_ms=run.now_ms) for key in due}
    # This write fails if another object of the record was published meanwhile. The next run then deletes again.
    recorded = await run.write([Unchanged(record.key, announced.revision)], [garbage_write(record.key, garbage)])
    if recorded.succeeded:
        run.reached(Step.DELETION_RECORDED)


async def _delete_object(run: Run, key: str, size: int, reason: maintenance_pb2.CollectReason) -> None:
    run.check_lock()
    await run.store.remove(key)
    run.report_object(key, size, reason)
    run.reached(Step.OBJECT_DELETED)


async def abort_stale_uploads(run: Run, purged_owner: str = "") -> Phase:
    """Abort multipart uploads that are older than the grace period, which exceeds every upload's deadline.

    Their parts take up space but appear in no object listing. The permission to list uploads is optional.
    If `purged_owner` is given, that owner's uploads are aborted regardless of their age, and no others.
    """
    try:
        async for page in run.store.uploads(CHUNK_OBJECTS_PREFIX):
            for upload in page:
                run.check_lock()
                await _abort_if_stale(run, upload, purged_owner)
            yield
    except StoreDeniedError as error:
        log.warning("skipping the cleanup of unfinished uploads", error=str(error))


async def _abort_if_stale(run: Run, upload: Upload, purged_owner: str) -> None:
    key = _parse_chunk_key(run, upload.key)
    if key is None or purged_owner not in ("", key.owner):
        return
    if not purged_owner and not (upload.initiated_ms and run.grace_ended(upload.initiated_ms)):
        run.totals.uploads_waiting += 1
        return
    if not run.dry_run:
        await run.store.abort(upload)
        run.reached(Step.UPLOAD_ABORTED)
    run.totals.uploads_aborted += 1
    reason = maintenance_pb2.COLLECT_REASON_UNFINISHED_UPLOAD
    run.report(
        maintenance_pb2.Collected(
            reason=reason, key=upload.key, fingerprint=key.fingerprint, owner=key.owner, hash=key.hash
        )
    )


def _parse_chunk_key(run: Run, key: str) -> ObjectKey | None:
    """Parse the key of a chunk object. Count any other key as foreign and return `None` for it."""
    try:
        return parse_key(key)
    except IdentityError:
        run.totals.foreign_objects += 1
        return None


def _referenced_objects(stored_chunk: KeyValue | None) -> set[str]:
    if stored_chunk is None:
        return set()
    return {receipt.key for receipt in chunks_pb2.Chunk.FromString(stored_chunk.value).receipts}
