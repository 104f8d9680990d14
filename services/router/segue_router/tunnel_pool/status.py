"""Convert the tunnel pool's telemetry and settings to the protobuf message that GetPool returns."""

from __future__ import annotations

from collections.abc import Iterable

from segue.contracts.v1 import pool_pb2
from segue_router.tunnel_pool.core.model import CellFamily
from segue_router.tunnel_pool.core.policy import PoolPolicy
from segue_router.tunnel_pool.core.telemetry import EndpointView, MapView, PendingView, PoolSnapshot, WriterView
from segue_router.tunnel_pool.pool import PoolStatus


def policy_to_strings(policy: PoolPolicy) -> dict[str, str]:
    """Return every setting in the text form that SetPoolPolicy accepts."""
    return {name: _format_setting(value) for name, value in policy}


def _format_setting(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else str(value)


def status_to_proto(status: PoolStatus, policy: PoolPolicy) -> pool_pb2.PoolStatus:
    """Build the message, whose fields are documented in `pool.proto`."""
    pool = status.pool
    return pool_pb2.PoolStatus(
        readiness=pool.readiness.state.value,
        missing_cells=pool.readiness.missing,
        generation=pool.generation,
        map=_map(pool.map),
        pending=_pending(pool.pending) if pool.pending is not None else None,
        next_reinit_ms=_ms(pool.next_reinit_s),
        missing=_groups(pool.missing_groups),
        missing_at_commit=_groups(pool.missing_at_commit),
        writers=map(_writer, pool.writers),
        endpoints=map(_endpoint, pool.endpoints),
        cells=dict(pool.by_cell),
        counters=_counters(status),
        routes=status.routes,
        bindings=status.bindings,
        permits=status.permits,
        held=status.held,
        policy=policy_to_strings(policy),
    )


def _ms(seconds: float | None) -> int:
    """Convert to milliseconds. A duration is at least 1, because 0 means "not set" in the message."""
    return 0 if seconds is None else max(1, round(seconds * 1_000))


def _groups(groups: Iterable[CellFamily]) -> list[pool_pb2.CellFamily]:
    return [pool_pb2.CellFamily(cell=group.cell, family=group.family) for group in groups]


def _map(view: MapView) -> pool_pb2.EndpointMapStatus:
    return pool_pb2.EndpointMapStatus(
        hash=view.hash,
        revision=view.revision,
        age_ms=_ms(view.age_s),
        committed_hash=view.committed_hash,
        committed_revision=view.committed_revision,
        revision_read=view.revision_read,
        read_age_ms=_ms(view.read_age_s),
    )


def _pending(view: PendingView) -> pool_pb2.PendingGeneration:
    return pool_pb2.PendingGeneration(
        generation=view.generation,
        replace_all=view.replace_all,
        triggers=view.triggers,
        age_ms=_ms(view.age_s),
        waiting_ms=_ms(view.waiting_s),
        writers=view.writers,
        deficit=view.deficit,
        ratio=view.ratio,
        missing=_groups(view.missing_groups),
        obstacle=view.obstacle.value,
    )


def _writer(view: WriterView) -> pool_pb2.PoolWriter:
    return pool_pb2.PoolWriter(
        id=view.writer,
        worker=view.worker,
        address=view.address,
        family=view.family,
        cells=view.cells,
        contour=view.contour.value,
        generation=view.generation,
        epoch=view.epoch,
        age_ms=_ms(view.age_s),
        contour_ms=_ms(view.contour_age_s),
        routes=view.bound,
        idle_ms=_ms(view.idle_s),
        degraded=view.degraded,
        replacement=view.replacement.value,
        fallback=view.fallback,
        closing=view.closing.value if view.closing is not None else "",
    )


def _endpoint(view: EndpointView) -> pool_pb2.PoolEndpoint:
    return pool_pb2.PoolEndpoint(
        worker=view.key.worker,
        address=view.key.address,
        cells=view.cells,
        listed=view.listed,
        vanished_ms=_ms(view.vanished_s),
        drained=view.drained,
        floor=view.floor,
        floor_reason=view.reason.value,
        active=view.active,
        dialing=view.dialing,
        failures=view.failures,
        quarantined=view.quarantined,
    )


def _counters(status: PoolStatus) -> pool_pb2.PoolCounters:
    pool: PoolSnapshot = status.pool
    return pool_pb2.PoolCounters(
        dials=pool.dials,
        dial_failures=pool.dial_failures,
        flaps=pool.flaps,
        quarantines=pool.quarantines,
        removals={transition.value: count for transition, count in pool.removals.items()},
        route_ends=status.route_ends,
        dropped=status.dropped,
    )
