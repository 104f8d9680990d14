"""The catalog's calls for background responses (docs/decisions.md, section 9).

The records of the responses are in etcd (`facts/leaseholders.py`), and their tokens are in the bucket (`journals.py`).
The ingress that runs a response, its leaseholder, calls:

1. `start`, which stores the queued response and its record.
2. `sync`, several times a second, with the new tokens of all its responses. This commits a new journal.
3. `finish`, which stores the result and removes the record.

`sync` also claims responses: it moves them from an ingress whose lease has ended to the caller, which continues them.
One transaction commits the journal and moves the claimed records, so tokens that were read never change.

Any ingress can `read` the committed tokens, or `cancel` a response.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from segue.contracts.v1 import background_pb2 as pb
from segue.contracts.v1.responses_pb2 import DeleteResponseRequest
from segue.s3.errors import StoreError
from segue.service.logs import get_logger
from segue.supervision import run_to_completion
from segue.token_ids import TOKEN_BYTES
from segue_catalog.errors import BackgroundConflictError, BackgroundLeaseLostError
from segue_catalog.etcd.transaction import KeyValue
from segue_catalog.facts.leaseholders import MAX_CLAIMS, Leaseholders, LeaseholderState, NotRunning, ResponseRef
from segue_catalog.facts.validation import check_text
from segue_catalog.parallel import batched, gather
from segue_catalog.responses import journals
from segue_catalog.responses.journals import JournalStore
from segue_catalog.responses.store import ResponseStore, check_response_id

log = get_logger(__name__)

_MAX_TENANT_BYTES = 1_024
_MAX_READ_BYTES = 4 << 20  # A reply ends with the output that crosses this size.
# A cancelled response ends only once an ingress has claimed it. Even an ingress without capacity therefore claims such
# responses, until the `memory_bytes` of its cancelled responses add up to this.
_MAX_CANCELLED_BYTES = 16 << 20


class _Claim(NamedTuple):
    """Responses to take over from a leaseholder whose lease has ended, and the journal that has their tokens.

    `chosen` is that leaseholder's state, reduced to the records of these responses.
    """

    chosen: LeaseholderState
    journal: pb.Journal


class BackgroundResponses:
    """Implements the calls in background.proto.

    Every method can raise `InvalidRequestError`, `EtcdError` or `StoreError`. A request with a `holder` field fails
    with `BackgroundLeaseLostError` if that lease has ended.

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
        self._journal_store = journal_store
        self._responses = responses
        self._lease_ttl_s = lease_ttl_s
        self._now_ms = now_ms

    async def renew_lease(self, request: pb.RenewBackgroundLeaseRequest) -> pb.RenewBackgroundLeaseResponse:
        """Renew the caller's lease, or grant a new one if the request has no `holder`."""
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
        """Store a response and then record its leaseholder.

        Raises:
            QuotaExceededError: If the tenant's stored responses have reached its quota.
            BackgroundConflictError: If another ingress runs a response with this id, or it was deleted.
        """
        owner = request.response.owner
        response_id = request.response.id
        check_response_id(owner, response_id)
        check_text("tenant", request.tenant, _MAX_TENANT_BYTES)

        # etcd is read first, so that a request during an etcd outage leaves no object in the bucket.
        holder = await self._leaseholders.holder_of(owner, response_id, caller=request.holder)
        if holder == request.holder:  # The caller is retrying a call that has succeeded.
            return pb.StartBackgroundResponse(stored=True)
        if holder is not NotRunning.NO_RECORD:  # Another leaseholder runs the response, or it was deleted.
            raise BackgroundConflictError

        stored = (await self._responses.put(request.response)).stored  # It is False if storing is disabled.
        if stored:
            record = pb.RunningResponse(owner=owner, id=response_id, tenant=request.tenant, holder=request.holder)
            record.memory_bytes = request.memory_bytes
            try:
                await self._leaseholders.add(record)
            except BackgroundLeaseLostError:  # The client never learns the id, so it could not free these bytes.
                await self._responses.delete(DeleteResponseRequest(owner=owner, id=response_id))
                raise
            except BackgroundConflictError:
                # An earlier try of this call may have added the record meanwhile, through another catalog.
                if await self._leaseholders.holder_of(owner, response_id, caller=request.holder) != request.holder:
                    raise
        return pb.StartBackgroundResponse(stored=stored)

    async def sync(self, request: pb.SyncBackgroundRequest) -> pb.SyncBackgroundResponse:
        """Store a leaseholder's new output, claim responses for it, and return all responses that it must now run.

        Raises:
            BackgroundConflictError: If the journal could not be committed, or the previous one is gone.
        """
        state, expired_pointers = await self._leaseholders.read(request.holder)
        previous = await self._read_own_journal(state)
        running = {response.id: response for response in state.responses}
        journal = await self._next_journal(previous, running, request.outputs)

        # `_commit` may delete these spills. They are listed before the claim, because the spills of claimed responses
        # still belong to the expired leaseholder if the commit fails.
        own_spills = journals.spill_keys(previous) | journals.spill_keys(journal)

        claimed = None  # The records that this call takes over, if any.
        claim = await self._find_claim(expired_pointers, request, list(running.values()))
        if claim:
            claimed = claim.chosen
            running |= {response.id: response for response in claimed.responses}
            _copy_entries(claim.journal, [response.id for response in claimed.responses], journal)

        if claimed or journal != previous:
            # The commit goes on even if the caller times out. Otherwise no commit would succeed on a slow bucket.
            await run_to_completion(self._commit(state, previous, journal, own_spills, claimed))

        for response in running.values():
            response.ClearField("holder")  # A leaseholder's id authorizes calls, so replies never include one.
        return pb.SyncBackgroundResponse(held=running.values())

    async def finish(self, request: pb.FinishBackgroundRequest) -> pb.FinishBackgroundResponse:
        """Store a finished response and remove its record. Nothing happens unless the caller is its leaseholder."""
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
        """Return the committed tokens of running responses, and the ids of those that have ended or were deleted.

        Each of the request's `positions` names a response, and the first token that the caller wants as `start`.
        """
        for position in request.positions:
            check_response_id(position.owner, position.id)
        responses = [ResponseRef(position.owner, position.id) for position in request.positions]
        located = await self._leaseholders.locate(responses)
        # `journal_keys` has the object key of the journal of each running response. Many responses share a journal.
        keys = list(set(located.journal_keys.values()))
        journal_by_key = dict(zip(keys, await gather(map(self._journal_store.read, keys)), strict=True))

        reply = pb.ReadBackgroundResponse()
        reply_bytes = 0
        in_spills: list[tuple[pb.OutputPosition, pb.JournalEntry]] = []
        for position, response in zip(request.positions, responses, strict=True):
            if not located.is_running(response):
                if response in located.deleted:
                    reply.deleted_ids.append(position.id)
                else:
                    reply.ended_ids.append(position.id)
                continue
            journal = journal_by_key[located.journal_keys[response]]
            if journal is None or reply_bytes >= _MAX_READ_BYTES:
                continue  # The journal has just been replaced, or the reply is full. The caller retries.

            entry = journal.entries.get(position.id) or pb.JournalEntry()
            unread_tokens = max(0, journals.stored_tokens(entry.recent) - position.start)
            reply_bytes += unread_tokens * TOKEN_BYTES
            if position.start < entry.recent.start:
                in_spills.append((position, entry))
            else:
                await self._add_output(reply, position, entry)

        # Each position that lies within a spill takes a further request to the bucket, so these run concurrently.
        for batch in batched(in_spills, journals.CONCURRENT_REQUESTS):
            await gather(self._add_output(reply, position, entry) for position, entry in batch)
        return reply

    async def _add_output(
        self, reply: pb.ReadBackgroundResponse, position: pb.OutputPosition, entry: pb.JournalEntry
    ) -> None:
        """Add an entry's tokens from `position.start` on to `reply`, unless they are in a spill that is gone."""
        output = await self._journal_store.read_output(entry, position.start)
        if output is not None:
            output.id = position.id
            reply.outputs.append(output)

    async def _next_journal(
        self, previous: pb.Journal, running: Mapping[str, pb.RunningResponse], outputs: Sequence[pb.Output]
    ) -> pb.Journal:
        """Return a new journal with only the `running` responses, which are given by id, and their new `outputs`."""
        journal = pb.Journal()
        _copy_entries(previous, list(running), journal)
        for output in outputs:
            if output.id in running:
                journals.append(journal, output, self._now_ms())
                journal.entries[output.id].owner = running[output.id].owner

        # Every `sync` rewrites the whole journal, so it must stay small. `spill` uploads all tokens of an entry as a
        # new spill, and changes the entry to name that spill and to have no recent tokens.
        await gather(
            self._journal_store.spill(
                running[response_id].owner, response_id, journal.entries[response_id], self._now_ms()
            )
            for response_id in journals.due_for_spill(journal, self._now_ms())
        )
        return journal

    async def _read_own_journal(self, state: LeaseholderState) -> pb.Journal:
        """Return a leaseholder's committed journal, or raise `BackgroundConflictError` if its object is gone."""
        journal = await self._journal_store.read(state.journal_key)
        if journal is not None:
            return journal

        # If the pointer has changed, another call has replaced the journal. Otherwise the object is lost and nothing
        # can be appended to it. The lease is then ended, and a later `_find_claim` drops its responses.
        current, _ = await self._leaseholders.read(state.holder)
        if current.pointer == state.pointer:
            await self._leaseholders.release(state.holder)
        raise BackgroundConflictError

    async def _find_claim(
        self,
        expired_pointers: Sequence[KeyValue],
        request: pb.SyncBackgroundRequest,
        running: Sequence[pb.RunningResponse],
    ) -> _Claim | None:
        """Choose responses to take over from one leaseholder whose lease has ended, or return None.

        This also cleans up after that leaseholder. If it has no responses left, its journals and pointer are deleted.
        If its journal is lost, the records of the chosen responses are deleted.
        """
        if not expired_pointers:
            return None
        # A random choice keeps the ingresses from all competing for the same responses.
        expired = await self._leaseholders.read_expired(random.choice(expired_pointers))  # noqa: S311
        if not expired.records:
            await self._journal_store.remove_all_of(expired.holder)
            await self._leaseholders.remove_pointer(expired)
            return None

        chosen = _choose_claims(expired, request, running)
        if not chosen.records:
            return None
        journal = await self._journal_store.read(chosen.journal_key)
        if journal is not None:
            return _Claim(chosen, journal)

        # Without their tokens the responses fail, because starting again could contradict what readers have seen.
        # The journal may also be gone because another ingress has just claimed the responses. The records have then
        # changed, so `remove_lost` does nothing and returns False.
        if await self._leaseholders.remove_lost(chosen):
            log.warning("a journal is missing or corrupt, so its responses fail", count=len(chosen.records))
        return None

    async def _commit(
        self,
        state: LeaseholderState,
        previous: pb.Journal,
        journal: pb.Journal,
        own_spills: set[str],
        claimed: LeaseholderState | None,
    ) -> None:
        """Write and commit `journal`, or raise `BackgroundConflictError`.

        A successful commit leaves `previous` unused, and a failed one leaves `journal` unused. The unused journal is
        deleted, together with the `own_spills` that the other journal does not refer to.
        """
        key = await self._journal_store.write(state, journal)
        committed = await self._leaseholders.commit(state, key, claimed)

        unused_journal_key = state.journal_key if committed else key
        unused_spills = own_spills - journals.spill_keys(journal if committed else previous)
        with suppress(StoreError):  # Garbage collection deletes what remains.
            await self._journal_store.remove([unused_journal_key, *unused_spills])
        if not committed:
            raise BackgroundConflictError

    async def _finish(self, request: pb.FinishBackgroundRequest) -> None:
        owner = request.response.owner
        response_id = request.response.id
        if request.response.body:
            await self._responses.replace(request.response)
        await self._leaseholders.remove_finished(request.holder, owner, response_id)

        # If the client has deleted the response meanwhile, the write above may have brought its object back.
        located = await self._leaseholders.locate([ResponseRef(owner, response_id)])
        if located.deleted:
            await self._responses.delete(DeleteResponseRequest(owner=owner, id=response_id))


def _choose_claims(
    expired: LeaseholderState, request: pb.SyncBackgroundRequest, running: Sequence[pb.RunningResponse]
) -> LeaseholderState:
    """Return the responses of an expired leaseholder for which the caller has capacity, cancelled responses first.

    The caller has capacity while the `memory_bytes` of its responses add up to less than `request.full_at_bytes`. The
    last claim may cross that limit. If it had to fit, new responses could keep a large one from ever being claimed.

    The sum is computed from the records in `running` rather than reported by the caller, which may have missed the
    reply with its previous claims.
    """
    running_bytes = sum(response.memory_bytes for response in running)
    cancelled_bytes = sum(response.memory_bytes for response in running if response.cancelled)
    chosen: list[KeyValue] = []
    records_and_responses = list(zip(expired.records, expired.responses, strict=True))
    cancelled = [(stored, response) for stored, response in records_and_responses if response.cancelled]
    others = [(stored, response) for stored, response in records_and_responses if not response.cancelled]

    for stored, response in (cancelled + others)[:MAX_CLAIMS]:  # More would not fit into one etcd transaction.
        has_capacity = len(chosen) < request.max_claims and running_bytes < request.full_at_bytes
        is_exempt = response.cancelled and cancelled_bytes < _MAX_CANCELLED_BYTES
        if not has_capacity and not is_exempt:
            break
        chosen.append(stored)
        running_bytes += response.memory_bytes
        if response.cancelled:
            cancelled_bytes += response.memory_bytes
    return LeaseholderState(expired.pointer, chosen)


def _copy_entries(source: pb.Journal, response_ids: Sequence[str], target: pb.Journal) -> None:
    for response_id in response_ids:
        if response_id in source.entries:
            target.entries[response_id].CopyFrom(source.entries[response_id])
