"""Check the catalog's chunk records against each other and against the objects in the bucket.

Nothing is changed here. With `--repair`, the catalog deletes the corrupt objects that were found here, and removes
the chunks whose objects or parents it then finds missing.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from segue.continuation.errors import ObjectError
from segue.continuation.keys import parse_key
from segue.continuation.objects import open_by_key
from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.s3.errors import StoreError
from segue.s3.settings import S3Config
from segue.service.settings import SettingsError, load
from segue_catalog.parallel import gather
from segue_catalog.settings import CatalogSettings
from segue_cli.cache.client import iter_chunks, iter_pages, read_chunk
from segue_cli.connection import Connection, fail
from segue_cli.output import bar

_CONCURRENT_CHUNKS = 4
_READ_TIMEOUT_S = 60.0
_CORRUPT_REASONS = ("truncated", "malformed", "content_mismatch", "swapped")
_MAX_CORRUPT_KEYS = 10_000  # They must fit into one gRPC message. A second repair takes the rest.


@dataclass(frozen=True)
class Fault:
    """A problem with one chunk.

    Attributes:
        reason: A stable label. docs/cache.md explains each value.
        group: The layer group, if the problem concerns one object.
        key: That object's key.
    """

    fingerprint: str
    hash: str
    reason: str
    detail: str
    group: str = ""
    key: str = ""


@dataclass
class Verification:
    """The number of chunks checked, the bytes read and the faults found."""

    chunks: int
    bytes: int
    faults: list[Fault]

    def corrupt_keys(self) -> list[str]:
        """Return the keys of the objects whose bytes are not those that the key names."""
        return [fault.key for fault in self.faults if fault.reason in _CORRUPT_REASONS][:_MAX_CORRUPT_KEYS]


def load_s3_config(cluster: Connection, config_file: Path | None, s3_endpoint: str) -> S3Config:
    """Locate the bucket from the catalog's settings, or exit with an error if they are invalid."""
    environment = dict(os.environ)
    environment |= {CatalogSettings.variable(name): value for name, value in cluster.s3_settings().items()}
    flags = ["--config", str(config_file)] if config_file else []
    if s3_endpoint:
        flags += ["--s3-endpoint", s3_endpoint]
    try:
        return load(CatalogSettings, flags, environment).s3_config()
    except SettingsError as error:
        fail(str(error))


async def verify_chunks(
    stub: Any, bucket: S3Config | None, *, fingerprint: str, owner: str, hash_prefix: str, silent: bool
) -> Verification:
    """Check the parent of each matching chunk and, if `bucket` is given, download and check its objects."""
    result = Verification(chunks=0, bytes=0, faults=[])
    # Only a number is kept of each possible parent. A parent that is not among them is asked for.
    parents = {
        hash((listed.fingerprint, listed.chunk.hash, listed.chunk.end))
        async for listed in iter_chunks(stub, fingerprint=fingerprint, owner=owner, hash_prefix=hash_prefix)
        if not listed.chunk.tail
    }
    store = None
    if bucket is not None:
        from segue.s3.async_client import AsyncS3Client  # It needs the extra `catalog`.

        store = AsyncS3Client(bucket, threads=_CONCURRENT_CHUNKS, timeout_s=_READ_TIMEOUT_S)

    async def check(listed: chunks_pb2.ListedChunk) -> list[Fault]:
        chunk = listed.chunk
        faults = []
        if chunk.start and hash((listed.fingerprint, chunk.parent, chunk.start)) not in parents:
            parent = await read_chunk(stub, chunk.owner, chunk.parent)
            faults += [Fault(listed.fingerprint, chunk.hash, *problem) for problem in _parent_problems(chunk, parent)]
        if store is not None:
            for receipt in chunk.receipts:
                body = await store.read(receipt.key)
                result.bytes += len(body or b"")
                for reason, detail in _object_problems(body, listed, receipt):
                    faults.append(Fault(listed.fingerprint, chunk.hash, reason, detail, receipt.group, receipt.key))
        return faults

    suspects: list[tuple[str, str]] = []
    try:
        with bar(silent) as progress:
            task = progress.add_task("checking", total=None, note="")
            async for page in iter_pages(stub, fingerprint=fingerprint, owner=owner, hash_prefix=hash_prefix):
                found = await gather((check(listed) for listed in page), limit=_CONCURRENT_CHUNKS)
                suspects += [(row.chunk.owner, row.chunk.hash) for row, bad in zip(page, found, strict=True) if bad]
                result.chunks += len(page)
                progress.update(task, completed=result.chunks, note=f"{len(suspects)} faulty chunks")
        # The first pass can take hours, in which chunks are evicted and workers replace corrupt objects.
        for suspect in suspects:
            current = await read_chunk(stub, *suspect)
            if current:
                result.faults += await check(current)
    except StoreError as error:
        fail(str(error))
    finally:
        if store is not None:
            await store.close()
    return result


def has_remaining_faults(
    verification: Verification, repair: maintenance_pb2.RepairResponse | None, dry_run: bool
) -> bool:
    """Return whether any faulty chunk is still published after the repair, if there was one."""
    faulty = {(fault.fingerprint, fault.hash) for fault in verification.faults}
    if repair is not None:
        faulty |= {(missing.fingerprint, missing.hash) for missing in repair.missing}
        if not dry_run:
            faulty -= {(item.fingerprint, item.hash) for item in repair.collected}
    return bool(faulty)


def _parent_problems(chunk: chunks_pb2.Chunk, parent: chunks_pb2.ListedChunk | None) -> Iterator[tuple[str, str]]:
    if parent is None:
        yield "parent_missing", f"parent {chunk.parent} is not published"
    elif parent.chunk.tail or parent.chunk.end != chunk.start:
        yield "parent_misplaced", f"parent {chunk.parent} is not a full chunk that ends at {chunk.start}"


def _object_problems(
    body: bytes | None, listed: chunks_pb2.ListedChunk, receipt: chunks_pb2.Receipt
) -> Iterator[tuple[str, str]]:
    """Yield a reason and a detail for each way in which an object is corrupt or disagrees with its record."""
    chunk = listed.chunk
    if body is None:
        yield "missing", "the object is not in the bucket"
        return
    if len(body) != receipt.size:
        yield "size", f"the object has {len(body)} bytes, but the record states {receipt.size}"
    try:
        with open_by_key(body, parse_key(receipt.key)) as view:
            metadata = view.metadata
    except ObjectError as error:
        yield error.reason, str(error)
        return
    if (metadata.parent, metadata.start, metadata.end) != (chunk.parent, chunk.start, chunk.end):
        position = f"tokens {metadata.start}-{metadata.end} after parent {metadata.parent}"
        yield "fact_mismatch", f"the object holds {position}, which differs from the record"
