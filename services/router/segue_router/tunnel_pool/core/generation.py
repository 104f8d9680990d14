"""Generations: switch the pool atomically from one set of writers to the next.

`PoolCore` requests a generation when the endpoint map changes, when an operator asks, or periodically. The generation
is pending while its writers are dialed. Once `assess` finds that they cover enough of the map, `PoolCore` commits it:
the new writers start to take routes, and the old writers drain. At most one generation is pending, and further requests
for the same map join it.

A writer is called fresh if it counts towards the pending generation. If only the map changed, the existing writers to
unchanged endpoints are fresh too, so adding or removing a worker does not disturb the others.

Fresh writers must cover `min_fresh_ratio` (0.8 by default) of the endpoints, and of the groups. For example, four of
five connected IPv4 endpoints have a fresh writer:

- If all five are in one cell, 4/5 of the endpoints and 1/1 of the groups are covered. The generation is committed. The
  fifth endpoint's old writers drain, but remain as a fallback that still accepts routes.
- If the fifth is alone in a second cell, only 1/2 of the groups are covered. The generation stays pending.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from enum import StrEnum

from segue_router.tunnel_pool.core.coverage import Coverage, count_coverage, groups_of
from segue_router.tunnel_pool.core.debouncer import DesiredMap
from segue_router.tunnel_pool.core.inventory import WriterRecord
from segue_router.tunnel_pool.core.model import Cell, CellFamily, Endpoint, EndpointKey, PoolBugError
from segue_router.tunnel_pool.core.policy import PoolPolicy, StaleMode

PENDING_TTL_S = 1800.0  # A generation that is still pending after this long is abandoned.


class Trigger(StrEnum):
    """The reason for requesting a generation."""

    MAP = "map"
    OPERATOR = "operator"
    PERIODIC = "periodic"


@dataclass(frozen=True, slots=True)
class GenerationKey:
    """Identifies a pending generation and its map. It reveals a commit that was outdated by the time it ran."""

    generation: int
    map_hash: str
    revision: int

    def is_for(self, endpoint_map: DesiredMap) -> bool:
        """Return whether the generation was requested for this version of the map."""
        return self.map_hash == endpoint_map.hash and self.revision == endpoint_map.revision


@dataclass(frozen=True, slots=True)
class PendingGeneration:
    """A generation whose writers are being dialed.

    Attributes:
        key: Its number and the identity of its map.
        map: The endpoints that it must cover.
        replace_all: Whether every tunnel is redialed instead of carried over.
        triggers: The reasons for which it was requested.
        created_at: When it got its number. It expires `PENDING_TTL_S` later.
        requested_at: When it was first requested. This carries over if it replaces an expired or outdated generation.
    """

    key: GenerationKey
    map: DesiredMap
    replace_all: bool
    triggers: frozenset[Trigger]
    created_at: float
    requested_at: float

    def map_includes(self, record: WriterRecord) -> bool:
        """Return whether the writer's endpoint is in this generation's map and its worker has not restarted."""
        endpoint = self.map.by_key.get(record.key)
        if endpoint is None:
            return False
        return record.epoch == 0 or record.epoch >= endpoint.epoch  # An epoch of 0 is unknown.


class CommitObstacle(StrEnum):
    """The reason why a generation cannot be committed now."""

    NONE = ""
    EMPTY_MAP = "empty-map"  # The map is empty although writers are still serving.
    RATIO = "ratio"  # Coverage is below `min_fresh_ratio`.
    MISSING = "missing"  # Coverage is incomplete, and `stale_mode` "never" forbids fallback writers.


@dataclass(frozen=True, slots=True)
class Assessment:
    """How well the fresh writers cover the pending generation's map.

    Attributes:
        fresh: The counts of fresh writers.
        missing_groups: The groups that a commit would leave without a writer, or in a cell with too few writers.
        missing_endpoints: The endpoints that have a writer now, but no fresh one. An endpoint that is unreachable
            anyway is not among them, so it does not block a commit while its group is covered.
        ratio: The covered fraction of the groups or of the endpoints, whichever is smaller.
        obstacle: Why the generation cannot be committed, or NONE if it can.
    """

    fresh: Coverage
    missing_groups: frozenset[CellFamily]
    missing_endpoints: frozenset[EndpointKey]
    ratio: float
    obstacle: CommitObstacle


class Generations:
    """Tracks the active and the pending generation. Numbers start at 1, and 0 means none."""

    def __init__(self) -> None:
        self.active = 0
        self.active_map: DesiredMap | None = None  # The map for which the active generation was built.
        self.pending: PendingGeneration | None = None
        # The groups that the last commit left to fallback writers and that still have no Active writer.
        self.missing_at_commit: frozenset[CellFamily] = frozenset()
        self.reinit_at: float | None = None  # When the next periodic generation is due.
        self._last_number = 0

    @property
    def current_numbers(self) -> frozenset[int]:
        """The numbers of the active generation and, if there is one, the pending generation."""
        if self.pending is None:
            return frozenset({self.active})
        return frozenset({self.active, self.pending.key.generation})

    def bootstrap(self, accepted: DesiredMap) -> None:
        """Activate generation 1 for the first map. It needs no commit because there is nothing to replace."""
        if self.active:
            raise PoolBugError("the pool has a generation already")
        self.active = 1
        self._last_number = 1
        self.active_map = accepted

    def request(self, trigger: Trigger, accepted: DesiredMap, now: float) -> PendingGeneration | None:
        """Request a generation for `accepted`, the latest stable endpoint map.

        Returns:
            The previous pending generation if it was for another map and is now discarded. Otherwise None.
        """
        previous = self.pending
        replace_all = trigger is not Trigger.MAP
        triggers = frozenset({trigger})
        requested_at = now
        if previous is not None:  # The earlier requests have not been served yet, so they carry over.
            replace_all = replace_all or previous.replace_all
            triggers |= previous.triggers
            requested_at = previous.requested_at

        # A pending generation for the same map serves this request too.
        if previous is not None and previous.key.is_for(accepted):
            self.pending = replace(previous, replace_all=replace_all, triggers=triggers)
            return None

        self._last_number += 1
        key = GenerationKey(self._last_number, accepted.hash, accepted.revision)
        self.pending = PendingGeneration(
            key, accepted, replace_all, triggers, created_at=now, requested_at=requested_at
        )
        return previous

    def expire(self, now: float) -> PendingGeneration:
        """Expire and return the pending generation, and request it again under a new number.

        A purely periodic generation is not retried, because the next interval requests it again.
        """
        previous = self.drop()
        if previous is None:
            raise PoolBugError("there is no pending generation to expire")
        other_triggers = previous.triggers - {Trigger.PERIODIC}
        if other_triggers:
            self._last_number += 1
            self.pending = replace(previous, key=replace(previous.key, generation=self._last_number), created_at=now)
        return previous

    def drop(self) -> PendingGeneration | None:
        """Discard and return the pending generation, if any."""
        previous = self.pending
        self.pending = None
        return previous

    def has_expired(self, now: float) -> bool:
        """Return whether the pending generation is older than `PENDING_TTL_S`."""
        return self.pending is not None and now - self.pending.created_at >= PENDING_TTL_S

    def is_valid(self, key: GenerationKey, accepted: DesiredMap | None, now: float) -> bool:
        """Return whether `key` still identifies the unexpired pending generation and the accepted map."""
        if self.pending is None or self.pending.key != key:
            return False
        if accepted is None or not key.is_for(accepted):
            return False
        return not self.has_expired(now)

    def commit(self, missing: frozenset[CellFamily]) -> None:
        """Make the pending generation active. `missing` lists the groups that it does not cover."""
        pending = self.pending
        if pending is None:
            raise PoolBugError("there is no pending generation to commit")
        self.active = pending.key.generation
        self.active_map = pending.map
        self.pending = None
        self.missing_at_commit = missing

    def check(self, accepted: DesiredMap | None) -> None:
        """Raise PoolBugError if the pending generation's number or map is inconsistent."""
        pending = self.pending
        if pending is None:
            return
        if pending.key.generation <= self.active or pending.key.generation > self._last_number:
            raise PoolBugError(f"generation {pending.key.generation} is pending, {self.active} active")
        if accepted is None or pending.map.hash != accepted.hash:
            raise PoolBugError("the pending generation does not match the accepted map")


def is_fresh(record: WriterRecord, pending: PendingGeneration) -> bool:
    """Return whether the writer counts towards the pending generation's coverage."""
    if not record.warm_or_active or not pending.map_includes(record):
        return False
    is_carried_over = record.active and not pending.replace_all
    return is_carried_over or record.generation == pending.key.generation


def assess(
    pending: PendingGeneration,
    records: Collection[WriterRecord],
    listed: Collection[EndpointKey],
    dialable: Collection[Endpoint],
    policy: PoolPolicy,
) -> Assessment:
    """Measure the pending generation's coverage and decide whether it can be committed.

    Args:
        pending: The generation to assess.
        records: All writers.
        listed: The endpoints that are in the map and that no operator has drained.
        dialable: The `listed` endpoints, and the ones that have left the map but are still in their grace period.
        policy: Supplies `min_fresh_ratio`, `stale_mode`, and `survivability_min`, the writers that a cell must keep.
    """
    serving = count_coverage(records)  # The writers that accept routes now: the Active ones and the fallbacks.
    fresh = count_coverage(records, lambda record: is_fresh(record, pending))
    endpoints = [endpoint for endpoint in pending.map.endpoints if endpoint.key in listed]
    groups = groups_of(endpoints)

    # An endpoint that has left the map keeps its Active writers through a commit.
    in_grace = {endpoint.key for endpoint in dialable} - pending.map.by_key.keys()
    after_commit = count_coverage(
        records, lambda record: is_fresh(record, pending) or (record.active and record.key in in_grace)
    )

    def writers_needed(cell: Cell) -> int:
        # A commit must not take a cell below its minimum, or reduce a cell that is already below it.
        return min(policy.survivability_min, serving.cells[cell])

    # Fresh writers must cover the groups of the new map.
    missing: set[CellFamily] = set()
    for group in groups:
        if not fresh.groups[group] or fresh.cells[group.cell] < writers_needed(group.cell):
            missing.add(group)
    # A cell that has left the map must also keep enough writers, until its endpoints' grace period ends.
    for group in groups_of(dialable):
        if after_commit.cells[group.cell] < writers_needed(group.cell):
            missing.add(group)
    missing_groups = frozenset(missing)

    connected = [endpoint.key for endpoint in endpoints if serving.endpoints[endpoint.key]]
    missing_endpoints = frozenset(key for key in connected if not fresh.endpoints[key])

    group_ratio = _covered_fraction(len(missing_groups), total=len(groups | missing_groups))
    endpoint_ratio = _covered_fraction(len(missing_endpoints), total=len(connected))
    ratio = min(group_ratio, endpoint_ratio)

    obstacle = CommitObstacle.NONE
    if not pending.map.endpoints and any(serving.endpoints.values()):
        obstacle = CommitObstacle.EMPTY_MAP
    elif ratio < policy.min_fresh_ratio:
        obstacle = CommitObstacle.RATIO
    elif (missing_groups or missing_endpoints) and policy.stale_mode is StaleMode.NEVER:
        obstacle = CommitObstacle.MISSING
    return Assessment(fresh, missing_groups, missing_endpoints, ratio, obstacle)


def is_replaced(assessment: Assessment, record: WriterRecord) -> bool:
    """Return whether fresh writers cover this old writer's endpoint and all of its groups."""
    groups_are_covered = assessment.missing_groups.isdisjoint(record.endpoint.groups)
    return groups_are_covered and record.key not in assessment.missing_endpoints


def uncovered(groups: Iterable[CellFamily], coverage: Coverage) -> frozenset[CellFamily]:
    """Return the groups that have no writer in `coverage`."""
    return frozenset(group for group in groups if not coverage.groups[group])


def _covered_fraction(missing: int, total: int) -> float:
    return 1.0 - missing / total if total else 1.0
