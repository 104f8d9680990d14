"""Delete stored responses that are expired, deleted or purged, and the leftovers of background responses.

Each public function is a `Phase` of garbage collection or of a purge (`collector.py`): an async generator whose bare
`yield` lets the caller send a progress message. `run.delete` returns the keys that the store refused to delete.

The phases work on three kinds of object in the bucket:

    responses/<owner>/<id>                   a stored response of `/v1/responses` (`responses/store.py`)
    responses/<owner>/<id>.<random>          a spill: the older tokens of a running background response
    journals/<holder>/<revision>-<random>    a journal: the recent tokens of all responses that one ingress runs

An ingress that runs background responses is their leaseholder, with the id `<holder>` (`facts/leaseholders.py`). Its
pointer is a key in etcd whose value is the object key of its current journal. A new journal is committed like this:

1. Read the pointer. Suppose that its etcd revision is 41.
2. Upload the journal as `journals/<holder>/41-<random>`.
3. Write that object key to the pointer, on condition that the pointer still has revision 41.

A journal that no pointer names is thus either garbage or between steps 2 and 3. To delete it safely, this module first
rewrites the pointer with the same value. The revision is then no longer 41, so step 3 fails.

Deleting a background response leaves a tombstone in etcd. A late write of the response's result can recreate its
object, and the tombstone tells this module to delete the object again.

`remove_responses` also deletes the images of prompts (`gc/images.py`). An image is pinned if a stored response may
refer to it. The catalog cannot see those references, so it divides time into periods of `PIN_PERIOD_MS`, and keeps a
pinned image while its tenant has any response from a period in which the image was used.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from segue.contracts.v1 import background_pb2, maintenance_pb2
from segue.s3.client import ListedObject
from segue_catalog.etcd.transaction import KeyValue, Put, Unchanged
from segue_catalog.facts.leaseholders import Leaseholders, LeaseholderState, ResponseRef
from segue_catalog.facts.schema import last_part
from segue_catalog.facts.tenant_bytes import Count
from segue_catalog.gc.counts import read_counts, recount
from segue_catalog.gc.images import purge_images, remove_images
from segue_catalog.gc.run import CONCURRENT_REQUESTS, Phase, Run
from segue_catalog.images import PIN_PERIOD_MS
from segue_catalog.parallel import gather
from segue_catalog.responses.journals import JOURNAL_KEY, JOURNALS_PREFIX, JournalStore
from segue_catalog.responses.store import RESPONSE_KEY, RESPONSES_PREFIX, response_key

# This exceeds the time that storing a finished response can take.
_MAX_FINISH_MS = 300_000


class _ResponseObject(NamedTuple):
    """A listed object that is a stored response, or a spill of that response."""

    listed: ListedObject
    response: ResponseRef
    is_spill: bool


async def remove_responses(run: Run, purged_owner: str = "") -> Phase:
    """Delete the expired responses or, if `purged_owner` is given, all responses of that owner.

    1. Delete the responses and spills, and note the periods in which each tenant's responses were written.
    2. Delete the images. The periods decide which pinned images stay.
    3. Correct each tenant's byte count in etcd, which enforces one quota for its responses and pinned images together.
    """
    reason = maintenance_pb2.COLLECT_REASON_PURGED if purged_owner else maintenance_pb2.COLLECT_REASON_OLD_RESPONSE
    leaseholders = Leaseholders(run.etcd, run.keys)
    if purged_owner and not run.dry_run:
        await leaseholders.mark_all_deleted(purged_owner)
    counts_before = await read_counts(run, run.keys.response_count(purged_owner))

    # 1. Responses and spills.
    kept_bytes: Counter[str] = Counter()  # By owner id.
    periods: defaultdict[str, set[int]] = defaultdict(set)  # By owner id.
    async for page in run.store.list(f"{RESPONSES_PREFIX}{purged_owner}/" if purged_owner else RESPONSES_PREFIX):
        objects = _parse_page(page)
        run.responses_listed += len(objects)
        if purged_owner:
            await _prepare_purge(run, leaseholders, page, objects)
            due = objects
        else:
            due = await _find_due(run, leaseholders, objects)

        refused = await run.delete([item.listed.key for item in due])
        deleted_keys = {item.listed.key for item in due} - refused
        for listed, response, is_spill in objects:
            # The period of a response that was just deleted counts too, so that its images stay until the next run.
            # A new request may be continuing that response's conversation, and need the same images.
            periods[response.owner].add(listed.modified_ms // PIN_PERIOD_MS)
            if is_spill:  # Spills are neither reported nor counted.
                continue
            if listed.key in deleted_keys:
                run.totals.responses_removed += 1
                run.report(
                    maintenance_pb2.Collected(reason=reason, owner=response.owner, key=listed.key, bytes=listed.size)
                )
            else:
                kept_bytes[response.owner] += listed.size
        yield

    # 2. Images. Both functions add the size of the remaining pinned images to `kept_bytes`.
    images = purge_images(run, purged_owner, kept_bytes) if purged_owner else remove_images(run, periods, kept_bytes)
    async for _ in images:
        yield

    # 3. Byte counts.
    owners_with_data = {owner for owner, size in kept_bytes.items() if size > 0}
    for owner in counts_before.keys() | owners_with_data:
        await recount(run, run.keys.response_count(owner), kept_bytes[owner], counts_before.get(owner, Count()))
        yield


def _parse_page(page: Sequence[ListedObject]) -> list[_ResponseObject]:
    """Return the responses and spills in a page of the bucket's listing."""
    objects = []
    for listed in page:
        match = RESPONSE_KEY.fullmatch(listed.key)
        if match:
            response = ResponseRef(match["owner"], match["id"])
            objects.append(_ResponseObject(listed, response, is_spill=bool(match["spill"])))
    return objects


async def _find_due(run: Run, leaseholders: Leaseholders, objects: list[_ResponseObject]) -> list[_ResponseObject]:
    """Return the expired objects, and the objects that a crash has left behind."""
    # A running response gets its record in etcd before its first spill, and etcd is read after the listing. A listed
    # spill without such a record therefore belongs to a response that has ended.
    located = await leaseholders.locate([item.response for item in objects])
    due = []
    for item in objects:
        is_unused_spill = item.is_spill and not located.is_running(item.response)
        has_tombstone = item.response in located.deleted
        is_expired = item.listed.modified_ms + run.policy.response_ms <= run.now_ms
        if is_expired or is_unused_spill or has_tombstone:
            due.append(item)
    return due


async def _prepare_purge(
    run: Run, leaseholders: Leaseholders, page: Sequence[ListedObject], objects: list[_ResponseObject]
) -> None:
    """Do the additional work of a purge for one page of the tenant's listing, whose responses and spills are `objects`.

    Any other object in the page is deleted, and the newest responses get tombstones.
    """
    run.totals.objects_examined += len(page)
    await run.delete([listed.key for listed in page if not RESPONSE_KEY.fullmatch(listed.key)])
    if run.dry_run:
        return

    # A background response may have just ended while a former leaseholder is still writing its result. That write would
    # recreate the object after the purge, so each recent response needs a tombstone.
    # Ages are measured from the newest object, because the store's clock may disagree with the catalog's.
    newest_ms = max(listed.modified_ms for listed in page)
    recent = {item.response for item in objects if newest_ms < item.listed.modified_ms + _MAX_FINISH_MS}
    await gather((leaseholders.mark_deleted(*response) for response in recent), limit=CONCURRENT_REQUESTS)


async def remove_deleted_responses(run: Run) -> Phase:
    """Delete the objects of the responses that have a tombstone, and then let the tombstones expire."""
    leaseholders = Leaseholders(run.etcd, run.keys)
    async for tombstones in leaseholders.scan_deleted():
        refused = await run.delete([response_key(response.owner, response.id) for response in tombstones])
        if not refused and not run.dry_run:
            await leaseholders.expire_tombstones(list(tombstones.values()))
        yield


async def remove_unused_journals(run: Run) -> Phase:
    """Delete the journals that a crash or an outage left behind."""
    async for page in run.store.list(JOURNALS_PREFIX):
        # The pointers are read after the listing, so that they include every listed leaseholder that still exists.
        pointers = {last_part(kv.key): kv async for found in run.etcd.scan(run.keys.journals) for kv in found}
        for listed in page:
            match = JOURNAL_KEY.fullmatch(listed.key)
            if match and not run.dry_run:
                await _remove_if_unused(run, match, pointers.get(match["holder"]))
        yield


async def _remove_if_unused(run: Run, journal_key: re.Match[str], pointer: KeyValue | None) -> None:
    """Delete a journal unless it is committed. `pointer` is None if the journal's leaseholder is gone."""
    if pointer is not None:
        if pointer.value.decode() == journal_key.string:
            return
        # While the pointer has the revision in the journal's key, the commit may still be under way. The commit is made
        # to fail, because waiting would not help: an idle leaseholder never changes its pointer.
        can_be_committed = pointer.mod_revision <= int(journal_key["revision"])
        if can_be_committed and not await _abort_pending_commits(run, pointer):
            return
    await run.delete([journal_key.string])


async def purge_journals(run: Run, owner: str) -> Phase:
    """Remove a purged tenant's tokens from the journals, which also hold the responses of other tenants.

    The purge has already stopped the tenant's responses. An ingress would drop them from its next journal, but it may
    have crashed, so the journals are rewritten here.
    """
    if run.dry_run:
        return
    # A journal that is being uploaded right now may still have the tenant's tokens, so it must never be committed.
    for pointer in [kv async for page in run.etcd.scan(run.keys.journals) for kv in page]:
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
    pointer = await run.etcd.get(run.keys.journal(holder))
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
    return await journals.write(LeaseholderState(pointer, records=()), copy)
