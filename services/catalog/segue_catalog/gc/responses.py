"""Delete stored responses that are expired, deleted or purged, and the leftovers of background responses.

These are phases of garbage collection and of a purge (`collector.py`). They work on three kinds of object:

    responses/<owner>/<id>                        a stored response (`responses/store.py`)
    responses/<owner>/<id>.<random>               a spill: the older tokens of a running background response
    journals/<leaseholder>/<revision>-<random>    a journal: the recent tokens of all responses that one ingress runs

An ingress that runs background responses is their leaseholder (`facts/leaseholders.py`). Its pointer, a key in etcd,
names its current journal. To commit a new journal, it changes the pointer on condition that this still has the
`<revision>` in the journal's key. A deleted background response leaves a tombstone in etcd, because a late write of
its result can bring its object back.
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
_FINISH_MS = 300_000


class _ResponseObject(NamedTuple):
    """A listed object that is a stored response, or a spill of that response."""

    listed: ListedObject
    response: ResponseRef
    is_spill: bool


async def remove_responses(run: Run, purged_owner: str = "") -> Phase:
    """Delete the expired responses or, if `purged_owner` is given, all responses of that owner.

    Images follow, because the remaining responses decide which pinned images stay. Both count against the same quota,
    so each tenant's count is corrected last.
    """
    reason = maintenance_pb2.COLLECT_REASON_PURGED if purged_owner else maintenance_pb2.COLLECT_REASON_OLD_RESPONSE
    leaseholders = Leaseholders(run.etcd, run.keys)
    if purged_owner and not run.dry_run:
        await leaseholders.mark_all_deleted(purged_owner)
    counts_before = await read_counts(run, run.keys.response_count(purged_owner))

    kept_bytes: Counter[str] = Counter()
    periods: defaultdict[str, set[int]] = defaultdict(set)  # When each owner's responses were written.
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
            # A deleted response keeps its images until the next run, since a request may have just inherited them.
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

    images = purge_images(run, purged_owner, kept_bytes) if purged_owner else remove_images(run, periods, kept_bytes)
    async for _ in images:
        yield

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
    # etcd is read after the listing. A response's record is older than its spills, so no running response is missed.
    located = await leaseholders.locate([item.response for item in objects])
    due = []
    for item in objects:
        is_unused_spill = item.is_spill and item.response not in located.journal_keys  # Its response has ended.
        was_deleted = item.response in located.deleted
        is_expired = item.listed.modified_ms + run.policy.response_ms <= run.now_ms
        if is_expired or is_unused_spill or was_deleted:
            due.append(item)
    return due


async def _prepare_purge(
    run: Run, leaseholders: Leaseholders, page: Sequence[ListedObject], objects: list[_ResponseObject]
) -> None:
    """Delete the foreign objects in a page of a purged tenant, and write tombstones for its newest responses."""
    run.totals.objects_examined += len(page)
    await run.delete([listed.key for listed in page if not RESPONSE_KEY.fullmatch(listed.key)])
    if run.dry_run:
        return

    # A background response may have just ended, while a former leaseholder's write of it is still under way.
    # Ages are measured from the newest object, because the store's clock may disagree with the catalog's.
    newest_ms = max(listed.modified_ms for listed in page)
    recent = {item.response for item in objects if newest_ms < item.listed.modified_ms + _FINISH_MS}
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
        # The commit of this journal may still be under way. It is made to fail, because waiting would not help: an
        # idle leaseholder never changes its pointer.
        can_be_committed = pointer.mod_revision <= int(journal_key["revision"])
        if can_be_committed and not await _abort_pending_commits(run, pointer):
            return
    await run.delete([journal_key.string])


async def purge_journals(run: Run, owner: str) -> Phase:
    """Remove a tenant's ended responses from the journals that tenants share, whether or not an ingress is running."""
    if run.dry_run:
        return
    # A write that began before the responses were stopped still has their tokens.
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
    """Give a journal's pointer a new revision, or return False if another write has changed the pointer.

    The commit of a journal that was written earlier then fails, and its leaseholder writes another.
    """
    result = await run.write([Unchanged(pointer.key, pointer.mod_revision)], [Put(pointer.key, pointer.value)])
    return result.succeeded


async def _replace_journal(
    run: Run, journals: JournalStore, holder: str, key: str, journal: background_pb2.Journal
) -> None:
    """Delete a journal. If it is its leaseholder's current one, first commit a copy with only the running responses."""
    unused_keys = {key}
    pointer = await run.etcd.get(run.keys.journal(holder))
    if pointer:
        current_key = pointer.value.decode()
        if current_key == key:
            responses = [ResponseRef(entry.owner, response_id) for response_id, entry in journal.entries.items()]
            running = (await Leaseholders(run.etcd, run.keys).locate(responses)).journal_keys
            copy = background_pb2.Journal(entries={response.id: journal.entries[response.id] for response in running})
            current_key = await journals.write(LeaseholderState(pointer, records=()), copy)
            unused_keys.add(current_key)
        await run.write([Unchanged(pointer.key, pointer.mod_revision)], [Put(pointer.key, current_key.encode())])

        # Whether this write or the leaseholder's has won, the pointer has a new revision. Neither journal can be
        # committed from now on, so only the journal that the pointer names is needed.
        pointer = await run.etcd.get(pointer.key)
        if pointer:
            unused_keys.discard(pointer.value.decode())
    await journals.remove(unused_keys)
