"""etcd access patterns shared by the catalog's records: optimistic retries and per-chunk updates."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from segue.backoff import Backoff
from segue_catalog.errors import ContendedError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import (
    MAX_OPERATIONS,
    Comparison,
    Delete,
    Exists,
    Get,
    Operation,
    Put,
    Unchanged,
)
from segue_catalog.facts.schema import Keys
from segue_catalog.parallel import batched, gather

T = TypeVar("T")

MAX_ATTEMPTS = 12
_CONFLICT_BACKOFF = Backoff(initial_s=0.005, max_s=0.25, jitter=0.95)
# Updating a key takes two comparisons.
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
    """The etcd key of a record that belongs to a chunk, such as its pin."""

    fingerprint: str
    hash: str
    key: bytes


async def update_chunk_records(
    etcd: EtcdClient,
    keys: Keys,
    records: Iterable[ChunkRecord],
    plan_write: Callable[[ChunkRecord, bytes | None], Put | Delete | None],
) -> list[str]:
    """Update records that may be written only while their chunk is published.

    Each put checks the chunk's existence in the same transaction, so a concurrent garbage collection cannot leave a
    record without its chunk. Large updates are split into several transactions and are not atomic as a whole.

    Args:
        etcd: The client to use.
        keys: The key layout.
        records: The records to update. Duplicates are ignored.
        plan_write: Maps a record and its stored value to a write, or to `None` to leave the record as it is. It is
            called again after a conflict.

    Returns:
        The hashes that were skipped because the chunk is not published, without duplicates and in request order.
    """

    async def try_update(batch: Sequence[ChunkRecord]) -> list[str] | None:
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
            return unknown
        result = await etcd.transact(compare=compare, success=writes)
        return unknown if result.succeeded else None

    batches = batched(list(dict.fromkeys(records)), _KEYS_PER_TRANSACTION)
    results = await gather(
        retry_on_conflict(f"update of {len(batch)} records", partial(try_update, batch)) for batch in batches
    )
    return list(dict.fromkeys(chunk_hash for unknown in results for chunk_hash in unknown))


async def delete_keys(etcd: EtcdClient, keys: Iterable[bytes]) -> None:
    """Delete keys in as many transactions as their number requires."""
    batches = batched(list(dict.fromkeys(keys)), MAX_OPERATIONS)
    await gather(etcd.transact(success=[Delete(key) for key in batch]) for batch in batches)
