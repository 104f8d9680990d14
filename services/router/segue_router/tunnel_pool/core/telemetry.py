"""An immutable snapshot of the tunnel pool's state, used by metrics, the GetPool RPC and tests.

`take_snapshot` copies it out of the `PoolCore`. Fields that end in `_s` are durations in seconds.

The catalog's endpoint map passes three stages: it is read, it is accepted once it is stable, and it is committed when a
generation of writers for it becomes active.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from segue_router.tunnel_pool.core.floor import FloorReason
from segue_router.tunnel_pool.core.generation import CommitObstacle
from segue_router.tunnel_pool.core.inventory import Contour, Transition, WriterRecord
from segue_router.tunnel_pool.core.machine import PoolCore
from segue_router.tunnel_pool.core.model import Cell, CellFamily, EndpointKey, Family, WriterId
from segue_router.tunnel_pool.core.readiness import Readiness
from segue_router.tunnel_pool.core.replacement import ReplacementPhase


@dataclass(frozen=True, slots=True)
class WriterView:
    """The state of one writer."""

    writer: WriterId
    worker: str
    address: str
    family: Family
    cells: tuple[Cell, ...]
    contour: Contour
    generation: int
    epoch: int  # The epoch of the worker process; 0 if unknown.
    age_s: float  # Time since it connected.
    contour_age_s: float  # Time since it became Warm, Active or Draining.
    open_routes: int
    idle_s: float | None  # None while a route is open.
    degraded: tuple[str, ...]  # The reasons for poor health.
    replacement: ReplacementPhase
    fallback: bool  # It is draining, but accepts routes because nothing has replaced it.
    closing: Transition | None  # Why the pool is closing it; None if it is not.


@dataclass(frozen=True, slots=True)
class EndpointView:
    """The state of one tracked worker endpoint."""

    key: EndpointKey
    cells: tuple[Cell, ...]
    listed: bool  # Whether it is in the accepted map.
    vanished_s: float | None  # Time since the endpoint left the map; None while it is listed.
    drained: bool  # Whether an operator has taken it out of use.
    floor: int  # The target number of writers.
    reason: FloorReason  # The rule that determined the floor.
    active: int  # Active writers.
    dialing: int  # Dials in flight.
    failures: int  # Consecutive failed dials.
    quarantined: bool


@dataclass(frozen=True, slots=True)
class MapView:
    """The endpoint map at each of its three stages. A stage that no map has reached has "", 0 or None."""

    # The accepted map, and the time since it was accepted.
    hash: str
    revision: int
    age_s: float
    # The map of the active generation.
    committed_hash: str
    committed_revision: int
    # The last map that was read from the catalog, and the time since then.
    revision_read: int
    read_age_s: float | None


@dataclass(frozen=True, slots=True)
class PendingView:
    """The progress of the generation of writers that is waiting to be committed."""

    generation: int
    replace_all: bool  # Whether it redials every tunnel, instead of taking over the existing ones.
    triggers: tuple[str, ...]  # The reasons for which it was requested.
    age_s: float
    waiting_s: float  # Like `age_s`, but including the expired or outdated pending generations that it replaced.
    writers: int  # The connected writers that were dialed for it, without the ones that it takes over.
    deficit: int  # Writers still needed to reach every endpoint's floor.
    ratio: float  # The fraction of the groups or of the endpoints that it covers, whichever is smaller.
    missing_groups: tuple[CellFamily, ...]  # Groups that a commit would leave with too few writers.
    missing_endpoints: tuple[EndpointKey, ...]  # Endpoints that have a writer now, but none in this generation.
    obstacle: CommitObstacle  # Why it cannot be committed yet, or NONE.


@dataclass(frozen=True, slots=True)
class PoolSnapshot:
    """The whole pool at one moment. Event counts are cumulative since the pool was created."""

    readiness: Readiness
    generation: int  # The number of the active generation; 0 before the first.
    map: MapView
    pending: PendingView | None
    next_reinit_s: float | None  # Time until the next periodic swap; None if none is scheduled.
    missing_at_commit: tuple[CellFamily, ...]  # Groups that the last commit left uncovered and that still are.
    missing_groups: tuple[CellFamily, ...]  # Groups without a writer that accepts routes.
    writers: tuple[WriterView, ...]
    endpoints: tuple[EndpointView, ...]
    by_cell: Mapping[Cell, int]  # Counts only writers that accept routes.
    orphan_warm: int  # Warm writers of neither the active nor the pending generation, so never to be activated.
    preparing: int  # Writers whose replacement is being dialed.
    retiring: int  # Writers that drain because they were replaced.
    open_routes: int
    dials: int
    dial_failures: int
    flaps: int
    quarantines: int
    removals: Mapping[Transition, int]  # Writers that have ended, by reason.


def take_snapshot(core: PoolCore, now: float) -> PoolSnapshot:
    """Copy the core's current state. `now` is in the core's monotonic seconds."""
    inventory = core.inventory
    generations = core.generations
    refill = core.refill
    writers = tuple(_writer_view(core, record, now) for record in inventory)
    serving = core.coverage()
    current = generations.current_numbers
    warm = [record for record in inventory if record.contour is Contour.WARM]
    phases = Counter(core.replacements.phases().values())
    groups = {group for endpoint in core.endpoints.dialable() for group in endpoint.groups}
    return PoolSnapshot(
        readiness=core.readiness,
        generation=generations.active,
        map=_map_view(core, now),
        pending=_pending_view(core, now),
        next_reinit_s=None if generations.reinit_at is None else generations.reinit_at - now,
        missing_at_commit=tuple(sorted(generations.missing_at_commit)),
        missing_groups=tuple(sorted(group for group in groups if not serving.groups[group])),
        writers=writers,
        endpoints=_endpoint_views(core, now),
        by_cell={cell: count for cell, count in serving.cells.items() if count},
        orphan_warm=len([record for record in warm if record.generation not in current]),
        preparing=phases[ReplacementPhase.PREPARING],
        retiring=phases[ReplacementPhase.RETIRING],
        open_routes=inventory.open_routes(),
        dials=refill.counts.dials,
        dial_failures=refill.counts.failures,
        flaps=refill.counts.flaps,
        quarantines=refill.counts.quarantines,
        removals=dict(inventory.removals),
    )


def _writer_view(core: PoolCore, record: WriterRecord, now: float) -> WriterView:
    return WriterView(
        writer=record.writer,
        worker=record.key.worker,
        address=record.key.address,
        family=record.endpoint.family,
        cells=record.endpoint.cells,
        contour=record.contour,
        generation=record.generation,
        epoch=record.epoch,
        age_s=now - record.opened_at,
        contour_age_s=now - record.contour_since,
        open_routes=record.open_routes,
        idle_s=None if record.idle_since is None else now - record.idle_since,
        degraded=tuple(sorted(record.degraded)),
        replacement=core.replacements.phase(record.writer),
        fallback=record.fallback,
        closing=record.closing,
    )


def _endpoint_views(core: PoolCore, now: float) -> tuple[EndpointView, ...]:
    views = []
    for entry in core.endpoints:
        key = entry.endpoint.key
        target = core.floor_targets.get(key)  # A drained endpoint has no floor.
        views.append(
            EndpointView(
                key=key,
                cells=entry.endpoint.cells,
                listed=entry.listed,
                vanished_s=None if entry.vanished_at is None else now - entry.vanished_at,
                drained=entry.drained,
                floor=target.count if target else 0,
                reason=target.reason if target else FloorReason.STATIC,
                active=len(core.inventory.active(key)),
                dialing=len(core.refill.of_endpoint(key)),
                failures=core.refill.failures(key),
                quarantined=core.refill.quarantined(key, now),
            )
        )
    return tuple(views)


def _map_view(core: PoolCore, now: float) -> MapView:
    debouncer = core.debouncer
    committed = core.generations.active_map
    accepted = debouncer.accepted
    return MapView(
        hash=accepted.hash if accepted else "",
        revision=accepted.revision if accepted else 0,
        age_s=now - debouncer.accepted_at if accepted else 0.0,
        committed_hash=committed.hash if committed else "",
        committed_revision=committed.revision if committed else 0,
        revision_read=debouncer.revision_read,
        read_age_s=None if debouncer.read_at is None else now - debouncer.read_at,
    )


def _pending_view(core: PoolCore, now: float) -> PendingView | None:
    pending = core.generations.pending
    assessment = core.assess_pending()
    if pending is None or assessment is None:
        return None
    number = pending.key.generation
    members = [record for record in core.inventory if record.generation == number and record.live]
    # `assessment.fresh` counts the writers that were dialed for the generation, or that it takes over.
    deficit = 0
    for key in pending.map.by_key:
        target = core.floor_targets.get(key)
        if target is not None:
            deficit += max(0, target.count - assessment.fresh.endpoints[key])

    return PendingView(
        generation=number,
        replace_all=pending.replace_all,
        triggers=tuple(sorted(trigger.value for trigger in pending.triggers)),
        age_s=now - pending.created_at,
        waiting_s=now - pending.requested_at,
        writers=len(members),
        deficit=deficit,
        ratio=assessment.ratio,
        missing_groups=tuple(sorted(assessment.missing_groups)),
        missing_endpoints=tuple(sorted(assessment.missing_endpoints)),
        obstacle=assessment.obstacle,
    )
