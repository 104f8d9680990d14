"""Record which ingress runs each background response (docs/decisions/0009-background-responses.md).

A *holder* is an ingress under one lease. It has a lease key, a pointer to its journal in the bucket, and a record for
each response that it runs. The pointer and the records outlive the lease, so that another holder can claim them.

Each record is stored twice, by holder and by response, and both copies change in one transaction.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from segue.contracts.v1.background_pb2 import RunningResponse
from segue_catalog.errors import BackgroundConflictError, BackgroundLeaseLostError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.errors import EtcdLeaseError
from segue_catalog.etcd.transaction import (
    MAX_OPERATIONS,
    Comparison,
    Delete,
    Exists,
    Get,
    GetPrefix,
    GetRange,
    KeyValue,
    Operation,
    Put,
    Unchanged,
    prefix_end,
)
from segue_catalog.facts.schema import Keys, encode_proto, last_part
from segue_catalog.facts.validation import check_hex

MAX_CLAIMS = (MAX_OPERATIONS - 1) // 3
"""The most responses that one commit can claim. Each takes three writes."""

_HOLDER_BYTES = 16
_MAX_ATTEMPTS = 8
# This exceeds the time that storing a finished response can take.
_DELETION_MARKER_TTL_S = 300


@dataclass(frozen=True, slots=True)
class Holding:
    """One holder's journal and records, as they were read.

    Attributes:
        pointer: The etcd key whose value is `journal_key`.
        records: The stored records, in the order of `responses`.
    """

    pointer: KeyValue
    records: Sequence[KeyValue]

    @property
    def holder(self) -> str:
        return last_part(self.pointer.key)

    @property
    def journal_key(self) -> str:
        """The key of the committed journal in the bucket, or "" if the journal is empty."""
        return self.pointer.value.decode()

    @property
    def responses(self) -> list[RunningResponse]:
        return [RunningResponse.FromString(stored.value) for stored in self.records]


@dataclass(frozen=True, slots=True)
class Located:
    """Where the output of some responses is.

    Attributes:
        journal_keys: For the id of each running response, the `Holding.journal_key` of its holder.
        deleted_ids: The responses that were deleted recently.
    """

    journal_keys: dict[str, str]
    deleted_ids: set[str]


class Holders:
    """Reads and changes the leases and records. Every method can raise `EtcdError`."""

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys

    async def grant(self, ttl_s: int) -> tuple[str, int]:
        """Create a holder, and return its id and the seconds until its lease expires."""
        holder = secrets.token_hex(_HOLDER_BYTES)  # etcd's lease ids can be guessed.
        lease, ttl_s = await self._etcd.grant_lease(ttl_s)
        writes = [Put(self._keys.holder_lease(holder), b"", lease), Put(self._keys.journal(holder), b"")]
        await self._etcd.transact(success=writes)
        return holder, ttl_s

    async def renew(self, holder: str) -> int:
        """Return the seconds until the renewed lease expires, or raise `BackgroundLeaseLostError`."""
        stored = await self._etcd.get(self._lease_key(holder))
        if stored is None or not (ttl_s := await self._etcd.extend_lease(stored.lease)):
            raise BackgroundLeaseLostError
        return ttl_s

    async def release(self, holder: str) -> None:
        """End a lease, unless it has ended already."""
        if stored := await self._etcd.get(self._lease_key(holder)):
            with suppress(EtcdLeaseError):
                await self._etcd.revoke_lease(stored.lease)

    async def add(self, response: RunningResponse) -> None:
        """Record a new response, or raise `BackgroundLeaseLostError`."""
        fence = Exists(self._lease_key(response.holder))
        if not (await self._etcd.transact(compare=[fence], success=self._puts(response))).succeeded:
            raise BackgroundLeaseLostError

    async def read(self, holder: str) -> tuple[Holding, list[KeyValue]]:
        """Return a holding, and the pointers of all holders without a lease. Those pointers can no longer change.

        Raises:
            BackgroundLeaseLostError: If this holder has no lease.
        """
        keys = self._keys
        result = await self._etcd.transact(
            compare=[Exists(self._lease_key(holder))],
            success=[GetPrefix(keys.holder_leases), GetPrefix(keys.journals), GetPrefix(keys.held_responses(holder))],
        )
        if not result.succeeded:
            raise BackgroundLeaseLostError
        leases, pointers, records = result.reads
        live, by_holder = {last_part(kv.key) for kv in leases}, {last_part(kv.key): kv for kv in pointers}
        return Holding(by_holder[holder], records), [kv for name, kv in by_holder.items() if name not in live]

    async def read_expired(self, pointer: KeyValue, max_records: int) -> Holding:
        """Return the first records of a holder without a lease. `max_records` must be positive."""
        prefix = self._keys.held_responses(last_part(pointer.key))
        (records,) = (await self._etcd.read([GetRange(prefix, prefix_end(prefix), max_records)])).reads
        return Holding(pointer, records)

    async def commit(self, holding: Holding, journal_key: str, claimed: Holding | None) -> bool:
        """Point to a new journal and take over the `claimed` records, unless the lease or a record has changed."""
        compare: list[Comparison] = [Exists(self._lease_key(holding.holder)), *_unchanged([holding.pointer])]
        writes: list[Operation] = [Put(holding.pointer.key, journal_key.encode())]
        if claimed is not None:
            compare += _unchanged(claimed.records)
            for stored, response in zip(claimed.records, claimed.responses, strict=True):
                response.holder = holding.holder
                writes += [Delete(stored.key), *self._puts(response)]
        return (await self._etcd.transact(compare=compare, success=writes)).succeeded

    async def drop(self, holding: Holding) -> None:
        """Remove the records of a holding, unless it has changed. Readers then report its responses as lost."""
        copies = [self._keys.running_response(response.owner, response.id) for response in holding.responses]
        writes = [Delete(key) for key in (*copies, *(stored.key for stored in holding.records))]
        await self._etcd.transact(compare=_unchanged([holding.pointer, *holding.records]), success=writes)

    async def retire(self, holding: Holding) -> None:
        """Remove the pointer of a holder that has neither a lease nor records."""
        await self._etcd.transact(success=[Delete(holding.pointer.key)])

    async def holds(self, holder: str, owner: str, response_id: str) -> bool:
        """Return whether the holder runs the response, or raise `BackgroundLeaseLostError`."""
        result = await self._etcd.transact(
            compare=[Exists(self._lease_key(holder))], success=[Get(self._keys.running_response(owner, response_id))]
        )
        if not result.succeeded:
            raise BackgroundLeaseLostError
        return any(RunningResponse.FromString(stored.value).holder == holder for stored in result.reads[0])

    async def remove(self, holder: str, owner: str, response_id: str) -> None:
        """Remove the record of a response that has ended, if this holder still has it."""
        keys = [self._keys.held_response(holder, response_id), self._keys.running_response(owner, response_id)]
        await self._etcd.transact(compare=[Exists(keys[0])], success=[Delete(key) for key in keys])

    async def cancel(self, owner: str, response_id: str) -> None:
        """Ask the present or next holder to cancel a response, if it is running."""
        for _attempt in range(_MAX_ATTEMPTS):
            stored = await self._etcd.get(self._keys.running_response(owner, response_id))
            if stored is None or not stored.value:
                return
            response = RunningResponse.FromString(stored.value)
            response.cancelled = True
            if (await self._etcd.transact(compare=_unchanged([stored]), success=self._puts(response))).succeeded:
                return
        raise BackgroundConflictError

    async def mark_deleted(self, owner: str, response_id: str) -> None:
        """Take a response from its holder, and leave an empty record, which shows the deletion for some minutes."""
        key = self._keys.running_response(owner, response_id)
        lease, _ = await self._etcd.grant_lease(_DELETION_MARKER_TTL_S)
        for _attempt in range(_MAX_ATTEMPTS):
            stored = await self._etcd.get(key)
            writes: list[Operation] = [Put(key, b"", lease)]
            if stored and (holder := RunningResponse.FromString(stored.value).holder):
                writes.append(Delete(self._keys.held_response(holder, response_id)))
            if (await self._etcd.transact(compare=[Unchanged.since_read(key, stored)], success=writes)).succeeded:
                return
        raise BackgroundConflictError

    async def mark_all_deleted(self, owner: str) -> None:
        """Do so for each running response of a tenant."""
        async for page in self._etcd.scan(self._keys.running_responses(owner)):
            for stored in page:
                if stored.value:
                    await self.mark_deleted(owner, last_part(stored.key))

    async def locate(self, responses: Sequence[tuple[str, str]]) -> Located:
        """Look responses up by owner and id.

        Fewer than `MAX_OPERATIONS` are read at one revision. Of more, one that is being claimed may seem to have less
        output than it has.
        """
        reads = [Get(self._keys.running_response(owner, response_id)) for owner, response_id in responses]
        pointers, *found = (await self._etcd.read([GetPrefix(self._keys.journals), *reads])).reads
        journal_keys = {last_part(stored.key): stored.value.decode() for stored in pointers}
        located = Located({}, set())
        for stored in (stored for records in found for stored in records):
            if stored.value:
                response = RunningResponse.FromString(stored.value)
                located.journal_keys[response.id] = journal_keys.get(response.holder, "")
            else:
                located.deleted_ids.add(last_part(stored.key))
        return located

    def _lease_key(self, holder: str) -> bytes:
        check_hex("holder", holder, _HOLDER_BYTES)
        return self._keys.holder_lease(holder)

    def _puts(self, response: RunningResponse) -> list[Operation]:
        value = encode_proto(response)
        return [
            Put(self._keys.held_response(response.holder, response.id), value),
            Put(self._keys.running_response(response.owner, response.id), value),
        ]


def _unchanged(stored: Sequence[KeyValue]) -> list[Unchanged]:
    return [Unchanged(kv.key, kv.mod_revision) for kv in stored]
