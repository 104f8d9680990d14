"""The eviction policy of the device's KV cache: which cached sequences lose their pages first.

A sequence's score is `idle time * pages held / time to restore or recompute it`. Large and long-idle sequences go
first, and so do stored ones, because restoring is usually cheaper than prefill.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable

from segue_worker.paging.sequence import CachedSequence

ReloadCostFunction = Callable[[int, int], float]
"""Maps a prefix's length and its stored length, in tokens, to the milliseconds needed to restore or recompute it."""


class EvictionReason(enum.StrEnum):
    """Why pages lost their contents. The values are metric labels."""

    CAPACITY = "capacity"
    """A new request needed the pages of an idle sequence."""
    WINDOW = "window"
    """The pages left a sliding window."""
    PRESSURE = "pressure"
    """A new request needed pages that were still waiting to be checkpointed."""
    UNUSED = "unused"
    """The sequence's request ended without adding anything worth caching."""
    PURGE = "purge"
    """The tenant's cache was purged."""


def default_reload_cost(tokens: int, durable_tokens: int) -> float:
    """Assume that restoring costs a tenth of prefill. This is used until real costs are measured."""
    return max(1.0, tokens - 0.9 * durable_tokens)


def eviction_order(
    sequences: Iterable[CachedSequence], now_s: float, reload_cost: ReloadCostFunction
) -> list[CachedSequence]:
    """Sort sequences by descending score. On a tie the older one comes first, which keeps eviction deterministic."""

    def score(sequence: CachedSequence) -> float:
        pages = sum(len(table) - first for table, first in zip(sequence.tables, sequence.first_mapped, strict=True))
        idle_s = max(0.0, now_s - sequence.last_used_s) + 1e-3  # Never 0, so that size and cost still count.
        return idle_s * pages / max(1e-9, reload_cost(sequence.end, sequence.checkpoints.durable_end))

    return sorted(sequences, key=lambda sequence: (-score(sequence), sequence.id))
