"""Remove the data that takes space in the bucket without a record: orphaned objects and unfinished uploads.

Both kinds are rare. A worker reports the objects that it has uploaded but will not publish, so only a crash leaves any
behind.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import aclosing

from segue.continuation.errors import IdentityError
from segue.continuation.keys import KEY_VERSION, ObjectKey, parse_key
from segue.contracts.v1 import maintenance_pb2
from segue.s3.client import ListedObject, Upload
from segue.s3.errors import StoreDeniedError
from segue.service.logs import get_logger
from segue_catalog.gc.removal import Remover
from segue_catalog.gc.run import Phase, Run

log = get_logger(__name__)

CHUNK_OBJECTS_PREFIX = f"{KEY_VERSION}/"
ORPHAN_AGE_MS = 3_600_000
"""The age at which an object without a record counts as an orphan. It far exceeds the timeouts of checkpoints."""


class OrphanSearch:
    """Lists a part of the bucket and removes its orphans. Listing costs far more per object than a scan of etcd.

    Attributes:
        cursor: The last object key that has been searched, so that the next collection can continue after it. It is
            empty before the first key, and again when the search has reached the end of the bucket.
        max_objects: About how many objects to list, or None for all.
    """

    def __init__(self, cursor: str = "", max_objects: int | None = None) -> None:
        self.cursor = cursor
        self.max_objects = max_objects

    async def remove(self, run: Run) -> Phase:
        """Remove the orphans that are too old to be published any more."""
        remover = Remover(run)
        listed_objects = 0
        async with aclosing(run.store.list(CHUNK_OBJECTS_PREFIX, self.cursor or None)) as pages:
            async for page in pages:
                run.totals.objects_examined += len(page)
                old = [listed for listed in page if listed.modified_ms + ORPHAN_AGE_MS <= run.now_ms]
                sizes = _chunk_object_sizes(run, old)

                # If etcd does not describe this bucket, as after a loss of data, every object looks like an orphan.
                # That is ruled out before marking, because wrong marks would stay in etcd and be carried out later.
                await run.require_ownership()
                await remover.mark_unreferenced(sizes, maintenance_pb2.COLLECT_REASON_ORPHANED)
                await remover.flush()

                self.cursor = page[-1].key
                listed_objects += len(page)
                yield
                if self.max_objects is not None and listed_objects >= self.max_objects:
                    return
        self.cursor = ""


async def purge_orphans(run: Run, owner: str) -> Phase:
    """Remove all of a tenant's orphans, however new, and whatever else is in its folders."""
    remover = Remover(run)
    # The models are listed from the bucket, because etcd may have lost some.
    for model_prefix in await run.store.folders(CHUNK_OBJECTS_PREFIX):
        async for page in run.store.list(f"{model_prefix}{owner}/"):
            run.totals.objects_examined += len(page)
            sizes = _chunk_object_sizes(run, page)
            await remover.mark_unreferenced(sizes, maintenance_pb2.COLLECT_REASON_PURGED)
            foreign_keys = {listed.key for listed in page} - {key.text for key in sizes}
            await run.delete(sorted(foreign_keys))
            yield
    await remover.flush()


async def abort_stale_uploads(run: Run) -> Phase:
    """Abort multipart uploads that are older than `ORPHAN_AGE_MS`, which exceeds every upload's deadline.

    Their parts take up space but appear in no object listing. Only a purge needs the permission to list uploads.
    """
    try:
        async for page in run.store.uploads(CHUNK_OBJECTS_PREFIX):
            for upload in (upload for upload in page if _parse_chunk_key(run, upload.key)):
                if upload.initiated_ms + ORPHAN_AGE_MS <= run.now_ms:
                    await _abort(run, upload)
                else:
                    run.totals.uploads_waiting += 1
            yield
    except StoreDeniedError as error:
        log.warning("skipping the cleanup of unfinished uploads", error=str(error))


async def purge_uploads(run: Run, owner: str, result: maintenance_pb2.PurgeResponse) -> Phase:
    """Abort all of a tenant's multipart uploads, or set `result.data_left` if the store does not permit that."""
    try:
        async for page in run.store.uploads(CHUNK_OBJECTS_PREFIX):
            for upload in page:
                parts = upload.key.split("/")  # The key version, the fingerprint, the owner id and the rest.
                if len(parts) > 2 and parts[2] == owner:
                    await _abort(run, upload)
            yield
    except StoreDeniedError as error:
        result.data_left = True
        remedy = "allow the catalog s3:ListBucketMultipartUploads and s3:AbortMultipartUpload"
        log.warning(f"cannot purge unfinished uploads; {remedy}", error=str(error))


async def _abort(run: Run, upload: Upload) -> None:
    if not run.dry_run:
        await run.store.abort(upload)
    run.totals.uploads_aborted += 1
    item = maintenance_pb2.Collected(reason=maintenance_pb2.COLLECT_REASON_UNFINISHED_UPLOAD, key=upload.key)
    key = _parse_chunk_key(run, upload.key)
    if key:
        item.fingerprint = key.fingerprint
        item.owner = key.owner
        item.hash = key.hash
    run.report(item)


def _chunk_object_sizes(run: Run, objects: Iterable[ListedObject]) -> dict[ObjectKey, int]:
    """Return the size in bytes of each listed object that has the key of a chunk object."""
    sizes = {}
    for listed in objects:
        key = _parse_chunk_key(run, listed.key)
        if key:
            sizes[key] = listed.size
    return sizes


def _parse_chunk_key(run: Run, key: str) -> ObjectKey | None:
    """Parse the key of a chunk object. For a key of any other form, add to `foreign_objects` and return `None`."""
    try:
        return parse_key(key)
    except IdentityError:
        run.totals.foreign_objects += 1
        return None
