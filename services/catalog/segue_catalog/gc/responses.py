"""Delete the stored responses of `/v1/responses` that are expired, deleted or purged, and then their images.

The phases work on two kinds of object in the bucket:

    responses/<owner>/<id>            a stored response (`responses/store.py`)
    responses/<owner>/<id>.<random>   a spill: the older tokens of a running background response

A late write of a background response's result can recreate its object after a deletion. The response's tombstone tells
this module to delete the object again.

The catalog cannot see which images a response refers to, so it divides time into periods of `PIN_PERIOD_MS`. This
module notes the periods in which each tenant's responses were written, and `gc/images.py` keeps a pinned image while
any response remains from a period that its pins cover.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from segue.contracts.v1 import maintenance_pb2
from segue.s3.client import ListedObject
from segue_catalog.facts.leaseholders import Leaseholders, ResponseRef
from segue_catalog.facts.tenant_bytes import Count
from segue_catalog.gc.counts import read_counts, recount
from segue_catalog.gc.images import purge_images, remove_images
from segue_catalog.gc.run import CONCURRENT_REQUESTS, Phase, Run
from segue_catalog.images import PIN_PERIOD_MS
from segue_catalog.parallel import gather
from segue_catalog.responses.store import RESPONSE_KEY, RESPONSES_PREFIX, response_key

# This exceeds the time that a leaseholder can take to store the result of a background response.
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
        await leaseholders.write_tombstones_of_running(purged_owner)
    # Step 3 compares with these counts to find the bytes written meanwhile. Without an owner, all counts are read.
    counts_before = await read_counts(run, run.keys.response_byte_count(purged_owner))

    # 1. Responses and spills.
    kept_bytes: Counter[str] = Counter()  # The size of the responses that remain, by owner id.
    periods: defaultdict[str, set[int]] = defaultdict(set)  # The numbers of the periods, by owner id.
    async for page in run.store.list(f"{RESPONSES_PREFIX}{purged_owner}/" if purged_owner else RESPONSES_PREFIX):
        objects = _parse_page(page)
        run.responses_listed += len(objects)
        if purged_owner:
            await _purge_strays_and_write_tombstones(run, leaseholders, page, objects)
            to_delete = objects
        else:
            to_delete = await _find_garbage(run, leaseholders, objects)

        refused = await run.delete([item.listed.key for item in to_delete])
        deleted_keys = {item.listed.key for item in to_delete} - refused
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
        await recount(run, run.keys.response_byte_count(owner), kept_bytes[owner], counts_before.get(owner, Count()))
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


async def _find_garbage(run: Run, leaseholders: Leaseholders, objects: list[_ResponseObject]) -> list[_ResponseObject]:
    """Return the expired objects, the spills of responses that have ended, and the objects of deleted responses."""
    # A running response gets its record in etcd before its first spill, and etcd is read after the listing. A listed
    # spill without such a record therefore belongs to a response that has ended.
    located = await leaseholders.locate([item.response for item in objects])
    to_delete = []
    for item in objects:
        is_unused_spill = item.is_spill and not located.is_running(item.response)
        has_tombstone = item.response in located.deleted
        is_expired = item.listed.modified_ms + run.policy.response_ms <= run.now_ms
        if is_expired or is_unused_spill or has_tombstone:
            to_delete.append(item)
    return to_delete


async def _purge_strays_and_write_tombstones(
    run: Run, leaseholders: Leaseholders, page: Sequence[ListedObject], objects: list[_ResponseObject]
) -> None:
    """Delete the objects that are neither responses nor spills, and give the newest responses tombstones.

    `page` is a page of the purged tenant's listing, and `objects` are the responses and spills in it.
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
    await gather((leaseholders.write_tombstone(*response) for response in recent), limit=CONCURRENT_REQUESTS)


async def remove_deleted_responses(run: Run) -> Phase:
    """Delete the objects of the responses that have a tombstone, and then let the tombstones expire."""
    leaseholders = Leaseholders(run.etcd, run.keys)
    async for tombstones in leaseholders.scan_tombstones():
        refused = await run.delete([response_key(response.owner, response.id) for response in tombstones])
        if not refused and not run.dry_run:
            await leaseholders.expire_tombstones(list(tombstones.values()))
        yield
