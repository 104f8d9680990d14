"""Record which ingress runs each background response (docs/decisions/0009-background-responses.md).

A *holder* is an ingress under one lease. It has a lease key, a pointer to its journal in the bucket, and a record for
each response that it runs. The pointer and the records outlive the lease, so that another leaseholder can claim them.

Each record is stored twice, by holder and by response, and both copies change in one transaction.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Sequence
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
    KeyValue,
    Operation,
    Put,
    Unchanged,
)
from segue_catalog.facts.schema import Keys, encode_proto, last_part
from segue_catalog.facts.validation import check_hex
from segue_catalog.parallel import batched, gather

MAX_CLAIMS = (MAX_OPERATIONS - 1) // 3
"""The most responses that one commit can claim. Each takes three writes."""

_HOLDER_BYTES = 16
_MAX_ATTEMPTS = 8
_TOMBSTONE_TTL_S = 3 * 3_600

OwnedId = tuple[str, str]
"""A response's owner and id."""


@dataclass(frozen=True, slots=True)
class LeaseholderState:
    """One leaseholder's journal and records, as they were read.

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
        journal_keys: For each running response, the `LeaseholderState.journal_key` of its leaseholder.
        deleted: The responses that were deleted recently.
    """

    journal_keys: dict[OwnedId, str]
    deleted: set[OwnedId]


class Leaseholders:
    """Reads and changes the leases and records. Every method can raise `EtcdError`."""

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys

    async def grant(self, ttl_s: int) -> tuple[str, int]:
        """Create a leaseholder, and return its id and the seconds until its lease expires."""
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
        stored = await self._etcd.get(self._lease_key(holder))
        if stored:
            with suppress(EtcdLeaseError):
                await self._etcd.revoke_lease(stored.lease)

    async def add(self, response: RunningResponse) -> None:
        """Record a new response.

        Raises:
            BackgroundLeaseLostError: If its leaseholder has no lease.
            BackgroundConflictError: If it has a record already, or was deleted.
        """
        lease_key = self._lease_key(response.holder)
        puts = self._puts(response)
        compare: list[Comparison] = [Exists(lease_key), *(Unchanged(put.key, 0) for put in puts)]
        result = await self._etcd.transact(compare=compare, success=puts, failure=[Get(lease_key)])
        if not result.succeeded:
            raise BackgroundConflictError if result.reads[0] else BackgroundLeaseLostError

    async def read(self, holder: str) -> tuple[LeaseholderState, list[KeyValue]]:
        """Return a holding, and the pointers of all leaseholders without a lease, whose values can no longer change.

        Raises:
            BackgroundLeaseLostError: If this leaseholder has no lease.
        """
        keys = self._keys
        result = await self._etcd.transact(
            compare=[Exists(self._lease_key(holder))],
            success=[GetPrefix(keys.holder_leases), GetPrefix(keys.journals), GetPrefix(keys.held_responses(holder))],
        )
        if not result.succeeded:
            raise BackgroundLeaseLostError
        leases, pointers, records = result.reads
        live = {last_part(kv.key) for kv in leases}
        by_holder = {last_part(kv.key): kv for kv in pointers}
        return LeaseholderState(by_holder[holder], records), [kv for name, kv in by_holder.items() if name not in live]

    async def read_expired(self, pointer: KeyValue) -> LeaseholderState:
        """Return the records of a leaseholder without a lease."""
        (records,) = (await self._etcd.read([GetPrefix(self._keys.held_responses(last_part(pointer.key)))])).reads
        return LeaseholderState(pointer, records)

    async def commit(self, holding: LeaseholderState, journal_key: str, claimed: LeaseholderState | None) -> bool:
        """Point to a new journal and take over the `claimed` records, unless the lease or a record has changed."""
        compare: list[Comparison] = [Exists(self._lease_key(holding.holder)), *_unchanged([holding.pointer])]
        writes: list[Operation] = [Put(holding.pointer.key, journal_key.encode())]
        if claimed is not None:
            compare += _unchanged(claimed.records)
            for stored, response in zip(claimed.records, claimed.responses, strict=True):
                response.holder = holding.holder
                writes += [Delete(stored.key), *self._puts(response)]
        return (await self._etcd.transact(compare=compare, success=writes)).succeeded

    async def drop(self, holding: LeaseholderState) -> bool:
        """Remove the records of a holding, unless it has changed. Readers then report its responses as lost."""
        copies = [self._keys.running_response(response.owner, response.id) for response in holding.responses]
        writes = [Delete(key) for key in (*copies, *(stored.key for stored in holding.records))]
        compare = _unchanged([holding.pointer, *holding.records])
        return (await self._etcd.transact(compare=compare, success=writes)).succeeded

    async def retire(self, holding: LeaseholderState) -> None:
        """Remove the pointer of a leaseholder that has neither a lease nor records."""
        await self._etcd.transact(success=[Delete(holding.pointer.key)])

    async def holder_of(self, owner: str, response_id: str, *, caller: str) -> str | None:
        """Return a response's leaseholder, "" if it was deleted recently, or None if it has no record.

        Raises:
            BackgroundLeaseLostError: If the leaseholder `caller` has no lease.
        """
        result = await self._etcd.transact(
            compare=[Exists(self._lease_key(caller))], success=[Get(self._keys.running_response(owner, response_id))]
        )
        if not result.succeeded:
            raise BackgroundLeaseLostError
        return next((RunningResponse.FromString(stored.value).holder for stored in result.reads[0]), None)

    async def remove(self, holder: str, owner: str, response_id: str) -> None:
        """Remove the record of a response that has ended, if this leaseholder still has it."""
        keys = [self._keys.held_response(holder, response_id), self._keys.running_response(owner, response_id)]
        await self._etcd.transact(compare=[Exists(keys[0])], success=[Delete(key) for key in keys])

    async def cancel(self, owner: str, response_id: str) -> None:
        """Ask the present or next leaseholder to cancel a response, if it is running."""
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
        """Remove a response from the ingress that runs it, and mark it as deleted in etcd.

        The marker lasts three hours. If the response was running, they begin only with `expire_tombstones`, because a
        catalog process may store its result and die before it has deleted that again.
        """
        key = self._keys.running_response(owner, response_id)
        lease, _ = await self._etcd.grant_lease(_TOMBSTONE_TTL_S)
        for _attempt in range(_MAX_ATTEMPTS):
            stored = await self._etcd.get(key)
            writes: list[Operation] = [Put(key, b"", lease if stored is None or stored.lease else 0)]
            if stored and (holder := RunningResponse.FromString(stored.value).holder):
                writes.append(Delete(self._keys.held_response(holder, response_id)))
            if (await self._etcd.transact(compare=[Unchanged.since_read(key, stored)], success=writes)).succeeded:
                return
        raise BackgroundConflictError

    async def mark_all_deleted(self, owner: str) -> None:
        """Call `mark_deleted` for each running response of a tenant."""
        async for page in self._etcd.scan(self._keys.running_responses(owner)):
            for stored in page:
                if stored.value:
                    await self.mark_deleted(owner, last_part(stored.key))

    async def scan_deleted(self) -> AsyncIterator[dict[OwnedId, KeyValue]]:
        """Yield the markers of deleted responses, in pages that may be empty."""
        async for page in self._etcd.scan(self._keys.all_running_responses):
            paths = ((self._keys.split(stored.key), stored) for stored in page if not stored.value)
            yield {(owner, response_id): stored for (*_, owner, response_id), stored in paths}

    async def expire_tombstones(self, markers: Sequence[KeyValue]) -> None:
        """Let those of the markers that would stay for ever expire in three hours."""
        for batch in batched([marker for marker in markers if not marker.lease], MAX_OPERATIONS):
            lease, _ = await self._etcd.grant_lease(_TOMBSTONE_TTL_S)
            await self._etcd.transact(success=[Put(marker.key, b"", lease) for marker in batch])

    async def locate(self, responses: Sequence[OwnedId]) -> Located:
        """Look up the responses' records and their leaseholders' pointers."""
        located = Located({}, set())
        await gather(self._locate(batch, located) for batch in batched(responses, MAX_OPERATIONS - 1))
        return located

    async def _locate(self, responses: Sequence[OwnedId], located: Located) -> None:
        # One transaction reads both. A pointer from before a claim would lead to a journal without the response.
        reads = [Get(self._keys.running_response(*response)) for response in responses]
        pointers, *found = (await self._etcd.transact(success=[GetPrefix(self._keys.journals), *reads])).reads
        journal_keys = {last_part(stored.key): stored.value.decode() for stored in pointers}
        for response, records in zip(responses, found, strict=True):
            if records and records[0].value:
                located.journal_keys[response] = journal_keys[RunningResponse.FromString(records[0].value).holder]
            elif records:
                located.deleted.add(response)

    def _lease_key(self, holder: str) -> bytes:
        check_hex("holder", holder, _HOLDER_BYTES)
        return self._keys.holder_lease(holder)

    def _puts(self, response: RunningResponse) -> list[Put]:
        value = encode_proto(response)
        return [
            Put(self._keys.held_response(response.holder, response.id), value),
            Put(self._keys.running_response(response.owner, response.id), value),
        ]


def _unchanged(stored: Sequence[KeyValue]) -> list[Unchanged]:
    return [Unchanged(kv.key, kv.mod_revision) for kv in stored]
