"""Check the catalog's chunk records against each other and against the objects in the bucket, for `segue cache verify`.

An object's key contains the hash of its bytes, so downloading an object is enough to verify it. This module changes
nothing, and leaves `--repair` to the catalog.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from segue.continuation.errors import ObjectError
from segue.continuation.keys import parse_key
from segue.continuation.objects import open_by_key
from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.s3.errors import StoreError
from segue.s3.settings import S3Config
from segue.service.settings_loader import SettingsError, load
from segue_catalog.parallel import gather
from segue_catalog.settings import CatalogSettings
from segue_cli.cache.client import iter_chunks, iter_pages, read_chunk
from segue_cli.connection import Connection, fail
from segue_cli.output import bar

if TYPE_CHECKING:
    from segue.s3.async_client import AsyncS3Client

_CONCURRENT_CHUNKS = 4
_READ_TIMEOUT_S = 60.0
# The values of `ObjectError.reason` which mean that an object's bytes do not match its key. A `swapped` object is
# well-formed, but belongs under another key.
_CORRUPT_REASONS = ("truncated", "malformed", "content_mismatch", "swapped")
_MAX_CORRUPT_KEYS = 10_000  # They must fit into one gRPC message. A second repair takes the rest.


@dataclass(frozen=True)
class Fault:
    """A problem with one chunk.

    Attributes:
        reason: A stable label. docs/cache.md explains each value.
        detail: A sentence for the user.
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
        """Return the keys of the objects whose bytes do not match their key."""
        return [fault.key for fault in self.faults if fault.reason in _CORRUPT_REASONS][:_MAX_CORRUPT_KEYS]


class _Problem(NamedTuple):
    """The `reason` and `detail` of a `Fault`."""

    reason: str
    detail: str


class _ChunkId(NamedTuple):
    """The values by which the catalog finds one chunk."""

    owner: str
    hash: str


def load_s3_config(cluster: Connection, config_file: Path | None, s3_endpoint: str) -> S3Config:
    """Locate the bucket by loading the settings as the catalog would, or exit with an error if they are invalid.

    In rising precedence, the sources are `config_file`, this process's variables, the cluster and `s3_endpoint`.
    """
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
    stub: Any, s3_config: S3Config | None, *, fingerprint: str, owner: str, hash_prefix: str, silent: bool
) -> Verification:
    """Check the parent of each matching chunk and, if `s3_config` is given, download and check its objects.

    Args:
        stub: The gRPC client of the catalog.
        s3_config: Where the objects are, or None to check only the records.
        fingerprint: Unless it is empty, check only the chunks of this variant.
        owner: Unless it is empty, check only the chunks of this tenant.
        hash_prefix: Check only the chunks whose hash starts with these hex digits.
        silent: Hide the progress bar.

    Raises:
        typer.Exit: If the bucket cannot be read.
    """
    filters = {"fingerprint": fingerprint, "owner": owner, "hash_prefix": hash_prefix}
    known_parents = await _list_possible_parents(stub, filters)

    s3 = None if s3_config is None else _open_s3_client(s3_config)
    checker = _ChunkChecker(stub, s3, known_parents)
    faults: list[Fault] = []
    try:
        checked, faulty = await _check_all(stub, checker, filters, silent=silent)

        # Checking all chunks can take hours, in which chunks are evicted and workers replace corrupt objects.
        # So a fault counts only if the chunk is still published and fails a second check.
        for chunk_id in faulty:
            current = await read_chunk(stub, chunk_id.owner, chunk_id.hash)
            if current:
                faults += await checker.check(current)
    except StoreError as error:
        fail(str(error))
    finally:
        if s3 is not None:
            await s3.close()
    return Verification(chunks=checked, bytes=checker.bytes_read, faults=faults)


def has_remaining_faults(
    verification: Verification, repair: maintenance_pb2.RepairResponse | None, dry_run: bool
) -> bool:
    """Return whether any faulty chunk is still published after the repair, if there was one.

    A repair reports the objects that it found `missing`, and the chunks that it has removed (`collected`).
    """
    faulty = {(fault.fingerprint, fault.hash) for fault in verification.faults}
    if repair is not None:
        faulty |= {(missing.fingerprint, missing.hash) for missing in repair.missing}
        if not dry_run:
            faulty -= {(item.fingerprint, item.hash) for item in repair.collected}
    return bool(faulty)


async def _list_possible_parents(stub: Any, filters: dict[str, str]) -> set[int]:
    """Return the `_parent_id` of each matching full chunk. This saves a call to the catalog for nearly every child."""
    parents = set()
    async for listed in iter_chunks(stub, **filters):
        if not listed.chunk.tail:  # A tail ends its chain, and is never a parent.
            parents.add(_parent_id(listed.fingerprint, listed.chunk.hash, listed.chunk.end))
    return parents


async def _check_all(
    stub: Any, checker: _ChunkChecker, filters: dict[str, str], *, silent: bool
) -> tuple[int, list[_ChunkId]]:
    """Check each matching chunk once. Return the number of chunks checked, and the chunks that had a fault."""
    checked = 0
    faulty: list[_ChunkId] = []
    with bar(silent) as progress:
        task = progress.add_task("checking", total=None, note="")
        async for batch in iter_pages(stub, **filters):
            faults_by_chunk = await gather(map(checker.check, batch), limit=_CONCURRENT_CHUNKS)
            for listed, chunk_faults in zip(batch, faults_by_chunk, strict=True):
                if chunk_faults:
                    faulty.append(_ChunkId(listed.chunk.owner, listed.chunk.hash))
            checked += len(batch)
            progress.update(task, completed=checked, note=f"{len(faulty)} faulty chunks")
    return checked, faulty


def _open_s3_client(config: S3Config) -> AsyncS3Client:
    from segue.s3.async_client import AsyncS3Client  # This import needs Segue's extra `catalog`.

    return AsyncS3Client(config, threads=_CONCURRENT_CHUNKS, timeout_s=_READ_TIMEOUT_S)


def _parent_id(fingerprint: str, chunk_hash: str, end: int) -> int:
    """Identify a full chunk that ends at token `end`. One integer per chunk keeps a large cache's listing small.

    A child starts where its parent ends, so it finds the same id from its own `parent` and `start`. The id has 64
    bits, and the unlikely collision would only hide a fault of that child's parent.
    """
    return hash((fingerprint, chunk_hash, end))


class _ChunkChecker:
    """Checks one chunk's parent and, if there is an S3 client, its objects.

    Attributes:
        bytes_read: The size of all objects downloaded so far.
    """

    def __init__(self, stub: Any, s3: AsyncS3Client | None, known_parents: set[int]) -> None:
        self.bytes_read = 0
        self._stub = stub
        self._s3 = s3
        self._known_parents = known_parents  # Values of `_parent_id`.

    async def check(self, listed: chunks_pb2.ListedChunk) -> list[Fault]:
        chunk = listed.chunk
        faults = []

        has_parent = chunk.start > 0
        if has_parent and _parent_id(listed.fingerprint, chunk.parent, chunk.start) not in self._known_parents:
            # The parent may be newer than the listing, or the filters may have left it out.
            parent = await read_chunk(self._stub, chunk.owner, chunk.parent)
            for reason, detail in _parent_problems(chunk, parent):
                faults.append(Fault(listed.fingerprint, chunk.hash, reason, detail))

        if self._s3 is not None:
            for receipt in chunk.receipts:
                body = await self._s3.read(receipt.key)
                self.bytes_read += len(body or b"")
                for reason, detail in _object_problems(body, listed, receipt):
                    faults.append(Fault(listed.fingerprint, chunk.hash, reason, detail, receipt.group, receipt.key))
        return faults


def _parent_problems(chunk: chunks_pb2.Chunk, parent: chunks_pb2.ListedChunk | None) -> Iterator[_Problem]:
    if parent is None:
        yield _Problem("parent_missing", f"parent {chunk.parent} is not published")
    elif parent.chunk.tail or parent.chunk.end != chunk.start:
        yield _Problem("parent_misplaced", f"parent {chunk.parent} is not a full chunk that ends at {chunk.start}")


def _object_problems(
    body: bytes | None, listed: chunks_pb2.ListedChunk, receipt: chunks_pb2.Receipt
) -> Iterator[_Problem]:
    """Yield each way in which an object is corrupt or disagrees with its record."""
    chunk = listed.chunk
    if body is None:
        yield _Problem("missing", "the object is not in the bucket")
        return
    if len(body) != receipt.size:
        yield _Problem("size", f"the object has {len(body)} bytes, but the record states {receipt.size}")

    try:
        # Opening the object verifies it: its identity and the hash of its bytes must match the key.
        with open_by_key(body, parse_key(receipt.key)) as view:
            metadata = view.metadata
    except ObjectError as error:
        yield _Problem(error.reason, str(error))
        return

    if (metadata.parent, metadata.start, metadata.end) != (chunk.parent, chunk.start, chunk.end):
        position = f"tokens {metadata.start}-{metadata.end} after parent {metadata.parent}"
        yield _Problem("fact_mismatch", f"the object holds {position}, which differs from the record")
