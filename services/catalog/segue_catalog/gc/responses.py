"""Delete stored responses that are expired, deleted or purged, recount the rest, and delete unused journals."""

from __future__ import annotations

from collections import Counter, defaultdict

from segue.contracts.v1 import background_pb2, maintenance_pb2
from segue_catalog.etcd.transaction import KeyValue, Put, Unchanged
from segue_catalog.facts.leaseholders import Leaseholders, LeaseholderState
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


async def remove_responses(run: Run, purged_owner: str = "") -> Phase:
    """Delete the expired responses or, if `purged_owner` is given, all responses of that owner.

    This also deletes what a crash can leave of a background response: its spills after its end, and its object after
    its deletion. Images follow, because the responses decide which of them stay, and share their count.
    """
    reason = maintenance_pb2.COLLECT_REASON_PURGED if purged_owner else maintenance_pb2.COLLECT_REASON_OLD_RESPONSE
    leaseholders = Leaseholders(run.etcd, run.keys)
    if purged_owner and not run.dry_run:
        await leaseholders.mark_all_deleted(purged_owner)
    counts_before = await read_counts(run, run.keys.response_count(purged_owner))
    kept_bytes: Counter[str] = Counter()
    periods: defaultdict[str, set[int]] = defaultdict(set)
    async for page in run.store.list(f"{RESPONSES_PREFIX}{purged_owner}/" if purged_owner else RESPONSES_PREFIX):
        found = [(listed, match) for listed in page if (match := RESPONSE_KEY.fullmatch(listed.key))]
        run.responses_listed += len(found)
        if purged_owner:
            run.totals.objects_examined += len(page)
            await run.delete([listed.key for listed in page if not RESPONSE_KEY.fullmatch(listed.key)])
        if purged_owner and not run.dry_run:
            # A background response may have just ended, while a former leaseholder's write of it is still under way.
            # The store's clock is at least at its newest object, and may disagree with the catalog's.
            store_ms = max(listed.modified_ms for listed in page)
            recent = {match["id"] for listed, match in found if store_ms < listed.modified_ms + _FINISH_MS}
            await gather((leaseholders.mark_deleted(purged_owner, name) for name in recent), limit=CONCURRENT_REQUESTS)
        # The records are read after the listing, because each is older than the spills of its response.
        located = await leaseholders.locate(
            [] if purged_owner else [(match["owner"], match["id"]) for _, match in found]
        )
        due = []
        for listed, match in found:
            owner = match["owner"]
            response = (match["owner"], match["id"])
            # The images of an expired response stay until the next run, since a request may have just inherited them.
            periods[owner].add(listed.modified_ms // PIN_PERIOD_MS)
            unused = response not in located.journal_keys if match["spill"] else response in located.deleted
            if purged_owner or unused or listed.modified_ms + run.policy.response_ms <= run.now_ms:
                due.append(maintenance_pb2.Collected(reason=reason, owner=owner, key=listed.key, bytes=listed.size))
            elif not match["spill"]:
                kept_bytes[owner] += listed.size
        refused = await run.delete([item.key for item in due])
        for item in due:
            if "." in item.key:  # A spill is part of its response.
                continue
            if item.key in refused:
                kept_bytes[item.owner] += item.bytes
            else:
                run.totals.responses_removed += 1
                run.report(item)
        yield
    images = purge_images(run, purged_owner, kept_bytes) if purged_owner else remove_images(run, periods, kept_bytes)
    async for _ in images:
        yield
    for owner in counts_before.keys() | (+kept_bytes).keys():
        await recount(run, run.keys.response_count(owner), kept_bytes[owner], counts_before.get(owner, Count()))
        yield


async def remove_deleted_responses(run: Run) -> Phase:
    """Delete the objects of the responses that are marked as deleted, and then let their markers expire."""
    leaseholders = Leaseholders(run.etcd, run.keys)
    async for markers in leaseholders.scan_deleted():
        if not await run.delete([response_key(*response) for response in markers]) and not run.dry_run:
            await leaseholders.expire_tombstones(list(markers.values()))
        yield


async def remove_unused_journals(run: Run) -> Phase:
    """Delete the journals that a crash or an outage left behind."""
    async for page in run.store.list(JOURNALS_PREFIX):
        # The pointers are read after the listing, so that they include every listed leaseholder that still exists.
        pointers = {last_part(kv.key): kv async for found in run.etcd.scan(run.keys.journals) for kv in found}
        for listed in page:
            if run.dry_run or not (match := JOURNAL_KEY.fullmatch(listed.key)):
                continue
            pointer = pointers.get(match["holder"])
            if pointer and pointer.value.decode() == listed.key:
                continue
            # A journal of this revision could still be committed, and an idle leaseholder would never replace it.
            if pointer and pointer.mod_revision <= int(match["revision"]) and not await _fence(run, pointer):
                continue
            await run.delete([listed.key])
        yield


async def purge_journals(run: Run, owner: str) -> Phase:
    """Remove a tenant's ended responses from the journals that tenants share, whether or not an ingress is running."""
    if run.dry_run:
        return
    # A write that began before the responses were stopped still has their tokens.
    for pointer in [kv async for page in run.etcd.scan(run.keys.journals) for kv in page]:
        await _fence(run, pointer)
    journals = JournalStore(run.store)
    async for page in run.store.list(JOURNALS_PREFIX):
        for match in filter(None, (JOURNAL_KEY.fullmatch(listed.key) for listed in page)):
            journal = await journals.read(match[0])
            if journal and any(entry.owner == owner for entry in journal.entries.values()):
                run.totals.objects_examined += 1
                await _replace_journal(run, journals, match["holder"], match[0], journal)
        yield


async def _fence(run: Run, pointer: KeyValue) -> bool:
    """Give a journal's pointer a new revision, or return False if another write has changed the pointer.

    The commit of a journal that was written earlier then fails, and its leaseholder writes another.
    """
    result = await run.write([Unchanged(pointer.key, pointer.mod_revision)], [Put(pointer.key, pointer.value)])
    return result.succeeded


async def _replace_journal(
    run: Run, journals: JournalStore, holder: str, key: str, journal: background_pb2.Journal
) -> None:
    """Delete a journal. If it is the leaseholder's current one, first commit a copy with only the running responses."""
    unused = {key}
    pointer = await run.etcd.get(run.keys.journal(holder))
    if pointer:
        current = pointer.value.decode()
        if current == key:
            responses = [(entry.owner, name) for name, entry in journal.entries.items()]
            running = (await Leaseholders(run.etcd, run.keys).locate(responses)).journal_keys
            kept = background_pb2.Journal(entries={name: journal.entries[name] for _, name in running})
            unused.add(current := await journals.write(LeaseholderState(pointer, ()), kept))
        await run.write([Unchanged(pointer.key, pointer.mod_revision)], [Put(pointer.key, current.encode())])
        # Whichever write has won, the pointer has a new revision, so neither journal can be committed from now on.
        pointer = await run.etcd.get(pointer.key)
        if pointer:
            unused.discard(pointer.value.decode())
    await journals.remove(unused)
