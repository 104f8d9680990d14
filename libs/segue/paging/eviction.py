"""The eviction policy of the device's KV cache: which cached sequences (routes) lose their pages first.

A route's score is `idle time * pages held / time to get it back`. Large and long-idle routes go first, and so do stored
ones, because restoring is usually cheaper than prefill.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable

from segue.paging.route import Route

ReloadCostFunction = Callable[[int, int], float]
"""Maps a prefix's length and its stored length, in tokens, to the milliseconds needed to restore or recompute it."""


class EvictionReason(enum.StrEnum):
    """Why pages lost their contents. The values are metric labels."""

    CAPACITY = "capacity"
    """A new request needed the pages of an idle route."""
    WINDOW = "window"
    """The pages left a sliding window."""
    PRESSURE = "pressure"
    """A new request needed pages that were still waiting to be checkpointed."""
    UNUSED = "unused"
    """The route's request ended without adding anything worth caching."""


def default_reload_cost(tokens: int, durable_tokens: int) -> float:
    """Assume that restoring costs a tenth of prefill. This is used until real costs are measured."""
    return max(1.0, tokens - 0.9 * durable_tokens)


def eviction_order(routes: Iterable[Route], now_s: float, reload_cost: ReloadCostFunction) -> list[Route]:
    """Sort routes by descending score. On a tie the older route comes first, which keeps eviction deterministic."""

    def score(route: Route) -> float:
        pages = sum(len(table) - first for table, first in zip(route.tables, route.first_mapped, strict=True))
        idle_s = max(0.0, now_s - route.last_used_s) + 1e-3
        return idle_s * pages / max(1e-9, reload_cost(route.end, route.durable_end))

    return sorted(routes, key=lambda route: (-score(route), route.id))
