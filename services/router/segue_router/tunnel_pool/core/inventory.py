"""The pool's writers (tunnels to worker endpoints): their lifecycle, the coverage they provide, and draining.

`PoolCore` adds a writer to the `Inventory` when its dial connects, and removes it when its tunnel has ended. In
between, its *contour* (lifecycle state) only moves forward. `TRANSITIONS` lists every allowed change.

    Warm      Connected, but waiting for its generation to be committed. It has no routes (requests).
    Active    Accepts new routes.
    Draining  Open routes continue. It accepts no new ones, unless it is a fallback.

A fallback is an old writer whose endpoint a new generation of writers failed to reach. It gets routes only if no Active
writer can take them.

This module also decides when a draining writer is closed (`sweep_draining`) and when a fallback stops accepting routes
(`fallback_can_end`).

Coverage is the number of writers that accept routes. It is counted per endpoint, per cell, and per group, which is
the IPv4 or the IPv6 part of a cell. Times are the caller's monotonic seconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from operator import attrgetter
from typing import TypeVar

from segue_router.tunnel_pool.core.model import Cell, CellFamily, Endpoint, EndpointKey, PoolBugError, WriterId
from segue_router.tunnel_pool.core.policy import PoolPolicy


class Contour(Enum):
    """A writer's lifecycle state. GONE appears only in the transition table."""

    WARM = "warm"
    ACTIVE = "active"
    DRAINING = "draining"
    GONE = "gone"


class Transition(Enum):
    """The reason for a change of contour."""

    COMMITTED = "committed"  # The writer's generation is the active one.
    LACKED_COVERAGE = "lacked-coverage"  # Its cell or endpoint needs it before its generation is committed.
    COVERED = "covered"  # A newer generation replaces it.
    LEFT_STALE = "left-stale"  # A newer generation has no replacement for it, so it becomes a fallback.
    ENDPOINT_GONE = "endpoint-gone"  # Its endpoint was removed.
    REPLACED = "replaced"  # A new writer or a new worker process replaces it.
    SHRUNK = "shrunk"  # Its endpoint has more writers than the target.
    OPERATOR = "operator"  # An operator drained its endpoint.
    SHUTDOWN = "shutdown"  # The pool is shutting down.
    EMPTIED = "emptied"  # Its last route ended.
    DEADLINE = "deadline"  # It reached the force-close deadline.
    THRESHOLD = "threshold"  # Its endpoint has too many draining writers.
    EVICTED = "evicted"  # It is closed without waiting for its routes.
    ABANDONED = "abandoned"  # It became unnecessary before it was activated.
    LOST = "lost"  # Its tunnel ended without the pool closing it.


TRANSITIONS: dict[tuple[Contour, Transition], Contour] = {
    (Contour.WARM, Transition.COMMITTED): Contour.ACTIVE,
    (Contour.WARM, Transition.LACKED_COVERAGE): Contour.ACTIVE,
    (Contour.WARM, Transition.ABANDONED): Contour.GONE,
    (Contour.WARM, Transition.LOST): Contour.GONE,
    (Contour.ACTIVE, Transition.COVERED): Contour.DRAINING,
    (Contour.ACTIVE, Transition.LEFT_STALE): Contour.DRAINING,
    (Contour.ACTIVE, Transition.ENDPOINT_GONE): Contour.DRAINING,
    (Contour.ACTIVE, Transition.REPLACED): Contour.DRAINING,
    (Contour.ACTIVE, Transition.SHRUNK): Contour.DRAINING,
    (Contour.ACTIVE, Transition.OPERATOR): Contour.DRAINING,
    (Contour.ACTIVE, Transition.SHUTDOWN): Contour.DRAINING,
    (Contour.ACTIVE, Transition.LOST): Contour.GONE,
    (Contour.DRAINING, Transition.EMPTIED): Contour.GONE,
    (Contour.DRAINING, Transition.DEADLINE): Contour.GONE,
    (Contour.DRAINING, Transition.THRESHOLD): Contour.GONE,
    (Contour.DRAINING, Transition.EVICTED): Contour.GONE,
    (Contour.DRAINING, Transition.LOST): Contour.GONE,
}


def next_contour(contour: Contour, transition: Transition) -> Contour:
    """Return the contour after a transition. Raises PoolBugError if the transition is not allowed."""
    try:
        return TRANSITIONS[contour, transition]
    except KeyError:
        raise PoolBugError(f"transition {transition.value} is not allowed for a {contour.value} writer") from None


K = TypeVar("K")


@dataclass(slots=True, eq=False)
class WriterRecord:
    """The state of one writer, from the time it connects until its tunnel has ended."""

    writer: WriterId
    endpoint: Endpoint  # As last listed in the endpoint map.
    generation: int
    opened_at: float
    epoch: int  # The epoch of the worker process; 0 if unknown.
    epoch_confirmed: bool = False  # Whether the epoch comes from the process itself instead of the map.
    contour: Contour = Contour.WARM
    since: float = 0.0  # When the writer entered its contour.
    last_transition: Transition | None = None
    bound: int = 0  # The number of open routes.
    replaced_by_timer: bool = False  # It drains only because of a periodic replacement, so it has no deadline.
    idle_since: float | None = 0.0  # None while a route is open.
    degraded: frozenset[str] = frozenset()  # The reasons for poor health; empty if healthy.
    closing: Transition | None = None  # Set from the decision to close the tunnel until it has ended.
    fallback: bool = False  # Whether this draining writer accepts routes that no Active writer can take.
    stale_until: float | None = None  # When the fallback role expires; None if it lasts until it is replaced.
    warned: bool = False  # Whether the operator was warned that it has drained for longer than `drain_ttl_s`.
    superseded: bool = False  # Whether a newer process has replaced the one that this writer leads to.

    @property
    def key(self) -> EndpointKey:
        """The key of the writer's endpoint."""
        return self.endpoint.key

    @property
    def live(self) -> bool:
        """Whether the pool has not started to close the writer."""
        return self.closing is None

    @property
    def in_generation(self) -> bool:
        """Whether the writer is live and Warm or Active, and so belongs to the active or pending generation."""
        return self.closing is None and self.contour is not Contour.DRAINING

    @property
    def active(self) -> bool:
        """Whether the writer is live and Active."""
        return self.contour is Contour.ACTIVE and self.closing is None

    @property
    def serving(self) -> bool:
        """Whether the writer accepts new routes, because it is Active or a fallback."""
        return self.closing is None and (self.contour is Contour.ACTIVE or self.fallback)


class Inventory:
    """All writer records, indexed by endpoint and by worker. Iteration is in the order in which they connected."""

    def __init__(self) -> None:
        self._writers: dict[WriterId, WriterRecord] = {}
        self._endpoints: dict[EndpointKey, dict[WriterId, WriterRecord]] = {}
        self._workers: dict[str, dict[WriterId, WriterRecord]] = {}
        self.removals: Counter[Transition] = Counter()  # How many writers have ended, by reason.
        self.version = 0  # Grows with every change that affects the choice of a writer, so that `selection` can cache.

    def __len__(self) -> int:
        return len(self._writers)

    def __iter__(self) -> Iterator[WriterRecord]:
        return iter(tuple(self._writers.values()))

    def __contains__(self, writer: WriterId) -> bool:
        return writer in self._writers

    def get(self, writer: WriterId) -> WriterRecord | None:
        """Return the writer's record, or None if it is not in the inventory."""
        return self._writers.get(writer)

    def of_endpoint(self, key: EndpointKey) -> tuple[WriterRecord, ...]:
        """Return the writers to one endpoint."""
        return tuple(self._endpoints.get(key, {}).values())

    def active(self, key: EndpointKey) -> list[WriterRecord]:
        """Return the Active writers to one endpoint."""
        return [record for record in self.of_endpoint(key) if record.active]

    def of_worker(self, worker: str) -> tuple[WriterRecord, ...]:
        """Return the writers to any address of a worker."""
        return tuple(self._workers.get(worker, {}).values())

    def bound(self) -> int:
        """Return the number of open routes on all writers."""
        return sum(record.bound for record in self._writers.values())

    def add(self, record: WriterRecord, now: float) -> None:
        """Add a newly connected writer as Warm."""
        if record.writer in self._writers:
            raise PoolBugError(f"writer {record.writer} is in the inventory already")
        record.contour = Contour.WARM
        record.since = now
        record.idle_since = now
        self._writers[record.writer] = record
        self._index(record)
        self.version += 1

    def transition(self, record: WriterRecord, transition: Transition, now: float) -> None:
        """Move a live writer to Active or Draining. Raises PoolBugError if the transition is not allowed."""
        contour = next_contour(record.contour, transition)
        if contour is Contour.GONE or not record.live:
            raise PoolBugError(f"writer {record.writer} cannot take {transition.value}; use close() and remove()")
        record.contour = contour
        record.since = now
        record.last_transition = transition
        self.version += 1

    def close(self, record: WriterRecord, transition: Transition) -> None:
        """Mark a writer as closing. Its record stays until the tunnel ends and `remove` is called."""
        if next_contour(record.contour, transition) is not Contour.GONE or not record.live:
            raise PoolBugError(f"writer {record.writer} cannot be closed by {transition.value}")
        record.closing = transition
        record.fallback = False
        self.version += 1

    def remove(self, writer: WriterId) -> WriterRecord | None:
        """Remove and return the record of a writer whose tunnel ended, or return None if it is unknown."""
        record = self._writers.pop(writer, None)
        if record is None:
            return None
        transition = record.closing or Transition.LOST
        next_contour(record.contour, transition)  # Raises if the writer cannot end in this way.
        self._unindex(record)
        self.removals[transition] += 1
        self.version += 1
        return record

    def count_bound(self, record: WriterRecord, change: int, now: float) -> None:
        """Adjust the writer's route count: +1 when a route is bound, -1 when one ends."""
        record.bound += change
        if record.bound < 0:
            raise PoolBugError(f"writer {record.writer} has a negative route count")
        if record.bound:
            record.idle_since = None
        elif record.idle_since is None:
            record.idle_since = now

    def set_degraded(self, record: WriterRecord, reasons: frozenset[str]) -> None:
        """Record the health that the writer's tunnel reports."""
        if record.degraded != reasons:
            record.degraded = reasons
            self.version += 1

    def identify(self, record: WriterRecord, epoch: int) -> None:
        """Record the epoch that the worker process reported on this writer."""
        if record.epoch != epoch or not record.epoch_confirmed:
            record.epoch = epoch
            record.epoch_confirmed = True
            self.version += 1

    def set_fallback(self, record: WriterRecord, fallback: bool, until: float | None = None) -> None:
        """Set whether, and until when, a draining writer accepts routes as a last resort."""
        if record.contour is not Contour.DRAINING or not record.live:
            raise PoolBugError(f"writer {record.writer} is not draining and cannot be a fallback")
        record.fallback = fallback
        record.stale_until = until
        self.version += 1

    def update_endpoint(self, endpoint: Endpoint) -> None:
        """Update an endpoint's writers after its cells or epoch changed in the map."""
        for record in self.of_endpoint(endpoint.key):
            record.endpoint = endpoint

    def check(self) -> None:
        """Raise PoolBugError if the indexes and the records disagree."""
        listed = {writer: record for writers in self._endpoints.values() for writer, record in writers.items()}
        if listed != self._writers:
            raise PoolBugError("the index by endpoint disagrees with the inventory")
        for record in self._writers.values():
            if self._endpoints[record.key].get(record.writer) is not record:
                raise PoolBugError(f"writer {record.writer} is listed under another endpoint")
            if self._workers[record.key.worker].get(record.writer) is not record:
                raise PoolBugError(f"writer {record.writer} is not listed under its worker")
            if record.fallback and record.contour is not Contour.DRAINING:
                raise PoolBugError(f"writer {record.writer} is a fallback, but {record.contour.value}")
            if record.contour is Contour.WARM and record.bound:
                raise PoolBugError(f"writer {record.writer} is Warm and has {record.bound} routes")

    def _index(self, record: WriterRecord) -> None:
        self._endpoints.setdefault(record.key, {})[record.writer] = record
        self._workers.setdefault(record.key.worker, {})[record.writer] = record

    def _unindex(self, record: WriterRecord) -> None:
        _remove_from_index(self._endpoints, record.key, record.writer)
        _remove_from_index(self._workers, record.key.worker, record.writer)


def _remove_from_index(index: dict[K, dict[WriterId, WriterRecord]], key: K, writer: WriterId) -> None:
    writers = index[key]
    del writers[writer]
    if not writers:
        del index[key]


# --- Coverage ---


@dataclass(slots=True)
class Coverage:
    """Writer counts. A writer to an endpoint that serves several models counts in each of their cells."""

    cells: Counter[Cell] = field(default_factory=Counter)
    groups: Counter[CellFamily] = field(default_factory=Counter)
    endpoints: Counter[EndpointKey] = field(default_factory=Counter)

    def add(self, record: WriterRecord, change: int = 1) -> None:
        """Count a writer `change` times."""
        self.endpoints[record.key] += change
        for group in record.endpoint.groups:
            self.groups[group] += change
            self.cells[group.cell] += change

    def subtract(self, record: WriterRecord) -> None:
        """Stop counting a writer."""
        self.add(record, change=-1)

    def can_spare(self, records: Iterable[WriterRecord], required: Collection[Cell], minimum: int) -> bool:
        """Return whether `records` can be removed without leaving one of their required cells below `minimum`."""
        return not self.cells_short_without(records, required, minimum)

    def cells_short_without(
        self, records: Iterable[WriterRecord], required: Collection[Cell], minimum: int
    ) -> frozenset[Cell]:
        """Return the required cells of `records` that would have fewer than `minimum` writers without them."""
        removed = Counter(cell for record in records if record.serving for cell in record.endpoint.cells)
        return frozenset(
            cell for cell, count in removed.items() if cell in required and self.cells[cell] - count < minimum
        )


def count_coverage(
    records: Iterable[WriterRecord], include: Callable[[WriterRecord], bool] = attrgetter("serving")
) -> Coverage:
    """Count the writers that satisfy `include`, by default those that accept new routes."""
    coverage = Coverage()
    for record in records:
        if include(record):
            coverage.add(record)
    return coverage


def cells_of(endpoints: Iterable[Endpoint]) -> frozenset[Cell]:
    """Return all cells that the endpoints serve."""
    return frozenset(cell for endpoint in endpoints for cell in endpoint.cells)


def groups_of(endpoints: Iterable[Endpoint]) -> frozenset[CellFamily]:
    """Return all cell-family groups that the endpoints belong to."""
    return frozenset(group for endpoint in endpoints for group in endpoint.groups)


def sole_endpoints(endpoints: Collection[Endpoint]) -> frozenset[EndpointKey]:
    """Return the endpoints that are the only endpoint of some cell."""
    by_cell: dict[Cell, list[EndpointKey]] = {}
    for endpoint in endpoints:
        for cell in endpoint.cells:
            by_cell.setdefault(cell, []).append(endpoint.key)
    return frozenset(keys[0] for keys in by_cell.values() if len(keys) == 1)


# --- Draining ---


@dataclass(frozen=True, slots=True)
class DrainSweep:
    """The draining writers to close, each with the reason, and those to warn about."""

    close: tuple[tuple[WriterRecord, Transition], ...]
    warn: tuple[WriterRecord, ...]


def fallback_can_end(
    record: WriterRecord,
    active: Coverage,
    serving: Coverage,
    listed: Collection[EndpointKey],
    required: Collection[CellFamily],
    policy: PoolPolicy,
    now: float,
) -> bool:
    """Return whether a fallback writer should stop accepting routes.

    It stops once Active writers replace it or `stale_until` has passed, unless a cell would fall below its minimum.

    Args:
        record: The fallback writer.
        active: Coverage by Active writers only.
        serving: Coverage including fallbacks.
        listed: The endpoints in the accepted map.
        required: The cell-family groups that must stay covered.
        policy: Supplies `survivability_min`, each cell's minimum number of writers.
        now: The current time.
    """
    groups_are_covered = all(active.groups[group] for group in record.endpoint.groups if group in required)
    endpoint_needs_it = record.key in listed and not active.endpoints[record.key]
    is_replaced = groups_are_covered and not endpoint_needs_it
    has_expired = record.stale_until is not None and now >= record.stale_until
    if not is_replaced and not has_expired:
        return False

    # The checks above are per address family. The cell as a whole must also keep its minimum.
    return serving.can_spare((record,), {group.cell for group in required}, policy.survivability_min)


def sweep_draining(records: Sequence[WriterRecord], policy: PoolPolicy, now: float) -> DrainSweep:
    """Select the draining writers to close or warn about. Fallbacks are exempt."""
    draining = [
        record for record in records if record.contour is Contour.DRAINING and record.live and not record.fallback
    ]

    # There are four cases:
    # 1. The writer has no routes left. It is closed.
    # 2. Only a timer replaced it. It has no deadline, because an answer can run for an hour.
    # 3. It has reached the force-close deadline. It is closed, and its routes end.
    # 4. It has reached `drain_ttl_s`. The operator is warned once.
    close: dict[WriterRecord, Transition] = {}
    warn = []
    for record in draining:
        draining_s = now - record.since
        if not record.bound:
            close[record] = Transition.EMPTIED
        elif record.replaced_by_timer:
            continue
        elif draining_s >= policy.force_close_after_s:
            close[record] = Transition.DEADLINE
        elif draining_s >= policy.drain_ttl_s and not record.warned:
            warn.append(record)

    # An endpoint keeps at most `drain_threshold` draining writers. The oldest go first, and those of case 2 last.
    remaining_by_endpoint: dict[EndpointKey, list[WriterRecord]] = {}
    for record in draining:
        if record not in close:
            remaining_by_endpoint.setdefault(record.key, []).append(record)
    for remaining in remaining_by_endpoint.values():
        excess = max(0, len(remaining) - policy.drain_threshold)
        remaining.sort(key=lambda record: (record.replaced_by_timer, record.since, record.writer))
        for record in remaining[:excess]:
            close[record] = Transition.THRESHOLD
    return DrainSweep(close=tuple(close.items()), warn=tuple(warn))
