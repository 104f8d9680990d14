"""Generations: switch the pool atomically from one set of writers to the next.

A new generation is requested when the endpoint map changes, by an operator, or periodically. It is *pending* while its
writers are dialed and is *committed* in one step once they cover enough of the map. The old writers then drain. At most
one generation is pending, and further requests for the same map join it.

A writer is *fresh* if it counts towards the pending generation's coverage. If only the map changed, Active writers to
unchanged endpoints are fresh too, so adding or removing a worker does not disturb the others.

Coverage is counted per endpoint and per *group*: the endpoints of one cell that share an address family. `PoolCore`
applies the commit to the writers. Times are the caller's monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from enum import StrEnum

from segue_router.tunnel_pool.core.endpoints import DesiredMap
from segue_router.tunnel_pool.core.inventory import Coverage, WriterRecord, count_coverage, groups_of
from segue_router.tunnel_pool.core.model import CellFamily, Endpoint, EndpointKey, PoolBugError
from segue_router.tunnel_pool.core.policy import PoolPolicy, StaleMode

PENDING_TTL_S = 1800.0


class Trigger(StrEnum):
    """The reason for requesting a generation."""

    MAP = "map"
    OPERATOR = "operator"
    PERIODIC = "periodic"


@dataclass(frozen=True, slots=True)
class GenerationKey:
    """Identifies a pending generation and its map. A commit revalidates the key after it acquires its locks."""

    generation: int
    map_hash: str
    revision: int


@dataclass(frozen=True, slots=True)
class PendingGeneration:
    """A generation whose writers are being dialed.

    Attributes:
        key: Its number and the identity of its map.
        map: The endpoints that it must cover.
        replace_all: Whether every tunnel is redialed instead of carried over.
        triggers: The reasons for which it was requested.
        created_at: When this attempt started.
        requested_at: When the first attempt started, including expired and superseded ones.
    """

    key: GenerationKey
    map: DesiredMap
    replace_all: bool
    triggers: frozenset[Trigger]
    created_at: float
    requested_at: float

    def lists(self, record: WriterRecord) -> bool:
        """Return whether the writer's endpoint is in this generation's map and its worker has not restarted."""
        endpoint = self.map.by_key.get(record.key)
        return endpoint is not None and not 0 < record.epoch < endpoint.epoch


class CommitObstacle(StrEnum):
    """The reason why a generation cannot be committed now."""

    NONE = ""
    EMPTY_MAP = "empty-map"  # The map is empty although writers are still serving.
    RATIO = "ratio"  # Coverage is below `min_fresh_ratio`.
    MISSING = "missing"  # Coverage is incomplete and `stale_mode` is "never".


@dataclass(frozen=True, slots=True)
class Assessment:
    """How well the fresh writers cover the pending generation's map.

    `ratio` is the smaller of two fractions: the covered groups, and the covered endpoints among those that have a
    serving writer. An unreachable endpoint therefore does not block a commit while its group is covered.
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
        self.committed: DesiredMap | None = None
        self.pending: PendingGeneration | None = None
        # The groups that the last commit left to fallback writers and that still have no Active writer.
        self.missing_at_commit: frozenset[CellFamily] = frozenset()
        self.reinit_at: float | None = None  # When the next periodic generation is due.
        self._last_number = 0

    @property
    def current(self) -> frozenset[int]:
        """The numbers of the active generation and, if there is one, the pending generation."""
        return frozenset((self.active, *([self.pending.key.generation] if self.pending is not None else ())))

    def bootstrap(self, accepted: DesiredMap) -> None:
        """Activate generation 1 for the first map. It needs no commit because there is nothing to replace."""
        if self.active:
            raise PoolBugError("the pool has a generation already")
        self._last_number = self.active = 1
        self.committed = accepted

    def request(self, trigger: Trigger, accepted: DesiredMap, now: float) -> PendingGeneration | None:
        """Request a generation for the accepted map. Return the pending generation that it supersedes, if any."""
        previous = self.pending
        replace_all = trigger is not Trigger.MAP
        if previous is not None and (previous.key.map_hash, previous.key.revision) == (
            accepted.hash,
            accepted.revision,
        ):
            self.pending = replace(
                previous, replace_all=previous.replace_all or replace_all, triggers=previous.triggers | {trigger}
            )
            return None
        self._last_number += 1
        self.pending = PendingGeneration(
            GenerationKey(self._last_number, accepted.hash, accepted.revision),
            accepted,
            replace_all or (previous is not None and previous.replace_all),
            frozenset({trigger}) | (previous.triggers if previous is not None else frozenset()),
            now,
            previous.requested_at if previous is not None else now,
        )
        return previous

    def expire(self, now: float) -> PendingGeneration:
        """Expire and return the pending generation, and start another attempt under a new number.

        A purely periodic generation is not retried, because the next interval requests it again.
        """
        previous = self.drop()
        if previous is None:
            raise PoolBugError("there is no pending generation to expire")
        if previous.triggers - {Trigger.PERIODIC}:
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
        if accepted is None or (accepted.hash, accepted.revision) != (key.map_hash, key.revision):
            return False
        return not self.has_expired(now)

    def commit(self, missing: frozenset[CellFamily]) -> None:
        """Make the pending generation active. `missing` lists the groups that it does not cover."""
        pending = self.pending
        if pending is None:
            raise PoolBugError("there is no pending generation to commit")
        self.active = pending.key.generation
        self.committed = pending.map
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
    if not record.in_generation or not pending.lists(record):
        return False
    return record.generation == pending.key.generation or (not pending.replace_all and record.active)


def assess(
    pending: PendingGeneration,
    records: Collection[WriterRecord],
    used: Collection[EndpointKey],
    dialable: Collection[Endpoint],
    policy: PoolPolicy,
) -> Assessment:
    """Measure the pending generation's coverage and decide whether it can be committed.

    Args:
        pending: The generation to assess.
        records: All writers.
        used: The listed endpoints that should have at least one writer (those that are not drained).
        dialable: The endpoints whose cells must stay covered, including vanished ones in their grace period.
        policy: The current policy.
    """
    fresh = count_coverage(records, lambda record: is_fresh(record, pending))
    endpoints = [endpoint for endpoint in pending.map.endpoints if endpoint.key in used]
    groups = groups_of(endpoints)
    serving = count_coverage(records)
    # A commit must not take a cell below its minimum, or reduce a cell that is already below it.
    minimum = {cell: min(policy.survivability_min, count) for cell, count in serving.cells.items()}
    short_cells = {group.cell for group in groups if fresh.cells[group.cell] < minimum.get(group.cell, 0)}
    # The same applies to cells that only vanished endpoints still require.
    in_grace = {endpoint.key for endpoint in dialable} - pending.map.by_key.keys()
    kept = count_coverage(
        records, lambda record: is_fresh(record, pending) or (record.active and record.key in in_grace)
    )
    required = groups_of(dialable)
    exposed_cells = {group.cell for group in required if kept.cells[group.cell] < minimum.get(group.cell, 0)}
    missing_groups = frozenset(
        [group for group in groups if not fresh.groups[group] or group.cell in short_cells]
        + [group for group in required if group.cell in exposed_cells]
    )
    in_use = [endpoint.key for endpoint in endpoints if serving.endpoints[endpoint.key]]
    missing_endpoints = frozenset(key for key in in_use if not fresh.endpoints[key])
    total = len(groups | missing_groups)
    ratio = min(_covered_fraction(len(missing_groups), total), _covered_fraction(len(missing_endpoints), len(in_use)))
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
    lost = assessment.missing_groups & set(record.endpoint.groups)
    return not lost and record.key not in assessment.missing_endpoints


def uncovered(groups: Iterable[CellFamily], coverage: Coverage) -> frozenset[CellFamily]:
    """Return the groups that have no writer in `coverage`."""
    return frozenset(group for group in groups if not coverage.groups[group])


def _covered_fraction(missing: int, total: int) -> float:
    return 1.0 - missing / total if total else 1.0
