"""Check the catalog's chunk records against each other and against the objects in the bucket.

Nothing is changed here. With `--repair`, the catalog deletes the corrupt objects that were found here, and removes
the chunks whose objects it then finds missing.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from segue.continuation.errors import IdentityError, ObjectError
from segue.continuation.hashing import tokens_sha256
from segue.continuation.keys import parse_key
from segue.continuation.objects import open_by_key
from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.s3.async_client import AsyncS3Client
from segue.s3.errors import StoreError
from segue.s3.settings import S3Config
from segue.service.settings import SettingsError, load
from segue_catalog.parallel import batched, gather
from segue_catalog.settings import CatalogSettings
from segue_cli.cache.client import iter_chunks
from segue_cli.connection import Target, fail, local_cluster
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


def load_s3_config(catalog: Target, config_file: Path | None, s3_endpoint: str) -> S3Config:
    """Locate the bucket from the catalog's settings, or exit with an error if they are invalid."""
    environment = dict(os.environ)
    if catalog.address is None:
        local_settings = local_cluster("--catalog HOST:PORT").s3_settings
        environment |= {CatalogSettings.variable(name): value for name, value in local_settings.items()}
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
    # The owner and hash filters are applied locally, because a selected chunk's parent may not match them.
    listing = [listed async for listed in iter_chunks(stub, fingerprint=fingerprint)]
    by_id = {(listed.fingerprint, listed.chunk.hash): listed.chunk for listed in listing}
    selected = [
        listed
        for listed in listing
        if listed.chunk.hash.startswith(hash_prefix) and listed.chunk.owner.startswith(owner)
    ]
    result = Verification(chunks=len(selected), bytes=0, faults=[])
    for listed in selected:
        parent = by_id.get((listed.fingerprint, listed.chunk.parent))
        if listed.chunk.start and (problem := _parent_problem(listed.chunk, parent)):
            result.faults.append(Fault(listed.fingerprint, listed.chunk.hash, *problem))
    if bucket is not None:
        await _verify_objects(bucket, selected, result, silent)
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


def _parent_problem(chunk: chunks_pb2.Chunk, parent: chunks_pb2.Chunk | None) -> tuple[str, str] | None:
    if parent is None:
        return "parent_missing", f"parent {chunk.parent} is not published"
    if parent.tail or parent.end != chunk.start or parent.owner != chunk.owner:
        return "parent_misplaced", f"parent {chunk.parent} is not a full chunk of this owner that ends at {chunk.start}"
    return None


async def _verify_objects(
    bucket: S3Config, chunks: list[chunks_pb2.ListedChunk], result: Verification, silent: bool
) -> None:
    store = AsyncS3Client(bucket, threads=_CONCURRENT_CHUNKS, timeout_s=_READ_TIMEOUT_S)

    async def check(listed: chunks_pb2.ListedChunk) -> list[Fault]:
        faults = []
        for receipt in listed.chunk.receipts:
            body = await store.read(receipt.key)
            result.bytes += len(body or b"")
            for reason, detail in _object_problems(body, listed, receipt):
                faults.append(Fault(listed.fingerprint, listed.chunk.hash, reason, detail, receipt.group, receipt.key))
        return faults

    try:
        with bar(silent) as progress:
            task = progress.add_task("reading", total=len(chunks), note="")
            suspects: list[chunks_pb2.ListedChunk] = []
            for batch in batched(chunks, _CONCURRENT_CHUNKS):
                found = await gather(check(listed) for listed in batch)
                suspects += [listed for listed, faults in zip(batch, found, strict=True) if faults]
                progress.update(task, advance=len(batch), note=f"{len(suspects)} faulty chunks")
        # The first pass can take hours, in which workers replace corrupt objects. A repair must not delete those.
        for batch in batched(suspects, _CONCURRENT_CHUNKS):
            for faults in await gather(check(listed) for listed in batch):
                result.faults += faults
    except StoreError as error:
        fail(str(error))
    finally:
        await store.close()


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
        key = parse_key(receipt.key)
    except IdentityError as error:
        yield "key", str(error)
        return
    expected = (listed.fingerprint, chunk.owner, chunk.hash, receipt.group, receipt.content_id)
    if (key.fingerprint, key.owner, key.hash, key.group, key.content_id) != expected:
        yield "key", "the object key does not match the record"
    try:
        with open_by_key(body, key) as view:
            metadata, digest = view.metadata, tokens_sha256(view.token_ids())
    except ObjectError as error:
        yield error.reason, str(error)
        return
    if (metadata.parent, metadata.start, metadata.end) != (chunk.parent, chunk.start, chunk.end):
        position = f"tokens {metadata.start}-{metadata.end} after parent {metadata.parent}"
        yield "fact_mismatch", f"the object holds {position}, which differs from the record"
    if digest != chunk.tokens_sha256:
        yield "fact_mismatch", f"the object's tokens have SHA-256 {digest}, but the record states {chunk.tokens_sha256}"
