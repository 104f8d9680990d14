"""Choose which of the pool's writers carries a new route.

The result is a ranking, so that the caller can try the next writer if a send queue is full. Active writers rank above
draining fallbacks, and healthy writers above degraded ones. Within such a tier, routes fill one writer before they
use the next. A worker's step then travels as one frame, which costs as much to send and receive as dozens of tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from segue_router.tunnel_pool.core.inventory import Inventory, WriterRecord
from segue_router.tunnel_pool.core.model import WorkerTarget, WriterId

FULL_LOAD = 256
"""The load from which a writer ranks below the others of its tier. A frame's fixed cost is small by then."""

LoadOf = Callable[[WriterId], int]
"""Returns a writer's current load: its open routes plus its queued payloads."""


def preference_tiers(records: Sequence[WriterRecord]) -> list[list[WriterRecord]]:
    """Group the writers that accept routes into tiers, best tier first, each sorted by writer id."""
    tiers: list[list[WriterRecord]] = [[], [], [], []]
    for record in sorted(records, key=lambda record: record.writer):
        if record.serving:
            tiers[2 * record.fallback + bool(record.degraded)].append(record)
    return [tier for tier in tiers if tier]


def rank_writers(tiers: Sequence[Sequence[WriterRecord]], load_of: LoadOf) -> list[WriterRecord]:
    """Return all writers in `tiers`, best first: the busiest that is not full, or else the least loaded."""

    def order(record: WriterRecord) -> int:
        load = load_of(record.writer)
        return -load if load < FULL_LOAD else load

    return [record for tier in tiers for record in sorted(tier, key=order)]


class WriterSelector:
    """Ranks writers for a bind target, and caches each target's tiers until the inventory changes."""

    def __init__(self) -> None:
        self._version = -1
        self._tiers: dict[WorkerTarget, list[list[WriterRecord]]] = {}

    def rank(self, inventory: Inventory, target: WorkerTarget, load_of: LoadOf) -> list[WriterRecord]:
        """Return the writers that can carry a route to `target`, best first."""
        if self._version != inventory.version:
            self._version = inventory.version
            self._tiers.clear()
        tiers = self._tiers.get(target)
        if tiers is None:
            tiers = self._tiers[target] = preference_tiers(_candidates(inventory, target))
        return rank_writers(tiers, load_of)


def _candidates(inventory: Inventory, target: WorkerTarget) -> Sequence[WriterRecord]:
    records = inventory.of_worker(target.worker)
    if not target.epoch:
        return records
    # An unconfirmed epoch may be outdated. Such a writer is tried, and the worker rejects a mismatch itself.
    return [record for record in records if not record.epoch_confirmed or record.epoch == target.epoch]
