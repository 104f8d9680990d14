"""Recreate chunk records from the objects in the bucket after etcd has lost its data.

An object's key and header contain everything that its record needs. The token ids stored in the object must hash to
the chunk hash in the key, which exposes misplaced objects. Only the header and the token ids are read, not the tensors.

The bucket is read one page at a time, so a chunk can be recorded before its parent. Recorded objects are not read
again, so a rebuild continues where an earlier one failed. It can run beside live workers.

After a loss of data, the cluster no longer owns its bucket (`ownership.py`). `segue cache rebuild --adopt` takes such a
bucket over:

1. Restore the models, served names and retention limits from their backup in the bucket.
2. Record the chunks.
3. Take ownership, unless the store has failed to return some object.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from segue.continuation.chain import node_hash
from segue.continuation.errors import IdentityError, ObjectError, SwappedObjectError, TokenMismatchError
from segue.continuation.keys import ObjectKey, parse_key
from segue.continuation.object_format import TOKENS_TENSOR, ObjectMetadata, header_size, read_header
from segue.contracts.v1 import maintenance_pb2
from segue.s3.client import ListedObject
from segue.s3.errors import StoreError
from segue_catalog.chunks.records import Record, has_object, remove_objects, stored_object
from segue_catalog.errors import BucketNotOwnedError, UnknownModelError
from segue_catalog.facts.models import RegisteredModels
from segue_catalog.gc.orphans import CHUNK_OBJECTS_PREFIX
from segue_catalog.gc.ownership import BucketOwnership
from segue_catalog.gc.run import CONCURRENT_REQUESTS, Run
from segue_catalog.parallel import batched, gather

_HEADER_READ_BYTES = 16 << 10  # A longer header takes a second read.
_CHUNKS_PER_BATCH = 100  # A progress message follows each batch.
_MAX_DETAIL_CHARS = 300
_MAX_FAILURES_IN_A_ROW = 2 * CONCURRENT_REQUESTS  # After this many failed reads, the whole store counts as down.

_Objects = dict[ObjectKey, ListedObject]
"""Listed objects by their parsed keys."""


class _Rejection(NamedTuple):
    """Why an object cannot be recorded: a fixed word such as "conflict", and a sentence for the operator."""

    reason: str
    detail: str


class _Additions(NamedTuple):
    """The result of `_add_objects`.

    Attributes:
        added: The objects that the record has gained. It is empty if the record must not be written.
        rejected: The objects that cannot be recorded, by the text of their keys.
    """

    added: list[ObjectKey]
    rejected: dict[str, _Rejection]


class Rebuild:
    """The state of one rebuild, which `execute` runs.

    Args:
        run: The clients, the start time and the dry-run flag of this maintenance job.
        ownership: Checks and takes ownership of the bucket.
        models: The registered variants, which tell the layer groups that a chunk must have.
    """

    def __init__(self, run: Run, ownership: BucketOwnership, models: RegisteredModels) -> None:
        self._run = run
        self._store = run.store
        # Publish consults the budget, and refuses chunks while etcd is nearly full or `owns_bucket` is False.
        self._budget = run.records.budget
        self._ownership = ownership
        self._models = models
        self._progress = maintenance_pb2.RebuildResponse()
        self._has_unread_objects = False  # True once the store has failed to return an object that may be intact.
        self._failures_in_a_row = 0

    async def execute(self, *, adopt: bool) -> AsyncGenerator[maintenance_pb2.RebuildResponse]:
        """Rebuild, and yield progress messages.

        Raises:
            BucketNotOwnedError: If the bucket would have to be adopted, and neither `adopt` nor a dry run is asked for.
            CacheFullError: If etcd has no space for the records.
        """
        dry_run = self._run.dry_run
        is_owned = True
        try:
            await self._ownership.require()
        except BucketNotOwnedError:
            if not (adopt or dry_run):
                raise
            is_owned = False
        is_adopting = not is_owned and not dry_run

        if is_adopting:  # The models tell which layer groups a chunk must have.
            await self._ownership.restore_metadata()
        async for chunks in self._list_chunks():
            self._budget.check_etcd()  # It raises `CacheFullError` if etcd is nearly full.
            await self._record_chunks(chunks)
            yield self._take_progress()

        if is_adopting and not self._has_unread_objects:
            # Every usable object has a record now, so garbage collection may treat the rest as orphans.
            await self._ownership.adopt()
            self._budget.owns_bucket = True  # Workers may publish again at once.
            is_owned = True
        self._progress.owns_bucket = is_owned
        self._progress.done = True
        yield self._take_progress()

    async def _list_chunks(self) -> AsyncGenerator[dict[bytes, _Objects]]:
        """Yield the bucket's objects by the etcd key of their chunk's record, a few whole chunks at a time."""
        chunks: dict[bytes, _Objects] = defaultdict(dict)
        async for page in self._store.list(CHUNK_OBJECTS_PREFIX):
            self._progress.objects += len(page)
            for listed in page:
                try:
                    key = parse_key(listed.key)
                except IdentityError as error:
                    self._reject(listed.key, "invalid_key", str(error))
                else:
                    chunks[self._run.keys.chunk(key.owner, key.hash)][key] = listed
            # A chunk's objects are adjacent in the listing, so only the last chunk may have more on the next page.
            complete_record_keys = list(chunks)[:-1]
            for batch in batched(complete_record_keys, _CHUNKS_PER_BATCH):
                yield {record_key: chunks.pop(record_key) for record_key in batch}
        yield chunks

    async def _record_chunks(self, chunks: Mapping[bytes, _Objects]) -> None:
        """Verify the objects of some chunks that are not recorded yet, and add them to the chunks' records."""
        records = self._run.records
        unrecorded: _Objects = {}
        for record in await records.read(list(chunks)):
            if record.published:
                self._progress.already_present += 1
            unrecorded |= _unrecorded(record, chunks[record.key])

        reads = (self._try_read(key, listed.size) for key, listed in unrecorded.items())
        headers = await gather(reads, limit=CONCURRENT_REQUESTS)
        usable = {key: header for key, header in zip(unrecorded, headers, strict=True) if header is not None}
        fingerprints = {key.fingerprint for key in usable}
        required_groups = {fingerprint: await self._required_groups(fingerprint) for fingerprint in fingerprints}

        # `merge` is called again after a conflict. The rejections are collected by key, so that each is reported once.
        rejected: dict[str, _Rejection] = {}

        def merge(record: Record) -> list[ObjectKey] | None:
            result = _add_objects(record, chunks[record.key], usable, required_groups, self._run.now_ms)
            rejected.update(result.rejected)
            return result.added or None  # With None, the record is not written.

        written = await records.update(list(chunks), merge, dry_run=self._run.dry_run)
        for object_key, rejection in rejected.items():
            self._reject(object_key, rejection.reason, rejection.detail)
        new_records = [record for record, _ in written if not record.was_in_etcd]
        self._progress.published += len(new_records)

    async def _required_groups(self, fingerprint: str) -> list[str]:
        """Return the names of a variant's full-attention groups, without which a chunk cannot be restored."""
        # The chunks of an unknown variant are recorded without this check, because a worker may still register it.
        with suppress(UnknownModelError):
            return [group.name for group in (await self._models.model(fingerprint)).groups if not group.window]
        return []

    async def _try_read(self, key: ObjectKey, size: int) -> ObjectMetadata | None:
        """Call `_read_header`. If the store fails, report the object, prevent the adoption and return None.

        Raises:
            StoreError: If so many reads have failed in a row that the whole store seems to be down.
        """
        try:
            header = await self._read_header(key, size)
        except StoreError as error:
            self._has_unread_objects = True
            self._failures_in_a_row += 1
            if self._failures_in_a_row >= _MAX_FAILURES_IN_A_ROW:
                raise
            self._reject(key.text, "unreadable", str(error))
            return None
        self._failures_in_a_row = 0
        return header

    async def _read_header(self, key: ObjectKey, size: int) -> ObjectMetadata | None:
        """Return the verified identity of an object. Report a bad object and return `None`."""
        if not size:  # Workers overwrite a corrupt object with an empty one, of which S3 cannot read a range.
            self._reject(key.text, "truncated", "the object is empty")
            return None
        head = await self._store.read(key.text, 0, _HEADER_READ_BYTES)
        if head is None:
            self._reject(key.text, "missing", "the object was deleted after it was listed")
            return None

        try:
            header_bytes = header_size(head)
            if header_bytes > len(head):
                head = await self._store.read(key.text, 0, header_bytes) or b""
            header = read_header(head[:header_bytes], size)
            metadata = header.metadata
            for name in ("fingerprint", "owner", "hash", "group"):
                if getattr(metadata, name) != getattr(key, name):
                    raise SwappedObjectError(f"its {name} is {getattr(metadata, name)}")

            # The token ids are often within the bytes that were already read.
            slot = next(slot for slot in header.format.slots if slot.name == TOKENS_TENSOR)
            token_bytes = head[slot.offset : slot.offset + slot.nbytes]
            if len(token_bytes) < slot.nbytes:
                token_bytes = await self._store.read(key.text, slot.offset, slot.nbytes) or b""
            tokens = np.frombuffer(token_bytes, dtype="<u4")
            if len(tokens) != metadata.tokens or node_hash(metadata.parent, tokens, metadata.chunking) != metadata.hash:
                raise TokenMismatchError("its token ids do not match the chunk hash")
        except ObjectError as error:
            self._reject(key.text, error.reason, str(error))
            return None
        except IdentityError as error:
            self._reject(key.text, "token_mismatch", str(error))
            return None
        self._progress.read += 1
        return metadata

    def _reject(self, key: str, reason: str, detail: str) -> None:
        """List an unusable object in the next progress message."""
        self._progress.unusable.add(key=key, reason=reason, detail=detail[:_MAX_DETAIL_CHARS])

    def _take_progress(self) -> maintenance_pb2.RebuildResponse:
        """Return the totals so far, with the objects that were rejected since the previous call."""
        message = maintenance_pb2.RebuildResponse()
        message.CopyFrom(self._progress)
        del self._progress.unusable[:]
        return message


def _add_objects(
    record: Record,
    objects: _Objects,
    usable: Mapping[ObjectKey, ObjectMetadata],
    required_groups: Mapping[str, Sequence[str]],
    now_ms: int,
) -> _Additions:
    """Add a chunk's usable objects to `record` in memory. If a layer group has several objects, the first is used.

    If the chunk then still lacks a full-attention group, the new objects are all rejected.

    Args:
        record: The record to change.
        objects: The chunk's objects in the bucket.
        usable: The headers of the objects that have been verified.
        required_groups: The full-attention groups of each variant, by fingerprint.
        now_ms: The Unix time that a new record gets as its last use.
    """
    chunk = record.chunk
    added_by_group: dict[str, ObjectKey] = {}
    rejected: dict[str, _Rejection] = {}
    for key, listed in _unrecorded(record, objects).items():
        header = usable.get(key)
        if header is None or key.group in added_by_group:
            continue

        # The record of an unpublished chunk has no token range. The first usable object supplies the chunk's identity.
        has_identity = chunk.end > 0
        if not has_identity:
            chunk.fingerprint = chunk.fingerprint or bytes.fromhex(key.fingerprint)
            chunk.parent = bytes.fromhex(header.parent)
            chunk.tail = header.is_tail
            chunk.start = header.start
            chunk.end = header.end
            chunk.created_ms = listed.modified_ms
            chunk.used_ms = now_ms  # The last use is unknown, and a guess that is too early would expire the chunk.
        recorded_identity = (chunk.fingerprint.hex(), chunk.parent.hex(), chunk.start)
        if recorded_identity != (key.fingerprint, header.parent, header.start):
            detail = "another object of the chunk has a different model, parent or start"
            rejected[key.text] = _Rejection("conflict", detail)
            continue

        # If the record has an object of this group, that object is not in the bucket any more, so it is replaced.
        remove_objects(chunk.objects, [stored for stored in chunk.objects if stored.group == key.group])
        chunk.objects.append(stored_object(key, listed.size))
        added_by_group[key.group] = key
    if not added_by_group:
        return _Additions(added=[], rejected=rejected)

    missing = set(required_groups[chunk.fingerprint.hex()]).difference(stored.group for stored in chunk.objects)
    if missing:
        detail = f"the chunk lacks full-attention group {', '.join(sorted(missing))}"
        for key in added_by_group.values():
            rejected[key.text] = _Rejection("incomplete", detail)
        return _Additions(added=[], rejected=rejected)
    return _Additions(added=list(added_by_group.values()), rejected=rejected)


def _unrecorded(record: Record, objects: _Objects) -> _Objects:
    """Return the listed objects that the record could gain.

    An object is left out if it is marked for deletion, or if its layer group has a recorded object in the bucket.
    """
    stored = {key: stored_object(key, listed.size) for key, listed in objects.items()}
    present = {key.group for key in objects if stored[key] in record.chunk.objects}
    return {
        key: listed
        for key, listed in objects.items()
        if key.group not in present and not has_object(record.chunk.deleting, stored[key])
    }
