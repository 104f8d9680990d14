"""Record which ingress runs each background response (docs/decisions/0009-background-responses.md).

An ingress runs background responses under an etcd lease, and is then their leaseholder. Each lease has a random id,
called `holder` in the code and the protos. `responses/background.py` changes these keys on the ingress's behalf:

    background/leases/<holder>          exists for as long as the lease does
    background/journals/<holder>        the pointer: the object key of the journal, which has the recent tokens
    background/held/<holder>/<id>       the record of a running response, found by its leaseholder
    background/responses/<owner>/<id>   the same record, found by its response; both copies change together

A journal is an object in the bucket with the recent tokens of all responses of one leaseholder. It is never changed.
Instead, a new journal is uploaded and then committed, which means that the pointer is changed to name it.

The pointer and the records outlive the lease, so that another ingress can claim (take over) the responses.

Deleting a response replaces its record with a tombstone, an empty value under the last key. The tombstone hides the
response if a late write of its result brings the deleted object back.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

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
"""The most responses that one commit can claim. Each takes three writes, and the pointer takes one."""

_HOLDER_BYTES = 16
_MAX_ATTEMPTS = 8
_TOMBSTONE_TTL_S = 3 * 3_600


class ResponseRef(NamedTuple):
    """Identifies a response by its tenant's owner id and its own id."""

    owner: str
    id: str


@dataclass(frozen=True, slots=True)
class LeaseholderState:
    """One leaseholder's pointer and records, as they were read from etcd.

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
    """The result of `Leaseholders.locate`. A response that is in neither field has ended, or never existed.

    Attributes:
        journal_keys: For each running response, the object key of its leaseholder's journal.
        deleted: The responses that have a tombstone.
    """

    journal_keys: dict[ResponseRef, str]
    deleted: set[ResponseRef]

    def is_running(self, response: ResponseRef) -> bool:
        return response in self.journal_keys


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
        if stored is None:
            raise BackgroundLeaseLostError
        ttl_s = await self._etcd.extend_lease(stored.lease)
        if not ttl_s:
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
        compare: list[Comparison] = [Exists(lease_key), *(Unchanged.absent(put.key) for put in puts)]
        result = await self._etcd.transact(compare=compare, success=puts, failure=[Get(lease_key)])
        if not result.succeeded:
            has_lease = bool(result.reads[0])
            raise BackgroundConflictError if has_lease else BackgroundLeaseLostError

    async def read(self, holder: str) -> tuple[LeaseholderState, list[KeyValue]]:
        """Return a leaseholder's state, and the pointers of all leaseholders whose lease has ended.

        Raises:
            BackgroundLeaseLostError: If the lease of `holder` has ended.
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
        expired_pointers = [pointer for name, pointer in by_holder.items() if name not in live]
        return LeaseholderState(by_holder[holder], records), expired_pointers

    async def read_expired(self, pointer: KeyValue) -> LeaseholderState:
        """Return the state of a leaseholder whose lease has ended, given its pointer."""
        (records,) = (await self._etcd.read([GetPrefix(self._keys.held_responses(last_part(pointer.key)))])).reads
        return LeaseholderState(pointer, records)

    async def commit(self, state: LeaseholderState, journal_key: str, claimed: LeaseholderState | None) -> bool:
        """Point a leaseholder to a new journal, and move the `claimed` records to it, in one transaction.

        Returns:
            False if the lease has ended, or if the pointer or a claimed record has changed since it was read.
        """
        compare: list[Comparison] = [Exists(self._lease_key(state.holder)), *_unchanged([state.pointer])]
        writes: list[Operation] = [Put(state.pointer.key, journal_key.encode())]
        if claimed is not None:
            compare += _unchanged(claimed.records)
            for stored, response in zip(claimed.records, claimed.responses, strict=True):
                response.holder = state.holder
                writes += [Delete(stored.key), *self._puts(response)]
        return (await self._etcd.transact(compare=compare, success=writes)).succeeded

    async def drop(self, state: LeaseholderState) -> bool:
        """Remove the records in `state`, or return False if they have changed. Readers report the responses as lost."""
        copies = [self._keys.running_response(response.owner, response.id) for response in state.responses]
        writes = [Delete(key) for key in (*copies, *(stored.key for stored in state.records))]
        compare = _unchanged([state.pointer, *state.records])
        return (await self._etcd.transact(compare=compare, success=writes)).succeeded

    async def retire(self, state: LeaseholderState) -> None:
        """Remove the pointer of a leaseholder that has neither a lease nor records."""
        await self._etcd.transact(success=[Delete(state.pointer.key)])

    async def holder_of(self, owner: str, response_id: str, *, caller: str) -> str | None:
        """Return a response's leaseholder. `caller` is the id of the leaseholder that is asking.

        Returns:
            - The leaseholder's id, if the response is running.
            - "" if the response was deleted and has a tombstone.
            - None if it has ended or never existed.

        Raises:
            BackgroundLeaseLostError: If the lease of `caller` has ended.
        """
        result = await self._etcd.transact(
            compare=[Exists(self._lease_key(caller))], success=[Get(self._keys.running_response(owner, response_id))]
        )
        if not result.succeeded:
            raise BackgroundLeaseLostError
        (found,) = result.reads
        if not found:
            return None
        return RunningResponse.FromString(found[0].value).holder  # A tombstone parses as an empty message.

    async def remove(self, holder: str, owner: str, response_id: str) -> None:
        """Remove the record of a response that has ended, if `holder` is still its leaseholder."""
        held_key = self._keys.held_response(holder, response_id)
        running_key = self._keys.running_response(owner, response_id)
        await self._etcd.transact(compare=[Exists(held_key)], success=[Delete(held_key), Delete(running_key)])

    async def cancel(self, owner: str, response_id: str) -> None:
        """Ask the present or next leaseholder to cancel a response, if it is running."""
        for _attempt in range(_MAX_ATTEMPTS):
            stored = await self._etcd.get(self._keys.running_response(owner, response_id))
            if stored is None or not stored.value:  # The response has ended, or has a tombstone.
                return
            response = RunningResponse.FromString(stored.value)
            response.cancelled = True
            if (await self._etcd.transact(compare=_unchanged([stored]), success=self._puts(response))).succeeded:
                return
        raise BackgroundConflictError

    async def mark_deleted(self, owner: str, response_id: str) -> None:
        """Write a response's tombstone, and take the response away from its leaseholder.

        The tombstone of a response that has ended gets an etcd lease of three hours.

        The tombstone of a running response gets no lease yet. A catalog process may still store that response's result,
        and die before it has deleted the object again. Garbage collection therefore deletes the object once more, and
        only then starts the three hours with `expire_tombstones`.
        """
        key = self._keys.running_response(owner, response_id)
        lease, _ = await self._etcd.grant_lease(_TOMBSTONE_TTL_S)
        for _attempt in range(_MAX_ATTEMPTS):
            stored = await self._etcd.get(key)
            # A key without a lease is a running response's record, or the tombstone that has replaced such a record.
            was_running = stored is not None and not stored.lease
            writes: list[Operation] = [Put(key, b"") if was_running else Put(key, b"", lease)]
            holder = RunningResponse.FromString(stored.value).holder if stored else ""
            if holder:
                writes.append(Delete(self._keys.held_response(holder, response_id)))

            if (await self._etcd.transact(compare=[Unchanged.since_read(key, stored)], success=writes)).succeeded:
                return
        raise BackgroundConflictError

    async def mark_all_deleted(self, owner: str) -> None:
        """Call `mark_deleted` for each running response of a tenant."""
        async for page in self._etcd.scan(self._keys.running_responses(owner)):
            for stored in page:
                if stored.value:  # It is a record, and not a tombstone.
                    await self.mark_deleted(owner, last_part(stored.key))

    async def scan_deleted(self) -> AsyncIterator[dict[ResponseRef, KeyValue]]:
        """Yield the tombstones of all tenants, in pages that may be empty."""
        async for page in self._etcd.scan(self._keys.all_running_responses):
            tombstones = {}
            for stored in page:
                if not stored.value:
                    *_, owner, response_id = self._keys.split(stored.key)
                    tombstones[ResponseRef(owner, response_id)] = stored
            yield tombstones

    async def expire_tombstones(self, tombstones: Sequence[KeyValue]) -> None:
        """Make the tombstones that have no lease yet expire in three hours."""
        permanent = [tombstone for tombstone in tombstones if not tombstone.lease]
        for batch in batched(permanent, MAX_OPERATIONS):
            lease, _ = await self._etcd.grant_lease(_TOMBSTONE_TTL_S)
            await self._etcd.transact(success=[Put(tombstone.key, b"", lease) for tombstone in batch])

    async def locate(self, responses: Sequence[ResponseRef]) -> Located:
        """Find out which of the responses are running, and in which journals, and which were deleted."""
        located = Located(journal_keys={}, deleted=set())
        await gather(self._locate(batch, located) for batch in batched(responses, MAX_OPERATIONS - 1))
        return located

    async def _locate(self, responses: Sequence[ResponseRef], located: Located) -> None:
        # The records and the pointers are read in one transaction. A pointer from before a claim would lead to a
        # journal without the response.
        reads = [Get(self._keys.running_response(*response)) for response in responses]
        pointers, *found = (await self._etcd.transact(success=[GetPrefix(self._keys.journals), *reads])).reads
        journal_keys = {last_part(stored.key): stored.value.decode() for stored in pointers}
        for response, records in zip(responses, found, strict=True):
            if records and records[0].value:
                located.journal_keys[response] = journal_keys[RunningResponse.FromString(records[0].value).holder]
            elif records:  # The value is empty, so it is a tombstone.
                located.deleted.add(response)

    def _lease_key(self, holder: str) -> bytes:
        check_hex("holder", holder, _HOLDER_BYTES)
        return self._keys.holder_lease(holder)

    def _puts(self, response: RunningResponse) -> list[Put]:
        """Return the writes of both copies of a response's record."""
        value = encode_proto(response)
        return [
            Put(self._keys.held_response(response.holder, response.id), value),
            Put(self._keys.running_response(response.owner, response.id), value),
        ]


def _unchanged(stored: Sequence[KeyValue]) -> list[Unchanged]:
    return [Unchanged(kv.key, kv.mod_revision) for kv in stored]
