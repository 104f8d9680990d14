"""Choose which of a worker's writers carries a new route. `TunnelPool.bind` asks once for each request.

The result is a ranking, so that the caller can try the next writer if a send queue is full. The writers are first split
into levels by `Preference`. Within a level, routes fill one writer before they use the next, so the loads 10, 200, 300
and 400 rank as 200, 10, 300, 400: first the writers below `FULL_LOAD`, busiest first, and then the full ones, least
loaded first. The tokens of one decode step then travel in one frame, which matters because each frame costs as much to
send and receive as dozens of tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum

from segue_router.tunnel_pool.core.inventory import Inventory, WriterRecord
from segue_router.tunnel_pool.core.model import WorkerTarget, WriterId

FULL_LOAD = 256
"""The load from which a writer ranks below the others of its level. A frame's fixed cost is small by then."""

LoadOf = Callable[[WriterId], int]
"""Returns a writer's current load: its open routes plus its queued payloads."""


class Preference(IntEnum):
    """The kinds of writer that accept routes, best first. A fallback is a draining writer that nothing replaced."""

    ACTIVE = 0
    ACTIVE_DEGRADED = 1
    FALLBACK = 2
    FALLBACK_DEGRADED = 3

    @classmethod
    def of(cls, record: WriterRecord) -> Preference:
        """Classify a writer that accepts routes."""
        if record.fallback:
            return cls.FALLBACK_DEGRADED if record.degraded else cls.FALLBACK
        return cls.ACTIVE_DEGRADED if record.degraded else cls.ACTIVE


def split_by_preference(records: Sequence[WriterRecord]) -> list[list[WriterRecord]]:
    """Split the writers that accept routes into levels, best first. Each level is sorted by writer id."""
    levels: dict[Preference, list[WriterRecord]] = {}
    for record in sorted(records, key=lambda record: record.writer):
        if record.serving:
            levels.setdefault(Preference.of(record), []).append(record)
    return [levels[preference] for preference in sorted(levels)]


def rank_writers(levels: Sequence[Sequence[WriterRecord]], load_of: LoadOf) -> list[WriterRecord]:
    """Return all writers in `levels`, best first: the busiest that is not full, or else the least loaded."""

    def order(record: WriterRecord) -> int:
        load = load_of(record.writer)
        # Negative values sort first, so the writers that are not full come first, busiest first.
        return -load if load < FULL_LOAD else load

    return [record for level in levels for record in sorted(level, key=order)]


class WriterSelector:
    """Ranks writers for a bind target, and caches each target's levels until the inventory changes."""

    def __init__(self) -> None:
        self._version = -1  # The version of the inventory for which `_levels` is valid.
        self._levels: dict[WorkerTarget, list[list[WriterRecord]]] = {}

    def rank(self, inventory: Inventory, target: WorkerTarget, load_of: LoadOf) -> list[WriterRecord]:
        """Return the writers that can carry a route to `target`, best first."""
        if self._version != inventory.version:
            self._version = inventory.version
            self._levels.clear()
        levels = self._levels.get(target)
        if levels is None:
            levels = self._levels[target] = split_by_preference(_writers_to(inventory, target))
        return rank_writers(levels, load_of)


def _writers_to(inventory: Inventory, target: WorkerTarget) -> Sequence[WriterRecord]:
    records = inventory.of_worker(target.worker)
    if not target.epoch:
        return records  # Any process of the worker will do.
    # Until the worker confirms a writer's epoch, it comes from the endpoint map and may be outdated. Such a writer is
    # tried, and the worker rejects a mismatch itself.
    return [record for record in records if not record.epoch_confirmed or record.epoch == target.epoch]
