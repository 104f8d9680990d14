"""Find and remove what takes space in the bucket without a record: orphaned objects and unfinished uploads.

Workers name the objects that they give up on, so only a crash leaves either behind.
"""

from __future__ import annotations

from contextlib import aclosing

from segue.continuation.errors import IdentityError
from segue.continuation.keys import KEY_VERSION, ObjectKey, parse_key
from segue.contracts.v1 import maintenance_pb2
from segue.s3.client import Upload
from segue.s3.errors import StoreDeniedError
from segue.service.logs import get_logger
from segue_catalog.gc.removal import Remover
from segue_catalog.gc.run import Phase, Run

log = get_logger(__name__)

CHUNK_OBJECTS_PREFIX = f"{KEY_VERSION}/"
ORPHAN_AGE_MS = 3_600_000
"""How long an object may wait for its record. It far exceeds the timeouts of checkpoints."""


class OrphanSearch:
    """Lists a part of the bucket and removes its orphans. Listing costs far more per object than a scan of etcd.

    Attributes:
        cursor: The key after which the search begins, and afterwards the one at which it stopped. Empty at either end.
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
                sizes = {key: listed.size for listed in old if (key := _parse_chunk_key(run, listed.key))}
                # Objects are condemned in etcd, so a later check would not keep the next owner from deleting them.
                await run.require_ownership()
                await remover.discard(sizes, maintenance_pb2.COLLECT_REASON_ORPHANED)
                await remover.flush()
                self.cursor = page[-1].key
                listed_objects = listed_objects + len(page)
                yield
                if self.max_objects is not None and listed_objects >= self.max_objects:
                    return
        self.cursor = ""


async def purge_orphans(run: Run, owner: str) -> Phase:
    """Remove all of a tenant's orphans, however new, and whatever else is in its folders."""
    remover = Remover(run)
    # The bucket is asked for the models, because etcd may have lost some.
    for model_prefix in await run.store.folders(CHUNK_OBJECTS_PREFIX):
        async for page in run.store.list(f"{model_prefix}{owner}/"):
            run.totals.objects_examined += len(page)
            sizes = {key: listed.size for listed in page if (key := _parse_chunk_key(run, listed.key))}
            await remover.discard(sizes, maintenance_pb2.COLLECT_REASON_PURGED)
            await run.delete(sorted({listed.key for listed in page} - {key.text for key in sizes}))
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
                if upload.key.split("/")[2:3] == [owner]:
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


def _parse_chunk_key(run: Run, key: str) -> ObjectKey | None:
    """Parse the key of a chunk object. Count any other key as foreign and return `None` for it."""
    try:
        return parse_key(key)
    except IdentityError:
        run.totals.foreign_objects += 1
        return None
