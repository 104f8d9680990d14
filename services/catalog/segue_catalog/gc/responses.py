"""Delete stored responses that have expired or whose tenant is purged, recount the rest, and delete unused journals."""

from __future__ import annotations

from collections import Counter

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.etcd.transaction import Delete, Put, Unchanged
from segue_catalog.facts.holders import Holders
from segue_catalog.facts.response_bytes import Count
from segue_catalog.facts.schema import last_part
from segue_catalog.gc.run import Phase, Run
from segue_catalog.parallel import batched, gather
from segue_catalog.responses.journals import JOURNAL_KEY, JOURNALS_PREFIX
from segue_catalog.responses.store import RESPONSE_KEY, RESPONSES_PREFIX

# Requests wait for the same S3 threads to store their responses, so deletions must not fill the queue.
_CONCURRENT_DELETES = 8
_MAX_RECOUNT_ATTEMPTS = 64


async def remove_responses(run: Run, purged_owner: str = "") -> Phase:
    """Delete the expired responses or, if `purged_owner` is given, all responses of that owner."""
    reason = maintenance_pb2.COLLECT_REASON_PURGED if purged_owner else maintenance_pb2.COLLECT_REASON_OLD_RESPONSE
    if purged_owner and not run.dry_run:
        await Holders(run.etcd, run.keys).mark_all_deleted(purged_owner)
    counts_before = await _read_counts(run, purged_owner)
    kept_bytes: Counter[str] = Counter()
    async for page in run.store.list(f"{RESPONSES_PREFIX}{purged_owner}/" if purged_owner else RESPONSES_PREFIX):
        due = []
        for listed in page:
            if not (match := RESPONSE_KEY.fullmatch(listed.key)):
                continue
            owner = match["owner"]
            if purged_owner or listed.modified_ms + run.policy.response_ms <= run.now_ms:
                due.append(maintenance_pb2.Collected(reason=reason, owner=owner, key=listed.key, bytes=listed.size))
            elif not match["spill"]:
                kept_bytes[owner] += listed.size
        for items in batched(due, _CONCURRENT_DELETES):
            run.check_lock()
            await gather(_delete(run, item) for item in items)
        yield
    if not run.dry_run:
        for owner in counts_before.keys() | kept_bytes.keys():
            before = counts_before.get(owner, Count())
            if not before.used or before.used != kept_bytes[owner]:
                await _recount(run, owner, kept_bytes[owner], before)
                yield


async def remove_unused_journals(run: Run) -> Phase:
    """Delete the journals that a crash or an outage left behind, and that can no longer be committed."""
    async for page in run.store.list(JOURNALS_PREFIX):
        # The pointers are read after the listing, so that they include every listed holder that still exists.
        pointers = {last_part(kv.key): kv async for found in run.etcd.scan(run.keys.journals) for kv in found}
        for listed in page:
            if not (match := JOURNAL_KEY.fullmatch(listed.key)):
                continue
            pointer = pointers.get(match["holder"])
            if pointer and (pointer.value.decode() == listed.key or pointer.mod_revision <= int(match["revision"])):
                continue
            if not run.dry_run:
                run.check_lock()
                await run.store.remove(listed.key)
        yield


async def _read_counts(run: Run, owner: str) -> dict[str, Count]:
    """Return the count of `owner` or, if that is empty, of all owners."""
    prefix = run.keys.response_count(owner) if owner else run.keys.response_counts
    return {last_part(stored.key): Count.decode(stored) async for page in run.etcd.scan(prefix) for stored in page}


async def _recount(run: Run, owner: str, listed_bytes: int, before: Count) -> None:
    """Set an owner's count to the listed bytes plus those written since `before`, which the listing may have missed.

    A response that was stored or deleted during the listing can leave the count too high until the next run.
    """
    key = run.keys.response_count(owner)
    for _attempt in range(_MAX_RECOUNT_ATTEMPTS):
        stored = await run.etcd.get(key)
        written = Count.decode(stored).written
        used = listed_bytes + max(0, written - before.written)
        write = Put(key, Count(used, written).encode()) if used else Delete(key)
        if (await run.write([Unchanged.since_read(key, stored)], [write])).succeeded:
            return


async def _delete(run: Run, item: maintenance_pb2.Collected) -> None:
    if not run.dry_run:
        await run.store.remove(item.key)
    if "." not in item.key:  # A spill is part of its response.
        run.totals.responses_removed += 1
        run.report(item)
