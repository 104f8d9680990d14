"""etcd access patterns shared by the catalog's records: optimistic retries, per-chunk updates and paging."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from segue.backoff import Backoff
from segue_catalog.errors import ContendedError, InvalidRequestError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import (
    MAX_OPERATIONS,
    Comparison,
    Delete,
    Exists,
    Get,
    GetRange,
    KeyValue,
    Operation,
    Put,
    Unchanged,
    prefix_end,
)
from segue_catalog.facts.schema import Keys
from segue_catalog.facts.validation import check_at_most
from segue_catalog.parallel import batched, gather

T = TypeVar("T")

MAX_ATTEMPTS = 12
_CONFLICT_BACKOFF = Backoff(initial_s=0.005, max_s=0.25, jitter=0.95)
# Updating a key takes two comparisons, and deleting one takes two operations.
_KEYS_PER_TRANSACTION = MAX_OPERATIONS // 2


async def retry_on_conflict(operation: str, attempt: Callable[[], Awaitable[T | None]]) -> T:
    """Repeat an optimistic read-modify-write, with backoff, until it commits.

    Args:
        operation: Description for the error message.
        attempt: Reads the current state and writes conditionally on it. It returns `None` if the condition failed.

    Raises:
        ContendedError: After `MAX_ATTEMPTS` conflicts.
    """
    for failures in range(MAX_ATTEMPTS):
        if failures:
            await asyncio.sleep(_CONFLICT_BACKOFF.delay_s(failures, random.random()))  # noqa: S311 - jitter
        result = await attempt()
        if result is not None:
            return result
    raise ContendedError(operation, MAX_ATTEMPTS)


@dataclass(frozen=True, slots=True)
class ChunkRecord:
    """The etcd key of a record that belongs to a chunk, such as its pin or one of its replicas."""

    fingerprint: str
    hash: str
    key: bytes


@dataclass(frozen=True, slots=True)
class UpdateResult:
    """The result of `update_chunk_records`.

    Attributes:
        unknown: Hashes skipped because the chunk is not published, without duplicates and in request order.
        written: Number of keys written or deleted.
        revision: etcd's revision after the last write.
    """

    unknown: list[str]
    written: int
    revision: int


async def update_chunk_records(
    etcd: EtcdClient,
    keys: Keys,
    records: Iterable[ChunkRecord],
    plan_write: Callable[[ChunkRecord, bytes | None], Put | Delete | None],
) -> UpdateResult:
    """Update records that may be written only while their chunk is published.

    Each put checks the chunk's existence in the same transaction, so a concurrent garbage collection cannot leave a
    record without its chunk. Large updates are split into several transactions and are not atomic as a whole.

    Args:
        etcd: The client to use.
        keys: The key layout.
        records: The records to update. Duplicates are ignored.
        plan_write: Maps a record and its stored value to a write, or to `None` to leave the record as it is. It is
            called again after a conflict.
    """

    async def try_update(batch: Sequence[ChunkRecord]) -> UpdateResult | None:
        chunk_keys = {record: keys.chunk(record.fingerprint, record.hash) for record in batch}
        current = await etcd.read([Get(key) for record in batch for key in (chunk_keys[record], record.key)])
        found = current.by_key()
        compare: list[Comparison] = []
        writes: list[Operation] = []
        unknown: list[str] = []
        for record, chunk_key in chunk_keys.items():
            stored = found.get(record.key)
            write = plan_write(record, stored.value if stored else None)
            record_would_exist = isinstance(write, Put) or (write is None and stored is not None)
            if record_would_exist and chunk_key not in found:
                unknown.append(record.hash)
                continue
            if write is None:
                continue
            if isinstance(write, Put):
                compare.append(Exists(chunk_key))
            compare.append(Unchanged.since_read(record.key, stored))
            writes.append(write)
        if not writes:
            return UpdateResult(unknown, 0, current.revision)
        result = await etcd.transact(compare=compare, success=writes)
        return UpdateResult(unknown, len(writes), result.revision) if result.succeeded else None

    batches = batched(list(dict.fromkeys(records)), _KEYS_PER_TRANSACTION)
    if not batches:
        return UpdateResult([], 0, await etcd.revision())
    results = await gather(
        retry_on_conflict(f"update of {len(batch)} records", partial(try_update, batch)) for batch in batches
    )
    return UpdateResult(
        unknown=list(dict.fromkeys(chunk_hash for result in results for chunk_hash in result.unknown)),
        written=sum(result.written for result in results),
        revision=max(result.revision for result in results),
    )


async def delete_keys(etcd: EtcdClient, keys: Iterable[bytes]) -> tuple[int, int]:
    """Delete keys, and return the number that existed and etcd's revision."""
    batches = batched(list(dict.fromkeys(keys)), _KEYS_PER_TRANSACTION)
    if not batches:
        return 0, await etcd.revision()
    results = await gather(
        etcd.transact(success=[operation for key in batch for operation in (Get(key), Delete(key))])
        for batch in batches
    )
    removed = sum(len(kvs) for result in results for kvs in result.reads)
    return removed, max(result.revision for result in results)


@dataclass(frozen=True, slots=True)
class Page:
    """One page of keys. `next_token` is empty on the last page."""

    kvs: tuple[KeyValue, ...]
    next_token: str
    revision: int


async def read_page(etcd: EtcdClient, keys: Keys, prefix: bytes, token: str, size: int, max_size: int) -> Page:
    """Read the next `size` keys under `prefix`, or `max_size` keys if `size` is 0.

    A page token is the last key of the previous page without the cluster's prefix, so any catalog process can
    continue a listing.

    Raises:
        InvalidRequestError: If `size` is too large or the token belongs to another listing.
    """
    check_at_most("page_size", size, max_size)
    size = size or max_size
    start = prefix
    if token:
        last_key = (keys.prefix + token).encode()
        if not last_key.startswith(prefix):
            raise InvalidRequestError("page_token", token, "expected next_page_token of a call with the same filters")
        start = last_key + b"\0"
    result = await etcd.read([GetRange(start, prefix_end(prefix), size)])
    (kvs,) = result.reads
    next_token = kvs[-1].key.decode().removeprefix(keys.prefix) if len(kvs) == size else ""
    return Page(kvs, next_token, result.revision)
