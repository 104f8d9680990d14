"""Delete the unused journals of background responses, and remove a purged tenant's tokens from the others.

A leaseholder's new journal is committed like this (`facts/leaseholders.py`):

1. Read the pointer. Suppose that its etcd revision is 41.
2. Upload the journal as `journals/<holder>/41-<random>`.
3. Write that object key to the pointer, on condition that the pointer still has revision 41.

A journal that no pointer names is thus either garbage or between steps 2 and 3. To delete it safely, this module first
rewrites the pointer with the same value. The revision is then no longer 41, so step 3 fails.
"""

from __future__ import annotations

from segue.contracts.v1 import background_pb2
from segue_catalog.etcd.transaction import KeyValue, Put, Unchanged
from segue_catalog.facts.leaseholders import Leaseholders, LeaseholderState, ResponseRef
from segue_catalog.facts.schema import last_part
from segue_catalog.gc.run import Phase, Run
from segue_catalog.responses.journals import JOURNAL_KEY, JOURNALS_PREFIX, JournalStore


async def remove_unused_journals(run: Run) -> Phase:
    """Delete the journals that a crash or an outage left behind."""
    async for page in run.store.list(JOURNALS_PREFIX):
        # The pointers, by leaseholder, are read after the listing, so a missing one means that its leaseholder is gone.
        pointers = {last_part(kv.key): kv async for found in run.etcd.scan(run.keys.journal_pointers) for kv in found}
        for listed in page:
            match = JOURNAL_KEY.fullmatch(listed.key)
            if match and not run.dry_run:
                await _remove_if_unused(run, listed.key, int(match["revision"]), pointers.get(match["holder"]))
        yield


async def _remove_if_unused(run: Run, journal_key: str, revision: int, pointer: KeyValue | None) -> None:
    """Delete a journal unless it is committed.

    `revision` is the number in the journal's key. `pointer` is None if the journal's leaseholder is gone.
    """
    if pointer is not None:
        if pointer.value.decode() == journal_key:
            return
        # While the pointer has the revision in the journal's key, the commit may still be under way. The commit is made
        # to fail, because waiting would not help: an idle leaseholder never changes its pointer.
        can_be_committed = pointer.mod_revision <= revision
        if can_be_committed and not await _abort_pending_commits(run, pointer):
            return
    await run.delete([journal_key])


async def purge_journals(run: Run, owner: str) -> Phase:
    """Remove a purged tenant's tokens from the journals, which also hold the responses of other tenants.

    The purge has already stopped the tenant's responses. An ingress would drop them from its next journal, but it may
    have crashed, so the journals are rewritten here.
    """
    if run.dry_run:
        return
    # A journal that is being uploaded right now may still have the tenant's tokens, so it must never be committed.
    for pointer in [kv async for page in run.etcd.scan(run.keys.journal_pointers) for kv in page]:
        await _abort_pending_commits(run, pointer)

    journals = JournalStore(run.store)
    async for page in run.store.list(JOURNALS_PREFIX):
        for listed in page:
            match = JOURNAL_KEY.fullmatch(listed.key)
            if not match:
                continue
            journal = await journals.read(listed.key)
            if journal and any(entry.owner == owner for entry in journal.entries.values()):
                run.totals.objects_examined += 1
                await _replace_journal(run, journals, match["holder"], listed.key, journal)
        yield


async def _abort_pending_commits(run: Run, pointer: KeyValue) -> bool:
    """Rewrite a pointer with the same value. Return False if another write has changed it since it was read.

    The new revision makes the commits that are under way fail. The leaseholder then writes another journal.
    """
    result = await run.write([Unchanged(pointer.key, pointer.mod_revision)], [Put(pointer.key, pointer.value)])
    return result.succeeded


async def _replace_journal(
    run: Run, journals: JournalStore, holder: str, key: str, journal: background_pb2.Journal
) -> None:
    """Delete the journal with the object key `key`, but keep the tokens of the responses that are still running."""
    unused_keys = {key}
    pointer = await run.etcd.get(run.keys.journal_pointer(holder))
    if pointer:
        is_current = pointer.value.decode() == key
        if is_current:  # A copy with only the running responses takes its place.
            copy_key = await _upload_running_entries(run, journals, pointer, journal)
            unused_keys.add(copy_key)
            await run.write([Unchanged(pointer.key, pointer.mod_revision)], [Put(pointer.key, copy_key.encode())])
        else:  # The journal is outdated, or is not committed yet.
            await _abort_pending_commits(run, pointer)

        # Either write can lose to a commit by the leaseholder. The pointer has a new revision whichever write has won,
        # so neither the journal nor its copy can be committed any more. Only the one that it names now must stay.
        latest_pointer = await run.etcd.get(pointer.key)
        if latest_pointer:
            unused_keys.discard(latest_pointer.value.decode())
    await journals.remove(unused_keys)


async def _upload_running_entries(
    run: Run, journals: JournalStore, pointer: KeyValue, journal: background_pb2.Journal
) -> str:
    """Upload a copy of `journal` with only the running responses. Return its object key, or "" if it would be empty."""
    responses = [ResponseRef(entry.owner, response_id) for response_id, entry in journal.entries.items()]
    located = await Leaseholders(run.etcd, run.keys).locate(responses)
    running_ids = [response.id for response in responses if located.is_running(response)]
    copy = background_pb2.Journal(entries={response_id: journal.entries[response_id] for response_id in running_ids})
    # `write` uses only the state's pointer, from which it makes the object key.
    return await journals.write(LeaseholderState(pointer, records=()), copy)
