"""Compute the floor: the number of writers that each worker endpoint should have right now.

`PoolCore` recomputes the floors in every reconciliation, in these steps:

1. Start from `writers_per_endpoint`. In adaptive mode, use `IDLE_WRITERS` instead once all of the endpoint's cells have
   had no traffic for `IDLE_S`. The next request raises the floor again, and it then stays up for `RECOVERY_GRACE_S`, so
   that intermittent load does not cause reconnects.
2. Add `shadow_writers` if the endpoint is the only one of a cell.
3. Raise the floors until each cell has `survivability_min` writers.
4. Lower the floors to fit the policy's cap, but not below that minimum or one writer per endpoint.
5. Give the writers that an unreachable endpoint lacks to the other endpoints of its cell.

Steps 1 to 4 are `Floors.targets`, and step 5 is `compensate_for_unreachable`. The lower-case names are settings of
`PoolPolicy`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from segue_router.tunnel_pool.core.model import Cell, Endpoint, EndpointKey, Family
from segue_router.tunnel_pool.core.policy import FloorMode, PoolPolicy

IDLE_WRITERS = 1
IDLE_S = 90.0
RECOVERY_GRACE_S = 180.0


class FloorReason(StrEnum):
    """The rule that determined a floor."""

    STATIC = "static"
    ACTIVE = "active"
    GRACE = "grace"  # The cell has no traffic but is still within its recovery grace period.
    IDLE = "idle"
    CAPPED = "capped"
    SURVIVABILITY = "survivability"
    SHADOW = "shadow"  # The only endpoint of a cell gets spare writers.
    COMPENSATING = "compensating"  # The endpoint makes up for an unreachable one in the same cell.


@dataclass(frozen=True, slots=True)
class FloorTarget:
    """The target number of writers for one endpoint."""

    count: int
    reason: FloorReason


@dataclass(slots=True)
class CellActivity:
    """Recent traffic of one cell."""

    last_active: float  # When it last had a request or an open route.
    restored_at: float  # When it last stopped being idle or an endpoint recovered. The grace period starts then.
    idle: bool = False


class Floors:
    """Tracks the activity of each cell and derives the floors from it. `cpus` sets the default cap."""

    def __init__(self, cpus: int = 1) -> None:
        self._cpus = cpus
        self.cells: dict[Cell, CellActivity] = {}
        self._unreachable: frozenset[EndpointKey] = frozenset()

    def record_demand(self, cells: Collection[Cell], now: float) -> bool:
        """Record a request for these cells. Return True if one of them was idle."""
        restored = False
        for cell in cells:
            activity = self.cells.get(cell)
            if activity is None:
                continue
            activity.last_active = now
            if activity.idle:
                activity.idle = False
                activity.restored_at = now
                restored = True
        return restored

    def update(self, cells: Collection[Cell], busy: Collection[Cell], now: float) -> None:
        """Track exactly `cells` and mark the quiet ones as idle. `busy` lists the cells with open routes."""
        for cell in [cell for cell in self.cells if cell not in cells]:
            del self.cells[cell]
        for cell in sorted(cells):
            self.cells.setdefault(cell, CellActivity(last_active=now, restored_at=now))
        self.record_demand([cell for cell in busy if cell in self.cells], now)

        for activity in self.cells.values():
            long_idle = now - activity.last_active >= IDLE_S
            past_grace = now - activity.restored_at >= RECOVERY_GRACE_S
            if long_idle and past_grace:
                activity.idle = True

    def set_unreachable(self, unreachable: Collection[EndpointKey], endpoints: Sequence[Endpoint], now: float) -> None:
        """Record the unreachable endpoints. A recovery restarts the grace period, so extra writers stay a while."""
        for endpoint in endpoints:
            if endpoint.key in self._unreachable and endpoint.key not in unreachable:
                for cell in endpoint.cells:
                    if cell in self.cells:
                        self.cells[cell].restored_at = now
        self._unreachable = frozenset(unreachable)

    def past_grace(self, cells: Collection[Cell], now: float) -> bool:
        """Return whether all of these cells are past their grace period, so that surplus writers may drain."""
        activities = [self.cells[cell] for cell in cells if cell in self.cells]
        return all(now - activity.restored_at >= RECOVERY_GRACE_S for activity in activities)

    def targets(
        self, policy: PoolPolicy, endpoints: Sequence[Endpoint], sole: Collection[EndpointKey], now: float
    ) -> dict[EndpointKey, FloorTarget]:
        """Return the floor of each endpoint. `sole` lists the endpoints that are the only one of a cell."""
        requested = {
            endpoint.key: self._base_target(policy, endpoint, endpoint.key in sole, now) for endpoint in endpoints
        }
        with_minimum = _ensure_minimum(policy, endpoints, requested)
        return _apply_cap(policy, policy.cap(self._cpus), endpoints, with_minimum)

    def _base_target(self, policy: PoolPolicy, endpoint: Endpoint, sole: bool, now: float) -> FloorTarget:
        target = self._by_activity(policy, endpoint, now)
        if sole and policy.shadow_writers:
            return FloorTarget(target.count + policy.shadow_writers, FloorReason.SHADOW)
        return target

    def _by_activity(self, policy: PoolPolicy, endpoint: Endpoint, now: float) -> FloorTarget:
        if policy.floor_mode is FloorMode.STATIC:
            return FloorTarget(policy.writers_per_endpoint, FloorReason.STATIC)
        activities = [self.cells[cell] for cell in endpoint.cells if cell in self.cells]
        if activities and all(activity.idle for activity in activities):
            return FloorTarget(IDLE_WRITERS, FloorReason.IDLE)
        busy = any(now - activity.last_active < IDLE_S for activity in activities)
        return FloorTarget(policy.writers_per_endpoint, FloorReason.ACTIVE if busy else FloorReason.GRACE)


class _ExtraWriter(NamedTuple):
    """A writer that an endpoint could add. Sorting spreads them evenly, and then prefers the lost address family."""

    earlier_extras: int  # The writers above its own floor that the endpoint would have before this one.
    is_other_family: bool  # Whether its address family differs from that of the unreachable endpoints.
    key: EndpointKey


def compensate_for_unreachable(
    targets: Mapping[EndpointKey, FloorTarget],
    endpoints: Sequence[Endpoint],
    unreachable: Mapping[EndpointKey, int],
) -> dict[EndpointKey, FloorTarget]:
    """Raise the floors of reachable endpoints to make up for unreachable ones in the same cell.

    No floor is more than doubled. If three endpoints have a floor of 2 and one of them has no writer, the other two get
    a floor of 3.

    Args:
        targets: The floors before compensation.
        endpoints: All dialable endpoints.
        unreachable: The number of missing writers for each unreachable endpoint.
    """
    result = dict(targets)
    missing: Counter[tuple[tuple[Cell, ...], Family]] = Counter()
    for endpoint in endpoints:
        if endpoint.key in unreachable:
            missing[endpoint.cells, endpoint.family] += unreachable[endpoint.key]

    for (cells, family), count in missing.items():
        # List every writer that a reachable endpoint of these cells could still add, and take the best `count`.
        options = []
        for other in endpoints:
            if other.key in unreachable or set(cells).isdisjoint(other.cells):
                continue
            own_floor = targets[other.key].count
            already_added = result[other.key].count - own_floor
            is_other_family = other.family != family
            options += [_ExtraWriter(extras, is_other_family, other.key) for extras in range(already_added, own_floor)]
        for option in sorted(options)[:count]:
            result[option.key] = FloorTarget(result[option.key].count + 1, FloorReason.COMPENSATING)
    return result


def _ensure_minimum(
    policy: PoolPolicy, endpoints: Sequence[Endpoint], requested: dict[EndpointKey, FloorTarget]
) -> dict[EndpointKey, FloorTarget]:
    """Raise floors evenly until every cell has `survivability_min` writers."""
    result = dict(requested)
    for members in _endpoints_by_cell(endpoints).values():
        while sum(result[key].count for key in members) < policy.survivability_min:
            key = min(members, key=lambda member: (result[member].count, member))
            result[key] = FloorTarget(result[key].count + 1, FloorReason.SURVIVABILITY)
    return result


def _apply_cap(
    policy: PoolPolicy, cap: int, endpoints: Sequence[Endpoint], requested: dict[EndpointKey, FloorTarget]
) -> dict[EndpointKey, FloorTarget]:
    """Fit the floors under the cap: grant one writer per endpoint, each cell's minimum, and then more in rounds."""
    if sum(target.count for target in requested.values()) <= cap:
        return requested

    # These writers are granted even if they exceed the cap.
    granted = dict.fromkeys(requested, 1)
    for members in _endpoints_by_cell(endpoints).values():
        while sum(granted[key] for key in members) < policy.survivability_min:
            below_target = [key for key in members if granted[key] < requested[key].count]
            granted[min(below_target, key=lambda member: (granted[member], member))] += 1

    # Give each endpoint a second writer, then a third, and so on, until the cap is reached.
    spare = cap - sum(granted.values())
    for level in range(2, max(target.count for target in requested.values()) + 1):
        for key, target in requested.items():
            if spare > 0 and granted[key] < min(level, target.count):
                granted[key] += 1
                spare -= 1
    return {
        key: target if granted[key] == target.count else FloorTarget(granted[key], FloorReason.CAPPED)
        for key, target in requested.items()
    }


def _endpoints_by_cell(endpoints: Sequence[Endpoint]) -> dict[Cell, list[EndpointKey]]:
    members: dict[Cell, list[EndpointKey]] = {}
    for endpoint in endpoints:
        for cell in endpoint.cells:
            members.setdefault(cell, []).append(endpoint.key)
    return dict(sorted(members.items()))
