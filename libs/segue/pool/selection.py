"""Choose which of the pool's writers carries a new route.

The result is a ranking, so that the caller can try the next writer if a send queue is full. Active writers rank above
draining fallbacks, and healthy writers above degraded ones. Within such a tier, the less loaded of two random writers
comes first (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", 2001).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from .inventory import Inventory, WriterRecord
from .model import RandomSource, WorkerTarget, WriterId

LoadOf = Callable[[WriterId], int]
"""Returns a writer's current load: its open routes plus its queued payloads."""


def preference_tiers(records: Sequence[WriterRecord]) -> list[list[WriterRecord]]:
    """Group the writers that accept routes into tiers, best tier first, each sorted by writer id."""
    tiers: list[list[WriterRecord]] = [[], [], [], []]
    for record in sorted(records, key=lambda record: record.writer):
        if record.serving:
            tiers[2 * record.fallback + bool(record.degraded)].append(record)
    return [tier for tier in tiers if tier]


def rank_writers(tiers: Sequence[Sequence[WriterRecord]], load_of: LoadOf, rng: RandomSource) -> list[WriterRecord]:
    """Return all writers in `tiers`, best first."""
    return [record for tier in tiers for record in _two_choices(tier, load_of, rng)]


def _two_choices(tier: Sequence[WriterRecord], load_of: LoadOf, rng: RandomSource) -> list[WriterRecord]:
    if len(tier) == 1:
        return list(tier)
    pair = sorted(rng.sample(tier, 2), key=lambda record: (load_of(record.writer), record.writer))
    return [*pair, *(record for record in tier if record not in pair)]


class WriterSelector:
    """Ranks writers for a bind target, and caches each target's tiers until the inventory changes."""

    def __init__(self) -> None:
        self._version = -1
        self._tiers: dict[WorkerTarget, list[list[WriterRecord]]] = {}

    def rank(
        self, inventory: Inventory, target: WorkerTarget, load_of: LoadOf, rng: RandomSource
    ) -> list[WriterRecord]:
        """Return the writers that can carry a route to `target`, best first."""
        if self._version != inventory.version:
            self._version = inventory.version
            self._tiers.clear()
        tiers = self._tiers.get(target)
        if tiers is None:
            tiers = self._tiers[target] = preference_tiers(_candidates(inventory, target))
        return rank_writers(tiers, load_of, rng)


def _candidates(inventory: Inventory, target: WorkerTarget) -> Sequence[WriterRecord]:
    records = inventory.of_worker(target.worker)
    if not target.epoch:
        return records
    # An unconfirmed epoch may be outdated. Such a writer is tried, and the worker rejects a mismatch itself.
    return [record for record in records if not record.epoch_confirmed or record.epoch == target.epoch]
