"""Keep the cache within its budget, at the expense of the tenants that are furthest over an equal share.

This is max-min fairness: a tenant can use whatever the others leave, and never loses a chunk to a tenant that has more.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Literal

from cachetools import TTLCache

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.chunks.budget import Usage
from segue_catalog.gc.ranking import ChunkForest, ShortHashes
from segue_catalog.gc.removal import RemovalQueue, Remover
from segue_catalog.gc.run import Phase, Run

TARGET_RATIO = 0.99
"""Eviction goes a little below the budget, so that it works in batches."""

# A plan covers this part of a tenant's chunks. Windows that are superseded meanwhile wait for the next plan.
QUEUED_FRACTION = 1 / 4
# Fewer superseded windows than this part of a tenant's bytes are not worth a scan of their own.
_MIN_WINDOWS_FRACTION = 0.02
_QUEUE_TTL_S = 3_600
_MAX_PLANS = 10_000
# Each tenant costs several requests, however little it loses. Beyond this number, fewer tenants lose more each.
_MAX_TENANTS_PER_PASS = 1_000
_MIN_SHARE_RATIO = 0.9

_Resource = Literal["bytes", "chunks"]


def fair_cuts(amounts: Mapping[str, int], limit: int) -> dict[str, int]:
    """Return by how much to lower the largest amounts, all to the same level, so that their sum fits `limit`."""
    remaining = len(amounts)
    for amount in sorted(amounts.values()):
        if amount * remaining > limit:
            level = limit // remaining
            return {owner: amount - level for owner, amount in amounts.items() if amount > level}
        limit = limit - amount
        remaining = remaining - 1
    return {}


def _cuts_of_one_pass(amounts: Mapping[str, int], limit: int) -> dict[str, int]:
    """Return `fair_cuts`, largest first. If they are too many, the largest tenants also take on some of the others'."""
    cuts = fair_cuts(amounts, limit)
    largest = sorted(cuts, key=cuts.__getitem__, reverse=True)[:_MAX_TENANTS_PER_PASS]
    if len(largest) == len(cuts):
        return {owner: cuts[owner] for owner in largest}
    chosen = {owner: amounts[owner] for owner in largest}
    min_level = int((amounts[largest[0]] - cuts[largest[0]]) * _MIN_SHARE_RATIO)
    return fair_cuts(chosen, max(sum(chosen.values()) - sum(cuts.values()), min_level * len(chosen)))


class Evictor:
    """Evicts chunks, and keeps the unused rest of each tenant's plan for the next time."""

    def __init__(self) -> None:
        self._plans: TTLCache[str, RemovalQueue] = TTLCache(_MAX_PLANS, _QUEUE_TTL_S)

    def forget_queues(self) -> None:
        self._plans.clear()

    async def evict(self, run: Run) -> Phase:
        """Evict what is over the budget now, from at most `_MAX_TENANTS_PER_PASS` tenants."""
        usage = await run.records.usage_counter.read()
        budget = run.records.budget
        remover = Remover(run)
        budget.set_total(sum(usage.values(), Usage()))
        if budget.ratio <= 1:
            return
        # One limit is served at a time, because a cut for one also lowers the other.
        resource: _Resource = "bytes" if budget.total.bytes > budget.limit.bytes else "chunks"
        amounts = {owner: getattr(used, resource) for owner, used in usage.items()}
        cuts = await asyncio.to_thread(_cuts_of_one_pass, amounts, int(getattr(budget.limit, resource) * TARGET_RATIO))
        try:
            for owner, cut in cuts.items():
                async for _ in self._evict_from(run, remover, owner, resource, level=amounts[owner] - cut, excess=cut):
                    yield
            await remover.flush()
        except BaseException:
            self.forget_queues()  # Only a new scan finds the objects that are condemned but not deleted.
            raise
        if run.failure and not run.has_deleted:
            self.forget_queues()

    async def _evict_from(
        self, run: Run, remover: Remover, owner: str, resource: _Resource, level: int, excess: int
    ) -> Phase:
        # A plan is out of the cache while it is in use, so that no other run shares it.
        plan = self._plans.pop(owner, None)
        excess_at_scan = None
        while excess > 0:
            if plan is None or not len(plan.ids):
                if excess == excess_at_scan or (run.dry_run and plan is not None):
                    return  # Everything else is in use, or a dry run would report the same chunks again.
                revision, (reason, ids, scanned_excess) = await remover.scan(owner, partial(_choose, resource, level))
                # What a concurrent or failed run has condemned must not be evicted a second time from other chunks.
                excess = excess_at_scan = min(excess, scanned_excess)
                plan = RemovalQueue(owner, revision, reason, ids)
            else:
                excess -= getattr(await remover.advance(plan, Usage(**{resource: excess})), resource)
            yield
        if plan is not None:
            self._plans[owner] = plan


def _choose(
    resource: _Resource, level: int, forest: ChunkForest
) -> tuple[maintenance_pb2.CollectReason, ShortHashes, int]:
    """Return a plan's reason and chunks, and by how much the published chunks exceed `level`."""
    amount = forest.size if resource == "bytes" else len(forest)
    if resource == "bytes":  # Removing a window frees no record.
        windows, size = forest.superseded_windows()
        if size and size >= amount * _MIN_WINDOWS_FRACTION:
            return maintenance_pb2.COLLECT_REASON_SUPERSEDED, windows, amount - level
    count = int(len(forest) * max(QUEUED_FRACTION, 1 - level / max(1, amount))) + 1
    return maintenance_pb2.COLLECT_REASON_EVICTED, forest.least_recently_used(count), amount - level
