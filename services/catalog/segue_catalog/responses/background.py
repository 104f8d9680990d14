"""The catalog's calls for background responses (docs/decisions/0009-background-responses.md).

A running response's output is its entry in the committed journal of its leaseholder, together with that entry's spill.
`sync` is the only call that changes either the entry or the leaseholder, and it changes both in one etcd transaction.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextlib import suppress

from segue.contracts.v1 import background_pb2 as pb
from segue.contracts.v1.responses_pb2 import DeleteResponseRequest
from segue.s3.errors import StoreError
from segue.service.logs import get_logger
from segue.supervision import run_to_completion
from segue.token_ids import TOKEN_BYTES
from segue_catalog.errors import BackgroundConflictError, BackgroundLeaseLostError
from segue_catalog.etcd.transaction import KeyValue
from segue_catalog.facts.leaseholders import MAX_CLAIMS, Leaseholders, LeaseholderState
from segue_catalog.facts.validation import check_text
from segue_catalog.parallel import batched, gather
from segue_catalog.responses import journals
from segue_catalog.responses.journals import JournalStore
from segue_catalog.responses.store import ResponseStore, check_response_id

log = get_logger(__name__)

_MAX_TENANT_BYTES = 1_024
_MAX_READ_BYTES = 4 << 20  # A reply ends with the output that crosses this size.
_CANCELLED_BYTES = 16 << 20  # A full leaseholder claims cancelled responses until those that it holds reach this sum.


class BackgroundResponses:
    """Implements the calls in background.proto.

    Every method can raise `InvalidRequestError`, `EtcdError` or `StoreError`. Those that take a leaseholder raise
    `BackgroundLeaseLostError` if its lease has ended.

    Args:
        leaseholders: The leases and records in etcd.
        journal_store: The tokens in the bucket.
        responses: The responses in the bucket.
        lease_ttl_s: How long a lease lasts after its last renewal.
        now_ms: Returns the Unix time in milliseconds.
    """

    def __init__(
        self,
        leaseholders: Leaseholders,
        journal_store: JournalStore,
        responses: ResponseStore,
        lease_ttl_s: int,
        *,
        now_ms: Callable[[], int],
    ) -> None:
        self._leaseholders = leaseholders
        self._journals = journal_store
        self._responses = responses
        self._lease_ttl_s = lease_ttl_s
        self._now_ms = now_ms

    async def renew_lease(self, request: pb.RenewBackgroundLeaseRequest) -> pb.RenewBackgroundLeaseResponse:
        if request.holder:
            holder = request.holder
            ttl_s = await self._leaseholders.renew(request.holder)
        else:
            holder, ttl_s = await self._leaseholders.grant(self._lease_ttl_s)
        return pb.RenewBackgroundLeaseResponse(holder=holder, ttl_s=ttl_s)

    async def release_lease(self, request: pb.ReleaseBackgroundLeaseRequest) -> pb.ReleaseBackgroundLeaseResponse:
        await self._leaseholders.release(request.holder)
        return pb.ReleaseBackgroundLeaseResponse()

    async def start(self, request: pb.StartBackgroundRequest) -> pb.StartBackgroundResponse:
        """Store a response and then record its leaseholder, or raise `QuotaExceededError` or `BackgroundConflictError`."""
        owner = request.response.owner
        response_id = request.response.id
        check_response_id(owner, response_id)
        check_text("tenant", request.tenant, _MAX_TENANT_BYTES)
        # etcd is read first, so that a request during an etcd outage leaves no object in the bucket.
        holder = await self._leaseholders.holder_of(owner, response_id, caller=request.holder)
        if holder == request.holder:
            return pb.StartBackgroundResponse(stored=True)
        if holder is not None:
            raise BackgroundConflictError
        stored = (await self._responses.put(request.response)).stored
        if stored:
            record = pb.RunningResponse(owner=owner, id=response_id, tenant=request.tenant, holder=request.holder)
            record.memory_bytes = request.memory_bytes
            try:
                await self._leaseholders.add(record)
            except BackgroundLeaseLostError:  # The client never learns the id, so it could not free these bytes.
                await self._responses.delete(DeleteResponseRequest(owner=owner, id=response_id))
                raise
        return pb.StartBackgroundResponse(stored=stored)

    async def sync(self, request: pb.SyncBackgroundRequest) -> pb.SyncBackgroundResponse:
        """Store a leaseholder's new output and claim responses for it, or raise `BackgroundConflictError`."""
        holding, expired = await self._leaseholders.read(request.holder)
        previous = await self._read_own_journal(holding)
        held = {response.id: response for response in holding.responses}
        journal = pb.Journal()
        _copy_entries(previous, list(held), journal)
        for output in request.outputs:
            if output.id in held:
                journals.append(journal, output, self._now_ms())
                journal.entries[output.id].owner = held[output.id].owner
        await gather(
            self._journals.spill(held[response_id].owner, response_id, journal.entries[response_id], self._now_ms())
            for response_id in journals.due_for_spill(journal, self._now_ms())
        )
        existing_spills = journals.spill_keys(previous) | journals.spill_keys(journal)
        claimed = None
        claim = await self._find_claim(expired, request, list(held.values()))
        if claim:
            claimed, their_journal = claim
            held |= {response.id: response for response in claimed.responses}
            _copy_entries(their_journal, [response.id for response in claimed.responses], journal)
        if claimed or journal != previous:
            # The commit outlives the caller's timeout. Otherwise a slow bucket would let no commit succeed.
            await run_to_completion(self._commit(holding, previous, journal, existing_spills, claimed))
        for response in held.values():
            response.ClearField("holder")
        return pb.SyncBackgroundResponse(held=held.values())

    async def finish(self, request: pb.FinishBackgroundRequest) -> pb.FinishBackgroundResponse:
        """Store a finished response and remove its record. Nothing happens unless the caller holds it."""
        owner = request.response.owner
        response_id = request.response.id
        check_response_id(owner, response_id)
        if await self._leaseholders.holder_of(owner, response_id, caller=request.holder) == request.holder:
            await run_to_completion(self._finish(request))
        return pb.FinishBackgroundResponse()

    async def cancel(self, request: pb.CancelBackgroundRequest) -> pb.CancelBackgroundResponse:
        check_response_id(request.owner, request.id)
        await self._leaseholders.cancel(request.owner, request.id)
        return pb.CancelBackgroundResponse()

    async def read(self, request: pb.ReadBackgroundRequest) -> pb.ReadBackgroundResponse:
        """Return the committed output of running responses."""
        for position in request.positions:
            check_response_id(position.owner, position.id)
        located = await self._leaseholders.locate([(position.owner, position.id) for position in request.positions])
        keys = list(set(located.journal_keys.values()))
        journal_by_key = dict(zip(keys, await gather(map(self._journals.read, keys)), strict=True))
        reply = pb.ReadBackgroundResponse()
        size = 0
        in_spills: list[tuple[pb.OutputPosition, pb.JournalEntry]] = []
        for position in request.positions:
            response = position.owner, position.id
            if response not in located.journal_keys:
                (reply.deleted_ids if response in located.deleted else reply.ended_ids).append(position.id)
            elif (journal := journal_by_key[located.journal_keys[response]]) is not None and size < _MAX_READ_BYTES:
                entry = journal.entries.get(position.id) or pb.JournalEntry()
                size += max(0, journals.stored_tokens(entry.recent) - position.start) * TOKEN_BYTES
                if position.start < entry.recent.start:
                    in_spills.append((position, entry))
                else:
                    await self._add_output(reply, position, entry)
        for batch in batched(in_spills, journals.CONCURRENT_REQUESTS):
            await gather(self._add_output(reply, position, entry) for position, entry in batch)
        return reply

    async def _add_output(
        self, reply: pb.ReadBackgroundResponse, position: pb.OutputPosition, entry: pb.JournalEntry
    ) -> None:
        output = await self._journals.read_output(entry, position.start)
        if output is not None:
            output.id = position.id
            reply.outputs.append(output)

    async def _read_own_journal(self, holding: LeaseholderState) -> pb.Journal:
        journal = await self._journals.read(holding.journal_key)
        if journal is not None:
            return journal
        current, _ = await self._leaseholders.read(holding.holder)
        if current.pointer == holding.pointer:  # The object is lost, so nothing can be appended to it.
            await self._leaseholders.release(holding.holder)
        raise BackgroundConflictError

    async def _find_claim(
        self, expired: Sequence[KeyValue], request: pb.SyncBackgroundRequest, held: Sequence[pb.RunningResponse]
    ) -> tuple[LeaseholderState, pb.Journal] | None:
        """Return some responses of a leaseholder without a lease, and its journal. Remove a leaseholder that has none left."""
        if not expired:
            return None
        holding = await self._leaseholders.read_expired(random.choice(expired))  # noqa: S311
        if not holding.records:
            await self._journals.remove_all_of(holding.holder)
            await self._leaseholders.retire(holding)
        elif (holding := _choose_claims(holding, request, held)).records:
            journal = await self._journals.read(holding.journal_key)
            if journal is not None:
                return holding, journal
            # Starting these again could contradict the tokens that their readers have seen.
            if await self._leaseholders.drop(
                holding
            ):  # Otherwise another leaseholder has claimed them and deleted the journal.
                log.warning("a journal is missing or corrupt, so its responses fail", count=len(holding.records))
        return None

    async def _commit(
        self,
        holding: LeaseholderState,
        previous: pb.Journal,
        journal: pb.Journal,
        spills: set[str],
        claimed: LeaseholderState | None,
    ) -> None:
        """Write and commit a journal, and delete what it replaces. `spills` are the leaseholder's old and new ones."""
        key = await self._journals.write(holding, journal)
        committed = await self._leaseholders.commit(holding, key, claimed)
        unused_key, current = (holding.journal_key, journal) if committed else (key, previous)
        with suppress(StoreError):  # Garbage collection deletes what remains.
            await self._journals.remove([unused_key, *(spills - journals.spill_keys(current))])
        if not committed:
            raise BackgroundConflictError

    async def _finish(self, request: pb.FinishBackgroundRequest) -> None:
        owner = request.response.owner
        response_id = request.response.id
        if request.response.body:
            await self._responses.replace(request.response)
        await self._leaseholders.remove(request.holder, owner, response_id)
        if (await self._leaseholders.locate([(owner, response_id)])).deleted:  # The write may have undone a deletion.
            await self._responses.delete(DeleteResponseRequest(owner=owner, id=response_id))


def _choose_claims(
    expired: LeaseholderState, request: pb.SyncBackgroundRequest, held: Sequence[pb.RunningResponse]
) -> LeaseholderState:
    """Return the part of an expired holding for which the caller has room, cancelled responses first.

    The last claim may cross `full_at_bytes`. New responses would otherwise take all room before a large one fits.
    The sums come from the records, because the caller may have missed the reply with its previous claims.
    """
    held_bytes = sum(response.memory_bytes for response in held)
    cancelled_bytes = sum(response.memory_bytes for response in held if response.cancelled)
    chosen: list[KeyValue] = []
    candidates = sorted(zip(expired.records, expired.responses, strict=True), key=lambda pair: not pair[1].cancelled)
    for stored, response in candidates[:MAX_CLAIMS]:
        has_capacity = len(chosen) < request.max_claims and held_bytes < request.full_at_bytes
        if not (has_capacity or (response.cancelled and cancelled_bytes < _CANCELLED_BYTES)):
            break
        chosen.append(stored)
        held_bytes += response.memory_bytes
        cancelled_bytes += response.memory_bytes
    return LeaseholderState(expired.pointer, chosen)


def _copy_entries(source: pb.Journal, response_ids: Sequence[str], target: pb.Journal) -> None:
    for response_id in response_ids:
        if response_id in source.entries:
            target.entries[response_id].CopyFrom(source.entries[response_id])
