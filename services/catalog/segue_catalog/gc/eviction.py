"""Keep the cache within its budget, at the expense of the tenants that are furthest over an equal share.

This is max-min fairness: a tenant can use whatever the others leave, and never loses a chunk to a tenant that has more.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from cachetools import TTLCache

from segue.contracts.v1 import maintenance_pb2
from segue_catalog.chunks.budget import Usage
from segue_catalog.gc.ranking import ChunkForest, Ids
from segue_catalog.gc.removal import Plan, Remover
from segue_catalog.gc.run import Phase, Run

TARGET_RATIO = 0.99
"""Eviction goes a little below the budget, so that it works in batches."""

# A plan covers this part of a tenant's chunks. States that are superseded meanwhile wait for the next plan.
PLAN_FRACTION = 1 / 4
# Fewer superseded states than this part of a tenant's bytes are not worth a scan of their own.
_MIN_STATES_FRACTION = 0.02
_PLAN_TTL_S = 3_600
_MAX_PLANS = 10_000


def fair_cuts(amounts: Mapping[str, int], limit: int) -> dict[str, int]:
    """Return by how much to lower the largest amounts, all to the same level, so that their sum fits `limit`."""
    remaining = len(amounts)
    for amount in sorted(amounts.values()):
        if amount * remaining > limit:
            level = limit // remaining
            return {owner: amount - level for owner, amount in amounts.items() if amount > level}
        limit, remaining = limit - amount, remaining - 1
    return {}


class Evictor:
    """Evicts chunks, and keeps the unused rest of each tenant's plan for the next time."""

    def __init__(self) -> None:
        self._plans: TTLCache[str, Plan] = TTLCache(_MAX_PLANS, _PLAN_TTL_S)

    async def evict(self, run: Run) -> Phase:
        """Evict what is over the budget now."""
        usage, budget, remover = await run.records.ledger.read(), run.records.budget, Remover(run)
        budget.set_total(sum(usage.values(), Usage()))
        total, limit = budget.total, budget.limit
        # One limit is served at a time, because a cut for one also lowers the other.
        if total.bytes > limit.bytes:
            cuts = fair_cuts({owner: used.bytes for owner, used in usage.items()}, int(limit.bytes * TARGET_RATIO))
            excess = {owner: Usage(bytes=cut) for owner, cut in cuts.items()}
        elif total.chunks > limit.chunks:
            cuts = fair_cuts({owner: used.chunks for owner, used in usage.items()}, int(limit.chunks * TARGET_RATIO))
            excess = {owner: Usage(chunks=cut) for owner, cut in cuts.items()}
        else:
            return
        try:
            for owner in sorted(cuts, key=cuts.__getitem__, reverse=True):
                async for _ in self._evict_from(run, remover, owner, usage[owner], excess[owner]):
                    yield
            await remover.flush()
        except BaseException:
            self._plans.clear()  # Only a new scan finds the objects that are condemned but not deleted.
            raise

    async def _evict_from(self, run: Run, remover: Remover, owner: str, used: Usage, excess: Usage) -> Phase:
        # A plan is out of the cache while it is in use, so that no other run shares it.
        plan, excess_at_scan = self._plans.pop(owner, None), None
        while excess.bytes > 0 or excess.chunks > 0:
            if plan is None or not len(plan.ids):
                if excess == excess_at_scan or (run.dry_run and plan is not None):
                    return  # Everything else is in use, or a dry run would report the same chunks again.
                await remover.flush()
                share = max(PLAN_FRACTION, excess.bytes / max(1, used.bytes), excess.chunks / max(1, used.chunks))
                # Removing a state frees no record.
                min_state_bytes = used.bytes * _MIN_STATES_FRACTION if excess.bytes > 0 else float("inf")
                revision, (reason, ids) = await remover.scan(owner, partial(_choose, share, min_state_bytes))
                # What a failed run has left comes first, or each failure to delete would condemn more chunks.
                excess -= await remover.flush()
                plan, excess_at_scan = Plan(owner, revision, reason, ids), excess
            else:
                excess -= await remover.advance(plan, excess)
            yield
        if plan is not None:
            self._plans[owner] = plan


def _choose(share: float, min_state_bytes: float, forest: ChunkForest) -> tuple[maintenance_pb2.CollectReason, Ids]:
    states, size = forest.superseded_states()
    if size and size >= min_state_bytes:
        return maintenance_pb2.COLLECT_REASON_SUPERSEDED, states
    return maintenance_pb2.COLLECT_REASON_EVICTED, forest.least_recently_used(int(len(forest) * share) + 1)
