"""Choose which of the pool's writers (tunnels) carries a new route (request).

The result is a ranking, so that the caller can try the next writer if a send queue is full. Active writers rank above
draining fallbacks, and healthy writers above degraded ones. Within such a tier, `pick_mode` decides:

- Round robin starts after the writer that was chosen last.
- Two choices prefers the less loaded of two random writers (Mitzenmacher, "The Power of Two Choices in Randomized Load
  Balancing", 2001).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from .inventory import Inventory, WriterRecord
from .model import RandomSource, Target, WorkerTarget, WriterId
from .policy import PickMode, PoolPolicy

LoadOf = Callable[[WriterId], int]
"""Returns a writer's current load: its open routes plus its queued payloads."""


def preference_tiers(records: Sequence[WriterRecord]) -> list[list[WriterRecord]]:
    """Group the writers that accept routes into tiers, best tier first, each sorted by writer id."""
    tiers: list[list[WriterRecord]] = [[], [], [], []]
    for record in sorted(records, key=lambda record: record.writer):
        if record.serving:
            tiers[2 * record.fallback + bool(record.degraded)].append(record)
    return [tier for tier in tiers if tier]


def rank_writers(
    tiers: Sequence[Sequence[WriterRecord]], policy: PoolPolicy, load_of: LoadOf, rng: RandomSource, last: WriterId
) -> list[WriterRecord]:
    """Return all writers in `tiers`, best first. `last` is the previous choice for this target, or 0."""
    result: list[WriterRecord] = []
    for tier in tiers:
        if policy.pick_mode is PickMode.ROUND_ROBIN:
            after = [record for record in tier if record.writer > last]
            result += [*after, *tier[: len(tier) - len(after)]]
        else:
            result += _two_choices(tier, policy.pick_sample, load_of, rng)
    return result


def _two_choices(tier: Sequence[WriterRecord], size: int, load_of: LoadOf, rng: RandomSource) -> list[WriterRecord]:
    if len(tier) == 1:
        return list(tier)
    sample = rng.sample(tier, min(size, len(tier)))
    pair = sorted(sample[:2], key=lambda record: (load_of(record.writer), record.writer))
    rest = sorted(sample[2:], key=lambda record: (load_of(record.writer), record.writer))
    chosen = {record.writer for record in sample}
    return [*pair, *rest, *(record for record in tier if record.writer not in chosen)]


_MAX_TRACKED_TARGETS = 4096


class WriterSelector:
    """Ranks writers for a bind target, and caches each target's tiers until the inventory changes."""

    def __init__(self) -> None:
        self._version = -1
        self._tiers: dict[Target, list[list[WriterRecord]]] = {}
        self._last: dict[Target, WriterId] = {}

    def rank(
        self, inventory: Inventory, target: Target, policy: PoolPolicy, load_of: LoadOf, rng: RandomSource
    ) -> list[WriterRecord]:
        """Return the writers that can carry a route to `target`, best first."""
        if self._version != inventory.version:
            self._version = inventory.version
            self._tiers.clear()
        tiers = self._tiers.get(target)
        if tiers is None:
            tiers = self._tiers[target] = preference_tiers(_candidates(inventory, target))
        return rank_writers(tiers, policy, load_of, rng, self._last.get(target, 0))

    def record_choice(self, target: Target, writer: WriterId) -> None:
        """Remember the chosen writer as the target's round-robin position."""
        if target not in self._last and len(self._last) >= _MAX_TRACKED_TARGETS:
            self._last.clear()
        self._last[target] = writer


def _candidates(inventory: Inventory, target: Target) -> Sequence[WriterRecord]:
    if not isinstance(target, WorkerTarget):
        return inventory.of_cell(target.cell)
    records = inventory.of_worker(target.worker)
    if not target.epoch:
        return records
    # An unconfirmed epoch may be outdated. Such a writer is tried, and the worker rejects a mismatch itself.
    return [record for record in records if not record.epoch_confirmed or record.epoch == target.epoch]
